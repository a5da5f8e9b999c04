//! The newest peers that packages bring, for benchmarks: unpacked into a folder, and nothing installed.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::cargo;

/// Packages of Debian's next release, which changes from day to day.
const PACKAGES: [&str; 8] = [
    "crun",
    "docker-buildx",
    "docker-cli",
    "docker-compose",
    "docker.io",
    "etcd-server",
    "iptables",
    "runc",
];

/// How long they count as the newest.
const FRESH: Duration = Duration::from_secs(24 * 60 * 60);

/// What the package's script would make a link to `NAME-nft`.
const CHOSEN: [&str; 2] = ["iptables", "ip6tables"];

/// The folder with them; unpacked anew where that was long ago.
pub(crate) fn unpacked() -> anyhow::Result<PathBuf> {
    let folder = cargo::root().join("target/peers");
    let made = fs::metadata(&folder).and_then(|folder| folder.modified());
    if made.is_ok_and(|made| made.elapsed().is_ok_and(|age| age < FRESH)) {
        return Ok(folder);
    }
    println!("== unpacking {} of Debian sid", PACKAGES.join(", "));
    let making = folder.with_extension("making");
    for old in [&making, &folder] {
        if old.exists() {
            fs::remove_dir_all(old).with_context(|| old.display().to_string())?;
        }
    }
    fs::create_dir_all(&making)?;
    let status = Command::new("sh")
        .arg(cargo::root().join("tests/clients/debian13.sh"))
        .arg(&making)
        .args(["--suite", "sid", "--whole"])
        .args(PACKAGES)
        .status()?;
    ensure!(status.success(), "the peers could not be unpacked: {status}");
    for name in CHOSEN {
        symlink(format!("{name}-nft"), making.join("usr/sbin").join(name))?;
    }
    fs::rename(&making, &folder)?;
    Ok(folder)
}
