//! The control groups of running containers: freezing, changed limits, counters, processes. Each is named by its
//! directory relative to the mount points, [`berth_plan::cgroup_of`].

use std::path::{Path, PathBuf};

use berth_plan::{CgroupLayout, HostStep};

use super::Launcher;
use crate::error::ExecError;
use crate::host::{self, Freezer, Usage};
use crate::host_info::cgroup_layout;
use crate::keeper_discovery;

impl Launcher {
    /// Stops every process of a container where it is. Returns when they have stopped.
    ///
    /// # Errors
    /// When there is no such group, or [`ExecError::NotFrozen`] when a process does not stop; all run on then.
    pub fn freeze(&self, group: &Path) -> Result<(), ExecError> {
        freezer(group)?.freeze()
    }

    /// Lets the processes of a container go on.
    ///
    /// # Errors
    /// When there is no such group.
    pub fn thaw(&self, group: &Path) -> Result<(), ExecError> {
        freezer(group)?.thaw()
    }

    /// Whether a container is frozen; one that is not there is not.
    #[must_use]
    pub fn is_frozen(&self, group: &Path) -> bool {
        freezer(group)
            .and_then(|freezer| freezer.is_frozen())
            .unwrap_or(false)
    }

    /// Writes changed limits, in their order.
    ///
    /// # Errors
    /// The file that the kernel refused; those before it have been written.
    pub fn set_limits(&self, steps: &[HostStep]) -> Result<(), ExecError> {
        host::run_steps(steps, &self.published, None)
            .map(drop)
            .map_err(|failed| failed.source)
    }

    /// What a container has used so far.
    ///
    /// # Errors
    /// When the host's control groups are not understood.
    pub fn usage(&self, group: &Path) -> Result<Usage, ExecError> {
        Ok(host::usage(&cgroup_layout()?, group))
    }

    /// The processes in a container, by their numbers on the host, in no order.
    ///
    /// # Errors
    /// When the host's control groups are not understood.
    pub fn processes(&self, group: &Path) -> Result<Vec<u32>, ExecError> {
        let layout = cgroup_layout()?;
        let mount = match &layout {
            CgroupLayout::V1 { hierarchies } => {
                let tree = layout.controller("pids").or_else(|| layout.controller("freezer"));
                tree.or_else(|| hierarchies.first().map(|tree| tree.mount.as_path()))
            }
            CgroupLayout::V2 { mount, .. } => Some(mount.as_path()),
        };
        Ok(mount.map_or_else(Vec::new, |mount| host::processes(&mount.join(group))))
    }

    /// A frozen process cannot be killed: whoever ends all containers lets them go on first. These are those below the
    /// engine's own directory, also such that nobody knows; of others only the engine knows where they are.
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

    /// Lets a container go on if it is frozen, because it is to be killed.
    pub fn thaw_if_frozen(&self, group: &Path) {
        if self.is_frozen(group)
            && let Err(error) = self.thaw(group)
        {
            tracing::warn!(group = %group.display(), %error, "a frozen container could not be thawed");
        }
    }

    /// Removes the engine's own directory; those that containers asked for as their parents stay. The keeper has been told to
    /// end.
    pub(super) fn remove_cgroups(&self) -> Result<(), ExecError> {
        let keeper_cgroups = keeper_cgroups(&self.config.cgroup_parent)?;
        host::kill_and_remove(&keeper_cgroups.iter().map(PathBuf::as_path).collect::<Vec<_>>())?;
        let mounts = match cgroup_layout()? {
            CgroupLayout::V1 { hierarchies } => hierarchies.into_iter().map(|tree| tree.mount).collect(),
            CgroupLayout::V2 { mount, .. } => vec![mount],
        };
        let removed = mounts
            .iter()
            .map(|mount| host::remove_shared(&mount.join(self.engine_cgroup())));
        removed.fold(Ok(()), Result::and)
    }

    /// The engine's own directory, relative to the mount points.
    fn engine_cgroup(&self) -> &Path {
        Path::new(self.config.cgroup_parent.trim_start_matches('/'))
    }
}

/// Where the keeper is: of version 1 only the trees without controllers, by which service managers know their processes.
pub(super) fn keeper_cgroups(parent: &str) -> Result<Vec<PathBuf>, ExecError> {
    let group = Path::new(parent.trim_start_matches('/')).join(keeper_discovery::KEEPER_CGROUP);
    Ok(match cgroup_layout()? {
        CgroupLayout::V1 { hierarchies } => hierarchies
            .iter()
            .filter(|tree| tree.controllers.is_empty())
            .map(|tree| tree.mount.join(&group))
            .collect(),
        CgroupLayout::V2 { mount, .. } => vec![mount.join(&group)],
    })
}

fn freezer(group: &Path) -> Result<Freezer, ExecError> {
    Freezer::for_cgroup(&cgroup_layout()?, group)
}
