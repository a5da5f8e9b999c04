//! Builds the release artifacts. debhelper assembles the Debian package from the binary, the documentation
//! that it generates, and `tests/xtask/debian`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, bail, ensure};

use crate::architecture::Architecture;
use crate::directories::Scratch;
use crate::{archives, cargo, notices, packages, portable};

/// The package version, which is the workspace version.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Cargo's profile for what is released, tested on stock hosts and measured.
pub(crate) const PROFILE: &str = "dist";

/// The prefix of the environment variables that only test builds may read.
const TEST_HOOK_PREFIX: &str = "BERTH_TEST_";

/// One build's release artifacts.
#[derive(Debug)]
pub(crate) struct ReleaseArtifacts {
    package: PathBuf,
    archive: PathBuf,
    image: PathBuf,
    /// The contents of the Debian package.
    pub(crate) unpacked: Scratch,
}

impl ReleaseArtifacts {
    /// The artifacts that the environment names, or else those of the working tree.
    pub(crate) fn given_or_built(architecture: Architecture) -> anyhow::Result<Self> {
        Self::given(architecture)?.map_or_else(|| build(PROFILE, architecture), Ok)
    }

    /// The artifacts in the directory `BERTH_PACKAGES` or `BERTH_ARM64_PACKAGES`, if that is set.
    pub(crate) fn given(architecture: Architecture) -> anyhow::Result<Option<Self>> {
        let variable = match architecture {
            Architecture::Native => "BERTH_PACKAGES",
            Architecture::CrossArm64 => "BERTH_ARM64_PACKAGES",
        };
        let open = |dir| Self::open(&PathBuf::from(dir), architecture).context(variable);
        env::var_os(variable).map(open).transpose()
    }

    fn open(dir: &Path, architecture: Architecture) -> anyhow::Result<Self> {
        let artifacts = Self {
            package: find_only_file(dir, ".deb")?,
            archive: find_only_file(dir, ".tar.gz")?,
            image: find_only_file(dir, "-image.tar")?,
            unpacked: Scratch::new()?,
        };
        run_checked(
            Command::new("dpkg-deb")
                .arg("-R")
                .arg(&artifacts.package)
                .arg(artifacts.unpacked.path()),
        )?;
        let version = capture_stdout(architecture.command(&artifacts.binary()).arg("--version"))?;
        print!("\n== {}: {version}", dir.display());
        Ok(artifacts)
    }

    pub(crate) fn files(&self) -> [&Path; 3] {
        [&self.package, &self.archive, &self.image]
    }

    /// The Debian package.
    pub(crate) fn package(&self) -> &Path {
        &self.package
    }

    /// The Debian package's binary, which exists until `self` is dropped.
    pub(crate) fn binary(&self) -> PathBuf {
        self.unpacked.path().join("usr/bin/berth")
    }

    /// Repacks the package with a higher version, for upgrade tests. Without compression, a VM installs it faster.
    pub(crate) fn repack_with_higher_version(&self, to: &Path) -> anyhow::Result<()> {
        let tree = self.unpacked.path();
        run_checked(
            Command::new("sed")
                .args(["-i", "/^Version: /s/$/+newer/"])
                .arg(tree.join("DEBIAN/control")),
        )?;
        run_checked(Command::new("dpkg-deb").args(["-Znone", "-b"]).args([tree, to]))
    }
}

fn find_only_file(dir: &Path, suffix: &str) -> anyhow::Result<PathBuf> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let paths = entries.filter_map(Result::ok).map(|entry| entry.path());
    let mut paths = paths.filter(|path| path.to_string_lossy().ends_with(suffix));
    match (paths.next(), paths.next()) {
        (Some(path), None) => Ok(path.canonicalize()?),
        _ => bail!("{} must have exactly one file *{suffix}", dir.display()),
    }
}

pub(crate) fn output_dir(architecture: Architecture) -> PathBuf {
    cargo::repository_root().join(match architecture {
        Architecture::Native => "target/package",
        Architecture::CrossArm64 => "target/package-arm64",
    })
}

/// Builds berth with the given cargo profile, and all release artifacts from it.
pub(crate) fn build(profile: &str, architecture: Architecture) -> anyhow::Result<ReleaseArtifacts> {
    packages::install(packages::PACKAGING_PACKAGES)?;
    if architecture == Architecture::CrossArm64 {
        packages::install(packages::CROSS_PACKAGING_PACKAGES)?;
    }
    let (binary, messages) = portable::build(profile, architecture)?;
    check_no_test_hooks(&binary)?;

    // Clear the output directory, including packages of other versions.
    let out_dir = output_dir(architecture);
    drop(fs::remove_dir_all(&out_dir));

    let source = out_dir.join("berth");
    copy(
        &cargo::repository_root().join("tests/xtask/debian"),
        &source.join("debian"),
    )?;
    fs::create_dir_all(source.join("usr/bin"))?;
    fs::copy(&binary, source.join("usr/bin/berth"))?;
    run_checked(architecture.command(&binary).arg("__manual").arg(&source))?;
    copy_manual(&source.join("usr/share/doc/berth"))?;
    let notices = source.join("usr/share/doc/berth/THIRD-PARTY");
    fs::write(&notices, notices::render(&messages)?)?;

    archives::build_tarball(&source, &out_dir, architecture)?;
    archives::build_store_image(&binary, &notices, &out_dir, architecture)?;

    fs::write(source.join("debian/changelog"), generate_debian_changelog()?)?;
    // Stripping it again would make the package's binary differ from the archive's.
    run_checked(
        Command::new("debian/rules")
            .arg("binary")
            .env("DEB_BUILD_OPTIONS", "nostrip")
            .env("DEB_HOST_ARCH", architecture.debian_name()?)
            .current_dir(&source),
    )?;
    fs::remove_dir_all(&source)?;
    ReleaseArtifacts::open(&out_dir, architecture)
}

/// Fails if the binary contains the name of a test hook.
pub(crate) fn check_no_test_hooks(binary: &Path) -> anyhow::Result<()> {
    let bytes = fs::read(binary).with_context(|| format!("cannot read {}", binary.display()))?;
    ensure!(
        !String::from_utf8_lossy(&bytes).contains(TEST_HOOK_PREFIX),
        "{} contains {TEST_HOOK_PREFIX}: only test builds may have test hooks",
        binary.display()
    );
    Ok(())
}

/// A minimal `debian/changelog` with only version and date. The real changes are in `CHANGELOG.md`.
fn generate_debian_changelog() -> anyhow::Result<String> {
    let date = git(&["log", "-1", "--format=%cD"]).context("build the package from a git checkout")?;
    Ok(format!(
        "berth ({VERSION}) unstable; urgency=medium\n\n  * See CHANGELOG.md.\n\n \
         -- Berth <maintainers@berth.invalid>  {date}\n"
    ))
}

/// Copies only tracked files, because running an example leaves passwords in its directory.
fn copy_manual(to: &Path) -> anyhow::Result<()> {
    let files = git(&["ls-files", "docs", ":(glob)*.md"])?;
    fs::create_dir_all(to)?;
    run_checked(
        Command::new("cp")
            .arg("--parents")
            .args(files.lines())
            .arg(to)
            .current_dir(cargo::repository_root()),
    )
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Runs git in the repository, and returns its stdout without the final newline.
pub(crate) fn git(arguments: &[&str]) -> anyhow::Result<String> {
    let output = capture_stdout(
        Command::new("git")
            .args(arguments)
            .current_dir(cargo::repository_root()),
    )?;
    Ok(output.trim_end().to_owned())
}

/// Runs a command and returns its stdout; fails on a non-zero exit status.
pub(crate) fn capture_stdout(command: &mut Command) -> anyhow::Result<String> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("{command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", output.status);
    }
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a command to completion; fails on a non-zero exit status.
pub(crate) fn run_checked(command: &mut Command) -> anyhow::Result<()> {
    let status = command.status().with_context(|| format!("{command:?}"))?;
    if !status.success() {
        bail!("{command:?}: {status}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_with_a_test_hook_is_refused() -> anyhow::Result<()> {
        let scratch = Scratch::new()?;
        let binary = scratch.path().join("berth");
        fs::write(&binary, b"\xe2BERTH_LOG\0")?;
        check_no_test_hooks(&binary)?;
        fs::write(&binary, b"\xe2BERTH_TEST_KEEPER\0")?;
        assert!(check_no_test_hooks(&binary).is_err());
        Ok(())
    }

    #[test]
    fn a_directory_must_have_exactly_one_package() -> anyhow::Result<()> {
        let scratch = Scratch::new()?;
        for (name, is_found) in [("a.tar", false), ("a.deb", true), ("b.deb", false)] {
            fs::write(scratch.path().join(name), "")?;
            assert_eq!(find_only_file(scratch.path(), ".deb").is_ok(), is_found, "{name}");
        }
        Ok(())
    }
}
