//! What really runs on the hosts, seen in `/proc` and without asking Berth.

use std::fs;

use berth_harness::Hosts;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// A `sleep` in a container. Its last argument tells the containers of a test apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sleeper {
    pub(crate) pid: i32,
    pub(crate) host: u8,
    pub(crate) mark: u32,
}

/// The cgroups of so many hosts.
pub(crate) fn cgroups(hosts: &Hosts, count: u8) -> Vec<String> {
    (0..count).map(|at| format!("/{}/", hosts.cgroup(at))).collect()
}

pub(crate) fn sleepers(cgroups: &[String]) -> Vec<Sleeper> {
    let sleeper = |entry: fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let command = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        let mark = command
            .strip_prefix("sleep\0")?
            .trim_end_matches('\0')
            .rsplit('\0')
            .next()?
            .parse()
            .ok()?;
        let cgroup = fs::read_to_string(entry.path().join("cgroup")).ok()?;
        let host = cgroups.iter().position(|name| cgroup.contains(name))?;
        Some(Sleeper {
            pid,
            host: u8::try_from(host).ok()?,
            mark,
        })
    };
    fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(sleeper)
        .collect()
}

impl Sleeper {
    /// A file in its container.
    pub(crate) fn read(&self, path: &str) -> Option<String> {
        fs::read_to_string(format!("/proc/{}/root{path}", self.pid)).ok()
    }

    /// The process id of its keeper.
    pub(crate) fn keeper(&self) -> Option<i32> {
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

/// SIGKILL; the process may have ended already.
pub(crate) fn end(pid: i32) {
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
}
