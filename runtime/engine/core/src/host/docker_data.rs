//! Binds of Docker's data directory, with which agents read the volumes and logs of their host.

use std::fs;
use std::path::{Path, PathBuf};

use berth_wire::host_paths::{docker_data_subpath, shows_engine_data};

/// The engine's directory to mount in place of `source`. A source with files, as beside a dockerd, stays.
pub(crate) fn own_directory(source: &Path, is_read_only: bool, data_dir: &Path) -> Option<PathBuf> {
    let rest = docker_data_subpath(source)?;
    (shows_engine_data(source, is_read_only) && !has_content(source)).then(|| data_dir.iter().chain(rest).collect())
}

/// Empty subdirectories do not count, since other binds create them.
fn has_content(directory: &Path) -> bool {
    let is_empty = |path: PathBuf| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none());
    fs::read_dir(directory).is_ok_and(|entries| entries.flatten().any(|entry| !is_empty(entry.path())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_empty_subdirectories_are_no_content() {
        let root = tempfile::tempdir().unwrap();
        let volumes = root.path().join("volumes");
        assert!(!has_content(&volumes));
        fs::create_dir(&volumes).unwrap();
        assert!(!has_content(&volumes) && !has_content(root.path()));
        fs::write(volumes.join("metadata.db"), "").unwrap();
        assert!(has_content(&volumes) && has_content(root.path()));
    }
}
