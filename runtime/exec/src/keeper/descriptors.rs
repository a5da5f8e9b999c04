//! Keeps low file descriptor numbers free for the descriptors passed to a container setup process, so that it
//! can inherit only the low range and none of other containers' descriptors.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// Lowest descriptor number for descriptors that live as long as a container or client.
const FIRST_LONG_LIVED_FD: RawFd = 128;

/// Moves a descriptor to a high number. Failure only makes container starts slower.
pub(super) fn move_to_high_fd(fd: OwnedFd) -> OwnedFd {
    if fd.as_raw_fd() >= FIRST_LONG_LIVED_FD {
        return fd;
    }
    rustix::io::fcntl_dupfd_cloexec(&fd, FIRST_LONG_LIVED_FD).unwrap_or(fd)
}
