//! Room on the disk: what comes from outside ends before containers have none left.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::fstatvfs;

/// What stays free, in bytes.
const MIN_FREE_BYTES: u64 = 1 << 30;

/// The disk is asked for room each time so many bytes were written.
pub const SPACE_CHECK_INTERVAL_BYTES: u64 = 64 << 20;

/// Looks whether a disk has room for more images.
///
/// # Errors
/// When it has not.
pub fn check_free_space(file: impl AsFd) -> io::Result<()> {
    let stats = fstatvfs(file)?;
    if stats.f_bavail.saturating_mul(stats.f_frsize) >= MIN_FREE_BYTES {
        return Ok(());
    }
    let reason = "less than 1 GiB is free on the disk of the images, and that stays for containers: remove images or containers";
    Err(io::Error::new(io::ErrorKind::StorageFull, reason))
}
