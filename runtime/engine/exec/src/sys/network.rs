//! System calls for TUN devices and raw ICMP sockets.

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::io::Errno;

use super::check_syscall_result;

/// Creates a TUN device for bare IP packets on an open `/dev/net/tun`. It lasts until the file is closed.
pub(crate) fn attach_tun(file: BorrowedFd<'_>, name: &str) -> Result<(), Errno> {
    if name.len() >= libc::IFNAMSIZ {
        return Err(Errno::NAMETOOLONG);
    }
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).map_err(|_| Errno::INVAL)?;
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel reads and writes one `ifreq`, which is the size of the buffer.
    let result = unsafe { libc::syscall(libc::SYS_ioctl, file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    check_syscall_result(result).map(drop)
}

/// Makes a raw ICMP socket ignore the message types whose bits are set.
pub(crate) fn set_icmp_filter(socket: BorrowedFd<'_>, ignored: u32) -> Result<(), Errno> {
    const ICMP_FILTER: libc::c_int = 1;
    let value = (&raw const ignored).cast();
    // SAFETY: the kernel reads the four bytes of `ignored`, which outlives the call.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_RAW, ICMP_FILTER, value, 4) };
    check_syscall_result(result.into()).map(drop)
}
