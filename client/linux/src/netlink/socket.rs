//! A netlink socket for requests, dumps and nftables batches.

use std::io;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::SndBufForce;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, netlink, recv, send, socket_with, sockopt,
};

use super::message::{HEADER_LEN, Message, parse_messages, read_u32};

/// Timeout for a netlink response. The kernel responds synchronously, so this only stops a bug from hanging a
/// thread forever.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of the read buffer in bytes. The kernel sends netlink dumps in chunks of at most 32 KiB.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// How long to retry a dump that concurrent changes interrupt. Under heavy container churn, most dumps of a
/// large table are interrupted.
const DUMP_RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before retrying an interrupted dump.
const DUMP_RETRY_DELAY: Duration = Duration::from_millis(1);

/// Socket receive buffer size (`SO_RCVBUF`) in bytes. Each queued netlink response uses about 1 KiB of it.
const SOCKET_BUFFER_BYTES: usize = 1024 * 1024;

/// Largest message that is safe with the default send buffer, allowing for kernel overhead.
const DEFAULT_MAX_SEND_BYTES: usize = 64 * 1024;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;
const NLM_F_DUMP_INTR: u16 = 0x10;

/// The netlink protocol family.
#[derive(Debug, Clone, Copy)]
pub enum Family {
    /// `NETLINK_ROUTE`: network interfaces, addresses and routes.
    Route,
    /// `NETLINK_NETFILTER`: nftables and connection tracking.
    Netfilter,
    /// `NETLINK_GENERIC`: families that are found by name, such as WireGuard.
    Generic,
    /// `NETLINK_SOCK_DIAG`: the sockets of all processes.
    SocketDiagnostics,
}

/// One message of a netlink response.
#[derive(Debug)]
pub struct Reply {
    /// The type of the message, such as `RTM_NEWLINK`.
    pub kind: u16,
    /// The bytes after `nlmsghdr`.
    pub payload: Vec<u8>,
}

/// A socket that belongs to the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn open(family: Family) -> io::Result<Self> {
        let protocol = match family {
            Family::Route => None,
            Family::Netfilter => Some(netlink::NETFILTER),
            Family::Generic => Some(netlink::GENERIC),
            Family::SocketDiagnostics => Some(netlink::SOCK_DIAG),
        };
        let fd = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
        sockopt::set_socket_timeout(&fd, sockopt::Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
        // The kernel silently caps the receive buffer size, but the capped size is enough for our small
        // request batches.
        sockopt::set_socket_recv_buffer_size(&fd, SOCKET_BUFFER_BYTES)?;
        Ok(Self {
            fd,
            sequence: 0,
            buffer: vec![0; READ_BUFFER_BYTES],
        })
    }

    /// Sends a request and waits for its acknowledgement.
    pub fn request(&mut self, message: Message) -> io::Result<()> {
        self.round_trip(message, NLM_F_ACK).map(drop)
    }

    /// Sends a request and returns the messages received before its acknowledgement.
    pub fn get(&mut self, message: Message) -> io::Result<Vec<Reply>> {
        self.round_trip(message, NLM_F_ACK)
    }

    /// Sends several requests in one write. The kernel processes all of them even if one fails. Returns the
    /// first error and the index of its request.
    pub fn send_requests(&mut self, requests: Vec<Message>) -> Result<(), (usize, io::Error)> {
        let count = requests.len();
        let first = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for request in requests {
            bytes.extend_from_slice(&request.finish(self.next_sequence(), NLM_F_ACK));
        }
        self.send(&bytes).map_err(|error| (0, error))?;
        let mut failed: Option<(usize, io::Error)> = None;
        let mut acked = 0;
        while acked < count {
            let replies = self.receive_acks().map_err(|error| (acked, error))?;
            for (sequence, outcome) in replies {
                let index = usize::try_from(sequence.wrapping_sub(first)).unwrap_or(count);
                if index < count {
                    acked += 1;
                    let is_first = failed.as_ref().is_none_or(|(before, _)| index < *before);
                    failed = match outcome {
                        Err(error) if is_first => Some((index, error)),
                        _ => failed,
                    };
                }
            }
        }
        failed.map_or(Ok(()), Err)
    }

    /// Dumps a whole kernel table, retrying if the dump is interrupted.
    pub fn dump(&mut self, message: impl Fn() -> Message) -> io::Result<Vec<Reply>> {
        let deadline = Instant::now() + DUMP_RETRY_TIMEOUT;
        loop {
            match self.round_trip(message(), NLM_F_DUMP) {
                Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
                result => return result,
            }
            if Instant::now() > deadline {
                return Err(io::Error::from_raw_os_error(libc::EBUSY));
            }
            thread::sleep(DUMP_RETRY_DELAY);
        }
    }

    /// Sends messages as one atomic nftables transaction.
    pub fn send_nftables_batch(&mut self, begin: Message, requests: Vec<Message>, end: Message) -> io::Result<()> {
        let count = u32::try_from(requests.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
        let first = self.sequence.wrapping_add(1);
        let mut bytes = begin.finish(self.next_sequence(), 0);
        for (index, request) in (1..).zip(requests) {
            // Request an ACK only for the last message: errors are always reported, and thousands of ACKs
            // would overflow the buffer.
            let flags = if index == count { NLM_F_ACK } else { 0 };
            bytes.extend_from_slice(&request.finish(self.next_sequence(), flags));
        }
        bytes.extend_from_slice(&end.finish(self.next_sequence(), 0));
        self.send(&bytes)?;
        loop {
            for (sequence, outcome) in self.receive_acks()? {
                let index = sequence.wrapping_sub(first);
                if let Err(error) = outcome.or_else(|error| if index > count { Ok(()) } else { Err(error) }) {
                    self.drain();
                    return Err(error);
                }
                if index == count {
                    return Ok(());
                }
            }
        }
    }

    fn round_trip(&mut self, message: Message, flags: u16) -> io::Result<Vec<Reply>> {
        let sequence = self.next_sequence();
        self.send(&message.finish(sequence, flags))?;
        let mut replies = Vec::new();
        let mut interrupted = false;
        loop {
            let length = self.receive()?;
            for message in parse_messages(&self.buffer[..length]).filter(|message| message.sequence == sequence) {
                interrupted |= message.flags & NLM_F_DUMP_INTR != 0;
                match message.kind {
                    NLMSG_ERROR | NLMSG_DONE => {
                        parse_ack(message.payload)?;
                        return if interrupted {
                            Err(io::Error::from_raw_os_error(libc::EINTR))
                        } else {
                            Ok(replies)
                        };
                    }
                    kind => replies.push(Reply {
                        kind,
                        payload: message.payload.to_vec(),
                    }),
                }
            }
        }
    }

    fn receive_acks(&mut self) -> io::Result<Vec<(u32, io::Result<()>)>> {
        let length = self.receive()?;
        Ok(parse_messages(&self.buffer[..length])
            .filter(|message| message.kind == NLMSG_ERROR)
            .map(|message| (message.sequence, parse_ack(message.payload)))
            .collect())
    }

    /// Discards leftover responses so that they are not attributed to the next request.
    fn drain(&mut self) {
        let (fd, buffer) = (&self.fd, &mut self.buffer);
        while matches!(recv(fd, &mut buffer[..], RecvFlags::DONTWAIT), Ok((length, _)) if length > 0) {}
    }

    fn next_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    fn send(&self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > DEFAULT_MAX_SEND_BYTES {
            // The whole message must fit in the send buffer, even if that exceeds the host's usual limit.
            setsockopt(&self.fd, SndBufForce, &(bytes.len() * 2))?;
        }
        let sent = send(&self.fd, bytes, SendFlags::empty())?;
        if sent == bytes.len() {
            Ok(())
        } else {
            Err(io::ErrorKind::WriteZero.into())
        }
    }

    /// Receives into the buffer and returns the number of bytes.
    fn receive(&mut self) -> io::Result<usize> {
        let (fd, buffer) = (&self.fd, &mut self.buffer);
        let (length, _) = rustix::io::retry_on_intr(|| recv(fd, &mut buffer[..], RecvFlags::empty()))?;
        if length < HEADER_LEN {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(length)
    }
}

/// Multicast groups for link, IPv4 address and IPv4 route notifications.
const RTMGRP_LINK: u32 = 1;
const RTMGRP_IPV4_IFADDR: u32 = 0x10;
const RTMGRP_IPV4_ROUTE: u32 = 0x40;

/// Receives notifications of all changes to the host's network interfaces.
#[derive(Debug)]
pub struct InterfaceMonitor(Socket);

impl InterfaceMonitor {
    /// Subscribes to link and address changes.
    pub fn subscribe() -> io::Result<Self> {
        Self::subscribe_to_groups(RTMGRP_LINK | RTMGRP_IPV4_IFADDR)
    }

    /// Subscribes to link, address and route changes.
    pub fn subscribe_with_routes() -> io::Result<Self> {
        Self::subscribe_to_groups(RTMGRP_LINK | RTMGRP_IPV4_IFADDR | RTMGRP_IPV4_ROUTE)
    }

    fn subscribe_to_groups(groups: u32) -> io::Result<Self> {
        let socket = Socket::open(Family::Route)?;
        bind(&socket.fd, &SocketAddrNetlink::new(0, groups))?;
        Ok(Self(socket))
    }

    /// Whether the kernel has reported any network change since the last call.
    pub fn has_changes(&mut self) -> bool {
        self.take_notifications().is_none_or(|changes| !changes.is_empty())
    }

    /// Notifications since the last call; `None` if the kernel's buffer overflowed.
    pub fn take_notifications(&mut self) -> Option<Vec<Reply>> {
        let Socket { fd, buffer, .. } = &mut self.0;
        let (mut changes, mut is_complete) = (Vec::new(), true);
        loop {
            match recv(&*fd, &mut buffer[..], RecvFlags::DONTWAIT) {
                Ok((length, _)) => changes.extend(parse_messages(&buffer[..length]).map(|message| Reply {
                    kind: message.kind,
                    payload: message.payload.to_vec(),
                })),
                Err(Errno::NOBUFS) => is_complete = false,
                Err(Errno::INTR) => {}
                Err(_) => return is_complete.then_some(changes),
            }
        }
    }
}

/// An `NLMSG_ERROR` payload starts with a negative errno, or zero for success.
fn parse_ack(payload: &[u8]) -> io::Result<()> {
    let code = read_u32(payload, 0).unwrap_or_default().cast_signed();
    if code == 0 {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(code.wrapping_neg()))
    }
}
