//! Cgroup operations on running containers: freezing, limit updates, usage and process lists. A cgroup is
//! identified by its path relative to the cgroup mount; see [`berth_plan::container_cgroup_path`].

use std::path::{Path, PathBuf};

use berth_plan::{CgroupLayout, HostStep};

use super::Launcher;
use crate::error::ExecError;
use crate::host::{self, Freezer, Load, Usage};
use crate::host_info::cgroup_layout;
use crate::keeper_discovery;
use crate::timed_freeze::TimedFreeze;

impl Launcher {
    /// Freezes all processes of a container and waits until they have stopped.
    ///
    /// # Errors
    /// When the cgroup does not exist, or [`ExecError::NotFrozen`] if a process does not stop; all then keep running.
    pub fn freeze(&self, group: &Path) -> Result<(), ExecError> {
        freezer_for_cgroup(group)?.freeze()
    }

    /// Prepares a freeze of those containers that run and are not paused, if there are any.
    ///
    /// # Errors
    /// When the host has no freezer, or the freeze's process does not start.
    pub fn prepare_timed_freeze(&self, groups: &[PathBuf]) -> Result<Option<TimedFreeze>, ExecError> {
        let unpaused = groups.iter().filter(|group| !self.is_frozen(group));
        let mut freezers = unpaused
            .map(|group| freezer_for_cgroup(group))
            .collect::<Result<Vec<_>, _>>()?;
        freezers.retain(Freezer::exists);
        if freezers.is_empty() {
            return Ok(None);
        }
        TimedFreeze::prepare(
            freezers,
            &self.config.run_dir,
            &keeper_cgroups(&self.config.cgroup_parent)?,
        )
        .map(Some)
    }

    /// Resumes a frozen container.
    ///
    /// # Errors
    /// When the cgroup does not exist.
    pub fn thaw(&self, group: &Path) -> Result<(), ExecError> {
        freezer_for_cgroup(group)?.thaw()
    }

    /// Whether a container is frozen; false if its cgroup does not exist.
    #[must_use]
    pub fn is_frozen(&self, group: &Path) -> bool {
        freezer_for_cgroup(group)
            .and_then(|freezer| freezer.is_frozen())
            .unwrap_or(false)
    }

    /// Writes updated resource limits, in order.
    ///
    /// # Errors
    /// Names the control file whose write failed; earlier writes stay in effect.
    pub fn set_limits(&self, steps: &[HostStep]) -> Result<(), ExecError> {
        host::run_setup_steps(steps, &self.published, None)
            .map(drop)
            .map_err(|failed| failed.source)
    }

    /// Reads a container's resource usage.
    ///
    /// # Errors
    /// When the host's cgroup layout cannot be determined.
    pub fn usage(&self, group: &Path) -> Result<Usage, ExecError> {
        Ok(host::usage(&cgroup_layout()?, group))
    }

    /// Reads a container's load; `None` if it has no cgroup.
    #[must_use]
    pub fn load(&self, group: &Path) -> Option<Load> {
        host::read_cgroup_load(&cgroup_layout().ok()?, group)
    }

    /// The highest memory of a container's run, with page cache; `None` if the kernel does not keep that.
    #[must_use]
    pub fn memory_peak(&self, group: &Path) -> Option<u64> {
        host::read_cgroup_peak(&cgroup_layout().ok()?, group)
    }

    /// The host PIDs of a container's processes, unordered.
    ///
    /// # Errors
    /// When the host's cgroup layout cannot be determined.
    pub fn processes(&self, group: &Path) -> Result<Vec<u32>, ExecError> {
        let layout = cgroup_layout()?;
        let mount = match &layout {
            CgroupLayout::V1 { hierarchies } => {
                let tree = layout.controller("pids").or_else(|| layout.controller("freezer"));
                tree.or_else(|| hierarchies.first().map(|tree| tree.mount.as_path()))
            }
            CgroupLayout::V2 { mount, .. } => Some(mount.as_path()),
        };
        Ok(mount.map_or_else(Vec::new, |mount| host::list_pids(&mount.join(group))))
    }

    /// Thaws every child of the engine's cgroup, even unknown ones, because frozen processes cannot be
    /// killed. The caller must thaw containers that have a different cgroup parent.
    pub(super) fn thaw_all(&self) {
        let Ok(layout) = cgroup_layout() else {
            return;
        };
        let own = self.engine_cgroup();
        let Ok(Freezer::V1(parent) | Freezer::V2(parent)) = Freezer::for_cgroup(&layout, own) else {
            return;
        };
        for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
            self.thaw_if_frozen(&own.join(entry.file_name()));
        }
    }

    /// Thaws a container if it is frozen, so that it can be killed.
    pub fn thaw_if_frozen(&self, group: &Path) {
        if self.is_frozen(group)
            && let Err(error) = self.thaw(group)
        {
            tracing::warn!(group = %group.display(), %error, "a frozen container could not be thawed");
        }
    }

    /// Removes the engine's cgroup. Call it after asking the keeper to exit. Cgroups named
    /// with `--cgroup-parent` on a container are kept.
    pub(super) fn remove_cgroups(&self) -> Result<(), ExecError> {
        let keeper_cgroups = keeper_cgroups(&self.config.cgroup_parent)?;
        host::kill_and_remove(&keeper_cgroups.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
        let mounts = match cgroup_layout()? {
            CgroupLayout::V1 { hierarchies } => {
                let mounts = hierarchies.into_iter().map(|tree| tree.mount);
                mounts.chain(hybrid_systemd_mount()).collect()
            }
            CgroupLayout::V2 { mount, .. } => vec![mount],
        };
        let removed = mounts
            .iter()
            .map(|mount| host::remove_parent_cgroup(&mount.join(self.engine_cgroup())));
        removed.fold(Ok(()), Result::and)
    }

    /// The engine's cgroup, relative to the cgroup mount.
    fn engine_cgroup(&self) -> &Path {
        Path::new(self.config.cgroup_parent.trim_start_matches('/'))
    }
}

/// The cgroup directories to move the keeper into. On cgroup v1, covers only the
/// controller-less hierarchies, which service managers use to track processes.
pub(crate) fn keeper_cgroups(parent: &str) -> Result<Vec<PathBuf>, ExecError> {
    let group = Path::new(parent.trim_start_matches('/')).join(keeper_discovery::KEEPER_CGROUP);
    Ok(match cgroup_layout()? {
        CgroupLayout::V1 { hierarchies } => hierarchies
            .into_iter()
            .filter(|tree| tree.controllers.is_empty())
            .map(|tree| tree.mount)
            .chain(hybrid_systemd_mount())
            .map(|mount| mount.join(&group))
            .collect(),
        CgroupLayout::V2 { mount, .. } => vec![mount.join(&group)],
    })
}

/// The cgroup v2 hierarchy of a hybrid host, if systemd tracks processes there. Containers inherit the keeper's cgroup
/// in it.
fn hybrid_systemd_mount() -> Option<PathBuf> {
    let mount = Path::new("/sys/fs/cgroup/unified");
    mount.join("init.scope").exists().then(|| mount.to_owned())
}

fn freezer_for_cgroup(group: &Path) -> Result<Freezer, ExecError> {
    Freezer::for_cgroup(&cgroup_layout()?, group)
}
