//! Reserves low file descriptor numbers for those passed to a new container's setup process. That process
//! then inherits only the low range, and so none of the other containers' descriptors.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};

/// Lowest descriptor number for descriptors that live as long as a container or client.
const FIRST_LONG_LIVED_FD: RawFd = 128;

/// Moves a long-lived descriptor out of the low range that new containers inherit. A failure is ignored,
/// since it only makes container starts slower.
pub(super) fn move_to_high_fd(fd: OwnedFd) -> OwnedFd {
    if fd.as_raw_fd() >= FIRST_LONG_LIVED_FD {
        return fd;
    }
    rustix::io::fcntl_dupfd_cloexec(&fd, FIRST_LONG_LIVED_FD).unwrap_or(fd)
}
