//! The real programs beside which Berth is tested and measured: those of this host, or of a folder with newer packages.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::process::run;

static PACKAGE_ROOT: OnceLock<PathBuf> = OnceLock::new();

/// Shows a program the folder's `/usr` in the place of the host's, since it needs its libraries. In a network of its own it also
/// gets the `/sys` of that, where dockerd waits for files of its bridges; elsewhere the kernel refuses a second one.
const MOUNT_SCRIPT: &str = "mount --rbind /sys/fs/cgroup \"$0\" \
                      && { mount -t sysfs sysfs /sys 2>/dev/null && mount --move \"$0\" /sys/fs/cgroup || umount -l \"$0\"; }
                      mount --bind \"$0\" /usr && exec \"$@\"";

/// From now on peers are those of a folder into which `tests/clients/debian13.sh --whole` has unpacked packages.
pub fn set_reference_root(dir: PathBuf) {
    // Who said it first is heard.
    let _ = PACKAGE_ROOT.set(dir);
}

/// A command line of a peer, by the path that it has once its package is installed. Its process is the peer's own.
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

/// The place of a client among the peers. It runs on the host's libraries, so that its start costs what it costs users.
#[must_use]
pub fn reference_client_path(path: &str) -> PathBuf {
    let path = Path::new(path);
    match PACKAGE_ROOT.get() {
        Some(dir) => dir.join(path.strip_prefix("/").unwrap_or(path)),
        None => path.to_owned(),
    }
}

/// The version that a peer prints of itself, without what Debian adds.
///
/// # Panics
/// When it prints none.
#[must_use]
pub fn reference_version(program: &str) -> String {
    let output = run(
        reference_command(program).arg("--version"),
        Duration::from_secs(20),
    );
    let mut tokens = output.stdout.split_whitespace();
    let version = tokens.find(|token| token.starts_with(|letter: char| letter.is_ascii_digit()));
    let version = version.unwrap_or_else(|| panic!("{program} prints no version: {output:?}"));
    let end = version.find(|letter: char| !letter.is_ascii_digit() && letter != '.');
    version[..end.unwrap_or(version.len())].to_owned()
}
