//! Process information from `/proc`.

use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use crate::model::processes::{Process, PsHostInfo, TICKS_PER_SECOND, parse};

/// Reads a process by PID; `None` if it has exited. May block.
pub(crate) fn read_process(pid: u32) -> Option<Process> {
    let text = |name: &str| std::fs::read(format!("/proc/{pid}/{name}")).ok();
    let stat = text("stat")?;
    let status = text("status")?;
    let arguments = text("cmdline").unwrap_or_default();
    parse(
        &String::from_utf8_lossy(&stat),
        &String::from_utf8_lossy(&status),
        &arguments,
    )
}

/// A process's age, independent of wall clock changes; `None` if it has exited. May block.
pub(crate) fn process_age(pid: u32) -> Option<Duration> {
    let uptime = std::fs::read_to_string("/proc/uptime").ok()?;
    let uptime = uptime.split_whitespace().next()?.parse().ok()?;
    let started = read_process(pid)?.started;
    let started = Duration::from_millis(started.saturating_mul(1_000 / TICKS_PER_SECOND));
    Duration::try_from_secs_f64(uptime).ok()?.checked_sub(started)
}

/// Whether two processes share a network namespace. May block.
pub(crate) fn share_network(one: i64, other: i64) -> bool {
    let network = |pid: i64| {
        let found = std::fs::metadata(format!("/proc/{pid}/ns/net")).ok()?;
        Some((found.dev(), found.ino()))
    };
    network(one).is_some_and(|found| network(other) == Some(found))
}

/// Host data needed to list processes. User names come from the host, as in Docker.
pub(crate) async fn read_host_info(memory: u64, now: i64) -> PsHostInfo {
    let text = |path: &'static str| async move { tokio::fs::read_to_string(path).await.unwrap_or_default() };
    PsHostInfo::new(&text("/proc/stat").await, &text("/etc/passwd").await, memory, now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_existing_and_missing_processes() {
        let itself = read_process(std::process::id()).expect("this process");
        assert_eq!(itself.pid, std::process::id());
        assert_eq!(read_process(u32::MAX), None);
        assert_eq!(process_age(u32::MAX), None);
        let own = i64::from(std::process::id());
        assert!(share_network(own, own) && !share_network(own, 0));
        let first = process_age(1).expect("PID 1 exists");
        assert!(
            process_age(std::process::id()).is_some_and(|own| own <= first),
            "{first:?}"
        );
    }
}
