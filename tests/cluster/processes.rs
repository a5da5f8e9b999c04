//! Finds the container processes that actually run on the hosts, through the kernel and independently of Berth.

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

/// Returns `/PARENT_CGROUP/` for each of the first `count` hosts, below which its containers' cgroups are.
pub(crate) fn host_cgroup_patterns(hosts: &Hosts, count: u8) -> Vec<String> {
    (0..count)
        .map(|host_index| format!("/{}/", hosts.cgroup(host_index)))
        .collect()
}

/// The processes in the children of a host's cgroup, with cgroup v1 or v2.
fn processes_below(cgroup: &str) -> Vec<i32> {
    let parents = ["pids", "."].map(|hierarchy| fs::read_dir(format!("/sys/fs/cgroup/{hierarchy}{cgroup}")));
    let children = parents.into_iter().flatten().flatten().flatten();
    let lists: String = children
        .filter_map(|child| fs::read_to_string(child.path().join("cgroup.procs")).ok())
        .collect();
    lists.lines().map(|pid| pid.parse().unwrap()).collect()
}

/// Sorted by PID.
pub(crate) fn sleep_processes(cgroups: &[String]) -> Vec<SleepProcess> {
    let sleeper = |host: u8, pid: i32| {
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let mut arguments = command.strip_prefix("sleep\0")?.trim_end_matches('\0').rsplit('\0');
        let marker = arguments.next()?.parse().ok()?;
        Some(SleepProcess { pid, host, marker })
    };
    let mut processes = Vec::new();
    for (host, cgroup) in (0..).zip(cgroups) {
        processes.extend(processes_below(cgroup).into_iter().filter_map(|pid| sleeper(host, pid)));
    }
    processes.sort_by_key(|process| process.pid);
    processes
}

impl SleepProcess {
    /// Reads a file in this process's container.
    pub(crate) fn read_container_file(&self, path: &str) -> Option<String> {
        fs::read_to_string(format!("/proc/{}/root{path}", self.pid)).ok()
    }

    /// The PID of the keeper that is this process's parent.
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
