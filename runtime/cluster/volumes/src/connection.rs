//! Relays between a copy's blocking socket and the other host.
//!
//! Between the hosts, bytes travel in segments that start with their length. An empty one is a keep-alive, so either
//! side may take long to fetch an image, to sync its disk or to stop a container.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use berth_futures::boxed;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::control::Control;
use crate::encoding::protocol_error;

/// A peer that sends nothing for this long, not even a keep-alive, fails the copy.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// About the size of a socket's buffer. A longer segment fails the copy.
const MAX_SEGMENT_BYTES: usize = 256 << 10;
const CANCELLED: &str = "the copy was cancelled";

/// The relay of one copy. When it ends or is dropped, the socket closes and the copy is cancelled.
#[derive(Debug)]
pub struct Connection {
    control: Arc<Control>,
    relay: JoinSet<()>,
}

impl Connection {
    /// Also returns the blocking socket.
    pub fn start(peer: impl AsyncRead + AsyncWrite + Send + 'static) -> io::Result<(Self, UnixStream)> {
        let (socket, local) = UnixStream::pair()?;
        local.set_nonblocking(true)?;
        let mut local = tokio::net::UnixStream::from_std(local)?;
        let control = Arc::new(Control::default());
        let (mut relay, shared) = (JoinSet::new(), Arc::clone(&control));
        relay.spawn(boxed(async move {
            let (from_peer, to_peer) = tokio::io::split(peer);
            let (from_local, to_local) = local.split();
            let sending = async {
                // Only the other direction ends the relay: the peer may still report why it has stopped reading.
                drop(send_segments(from_local, to_peer).await);
                std::future::pending::<io::Error>().await
            };
            let error = tokio::select! {
                error = sending => error,
                error = receive_segments(from_peer, to_local) => error,
            };
            shared.cancel(&format!("the connection between the hosts has ended: {error}"));
        }));
        Ok((Self { control, relay }, socket))
    }

    /// The control to pass to the sender or receiver on the socket.
    pub fn control(&self) -> Arc<Control> {
        Arc::clone(&self.control)
    }

    /// Waits until the peer has closed the connection or is lost, and returns the reason.
    pub async fn closed(&mut self) -> io::Error {
        self.relay.join_next().await;
        io::Error::other(self.control.cancel(CANCELLED))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.control.cancel(CANCELLED);
    }
}

async fn send_segments(mut local: impl AsyncRead + Unpin, mut peer: impl AsyncWrite + Unpin) -> io::Result<()> {
    const HEADER_BYTES: usize = size_of::<u64>();
    let mut segment = vec![0; HEADER_BYTES + MAX_SEGMENT_BYTES];
    loop {
        let length = match timeout(KEEP_ALIVE_INTERVAL, local.read(&mut segment[HEADER_BYTES..])).await {
            Ok(Ok(0) | Err(_)) => return peer.shutdown().await,
            Ok(Ok(length)) => length,
            Err(_) => 0,
        };
        segment[..HEADER_BYTES].copy_from_slice(&(length as u64).to_be_bytes());
        peer.write_all(&segment[..HEADER_BYTES + length]).await?;
        peer.flush().await?;
    }
}

/// Returns why no more segments arrive.
pub(crate) async fn receive_segments(
    mut peer: impl AsyncRead + Unpin,
    mut local: impl AsyncWrite + Unpin,
) -> io::Error {
    let mut buffer = vec![0; MAX_SEGMENT_BYTES];
    loop {
        match timeout(SILENCE_TIMEOUT, read_segment(&mut peer, &mut buffer)).await {
            // Keep reading if the local side has failed. Closing would reset the connection and lose its error.
            Ok(Ok(segment)) => drop(local.write_all(segment).await),
            Ok(Err(error)) => return error,
            Err(_) => return io::Error::other(format!("the peer was silent for {} s", SILENCE_TIMEOUT.as_secs())),
        }
    }
}

async fn read_segment<'a>(peer: &mut (impl AsyncRead + Unpin), buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let length = usize::try_from(peer.read_u64().await?).unwrap_or(usize::MAX);
    let segment = buffer
        .get_mut(..length)
        .ok_or_else(|| protocol_error("a segment is too long"))?;
    peer.read_exact(segment).await?;
    Ok(&*segment)
}
