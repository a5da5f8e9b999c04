//! UDP sockets that reply from the address a query was sent to. On a multihomed host the kernel may otherwise
//! pick another source address, and the client would discard the response.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicU32, Ordering};

use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, RecvMsg, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Control message buffer for receiving: packet info (sized for IPv6, the larger form) and the drop counter.
#[must_use]
pub fn recv_cmsg_buffer() -> Vec<u8> {
    nix::cmsg_space!(libc::in6_pktinfo, u32)
}

/// Control message buffer for sending, sized for exactly one packet info message. The kernel rejects unused
/// trailing space.
#[must_use]
pub fn send_cmsg_buffer() -> Vec<u8> {
    nix::cmsg_space!(libc::in6_pktinfo)
}

/// The local address a datagram was sent to, used as the source address of the response.
#[derive(Debug, Clone, Copy)]
pub enum PacketInfo {
    /// `IP_PKTINFO` data, for an IPv4 socket.
    V4(libc::in_pktinfo),
    /// `IPV6_PKTINFO` data, for an IPv6 socket. Also used for IPv4-mapped addresses.
    V6(libc::in6_pktinfo),
}

impl PacketInfo {
    /// Enables `IP_PKTINFO` or `IPV6_RECVPKTINFO` if the socket is bound to the wildcard address. Returns
    /// whether it was enabled.
    ///
    /// # Errors
    /// If `setsockopt` fails.
    pub fn enable(socket: &impl AsFd, local_addr: SocketAddr) -> io::Result<bool> {
        let is_needed = local_addr.ip().is_unspecified();
        if is_needed && local_addr.is_ipv4() {
            setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?;
        } else if is_needed {
            setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        }
        Ok(is_needed)
    }

    /// The destination address from a datagram's control messages; `None` for multicast.
    #[must_use]
    pub fn destination_of(message: &RecvMsg<'_, '_, SockaddrStorage>) -> Option<IpAddr> {
        message.cmsgs().ok()?.find_map(|cmsg| {
            if let ControlMessageOwned::Ipv4PacketInfo(info) = cmsg {
                Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes()))
            } else if let ControlMessageOwned::Ipv6PacketInfo(info) = cmsg {
                Some(IpAddr::from(info.ipi6_addr.s6_addr)).filter(|address| !address.is_multicast())
            } else {
                None
            }
        })
    }

    /// Creates packet info for sending from `address`.
    #[must_use]
    pub fn new(address: IpAddr) -> Self {
        // Leave the interface index at 0 so that the kernel picks it: the response may need a different
        // interface than the query arrived on.
        match address {
            IpAddr::V4(address) => Self::V4(libc::in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: libc::in_addr {
                    s_addr: u32::from_ne_bytes(address.octets()),
                },
                ipi_addr: libc::in_addr { s_addr: 0 },
            }),
            IpAddr::V6(address) => Self::V6(libc::in6_pktinfo {
                ipi6_addr: libc::in6_addr {
                    s6_addr: address.octets(),
                },
                ipi6_ifindex: 0,
            }),
        }
    }

    /// The control message to pass to `sendmsg`.
    #[must_use]
    pub fn control_message(&self) -> ControlMessage<'_> {
        match self {
            Self::V4(info) => ControlMessage::Ipv4PacketInfo(info),
            Self::V6(info) => ControlMessage::Ipv6PacketInfo(info),
        }
    }
}

/// Sends a datagram, optionally from a specific source address.
///
/// # Errors
/// If `sendmsg` fails.
pub fn send_from(socket: &impl AsRawFd, bytes: &[u8], from: Option<IpAddr>, to: SocketAddr) -> io::Result<()> {
    let source = from.map(PacketInfo::new);
    let source: Vec<ControlMessage<'_>> = source.iter().map(PacketInfo::control_message).collect();
    let (bytes, to) = ([IoSlice::new(bytes)], SockaddrStorage::from(to));
    sendmsg(socket.as_raw_fd(), &bytes, &source, MsgFlags::empty(), Some(&to))?;
    Ok(())
}

/// A datagram's sender and the local address it was sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UdpPeer {
    address: SocketAddr,
    local_ip: Option<IpAddr>,
}

/// Socket receive buffer size in bytes. The kernel doubles it, counts 768 bytes per small datagram and drops
/// datagrams that do not fit, so about 20,000 can queue: 0.2 s at 100,000 per second. A longer queue would
/// not help, since clients would already have retried. Memory is used only while datagrams are queued.
const RECV_BUFFER_BYTES: usize = 8 << 20;

/// Enlarges the receive buffer to absorb bursts and enables drop counting (`SO_RXQ_OVFL`).
///
/// # Errors
/// If `setsockopt` fails.
#[cfg(target_os = "linux")]
pub fn enlarge_recv_buffer(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::RxqOvfl, &1)?;
    // Try `SO_RCVBUFFORCE`, which can exceed `net.core.rmem_max` but needs root, then fall back to `SO_RCVBUF`.
    if setsockopt(socket, sockopt::RcvBufForce, &RECV_BUFFER_BYTES).is_err() {
        setsockopt(socket, sockopt::RcvBuf, &RECV_BUFFER_BYTES)?;
    }
    Ok(())
}

/// Enlarges the receive buffer to an eighth of that on Linux, since macOS refuses more than a few MiB. It counts
/// no drops.
///
/// # Errors
/// If `setsockopt` fails.
#[cfg(not(target_os = "linux"))]
pub fn enlarge_recv_buffer(socket: &impl AsFd) -> io::Result<()> {
    Ok(setsockopt(socket, sockopt::RcvBuf, &(RECV_BUFFER_BYTES / 8))?)
}

#[cfg(target_os = "linux")]
fn total_dropped(cmsg: ControlMessageOwned) -> Option<u32> {
    let ControlMessageOwned::RxqOvfl(total) = cmsg else {
        return None;
    };
    Some(total)
}

#[cfg(not(target_os = "linux"))]
fn total_dropped(_: ControlMessageOwned) -> Option<u32> {
    None
}

/// Last seen value of the kernel's count of datagrams dropped because the receive buffer was full.
#[derive(Debug, Default)]
pub struct DropCounter(AtomicU32);

impl DropCounter {
    /// Datagrams dropped since the last call. The kernel reports drops with the next datagram it queues.
    pub fn dropped_since_last_call(&self, message: &RecvMsg<'_, '_, SockaddrStorage>) -> u64 {
        let reported = message.cmsgs().ok().into_iter().flatten().find_map(total_dropped);
        reported.map_or(0, |total| self.update_total(total))
    }

    /// Stores the kernel's total of dropped datagrams and returns the increase. Handles wraparound, and
    /// ignores an outdated total from a slower thread.
    fn update_total(&self, total: u32) -> u64 {
        let is_newer = |before: u32| (1..=u32::MAX / 2).contains(&total.wrapping_sub(before));
        let before = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |before| {
            is_newer(before).then_some(total)
        });
        before.map_or(0, |before| u64::from(total.wrapping_sub(before)))
    }
}

/// A UDP socket that replies from the address each query was sent to.
#[derive(Debug)]
pub struct UdpResponder {
    socket: UdpSocket,
    drops: DropCounter,
}

impl UdpResponder {
    /// Wraps a UDP socket and enables destination address reporting and drop counting. Must be called before
    /// the first datagram is received.
    ///
    /// # Errors
    /// If the socket options cannot be set.
    pub fn new(socket: UdpSocket) -> io::Result<Self> {
        PacketInfo::enable(&socket, socket.local_addr()?)?;
        enlarge_recv_buffer(&socket)?;
        Ok(Self {
            socket,
            drops: DropCounter::default(),
        })
    }

    /// Receives a datagram, and also returns how many were dropped before it. Cancel-safe.
    ///
    /// # Errors
    /// If `recvmsg` fails.
    pub async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, UdpPeer, u64)> {
        let socket = self.socket.as_raw_fd();
        let recv = || {
            let mut cmsg_buffer = recv_cmsg_buffer();
            let mut slices = [IoSliceMut::new(buffer)];
            let datagram =
                recvmsg::<SockaddrStorage>(socket, &mut slices, Some(&mut cmsg_buffer), MsgFlags::MSG_DONTWAIT)?;
            let address = datagram.address.as_ref().and_then(socket_address);
            let peer = UdpPeer {
                address: address.ok_or(io::ErrorKind::InvalidData)?,
                local_ip: PacketInfo::destination_of(&datagram),
            };
            Ok((datagram.bytes, peer, self.drops.dropped_since_last_call(&datagram)))
        };
        self.socket.async_io(Interest::READABLE, recv).await
    }

    /// Sends a response to the peer.
    ///
    /// # Errors
    /// If `sendmsg` fails.
    pub async fn respond(&self, bytes: &[u8], peer: &UdpPeer) -> io::Result<()> {
        let send = || send_from(&self.socket, bytes, peer.local_ip, peer.address);
        self.socket.async_io(Interest::WRITABLE, send).await
    }
}

/// Converts a `sockaddr`; `None` for non-IP address families.
#[must_use]
pub fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address
        .as_sockaddr_in()
        .map(|address| SocketAddr::V4((*address).into()));
    v4.or_else(|| Some(SocketAddr::V6((*address.as_sockaddr_in6()?).into())))
}

// macOS has only one loopback address, and counts no drops.
#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// Queries an address that is not the kernel's default source address, and asserts that the response comes from it.
    async fn assert_response_source(port: &str, at: &str, from: &str) {
        let port = UdpSocket::bind(port).await.expect("a port");
        let number = port.local_addr().expect("an address").port();
        let port = UdpResponder::new(port).expect("a port");
        let client = UdpSocket::bind(from).await.expect("a client");
        let at = SocketAddr::new(at.parse().expect("an address"), number);
        client.send_to(b"question", at).await.expect("sent");
        let mut buffer = [0; 16];
        let (length, peer, dropped) = port.receive(&mut buffer).await.expect("a question");
        assert_eq!(dropped, 0);
        assert_eq!(&buffer[..length], b"question");
        port.respond(b"answer", &peer).await.expect("answered");
        let (length, from) = client.recv_from(&mut buffer).await.expect("an answer");
        assert_eq!((&buffer[..length], from), (&b"answer"[..], at));
    }

    #[tokio::test]
    async fn responses_come_from_the_queried_address() {
        assert_response_source("0.0.0.0:0", "127.0.0.7", "127.0.0.1:0").await;
        assert_response_source("[::]:0", "127.0.0.7", "127.0.0.1:0").await;
        assert_response_source("[::]:0", "::1", "[::1]:0").await;
        assert_response_source("127.0.0.7:0", "127.0.0.7", "127.0.0.1:0").await;
    }

    #[tokio::test]
    async fn receive_buffer_overflow_is_counted() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let at = socket.local_addr().expect("an address");
        let port = UdpResponder::new(socket).expect("a port");
        // Shrink the socket's receive buffer so that it overflows after a few datagrams.
        setsockopt(&port.socket, sockopt::RcvBuf, &4096).expect("a smaller buffer");
        let client = std::net::UdpSocket::bind("127.0.0.1:0").expect("a client");
        let send = |count: usize| {
            for _ in 0..count {
                client.send_to(b"question", at).expect("sent");
            }
        };
        let mut buffer = [0; 16];
        let mut received = 0;
        send(100);
        while let Ok(datagram) = timeout(Duration::from_millis(100), port.receive(&mut buffer)).await {
            datagram.expect("a question");
            received += 1;
        }
        // Send one more datagram, because the kernel reports the drop count only with the next one.
        send(1);
        let (_, _, dropped) = port.receive(&mut buffer).await.expect("a question");
        assert!(received > 0 && dropped > 0, "{received} {dropped}");
        assert_eq!(received + dropped, 100);
    }

    #[test]
    fn drop_counter_handles_wraparound_and_stale_values() {
        let drops = DropCounter::default();
        let counted = [5, 3, 5, 8].map(|total| drops.update_total(total));
        assert_eq!(counted, [5, 0, 0, 3]);
        drops.0.store(u32::MAX - 1, Ordering::Relaxed);
        assert_eq!(drops.update_total(2), 4);
    }
}
