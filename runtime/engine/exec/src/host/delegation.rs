//! Enables cgroup controllers for child cgroups, and moves host processes between cgroups.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::io::Errno;

use super::cgroup::write_control_file;
use crate::error::ExecError;

/// Name of the child cgroup into which the root cgroup's processes are moved, as when Berth itself runs in a
/// container. cgroup v2 cannot enable controllers for the children of a cgroup that has processes.
const LEAF_CGROUP: &str = "berth-host";

/// The file that lists a cgroup's processes.
const CGROUP_PROCS: &str = "cgroup.procs";

/// Maximum passes when moving a cgroup's processes to a child cgroup. New processes may appear during a pass.
const MAX_MOVE_PASSES: u32 = 5;

/// Whether the warning about an unavailable controller has been logged.
static CONTROLLER_WARNING_LOGGED: AtomicBool = AtomicBool::new(false);

/// Enables the controllers in `wanted`, such as `+cpu +memory`, for child cgroups. An unavailable controller
/// is only logged: it matters only to containers that set such a limit.
pub(super) fn enable_controllers(file: &Path, wanted: &str) -> Result<(), ExecError> {
    let enabled = fs::read_to_string(file).map_err(ExecError::path("reading", file))?;
    let is_enabled = |controller: &str| enabled.split_whitespace().any(|name| name == controller);
    for token in wanted.split_whitespace() {
        if is_enabled(token.trim_start_matches('+')) {
            continue;
        }
        let outcome = match write_control_file(file, token) {
            Err(error) if has_errno(&error, Errno::BUSY) && is_in_root_cgroup(file) => {
                move_processes_to_leaf(file).and_then(|()| write_control_file(file, token))
            }
            result => result,
        };
        // This runs on every container start, so warn only once.
        if let Err(error) = outcome
            && !CONTROLLER_WARNING_LOGGED.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(controller = token, error = %error, "cannot enable a cgroup controller for containers");
        }
    }
    Ok(())
}

fn has_errno(error: &ExecError, errno: Errno) -> bool {
    let source = std::error::Error::source(error);
    let source = source.and_then(|source| source.downcast_ref::<std::io::Error>());
    source.and_then(std::io::Error::raw_os_error) == Some(errno.raw_os_error())
}

/// Whether this cgroup control file is in the topmost visible cgroup. Only that cgroup's processes may be
/// moved; others were placed deliberately.
fn is_in_root_cgroup(file: &Path) -> bool {
    let above = file.parent().and_then(Path::parent);
    above.is_some_and(|above| !above.join(CGROUP_PROCS).exists())
}

/// Moves a cgroup's processes to a leaf: a cgroup that enables controllers for its children cannot have
/// processes itself.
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

/// Moves a host process into a cgroup, creating the cgroup if needed.
pub(crate) fn move_to_cgroup(group: &Path, pid: u32) -> Result<(), ExecError> {
    add_process(group, &pid.to_string())
}

fn add_process(group: &Path, pid: &str) -> Result<(), ExecError> {
    fs::create_dir_all(group).map_err(ExecError::path("creating cgroup", group))?;
    match write_control_file(&group.join(CGROUP_PROCS), pid) {
        // Ignore `ESRCH`: the process has already exited.
        Err(error) if has_errno(&error, Errno::SRCH) => Ok(()),
        result => result,
    }
}
