//! The control socket between the halves: short messages with descriptors.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair, sockopt,
};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// The most descriptors of one message: the unix socket and the TCP ports.
pub(super) const MAX_DESCRIPTORS: usize = 32;

/// The longest settings: they have paths.
pub(super) const MAX_SETTINGS_BYTES: usize = 32 * 1024;

/// The longest of all other messages.
const MAX_MESSAGE_BYTES: usize = 64;

/// A new request; comes with its stream.
pub(super) const REQUEST: &[u8] = b"request";
/// The front has given up its rights and takes connections.
pub(super) const READY: &[u8] = b"ready";
/// What the files of TLS hold; comes with a stream that it is on.
pub(super) const KEYS: &[u8] = b"keys";
/// Somebody has deleted the unix socket; comes with a new one.
pub(super) const SOCKET: &[u8] = b"socket";
/// The engine ends.
pub(super) const STOP: &[u8] = b"stop";

/// Both ends of a control socket, closed on exec.
pub(super) fn pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
}

/// Both ends of a stream. Nobody can wait on either, so that the half that did not make it is not held up.
pub(super) fn stream_pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)
}

/// Sends one message without waiting.
pub(super) fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::TOOBIG);
    }
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    rustix::io::retry_on_intr(|| sendmsg(socket, &[IoSlice::new(bytes)], &mut ancillary, flags)).map(drop)
}

/// One message without waiting; no bytes are the end of the other half.
pub(super) fn receive(socket: BorrowedFd<'_>, max_bytes: usize) -> Result<(Vec<u8>, Vec<OwnedFd>), Errno> {
    let mut buffer = vec![0; max_bytes];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let received = rustix::io::retry_on_intr(|| recvmsg(socket, &mut parts, &mut ancillary, flags))?;
    let mut descriptors = Vec::new();
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            descriptors.extend(rights);
        }
    }
    if received
        .flags
        .intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC)
    {
        return Err(Errno::MSGSIZE);
    }
    buffer.truncate(received.bytes);
    Ok((buffer, descriptors))
}

/// One half's end. The type of the library is only what waits: every message goes through the calls above.
#[derive(Debug)]
pub(super) struct ControlSocket(UnixDatagram);

impl ControlSocket {
    /// One end of a [`pair`]. To be called in a runtime.
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        UnixDatagram::from_std(socket.into()).map(Self)
    }

    /// Sends one message. Waits while the other half is behind.
    pub(super) async fn send(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let send = || Ok(send(self.0.as_fd(), bytes, descriptors)?);
        self.0.async_io(Interest::WRITABLE, send).await
    }

    /// The next message; no bytes are the end of the other half.
    pub(super) async fn receive(&self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let receive = || Ok(receive(self.0.as_fd(), MAX_MESSAGE_BYTES)?);
        self.0.async_io(Interest::READABLE, receive).await
    }
}

/// The only descriptor of a request, when it is a stream between two processes and nothing else.
pub(super) fn stream(mut descriptors: Vec<OwnedFd>) -> Option<OwnedFd> {
    let stream = descriptors.pop().filter(|_| descriptors.is_empty())?;
    let is_unix = sockopt::socket_domain(&stream) == Ok(AddressFamily::UNIX);
    let is_stream = sockopt::socket_type(&stream) == Ok(SocketType::STREAM);
    let is_listener = sockopt::socket_acceptconn(&stream) != Ok(false);
    (is_unix && is_stream && !is_listener).then_some(stream)
}
