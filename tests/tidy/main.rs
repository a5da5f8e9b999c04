//! Repository conventions that can be checked automatically, written as tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod builds;
mod crate_dependencies;
mod documents;
mod layering;
mod messages;
mod sources;
mod time_limits;
mod units;

use std::path::{Path, PathBuf};
use std::process::Command;

/// The repository's root directory.
fn repository_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Every file that belongs to the repository, relative to its root. Works in a plain copy without git too.
fn repository_files() -> Vec<PathBuf> {
    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(repository_root())
        .output();
    let mut paths: Vec<PathBuf> = match listed {
        Ok(output) if output.status.success() && !output.stdout.is_empty() => String::from_utf8_lossy(&output.stdout)
            .lines()
            .map(PathBuf::from)
            .collect(),
        _ => list_files_recursively(repository_root()),
    };
    paths.retain(|path| repository_root().join(path).is_file());
    paths.sort();
    assert!(paths.len() > 50, "the list of files looks wrong: {paths:?}");
    paths
}

fn list_files_recursively(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        let name = entry.file_name();
        if name == "target" || name == ".git" {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            paths.extend(list_files_recursively(&path));
        } else {
            paths.push(path.strip_prefix(repository_root()).unwrap().to_path_buf());
        }
    }
    paths
}

fn read_repository_file(path: &Path) -> String {
    std::fs::read_to_string(repository_root().join(path)).unwrap_or_default()
}

/// Fails with all violations at once, so that one run shows the whole list.
fn assert_no_violations(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}
