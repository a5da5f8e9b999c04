//! The machine that this host runs on.

use std::time::{SystemTime, UNIX_EPOCH};

use berth_wire::cluster::{FORMAT, HostDocument};
use berth_wire::ids::HostId;
use berth_wire::maps::CollectMap as _;

/// Maximum length of a host name, limited because it is used in URLs and certificates.
const MAX_NAME_BYTES: usize = 63;

/// Turns a machine's name into a valid host name, which may not be unique yet.
pub(crate) fn sanitize_host_name(name: &str) -> String {
    let name: String = name
        .chars()
        .map(|ch| {
            if ch.is_ascii_alphanumeric() || "-_.".contains(ch) {
                ch
            } else {
                '-'
            }
        })
        .take(MAX_NAME_BYTES - 4)
        .collect();
    if name.is_empty() { "host".to_owned() } else { name }
}

/// Builds this machine's host record. The name is for display and may not be unique yet.
pub(crate) fn build_host_record(id: &HostId, name: &str, version: &str, address: String, port: u16) -> HostDocument {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    HostDocument {
        format: FORMAT,
        id: id.to_string(),
        name: sanitize_host_name(name),
        address,
        port,
        version: version.to_owned(),
        cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
        memory: meminfo_bytes("MemTotal:"),
        is_member: false,
        since: now(),
        // Admission depends on these, so even the first record has them.
        facts: berth_upgrade::cluster::host_attributes().collect_map(),
        ..HostDocument::default()
    }
}

/// The current Unix time in seconds.
pub(crate) fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

/// The current Unix time in nanoseconds.
pub(crate) fn now_nanos() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_nanos()).unwrap_or(i64::MAX)
}

/// What the machine's processors have done since its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ProcessorTime {
    pub(crate) processors: u64,
    pub(crate) busy_micros: u64,
    /// The time for which a hypervisor has held them back.
    pub(crate) stolen_micros: u64,
}

pub(crate) fn processor_time() -> ProcessorTime {
    const MICROS_PER_TICK: u64 = 10_000;

    let text = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let mut lines = text.lines().take_while(|line| line.starts_with("cpu"));
    let mut columns = lines.next().unwrap_or_default().split_whitespace().skip(1);
    let [user, nice, system, _idle, _iowait, irq, softirq, steal] =
        std::array::from_fn(|_| columns.next().and_then(|ticks| ticks.parse::<u64>().ok()).unwrap_or(0));
    ProcessorTime {
        processors: lines.count() as u64,
        busy_micros: (user + nice + system + irq + softirq) * MICROS_PER_TICK,
        stolen_micros: steal * MICROS_PER_TICK,
    }
}

/// The load average of the last minute.
pub(crate) fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ')
        .next()
        .and_then(|first| first.parse().ok())
        .unwrap_or(0.0)
}

/// Reads a field of `/proc/meminfo`, in bytes.
pub(crate) fn meminfo_bytes(name: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let kibibytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kibibytes.unwrap_or(0) * 1024
}
