//! Servers that the tests start, such as sshd and etcd. Installing them would enable their services at the
//! next boot, so their packages are unpacked under the target directory and overlaid on `/usr` for the tests
//! only.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use nix::mount::{MsFlags, mount};

use crate::packages::{Package, SERVERS, apt_get, missing_packages};

/// The subdirectories of `/usr` that packages install into.
const USR_SUBDIRS: [&str; 5] = ["bin", "lib", "libexec", "sbin", "share"];

/// Extracts the packages in `$0/archives` into `$0`, without running their scripts.
const EXTRACT_SCRIPT: &str = r#"for package in "$0"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar -xp --keep-directory-symlink -C "$0"
done"#;

/// Unpacks the servers, and the programs for `/usr/lib/berth-tests`. Returns the directory that holds their files.
pub(crate) fn unpack(target: &Path) -> anyhow::Result<PathBuf> {
    let dir = unpack_packages(SERVERS, &target.join("servers"))?;
    let status = Command::new(crate::cargo::repository_root().join("tests/xtask/programs.sh"))
        .arg(dir.join("usr/lib/berth-tests"))
        .status()?;
    ensure!(status.success(), "restic could not be unpacked: {status}");
    Ok(dir)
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
pub(crate) fn overlay_on_usr(dir: &Path) -> anyhow::Result<()> {
    for name in USR_SUBDIRS {
        let (unpacked, system) = (dir.join("usr").join(name), Path::new("/usr").join(name));
        if unpacked.exists() && system.exists() {
            let layers = format!("lowerdir={}:{}", unpacked.display(), system.display());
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
