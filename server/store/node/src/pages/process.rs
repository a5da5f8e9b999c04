//! Process statistics from the kernel, for `/metrics`.

use rustix::time::{ClockId, clock_gettime};
use std::fs;
use std::path::Path;

const FD_DIR: &str = "/proc/self/fd";

/// Process resource usage; 0 where unavailable.
#[derive(Debug, Default)]
pub(crate) struct ProcessStats {
    /// Total CPU time of all threads.
    pub(crate) cpu_seconds: f64,
    pub(crate) resident_bytes: u64,
    pub(crate) virtual_bytes: u64,
    pub(crate) open_descriptors: u64,
    pub(crate) max_descriptors: u64,
}

impl ProcessStats {
    /// Reads from `/proc`. Blocks, so do not call it on an async worker thread.
    pub(crate) fn read() -> ProcessStats {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let bytes = |name| parse_field(&status, name).unwrap_or(0).saturating_mul(1024);
        ProcessStats {
            cpu_seconds: cpu_seconds(),
            resident_bytes: bytes("VmRSS:"),
            virtual_bytes: bytes("VmSize:"),
            open_descriptors: open_descriptors(),
            max_descriptors: max_descriptors(),
        }
    }
}

/// How many files this process may open.
pub(crate) fn max_descriptors() -> u64 {
    let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    parse_field(&limits, "Max open files").unwrap_or(0)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "f64 keeps microsecond precision for 285 years"
)]
fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// The number of open file descriptors. Newer kernels report it as the size of `/proc/self/fd`; on older
/// ones, count that directory's entries.
fn open_descriptors() -> u64 {
    match fs::metadata(Path::new(FD_DIR)) {
        Ok(directory) if directory.len() > 0 => directory.len(),
        Ok(_) | Err(_) => fs::read_dir(FD_DIR).map_or(0, |files| files.count() as u64),
    }
}

/// The first number on the line that starts with `name`.
fn parse_field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::ProcessStats;

    #[test]
    fn reads_plausible_process_stats() {
        let process = ProcessStats::read();
        assert!(process.resident_bytes > 1 << 20 && process.virtual_bytes >= process.resident_bytes);
        assert!(process.open_descriptors >= 3 && process.max_descriptors >= process.open_descriptors);
        assert!(process.cpu_seconds > 0.0 && process.cpu_seconds < 1e6, "{process:?}");
    }
}
