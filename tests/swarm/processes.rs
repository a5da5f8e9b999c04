//! Finds the container processes that actually run on the hosts, through `/proc` and independently of Berth.

use std::fs;

use berth_harness::Hosts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A `sleep` process in a container. Its last argument is a marker that identifies the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SleepProcess {
    pub(crate) pid: i32,
    pub(crate) host: u8,
    pub(crate) marker: u32,
}

/// Returns `/PARENT_CGROUP/` for each of the first `count` hosts, to identify a process's host from its cgroup path.
pub(crate) fn host_cgroup_patterns(hosts: &Hosts, count: u8) -> Vec<String> {
    (0..count)
        .map(|host_index| format!("/{}/", hosts.cgroup(host_index)))
        .collect()
}

pub(crate) fn sleep_processes(cgroups: &[String]) -> Vec<SleepProcess> {
    let sleeper = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let command = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let marker = command
            .strip_prefix("sleep\0")?
            .trim_end_matches('\0')
            .rsplit('\0')
            .next()?
            .parse()
            .ok()?;
        let cgroup = fs::read_to_string(entry.path().join("cgroup")).ok()?;
        let host = cgroups.iter().position(|name| cgroup.contains(name))?;
        Some(SleepProcess {
            pid,
            host: u8::try_from(host).ok()?,
            marker,
        })
    };
    fs::read_dir("/proc").unwrap().flatten().filter_map(sleeper).collect()
}

impl SleepProcess {
    /// Reads a file in this process's container.
    pub(crate) fn read_container_file(&self, path: &str) -> Option<String> {
        fs::read_to_string(format!("/proc/{}/root{path}", self.pid)).ok()
    }

    /// The PID of the keeper (container shim) that is this process's parent.
    pub(crate) fn keeper_pid(&self) -> Option<i32> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let parent: i32 = status
            .lines()
            .find_map(|line| line.strip_prefix("PPid:"))?
            .trim()
            .parse()
            .ok()?;
        let name = fs::read_to_string(format!("/proc/{parent}/comm")).ok()?;
        (name.trim() == "berth-keeper").then_some(parent)
    }
}

/// Sends SIGKILL, ignoring a process that has already exited.
pub(crate) fn kill_process(pid: i32) {
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
}
