//! Identifies this boot, network namespace and program.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// The running program, even if its file has since been replaced.
pub const OWN_EXECUTABLE: &str = "/proc/self/exe";

/// The kernel's text, with its line break. It changes at each boot, and is the same in all namespaces.
#[must_use]
pub fn boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// The inode number of this process's network namespace.
#[must_use]
pub fn network_namespace() -> Option<u64> {
    Some(fs::metadata("/proc/self/ns/net").ok()?.ino())
}

/// The root directory as another process sees it.
#[must_use]
pub fn root_of(pid: impl std::fmt::Display) -> PathBuf {
    format!("/proc/{pid}/root").into()
}
