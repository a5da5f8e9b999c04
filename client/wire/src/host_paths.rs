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

/// The directories that have the same layout in Docker's data directory and in an engine's.
const COMPATIBLE_DIRECTORIES: [&str; 2] = ["volumes", "containers"];
/// Docker's other directories there. Any further name is the user's own.
const FOREIGN_DIRECTORIES: [&str; 6] = ["buildkit", "image", "network", "overlay2", "plugins", "swarm"];

/// The part of a path below Docker's data directory; empty for that directory itself.
#[must_use]
pub fn docker_data_subpath(path: &Path) -> Option<&Path> {
    path.strip_prefix("/var/lib/docker").ok()
}

/// Whether an engine mounts its own data for this bind, unless the host has files there. The whole directory must be
/// read-only, or a nested dockerd would take it over.
#[must_use]
pub fn shows_engine_data(source: &Path, is_read_only: bool) -> bool {
    docker_data_subpath(source).is_some_and(|rest| {
        is_read_only && rest == Path::new("") || COMPATIBLE_DIRECTORIES.iter().any(|name| rest == Path::new(name))
    })
}

/// The error for a missing bind source that only a dockerd would fill; `None` for any other path.
#[must_use]
pub fn docker_data_error(source: &Path, data_dir: &Path) -> Option<String> {
    let rest = docker_data_subpath(source)?;
    let advice = if COMPATIBLE_DIRECTORIES.iter().any(|name| rest.starts_with(name)) {
        format!("use {}", data_dir.join(rest).display())
    } else if FOREIGN_DIRECTORIES.iter().any(|name| rest.starts_with(name)) {
        format!("use {} read-only, or a volume for data of your own", data_dir.display())
    } else {
        return None;
    };
    Some(format!(
        "bind source {} is Docker's and would be empty: {advice}",
        source.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dockers_own_directories_are_refused() {
        for (rest, is_refused) in [
            ("volumes/a", true),
            ("overlay2", true),
            ("", false),
            ("volumes2", false),
        ] {
            let error = docker_data_error(&Path::new("/var/lib/docker").join(rest), Path::new("/engine"));
            assert_eq!(error.is_some(), is_refused, "{rest}");
        }
    }
}
