//! The systemd units that Berth ships, writes or documents.

use std::path::Path;

use crate::{assert_no_violations, read_repository_file, repository_files};

/// By default systemd stops a unit once the kernel has killed any of its processes for memory.
#[test]
fn daemon_outlives_a_helper_that_is_killed_for_memory() {
    let is_for_users = |path: &Path| !path.starts_with("tests") || path.starts_with("tests/xtask/debian");
    let (mut files, mut violations) = (0, Vec::new());
    for path in repository_files().iter().filter(|path| is_for_users(path)) {
        let text = read_repository_file(path);
        let starts = text
            .lines()
            .filter(|line| line.trim_start().starts_with("ExecStart="))
            .count();
        // A drop-in brings the setting to the units that earlier versions have written.
        let units = starts + usize::from(text.contains("> /etc/systemd/system/berth.service.d/"));

        files += usize::from(units > 0);
        if text.matches("OOMPolicy=continue").count() < units {
            violations.push(path.display().to_string());
        }
    }

    assert!(files >= 6, "only {files} files with units were found");
    assert_no_violations("a unit needs OOMPolicy=continue", &violations);
}
