//! Unpacks the image of a copied bind, which [`berth_archive::CopyImage`] has packed.

use std::io;
use std::os::fd::OwnedFd;

use berth_archive::{PackMode, open_entry};
use rustix::fs::{AtFlags, Dir, OFlags, Timespec, Timestamps, UTIME_NOW, utimensat};
use rustix::io::Errno;

/// Gives an unpacked copy the current time, as a checkout would. With the archive's constant time, a web server would
/// report an edited file as not modified.
pub(crate) fn touch_all(directory: &OwnedFd) -> io::Result<()> {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name == b"." || name == b".." {
            continue;
        }
        utimensat(directory, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
        match open_entry(directory, name, OFlags::DIRECTORY, PackMode::Layer) {
            Err(Errno::NOTDIR | Errno::LOOP) => {}
            opened => touch_all(&opened?)?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
