//! Servers that the tests start, such as sshd and etcd. Installing them would enable their services at the
//! next boot, so their packages are unpacked under the target directory and overlaid on `/usr` for the tests
//! only.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use nix::mount::{MsFlags, mount};

use crate::packages::{FIRST_TIER_SERVERS, Package, SECOND_TIER_SERVERS, apt_get, missing_packages};

/// The subdirectories of `/usr` that packages install into.
const USR_SUBDIRS: [&str; 5] = ["bin", "lib", "libexec", "sbin", "share"];

/// Extracts the packages in `$0/archives` into `$0`, without running their scripts.
const EXTRACT_SCRIPT: &str = r#"for package in "$0"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -xp --keep-directory-symlink -C "$0"
done"#;

/// Where the tests find the programs of `programs.sh`.
pub(crate) const PROGRAMS_DIR: &str = "/usr/lib/berth-tests";

/// Unpacks the servers and the programs for [`PROGRAMS_DIR`]. Returns the directories that hold their files.
pub(crate) fn unpack(target: &Path, has_second_tier: bool) -> anyhow::Result<Vec<PathBuf>> {
    let parent = target.join("servers");
    let programs = parent.join("programs");
    let folder = programs.join(PROGRAMS_DIR.trim_start_matches('/'));
    let status = Command::new(crate::cargo::repository_root().join("tests/xtask/programs.sh"))
        .arg(&folder)
        .arg(if has_second_tier { "all" } else { "first" })
        .status()?;
    ensure!(status.success(), "programs.sh failed: {status}");
    // A run starts this client thousands of times.
    crate::suite::rewrite_for_fast_startup(&folder.join("bin/docker"))?;
    let mut layers = vec![programs, unpack_packages(FIRST_TIER_SERVERS, &parent)?];
    if has_second_tier {
        layers.push(unpack_packages(SECOND_TIER_SERVERS, &parent)?);
    }
    Ok(layers)
}

/// Unpacks the Debian packages that are not installed, with their missing dependencies. Returns the directory in
/// `parent` that holds their files.
pub(crate) fn unpack_packages(packages: &[Package], parent: &Path) -> anyhow::Result<PathBuf> {
    let names = missing_packages(packages);
    let dir = parent.join(names.join("+"));
    if names.is_empty() || dir.exists() {
        return Ok(dir);
    }
    println!("== unpacking {}", names.join(", "));
    let partial = parent.join("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }
    let archives = partial.join("archives");
    fs::create_dir_all(archives.join("partial"))?;
    for name in ["bin", "lib", "sbin"] {
        fs::create_dir_all(partial.join("usr").join(name))?;
        symlink(format!("usr/{name}"), partial.join(name))?;
    }
    apt_get(&["update", "-qq"])?;
    let cache = format!("-oDir::Cache::Archives={}", archives.display());
    let download = ["install", "--download-only", "--no-install-recommends", "-yqq"];
    apt_get(&[&download[..], &[&cache, "-oAPT::Sandbox::User=root"], &names].concat())?;
    let status = Command::new("bash")
        .args(["-eo", "pipefail", "-c", EXTRACT_SCRIPT])
        .arg(&partial)
        .status()?;
    ensure!(status.success(), "the servers could not be unpacked: {status}");
    fs::remove_dir_all(archives)?;
    fs::rename(&partial, &dir)?;
    Ok(dir)
}

/// Overlays the unpacked files on `/usr`. The caller must be in a private mount namespace.
pub(crate) fn overlay_on_usr(dirs: &[PathBuf]) -> anyhow::Result<()> {
    for name in USR_SUBDIRS {
        let system = Path::new("/usr").join(name);
        let unpacked = dirs.iter().map(|dir| dir.join("usr").join(name));
        let unpacked = unpacked.filter(|dir| dir.exists());
        let unpacked: Vec<String> = unpacked.map(|dir| dir.display().to_string()).collect();
        if !unpacked.is_empty() && system.exists() {
            let layers = format!("lowerdir={}:{}", unpacked.join(":"), system.display());
            mount(
                Some("overlay"),
                &system,
                Some("overlay"),
                MsFlags::empty(),
                Some(&*layers),
            )
            .with_context(|| format!("cannot mount an overlay with {layers}"))?;
        }
    }
    Ok(())
}
