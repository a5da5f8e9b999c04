//! Who is in which control group of the host, apart from containers, and which controllers groups hand down.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;

use super::cgroup::write;
use crate::error::ExecError;

/// Where processes go that stand in the way, as in a container whose root group has some.
const LEAF_CGROUP: &str = "berth-host";

/// The file with a group's processes.
const CGROUP_PROCS: &str = "cgroup.procs";

/// New processes may come while others are moved.
const MAX_MOVE_PASSES: u32 = 5;

/// Whether it was said that a controller cannot be had.
static WARNED: AtomicBool = AtomicBool::new(false);

/// Has a group hand controllers down, of which `wanted` has a list like `+cpu +memory`. What cannot be had is told of in the
/// log: only a container that asks for such a limit cannot do without.
pub(super) fn enable_controllers(file: &Path, wanted: &str) -> Result<(), ExecError> {
    let enabled = fs::read_to_string(file).map_err(ExecError::path("reading", file))?;
    let is_enabled = |controller: &str| enabled.split_whitespace().any(|name| name == controller);
    for token in wanted.split_whitespace() {
        if is_enabled(token.trim_start_matches('+')) {
            continue;
        }
        let outcome = match write(file, token) {
            Err(error) if has_errno(&error, Errno::BUSY) && is_root(file) => {
                move_processes_to_leaf(file).and_then(|()| write(file, token))
            }
            result => result,
        };
        // Every start comes by here.
        if let Err(error) = outcome
            && !WARNED.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(controller = token, error = %error, "the control groups of containers go without a controller");
        }
    }
    Ok(())
}

fn has_errno(error: &ExecError, errno: Errno) -> bool {
    let source = std::error::Error::source(error);
    let source = source.and_then(|source| source.downcast_ref::<std::io::Error>());
    source.and_then(std::io::Error::raw_os_error) == Some(errno.raw_os_error())
}

/// Whether the file is that of the topmost group that is seen here. In any other one the processes are somebody's who put them
/// there.
fn is_root(file: &Path) -> bool {
    let above = file.parent().and_then(Path::parent);
    above.is_some_and(|above| !above.join(CGROUP_PROCS).exists())
}

/// A group that hands controllers down has no processes of its own: they go one level down.
fn move_processes_to_leaf(file: &Path) -> Result<(), ExecError> {
    let group = file.parent().unwrap_or(file);
    let leaf = group.join(LEAF_CGROUP);
    for _ in 0..MAX_MOVE_PASSES {
        let list = group.join(CGROUP_PROCS);
        let members = fs::read_to_string(&list).map_err(ExecError::path("reading", &list))?;
        if members.is_empty() {
            break;
        }
        for pid in members.lines() {
            add_process(&leaf, pid)?;
        }
    }
    Ok(())
}

/// Moves a process of the host into a group, which is made if it is not there.
pub(crate) fn move_to_cgroup(group: &Path, pid: u32) -> Result<(), ExecError> {
    add_process(group, &pid.to_string())
}

fn add_process(group: &Path, pid: &str) -> Result<(), ExecError> {
    fs::create_dir_all(group).map_err(ExecError::path("making cgroup", group))?;
    match write(&group.join(CGROUP_PROCS), pid) {
        // It has ended meanwhile.
        Err(error) if has_errno(&error, Errno::SRCH) => Ok(()),
        result => result,
    }
}
