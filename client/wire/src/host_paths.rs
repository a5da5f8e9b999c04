//! Which bind mounts tie a Compose project to a host. The scheduler and `berth compose` must agree on it.

use std::path::Path;

/// Paths that describe a host and hold no project's files.
const SYSTEM_PATHS: [&str; 11] = [
    "/dev",
    "/proc",
    "/sys",
    "/run/docker.sock",
    "/var/run/docker.sock",
    "/run/berth",
    "/etc/timezone",
    "/etc/localtime",
    "/etc/ssl/certs",
    "/usr/share/zoneinfo",
    "/lib/modules",
];

/// Whether a host path may hold files that other hosts lack.
#[must_use]
pub fn holds_files(path: &str) -> bool {
    let path = Path::new(path);
    path.starts_with("/dev/shm")
        || path.parent().is_some_and(|parent| parent.starts_with("/etc/ssl/certs"))
            && !path.ends_with("ca-certificates.crt")
        || !SYSTEM_PATHS
            .iter()
            .any(|system| path.starts_with(system) || Path::new(system).starts_with(path))
}
