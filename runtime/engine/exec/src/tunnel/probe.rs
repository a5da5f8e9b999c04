//! Pings through the tunnel. The peer's kernel replies, even while its `berth` is down.

use std::io;
use std::net::SocketAddrV4;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use berth_wire::network::{Cidr, Probe};
use rustix::io::Errno;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto, recv, sendto, socket_with};

use super::links::read_ipv4;
use super::{datagrams, key};
use crate::sys;

const IP_HEADER_BYTES: usize = 20;
const ICMP_HEADER_BYTES: usize = 8;
/// The longest IP header and the ICMP header. The rest of a reply is not read.
const MAX_HEADER_BYTES: usize = 60 + ICMP_HEADER_BYTES;
const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;

/// A non-blocking raw ICMP socket. It is bound to no device, so it survives a rebuild of the tunnel.
#[derive(Debug)]
pub struct ProbeSocket {
    socket: OwnedFd,
    range: Cidr,
    identifier: [u8; 2],
}

/// What has arrived at a [`ProbeSocket`].
#[derive(Debug, Default)]
pub struct Arrivals {
    /// To its own probes.
    pub replies: Vec<Probe>,
    /// Those of other hosts.
    pub pings: Vec<Probe>,
}

impl ProbeSocket {
    /// Opens a socket for the hosts of this range.
    ///
    /// # Errors
    /// When the process lacks `CAP_NET_RAW`.
    pub fn open(range: Cidr) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?;
        // Never fragment, and ignore the path MTU that the kernel has cached.
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
        sys::set_icmp_filter(socket.as_fd(), !(1 << ECHO_REPLY | 1 << ECHO_REQUEST))?;
        datagrams::enlarge_buffers(socket.as_fd())?;
        Ok(Self {
            socket,
            range,
            identifier: key::random()?,
        })
    }

    /// Sends the probes. One that cannot be sent is a miss like any other.
    pub fn send(&self, probes: &[Probe]) {
        for probe in probes {
            let Ok(size) = u16::try_from(probe.size) else { continue };
            // The payload is all zeros, which add nothing to the checksum.
            let words = [
                u16::from(ECHO_REQUEST) << 8,
                u16::from_be_bytes(self.identifier),
                probe.sequence,
            ];
            let checksum = !words.into_iter().fold(0_u16, |sum, word| {
                let (sum, carry) = sum.overflowing_add(word);
                sum + u16::from(carry)
            });
            let mut packet = [words[0], checksum, words[1], words[2]].map(u16::to_be_bytes).concat();
            packet.resize(
                usize::from(size).saturating_sub(IP_HEADER_BYTES).max(ICMP_HEADER_BYTES),
                0,
            );
            let peer = SocketAddrV4::new(self.range.nth(probe.peer.into()), 0);
            let _ = sendto(&self.socket, &packet, SendFlags::empty(), &peer);
        }
    }

    /// Drains the socket.
    ///
    /// # Errors
    /// When reading fails; never `WouldBlock`.
    pub fn receive(&self) -> io::Result<Arrivals> {
        let mut arrivals = Arrivals::default();
        let mut buffer = [0; MAX_HEADER_BYTES];
        loop {
            match recv(&self.socket, &mut buffer[..], RecvFlags::TRUNC) {
                Ok((read, size)) => {
                    let packet = &buffer[..read];
                    arrivals
                        .replies
                        .extend(read_reply(self.range, self.identifier, packet, size));
                    arrivals.pings.extend(read_ping(self.range, packet, size));
                }
                Err(Errno::AGAIN) => return Ok(arrivals),
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

/// Reads the first bytes of an IP packet of `size` bytes from a host as a probe. Also returns its ICMP header.
fn read_probe(range: Cidr, packet: &[u8], size: usize) -> Option<(Probe, &[u8])> {
    let icmp = packet
        .get(usize::from(packet.first()? & 0xf) * 4..)?
        .get(..ICMP_HEADER_BYTES)?;
    let source = read_ipv4(packet.get(12..16)?)?;
    let probe = Probe {
        peer: source.to_bits().checked_sub(range.address.to_bits())?.try_into().ok()?,
        sequence: u16::from_be_bytes([icmp[6], icmp[7]]),
        size: size.try_into().ok()?,
    };
    Some((probe, icmp))
}

/// The probe that an IP packet replies to. `None` for any other packet.
pub(super) fn read_reply(range: Cidr, identifier: [u8; 2], packet: &[u8], size: usize) -> Option<Probe> {
    let (probe, icmp) = read_probe(range, packet, size)?;
    (icmp[0] == ECHO_REPLY && icmp[4..6] == identifier).then_some(probe)
}

/// Another host's ping. `None` for any other packet.
fn read_ping(range: Cidr, packet: &[u8], size: usize) -> Option<Probe> {
    let (probe, icmp) = read_probe(range, packet, size)?;
    (icmp[0] == ECHO_REQUEST).then_some(probe)
}

impl AsFd for ProbeSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl AsRawFd for ProbeSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}
