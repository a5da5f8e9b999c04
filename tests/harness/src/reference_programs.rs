//! The reference programs (such as etcd and dockerd) that Berth is tested and benchmarked against, taken from
//! this host or from a directory of newer packages.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::process::run;

static PACKAGE_ROOT: OnceLock<PathBuf> = OnceLock::new();

/// Shell script that bind-mounts the unpacked packages' `/usr` over the host's, so that a reference program
/// such as dockerd finds its libraries. In a private network namespace it also mounts a fresh `/sys`, because
/// dockerd waits for its bridges to appear there; outside one, the kernel rejects that mount.
const MOUNT_SCRIPT: &str = "mount --rbind /sys/fs/cgroup \"$0\" \
                      && { mount -t sysfs sysfs /sys 2>/dev/null && mount --move \"$0\" /sys/fs/cgroup || umount -l \"$0\"; }
                      mount --bind \"$0\" /usr && exec \"$@\"";

/// Makes reference programs, such as etcd and dockerd, run from `dir` instead of the host.
/// `tests/clients/debian13.sh --whole` unpacks their packages there.
pub fn set_reference_root(dir: PathBuf) {
    // Only the first call sets `PACKAGE_ROOT`; later calls are ignored.
    let _ = PACKAGE_ROOT.set(dir);
}

/// Builds a command that runs a reference program, such as etcd or dockerd, given its installed path. Any
/// mount namespace wrapper ends in `exec`, so the child's PID is the program's.
#[must_use]
pub fn reference_command(program: impl AsRef<Path>) -> Command {
    let Some(dir) = PACKAGE_ROOT.get() else {
        return Command::new(program.as_ref());
    };
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", MOUNT_SCRIPT])
        .arg(dir.join("usr"))
        .arg(program.as_ref());
    command
}

/// The path of a reference client binary, such as the Docker CLI. It runs on the host's libraries, without
/// the mount namespace wrapper, so that its startup time is realistic.
#[must_use]
pub fn reference_client_path(path: &str) -> PathBuf {
    let path = Path::new(path);
    match PACKAGE_ROOT.get() {
        Some(dir) => dir.join(path.strip_prefix("/").unwrap_or(path)),
        None => path.to_owned(),
    }
}

/// The version that a reference program prints, without Debian's suffix.
///
/// # Panics
/// If the program prints no version.
#[must_use]
pub fn reference_version(program: &str) -> String {
    let output = run(reference_command(program).arg("--version"), Duration::from_secs(20));
    let mut tokens = output.stdout.split_whitespace();
    let version = tokens.find(|token| token.starts_with(|letter: char| letter.is_ascii_digit()));
    let version = version.unwrap_or_else(|| panic!("{program} prints no version: {output:?}"));
    let end = version.find(|letter: char| !letter.is_ascii_digit() && letter != '.');
    version[..end.unwrap_or(version.len())].to_owned()
}
