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
const CACHE_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// What the package's script would make a link to `NAME-nft`.
const NFT_ALTERNATIVES: [&str; 2] = ["iptables", "ip6tables"];

/// The folder with them; unpacked anew where that was long ago.
pub(crate) fn ensure_unpacked() -> anyhow::Result<PathBuf> {
    let dir = cargo::root().join("target/peers");
    let modified = fs::metadata(&dir).and_then(|dir| dir.modified());
    if modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age < CACHE_TTL)) {
        return Ok(dir);
    }
    println!("== unpacking {} of Debian sid", PACKAGES.join(", "));
    let staging = dir.with_extension("making");
    for old in [&staging, &dir] {
        if old.exists() {
            fs::remove_dir_all(old).with_context(|| old.display().to_string())?;
        }
    }
    fs::create_dir_all(&staging)?;
    let status = Command::new("sh")
        .arg(cargo::root().join("tests/clients/debian13.sh"))
        .arg(&staging)
        .args(["--suite", "sid", "--whole"])
        .args(PACKAGES)
        .status()?;
    ensure!(status.success(), "the peers could not be unpacked: {status}");
    for name in NFT_ALTERNATIVES {
        symlink(format!("{name}-nft"), staging.join("usr/sbin").join(name))?;
    }
    fs::rename(&staging, &dir)?;
    Ok(dir)
}
