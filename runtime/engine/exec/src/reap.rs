//! Reaps processes and detects OOM kills.

use std::fs;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::process::{WaitId, WaitIdOptions, waitid};

/// A process killed by a signal gets this exit code plus the signal number.
const EXIT_SIGNAL_BASE: i32 = 128;

/// The key of the OOM kill counter in both cgroup v1 and v2.
const OOM_KILL_KEY: &str = "oom_kill";

/// A process's exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessExitStatus {
    /// The exit code, or 128 plus the signal number.
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
}

/// Reaps a child; `None` if it is still running.
pub(crate) fn reap(pidfd: impl AsFd) -> Option<ProcessExitStatus> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    let ended = match waitid(WaitId::PidFd(pidfd.as_fd()), options) {
        Ok(ended) => ended?,
        // Only the keeper waits for this process, so an error means that it was already reaped.
        Err(_) => return None,
    };
    let signal = ended.terminating_signal();
    let code = match (ended.exit_status(), signal) {
        (Some(code), _) => code,
        (None, Some(signal)) => EXIT_SIGNAL_BASE + signal,
        (None, None) => return None,
    };
    Some(ProcessExitStatus { code, signal })
}

/// The cgroup's OOM kill count; 0 if there is no counter.
pub(crate) fn read_oom_kill_count(counter: Option<&Path>) -> u64 {
    counter.and_then(oom_kill_count).unwrap_or_default()
}

/// The OOM kill count in a cgroup's file or `/proc/vmstat`; `None` if that is gone or has none.
#[must_use]
pub fn oom_kill_count(counter: &Path) -> Option<u64> {
    parse_oom_kill_count(&fs::read_to_string(counter).ok()?)
}

fn parse_oom_kill_count(text: &str) -> Option<u64> {
    let mut lines = text.lines().filter_map(|line| line.split_once(' '));
    let (_, count) = lines.find(|(name, _)| *name == OOM_KILL_KEY)?;
    count.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_v1_and_v2_oom_counters() {
        assert_eq!(
            parse_oom_kill_count("oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"),
            Some(3)
        );
        assert_eq!(
            parse_oom_kill_count("low 0\nhigh 0\nmax 9\noom 1\noom_kill 2\noom_group_kill 0\n"),
            Some(2)
        );
        assert_eq!(parse_oom_kill_count("under_oom 0\n"), None);
        assert_eq!(read_oom_kill_count(None), 0);
        assert_eq!(read_oom_kill_count(Some(Path::new("/nowhere"))), 0);
    }
}
