//! The UDP socket of WireGuard in user space. With segmentation offload (GSO and GRO), a run of datagrams passes
//! the kernel's network stack as one.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo, UdpGroSegment};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};

use crate::error::ExecError;

/// Holds a burst of about 20 ms in each direction. Further datagrams are dropped.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;

/// The kernel's limits for one segmented send. At either, the batch is sent.
const MAX_BATCH_DATAGRAMS: usize = 64;
const MAX_BATCH_BYTES: usize = 65_000;

/// Shorter batches are sent one by one: virtual links let a segmented send exceed their MTU, which would mislead
/// the probes.
const MIN_BATCH_DATAGRAMS: usize = 4;

/// The kernel frees the port of a dead process's namespace in the background. After this time it counts as taken.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `open`, which binds the tunnel's port, until that is free.
pub(super) fn open_port<T>(port: u16, mut open: impl FnMut() -> io::Result<T>) -> Result<T, ExecError> {
    let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
    loop {
        match open() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                std::thread::sleep(PORT_RETRY_INTERVAL)
            }
            result => {
                return result.map_err(ExecError::io(format!(
                    "opening port {port}/udp for the cluster network"
                )));
            }
        }
    }
}

/// Binds a non-blocking socket to all IPv4 and IPv6 addresses, like the kernel's WireGuard.
pub(super) fn bind(port: u16) -> io::Result<OwnedFd> {
    let open = |family| {
        socket_with(
            family,
            SocketType::DGRAM,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            None,
        )
    };
    let (socket, any) = match open(AddressFamily::INET6) {
        Err(Errno::AFNOSUPPORT) => (open(AddressFamily::INET)?, IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
        socket => (socket?, IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
    };
    if any.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
        setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(&socket, Ipv4PacketInfo, &true)?;
    }
    // The kernel's WireGuard also lets routers fragment.
    sockopt::set_ip_mtu_discover(&socket, sockopt::Ipv4PathMtuDiscovery::DONT)?;
    // Without GRO, datagrams just arrive one by one.
    let _ = setsockopt(&socket, UdpGroSegment, &true);
    enlarge_buffers(socket.as_fd())?;
    rustix::net::bind(&socket, &SocketAddr::new(any, port))?;
    Ok(socket)
}

/// Enlarges both buffers, beyond the host's limit if that is permitted.
pub(super) fn enlarge_buffers(socket: BorrowedFd<'_>) -> Result<(), Errno> {
    sockopt::set_socket_recv_buffer_size_force(socket, SOCKET_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(socket, SOCKET_BUFFER_BYTES))?;
    sockopt::set_socket_send_buffer_size_force(socket, SOCKET_BUFFER_BYTES)
        .or_else(|_| sockopt::set_socket_send_buffer_size(socket, SOCKET_BUFFER_BYTES))
}

/// Both ends of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Path {
    /// Linux accepts an IPv4 address on a dual-stack socket too.
    pub(super) remote: SocketAddr,
    /// The address that the peer sent to. Its NAT or firewall admits no reply from another.
    pub(super) local: Option<IpAddr>,
}

/// Datagrams that one segmented send can carry.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) bytes: Vec<u8>,
    /// Their path, and the size of each one but the last, which may be shorter. `None` if there are none.
    pub(super) shape: Option<(Path, usize)>,
}

impl Batch {
    pub(super) fn accepts(&self, path: Path, datagram: &[u8]) -> bool {
        self.shape.is_none_or(|(batch_path, size)| {
            batch_path == path
                && datagram.len() <= size
                && self.bytes.len().is_multiple_of(size)
                && self.bytes.len() + size <= MAX_BATCH_BYTES.min(MAX_BATCH_DATAGRAMS * size)
        })
    }

    /// Adds a datagram that the batch [accepts](Self::accepts).
    pub(super) fn push(&mut self, path: Path, datagram: &[u8]) {
        self.shape.get_or_insert((path, datagram.len()));
        self.bytes.extend_from_slice(datagram);
    }
}

/// A socket from [`bind`], and the datagrams that wait to be sent together.
#[derive(Debug)]
pub(super) struct Datagrams {
    socket: OwnedFd,
    control: Vec<u8>,
    batch: Batch,
}

impl AsFd for Datagrams {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Datagrams {
    pub(super) fn new(socket: OwnedFd) -> Self {
        Self {
            socket,
            control: nix::cmsg_space!(libc::in6_pktinfo, libc::c_int),
            batch: Batch {
                bytes: Vec::with_capacity(MAX_BATCH_BYTES),
                shape: None,
            },
        }
    }

    /// Receives one or more datagrams of one sender. `None` if there are none.
    pub(super) fn receive<'a>(&mut self, buffer: &'a mut [u8]) -> Option<(Path, std::slice::Chunks<'a, u8>)> {
        let mut parts = [IoSliceMut::new(buffer)];
        let socket = self.socket.as_raw_fd();
        let message =
            recvmsg::<SockaddrStorage>(socket, &mut parts, Some(&mut self.control), MsgFlags::empty()).ok()?;

        let length = message.bytes;
        // Without GRO, the message is a single datagram.
        let mut size = length;
        let mut local = None;
        for control in message.cmsgs().ok()? {
            if let ControlMessageOwned::UdpGroSegments(segment) = control {
                size = segment.try_into().ok()?;
            } else if let ControlMessageOwned::Ipv6PacketInfo(info) = control {
                local = Some(IpAddr::from(info.ipi6_addr.s6_addr));
            } else if let ControlMessageOwned::Ipv4PacketInfo(info) = control {
                local = Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()));
            }
        }

        let sender = message.address?;
        let remote = match sender.as_sockaddr_in6() {
            Some(address) => SocketAddr::V6((*address).into()),
            None => SocketAddr::V4((*sender.as_sockaddr_in()?).into()),
        };
        Some((Path { remote, local }, buffer[..length].chunks(size.max(1))))
    }

    /// Queues a datagram, which must not be empty, until the next [`Self::flush`] at the latest.
    pub(super) fn push(&mut self, path: Path, datagram: &[u8]) {
        if !self.batch.accepts(path, datagram) {
            self.flush();
        }
        self.batch.push(path, datagram);
    }

    /// Sends the queued datagrams. Those that cannot be sent are lost, as on any link.
    pub(super) fn flush(&mut self) {
        let Some((path, size)) = self.batch.shape.take() else {
            return;
        };
        let datagrams = self.batch.bytes.chunks(size);
        // Segmentation fails on some devices, and for datagrams that need fragmenting.
        if datagrams.len() < MIN_BATCH_DATAGRAMS || !self.send(path, &self.batch.bytes, size.try_into().ok()) {
            for datagram in datagrams {
                // The host may have lost the local address.
                if !self.send(path, datagram, None) && path.local.is_some() {
                    self.send(Path { local: None, ..path }, datagram, None);
                }
            }
        }
        self.batch.bytes.clear();
    }

    /// Sends `bytes` as one datagram, or split into datagrams of `segment_size`. Returns false if sending in another
    /// way might help, which it does not when the buffer is full.
    fn send(&self, path: Path, bytes: &[u8], segment_size: Option<u16>) -> bool {
        // The control messages borrow these, so they must outlive the `match`.
        let (ipv4, ipv6);
        let mut control = Vec::from_iter(segment_size.as_ref().map(ControlMessage::UdpGsoSegments));
        match path.local {
            Some(IpAddr::V4(address)) => {
                let address = libc::in_addr {
                    s_addr: address.to_bits().to_be(),
                };
                ipv4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: address,
                    ipi_addr: address,
                };
                control.push(ControlMessage::Ipv4PacketInfo(&ipv4));
            }
            Some(IpAddr::V6(address)) => {
                ipv6 = libc::in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: libc::in6_addr {
                        s6_addr: address.octets(),
                    },
                };
                control.push(ControlMessage::Ipv6PacketInfo(&ipv6));
            }
            None => {}
        }

        let socket = self.socket.as_raw_fd();
        let remote = SockaddrStorage::from(path.remote);
        let sent = sendmsg(
            socket,
            &[IoSlice::new(bytes)],
            &control,
            MsgFlags::empty(),
            Some(&remote),
        );
        matches!(sent, Ok(_) | Err(nix::Error::EAGAIN))
    }
}
