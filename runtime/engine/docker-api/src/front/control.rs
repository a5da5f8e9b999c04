//! The control socket between the engine and the front (API listener) process. It carries short messages and
//! file descriptors.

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

/// Maximum file descriptors per message: the Unix socket plus the TCP listeners.
pub(super) const MAX_DESCRIPTORS: usize = 32;

/// Maximum size of the startup settings message. Larger than other control messages because it contains file paths.
pub(super) const MAX_SETTINGS_BYTES: usize = 32 * 1024;

/// Maximum size of a control message other than the startup settings.
const MAX_MESSAGE_BYTES: usize = 64;

/// Control message for a new API request. It carries the socket on which the request is streamed.
pub(super) const REQUEST_MESSAGE: &[u8] = b"request";
/// Control message that the front (API listener) process sends once it has dropped privileges and accepts connections.
pub(super) const READY_MESSAGE: &[u8] = b"ready";
/// Control message for new TLS files. It carries a socket from which their contents are read.
pub(super) const TLS_FILES_MESSAGE: &[u8] = b"keys";
/// Control message sent after the API's Unix socket file was deleted. It carries a replacement listener.
pub(super) const NEW_LISTENER_MESSAGE: &[u8] = b"socket";
/// Control message for an opened access port. It carries the listener and a socket for updates.
pub(super) const ACCESS_PORT_MESSAGE: &[u8] = b"access";

/// Control message that tells the front process to stop, because the engine is shutting down.
pub(super) const STOP_MESSAGE: &[u8] = b"stop";

/// Creates the control socket pair, with close-on-exec set.
pub(super) fn control_socket_pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
}

/// Creates a non-blocking stream socket pair, so that the receiving process cannot be stalled.
pub(super) fn stream_pair() -> Result<(OwnedFd, OwnedFd), Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)
}

/// Sends one message without blocking.
pub(super) fn send(socket: BorrowedFd<'_>, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> Result<(), Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::TOOBIG);
    }
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    rustix::io::retry_on_intr(|| sendmsg(socket, &[IoSlice::new(bytes)], &mut ancillary, flags)).map(drop)
}

/// Receives one message without blocking. An empty message means that the peer has exited.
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
    if received.flags.intersects(ReturnFlags::TRUNC | ReturnFlags::CTRUNC) {
        return Err(Errno::MSGSIZE);
    }
    buffer.truncate(received.bytes);
    Ok((buffer, descriptors))
}

/// One end of the control socket. Tokio's `UnixDatagram` is used only for readiness; I/O goes through
/// `sendmsg` and `recvmsg`.
#[derive(Debug)]
pub(super) struct ControlSocket(UnixDatagram);

impl ControlSocket {
    /// Wraps one end of a [`control_socket_pair`]. Must be called within a Tokio runtime.
    pub(super) fn new(socket: OwnedFd) -> io::Result<Self> {
        UnixDatagram::from_std(socket.into()).map(Self)
    }

    /// Sends one message, waiting while the socket buffer is full.
    pub(super) async fn send(&self, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let send = || Ok(send(self.0.as_fd(), bytes, descriptors)?);
        self.0.async_io(Interest::WRITABLE, send).await
    }

    /// Receives the next message. An empty one means that the peer has exited.
    pub(super) async fn receive(&self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let receive = || Ok(receive(self.0.as_fd(), MAX_MESSAGE_BYTES)?);
        self.0.async_io(Interest::READABLE, receive).await
    }
}

/// Returns a message's file descriptor if there is exactly one and it is a non-listening Unix stream socket.
pub(super) fn take_stream_socket(mut descriptors: Vec<OwnedFd>) -> Option<OwnedFd> {
    let stream = descriptors.pop().filter(|_| descriptors.is_empty())?;
    let is_unix = sockopt::socket_domain(&stream) == Ok(AddressFamily::UNIX);
    let is_stream = sockopt::socket_type(&stream) == Ok(SocketType::STREAM);
    let is_listener = sockopt::socket_acceptconn(&stream) != Ok(false);
    (is_unix && is_stream && !is_listener).then_some(stream)
}
