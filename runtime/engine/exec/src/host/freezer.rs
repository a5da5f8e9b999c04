//! Freezing and thawing all processes of a control group.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use berth_plan::CgroupLayout;
use serde::{Deserialize, Serialize};

use super::cgroup::write_control_file;
use crate::error::ExecError;

/// How long processes may take to freeze; each stops when it next enters the kernel. On timeout the cgroup is
/// thawed and an error is returned.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

/// A v1 cgroup that is still freezing after this long is thawed and frozen again: it can get stuck when a
/// process forks.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The freezer of one cgroup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Freezer {
    /// A directory in the cgroup v1 `freezer` hierarchy.
    V1(PathBuf),
    /// A cgroup v2 directory.
    V2(PathBuf),
}

impl Freezer {
    /// Returns the freezer for a cgroup path relative to the cgroup mount.
    pub(crate) fn for_cgroup(layout: &CgroupLayout, directory: &Path) -> Result<Self, ExecError> {
        match layout {
            CgroupLayout::V2 { mount, .. } => Ok(Self::V2(mount.join(directory))),
            CgroupLayout::V1 { .. } => match layout.controller("freezer") {
                Some(mount) => Ok(Self::V1(mount.join(directory))),
                None => Err(ExecError::Kernel {
                    what: "the cgroup controller freezer",
                }),
            },
        }
    }

    /// Freezes the cgroup and waits until every process in it has stopped.
    pub(crate) fn freeze(&self) -> Result<(), ExecError> {
        self.freeze_within(FREEZE_TIMEOUT)
    }

    pub(crate) fn freeze_within(&self, timeout: Duration) -> Result<(), ExecError> {
        let started = Instant::now();
        let mut last_attempt = started;
        self.set_frozen(true)?;
        loop {
            if self.is_frozen()? {
                return Ok(());
            }
            if started.elapsed() >= timeout {
                self.set_frozen(false)?;
                return Err(ExecError::NotFrozen {
                    path: self.directory().to_owned(),
                });
            }
            if last_attempt.elapsed() >= RETRY_INTERVAL
                && let Self::V1(_) = self
            {
                self.set_frozen(false)?;
                self.set_frozen(true)?;
                last_attempt = Instant::now();
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn thaw(&self) -> Result<(), ExecError> {
        self.set_frozen(false)
    }

    pub(crate) fn is_frozen(&self) -> Result<bool, ExecError> {
        let read = |path: PathBuf| fs::read_to_string(&path).map_err(ExecError::path("reading", &path));
        match self {
            Self::V1(directory) => Ok(read(directory.join("freezer.state"))?.trim() == "FROZEN"),
            Self::V2(directory) => {
                let events = read(directory.join("cgroup.events"))?;
                Ok(events.lines().any(|line| line == "frozen 1"))
            }
        }
    }

    pub(crate) fn exists(&self) -> bool {
        self.directory().exists()
    }

    fn directory(&self) -> &Path {
        match self {
            Self::V1(directory) | Self::V2(directory) => directory,
        }
    }

    fn set_frozen(&self, on: bool) -> Result<(), ExecError> {
        match self {
            Self::V1(directory) => {
                write_control_file(&directory.join("freezer.state"), if on { "FROZEN" } else { "THAWED" })
            }
            Self::V2(directory) => write_control_file(&directory.join("cgroup.freeze"), if on { "1" } else { "0" }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn v2_freezes_and_thaws() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
        let freezer = Freezer::V2(dir.path().to_owned());
        file("cgroup.freeze", "0");
        file("cgroup.events", "populated 1\nfrozen 0\n");
        assert!(!freezer.is_frozen().unwrap());
        file("cgroup.events", "populated 1\nfrozen 1\n");
        freezer.freeze().unwrap();
        let written = || fs::read_to_string(dir.path().join("cgroup.freeze")).unwrap();
        assert_eq!(written(), "1");
        freezer.thaw().unwrap();
        assert_eq!(written(), "0");
    }

    #[test]
    fn missing_cgroup_is_an_error() {
        let gone = Freezer::V1(PathBuf::from("/nowhere/at/all"));
        gone.freeze().unwrap_err();
        gone.is_frozen().unwrap_err();
        let layout = CgroupLayout::V1 { hierarchies: vec![] };
        Freezer::for_cgroup(&layout, Path::new("x")).unwrap_err();
    }
}
