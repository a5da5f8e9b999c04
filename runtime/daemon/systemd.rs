//! Detects a shutdown of the host.

use std::path::Path;
use std::process::{Command, Stdio};

pub(crate) use berth_linux::systemd::notify_ready;

/// A directory that exists only if the host is running systemd.
const SYSTEMD_RUN_DIR: &str = "/run/systemd/system";

/// Timeout for `systemctl`, in seconds.
const SYSTEMCTL_TIMEOUT_SECS: &str = "5";

/// Marker file with which an init system other than systemd signals a host shutdown.
const SHUTDOWN_MARKER: &str = "/run/berth-shutdown";

/// Whether the host is shutting down or rebooting. Containers would not survive that, so they must be stopped
/// gracefully first.
pub(crate) fn is_host_shutting_down() -> bool {
    if Path::new(SHUTDOWN_MARKER).exists() {
        return true;
    }
    if !Path::new(SYSTEMD_RUN_DIR).exists() {
        return false;
    }
    let result = Command::new("timeout")
        .args([SYSTEMCTL_TIMEOUT_SECS, "systemctl", "is-system-running"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output();
    result.is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
}
