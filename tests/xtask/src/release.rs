//! Builds the packages of a release, which must be traceable to one commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;

use crate::architecture::Architecture;
use crate::package::{self, VERSION, capture_stdout, git};
use crate::{cargo, macos};

/// The length of git's shortest abbreviation of a commit. A shorter token could match by chance.
const MIN_COMMIT_DIGITS: usize = 7;

/// Builds the packages. Their checksums are written only if every check passes.
pub(crate) fn run(architecture: Architecture) -> anyhow::Result<()> {
    unmodified_commit()?;
    check_changelog(
        &fs::read_to_string(cargo::repository_root().join("CHANGELOG.md"))?,
        VERSION,
    )?;

    let artifacts = package::build(package::PROFILE, architecture)?;
    let dir = package::output_dir(architecture);
    let mut files = artifacts.files().map(Path::to_path_buf).to_vec();
    if architecture == Architecture::Native {
        files.push(macos::build_archive(package::PROFILE, &dir)?);
    }

    let reported = capture_stdout(architecture.command(&artifacts.binary()).arg("--version"))?;
    // The tree may have changed during the build.
    check_version(&reported, VERSION, &unmodified_commit()?)?;
    write_checksums(&dir, &files)
}

fn unmodified_commit() -> anyhow::Result<String> {
    let changes = git(&["status", "--porcelain", "--untracked-files=normal"])?;
    ensure!(changes.is_empty(), "commit or remove these changes first:\n{changes}");
    git(&["rev-parse", "HEAD"])
}

fn check_changelog(changelog: &str, version: &str) -> anyhow::Result<()> {
    let heading = format!("## {version}");
    ensure!(
        changelog.lines().any(|line| line == heading),
        "CHANGELOG.md has no section {heading:?}"
    );
    Ok(())
}

fn check_version(reported: &str, version: &str, commit: &str) -> anyhow::Result<()> {
    let tokens = || reported.split([' ', '(', ')', ',', '+', '\n']);
    ensure!(
        tokens().any(|token| token == version)
            && tokens().any(|token| token.len() >= MIN_COMMIT_DIGITS && commit.starts_with(token)),
        "berth --version prints {:?}, but this is version {version} at commit {commit}",
        reported.trim_end()
    );
    Ok(())
}

fn write_checksums(dir: &Path, files: &[PathBuf]) -> anyhow::Result<()> {
    let names = files.iter().filter_map(|file| file.file_name());
    let sums = capture_stdout(Command::new("sha256sum").args(names).current_dir(dir))?;
    fs::write(dir.join("SHA256SUMS"), &sums)?;
    print!("\n== {}/SHA256SUMS\n{sums}", dir.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changelog_needs_a_section_of_exactly_this_version() {
        assert!(check_changelog("# Changelog\n\n## 1.2.3\n\nNews.\n", "1.2.3").is_ok());
        for changelog in ["## Unreleased\n1.2.3", "## 1.2.30", "### 1.2.3"] {
            assert!(check_changelog(changelog, "1.2.3").is_err(), "{changelog}");
        }
    }

    #[test]
    fn the_binary_must_name_the_version_and_the_commit() {
        let check = |reported| check_version(reported, "1.2.3", "0123abcd4567");
        assert!(check("berth 1.2.3 (0123abcd)\n").is_ok());
        for reported in [
            "berth 1.2.3",
            "berth 1.2.3 (0)",
            "berth 1.2.3 (0123abce)",
            "berth 1.2.3 (0123abcd-modified)",
            "berth 1.2.30 (0123abcd)",
        ] {
            assert!(check(reported).is_err(), "{reported}");
        }
    }
}
