//! Directories and control files of cgroups.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::error::ExecError;

/// How long a cgroup may stay busy after its processes are killed before removal fails.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Initial retry delay, doubled up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_micros(200);

const MAX_BACKOFF: Duration = Duration::from_millis(20);

/// Maximum depth to which a container's nested cgroups are removed. Deeper ones keep its cgroup busy.
const MAX_DEPTH: usize = 16;

/// Files that must be initialised in a new cpuset cgroup.
const CPUSET_FILES: [&str; 2] = ["cpuset.cpus", "cpuset.mems"];

/// Creates a cgroup. If a container's cgroup already exists, it is a leftover of a failed start and is recreated.
pub(super) fn create(path: &Path, shared: bool) -> Result<(), ExecError> {
    let failed = ExecError::path("creating cgroup", path);
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            if shared {
                return Ok(());
            }
            kill_and_remove(&[path])?;
            fs::create_dir(path).map_err(failed)
        }
        result => result.map_err(failed),
    }
}

pub(super) fn inherit_cpuset(path: &Path) -> Result<(), ExecError> {
    for name in CPUSET_FILES {
        let file = path.join(name);
        let read = |path: &Path| fs::read_to_string(path).map_err(ExecError::path("reading", path));
        if !read(&file)?.trim().is_empty() {
            continue;
        }
        let Some(parent) = path.parent() else {
            continue;
        };
        write_control_file(&file, read(&parent.join(name))?.trim())?;
        // Have the kernel copy the cpuset to future child cgroups.
        write_control_file(&path.join("cgroup.clone_children"), "1")?;
    }
    Ok(())
}

/// Writes a value to a control file in a single `write`.
pub(super) fn write_control_file(path: &Path, value: &str) -> Result<(), ExecError> {
    let failed = ExecError::path("writing", path);
    let open = OpenOptions::new().write(true).open(path);
    open.and_then(|mut file| file.write_all(value.as_bytes()))
        .map_err(failed)
}

/// Kills all processes in these cgroups and removes the cgroups. Missing cgroups are ignored.
pub(crate) fn kill_and_remove(paths: &[&Path]) -> Result<(), ExecError> {
    let mut remaining: Vec<&Path> = paths.to_vec();
    let deadline = Instant::now() + REMOVE_TIMEOUT;
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let mut busy = Vec::new();
        for path in remaining {
            match remove(path, MAX_DEPTH) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => busy.push(path),
                Err(error) => return Err(ExecError::path("removing cgroup", path)(error)),
            }
        }
        let Some(first) = busy.first() else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(ExecError::CgroupBusy {
                path: (*first).to_owned(),
            });
        }
        for path in &busy {
            kill(path, MAX_DEPTH);
        }
        thread::sleep(backoff);
        backoff = (backoff * 2).min(MAX_BACKOFF);
        remaining = busy;
    }
}

/// Removes a cgroup and its descendants; `rmdir` also removes the control files.
fn remove(path: &Path, depth: usize) -> io::Result<()> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy && depth > 0 => {
            let children = list_child_cgroups(path);
            if children.is_empty() {
                return Err(error);
            }
            for child in children {
                remove(&child, depth - 1)?;
            }
            fs::remove_dir(path)
        }
        result => result,
    }
}

fn list_child_cgroups(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.map(|entry| entry.path()).collect()
}

/// The PIDs in a cgroup and its descendants.
pub(crate) fn list_pids(path: &Path) -> Vec<u32> {
    let mut found = Vec::new();
    let mut left = vec![(path.to_owned(), MAX_DEPTH)];
    while let Some((path, depth)) = left.pop() {
        let here = read_pids(&path.join("cgroup.procs"));
        found.extend(here.iter().map(|pid| pid.as_raw_nonzero().get().cast_unsigned()));
        if depth > 0 {
            left.extend(list_child_cgroups(&path).into_iter().map(|child| (child, depth - 1)));
        }
    }
    found
}

/// Kills the processes in a cgroup and its descendants. Best effort: the caller retries.
fn kill(path: &Path, depth: usize) {
    // Thaw first, since frozen processes cannot die. Ignore errors: only the cgroup v1 freezer hierarchy has
    // `freezer.state`.
    let _ = write_control_file(&path.join("freezer.state"), "THAWED");
    // cgroup v2 can kill all processes at once.
    if fs::write(path.join("cgroup.kill"), "1").is_ok() {
        return;
    }
    let list = path.join("cgroup.procs");
    for pid in read_pids(&list) {
        let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else {
            continue;
        };
        // The PID may have been reused before `pidfd_open`, so check again. A pidfd always refers to the same process.
        if read_pids(&list).contains(&pid) {
            let _ = pidfd_send_signal(&process, Signal::KILL);
        }
    }
    if depth > 0 {
        for child in list_child_cgroups(path) {
            kill(&child, depth - 1);
        }
    }
}

fn read_pids(list: &Path) -> Vec<Pid> {
    let text = fs::read_to_string(list).unwrap_or_default();
    let numbers = text.lines().filter_map(|line| line.parse().ok());
    numbers.filter_map(Pid::from_raw).collect()
}

/// Removes the engine's parent cgroup, unless it is missing or still has child cgroups.
pub(crate) fn remove_parent_cgroup(path: &Path) -> Result<(), ExecError> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy && !list_child_cgroups(path).is_empty() => {
            tracing::warn!(path = %path.display(), "not removing the cgroup: it has child cgroups");
            Ok(())
        }
        result => result.map_err(ExecError::path("removing cgroup", path)),
    }
}
