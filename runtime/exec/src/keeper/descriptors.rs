//! The low descriptors stay free for what a stage is given, so that it inherits nothing of other containers.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// The first number for what the keeper holds as long as a container or client lives.
const FIRST_LONG_LIVED_FD: RawFd = 128;

/// Moves a descriptor out of the low numbers. One that cannot move only makes starts slower.
pub(super) fn move_to_high_fd(fd: OwnedFd) -> OwnedFd {
    if fd.as_raw_fd() >= FIRST_LONG_LIVED_FD {
        return fd;
    }
    rustix::io::fcntl_dupfd_cloexec(&fd, FIRST_LONG_LIVED_FD).unwrap_or(fd)
}
