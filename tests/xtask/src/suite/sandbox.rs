//! Per-test namespaces. A test's interfaces, nftables tables, network settings and mounts are destroyed with them.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::{fs, thread};

use anyhow::{Context, anyhow, ensure};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use crate::servers;

const NO_MOUNT_ARG: Option<&str> = None;
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The directory where `ip netns` keeps named network namespaces.
const NETNS_DIR: &str = "/run/netns";
/// The mount point of each test's empty tmpfs. The directory exists on every Debian system, and no program in
/// the tests needs its contents.
pub(super) const TMPFS_DIR: &str = "/run/lock";

/// `ip` commands that set up loopback. Without an address other than 127.0.0.1, libc resolves no names to
/// IPv4 addresses.
const LOOPBACK_SETUP: &str = "link set lo up\naddress add 127.0.0.2/8 dev lo\n";

/// Runs `work` on a thread in a private mount namespace, plus the namespaces in `extra_flags`.
fn run_in_new_namespaces<T: Send>(
    extra_flags: CloneFlags,
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let inside = || {
        unshare(CloneFlags::CLONE_NEWNS | extra_flags).context("cannot create namespaces")?;
        mount(
            NO_MOUNT_ARG,
            "/",
            NO_MOUNT_ARG,
            MsFlags::MS_REC | MsFlags::MS_PRIVATE,
            NO_MOUNT_ARG,
        )?;
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join()).map_err(|_| anyhow!("the runner panicked"))?
}

/// Runs `work` in a mount namespace where the third-party server packages unpacked in `dirs` are overlaid so
/// that they appear installed.
pub(crate) fn with_server_packages_mounted<T: Send>(
    dirs: &[PathBuf],
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    fs::create_dir_all(NETNS_DIR)?;
    fs::create_dir_all(TMPFS_DIR)?;
    run_in_new_namespaces(CloneFlags::empty(), || {
        servers::overlay_on_usr(dirs)?;
        work()
    })
}

/// A file that appears in the place of another.
#[derive(Debug)]
pub(crate) struct BindMount {
    pub(super) source: PathBuf,
    pub(super) target: PathBuf,
}

/// Starts a command in new mount and network namespaces; loopback is its only interface.
pub(crate) fn spawn_isolated(command: &mut Command, bind: Option<&BindMount>) -> anyhow::Result<Child> {
    run_in_new_namespaces(CloneFlags::CLONE_NEWNET, || {
        if let Some(BindMount { source, target }) = bind {
            mount(Some(source), target, NO_MOUNT_ARG, MsFlags::MS_BIND, NO_MOUNT_ARG)?;
        }
        // Remount sysfs, which shows the interfaces of the namespace that mounted it, and move the cgroup
        // mounts over to the new one.
        mount(
            Some(CGROUP_ROOT),
            NETNS_DIR,
            NO_MOUNT_ARG,
            MsFlags::MS_BIND | MsFlags::MS_REC,
            NO_MOUNT_ARG,
        )?;
        nix::mount::umount2("/sys", nix::mount::MntFlags::MNT_DETACH)?;
        mount(Some("sysfs"), "/sys", Some("sysfs"), MsFlags::empty(), NO_MOUNT_ARG)?;
        mount(
            Some(NETNS_DIR),
            CGROUP_ROOT,
            NO_MOUNT_ARG,
            MsFlags::MS_MOVE,
            NO_MOUNT_ARG,
        )?;
        for directory in [NETNS_DIR, TMPFS_DIR] {
            mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), NO_MOUNT_ARG)?;
        }
        let mut ip = Command::new("/sbin/ip")
            .args(["-batch", "-"])
            .stdin(Stdio::piped())
            .spawn()?;
        ip.stdin
            .take()
            .context("no pipe")?
            .write_all(LOOPBACK_SETUP.as_bytes())?;
        ensure!(ip.wait()?.success(), "cannot set loopback up");
        Ok(command.spawn()?)
    })
}
