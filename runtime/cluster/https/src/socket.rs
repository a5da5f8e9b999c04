//! A client's TCP socket, which records its activity and reads the PROXY header.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use ppp::{PartialResult, v1, v2};
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::clients::{Client, Clients};

/// The silence after which TCP probes the peer. It is below the time for which common NATs keep a flow.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// After so many lost probes the connection ends, so a vanished peer holds a quiet stream for two minutes.
const MAX_KEEPALIVE_PROBES: u32 = 4;
/// Enough for the extensions of cloud load balancers. A longer PROXY header closes the connection.
const MAX_PROXY_HEADER_BYTES: usize = 4096;
/// How much one read takes from a client that sends after the last response.
const MAX_DISCARD_BYTES: usize = 16 * 1024;

/// Sends small writes at once and detects a vanished peer.
pub(crate) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_TIMEOUT)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, MAX_KEEPALIVE_PROBES)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// What a trusted peer sent first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Preamble {
    /// No PROXY header.
    Absent,
    /// A PROXY header without an address.
    Anonymous,
    /// A PROXY header with this client.
    Client(IpAddr),
}

/// Counts as a connection until it is dropped.
pub(crate) struct Socket {
    stream: TcpStream,
    /// What was read beyond the PROXY header.
    unread: Bytes,
    is_blocked: bool,
    is_shut_down: bool,
    client: Arc<Client>,
    clients: Arc<Clients>,
}

impl Socket {
    /// Fails if the proxy is full.
    pub(crate) fn admit(stream: TcpStream, clients: &Arc<Clients>) -> Option<Self> {
        configure(&stream).ok()?;
        Some(Self {
            client: clients.admit()?,
            clients: clients.clone(),
            stream,
            unread: Bytes::new(),
            is_blocked: false,
            is_shut_down: false,
        })
    }

    pub(crate) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Consumes a PROXY header, if there is one. Fails if it is malformed.
    pub(crate) async fn read_preamble(&mut self) -> Option<Preamble> {
        let mut start = Vec::with_capacity(MAX_PROXY_HEADER_BYTES);
        while start.len() < MAX_PROXY_HEADER_BYTES && self.read_buf(&mut start).await.ok()? > 0 {
            if let Poll::Ready(parsed) = parse_preamble(&start) {
                let (length, preamble) = parsed?;
                self.unread = Bytes::copy_from_slice(&start[length..]);
                return Some(preamble);
            }
        }
        None
    }

    fn record_write(&mut self, outcome: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if self.is_blocked != outcome.is_pending() {
            self.is_blocked = outcome.is_pending();
            self.client.record_blocked(self.is_blocked);
        }
        outcome
    }
}

/// Returns the length and content of the PROXY header, or `None` if it is malformed. It is pending while `start` is too
/// short to decide.
pub(crate) fn parse_preamble(start: &[u8]) -> Poll<Option<(usize, Preamble)>> {
    let may_be = |signature: &[u8]| start.starts_with(signature) || signature.starts_with(start);
    if may_be(v2::PROTOCOL_PREFIX) {
        parse_binary_preamble(start)
    } else if may_be(b"PROXY ") {
        parse_text_preamble(start)
    } else {
        Poll::Ready(Some((0, Preamble::Absent)))
    }
}

/// Parses version 2 of the PROXY protocol.
fn parse_binary_preamble(start: &[u8]) -> Poll<Option<(usize, Preamble)>> {
    let header = v2::Header::try_from(start);
    if header.is_incomplete() {
        return Poll::Pending;
    }
    let Ok(header) = header else { return Poll::Ready(None) };

    let preamble = match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(flow)) => Preamble::Client(flow.source_address.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(flow)) => Preamble::Client(flow.source_address.into()),
        _ => Preamble::Anonymous,
    };
    Poll::Ready(Some((header.header.len(), preamble)))
}

/// Parses version 1 of the PROXY protocol.
fn parse_text_preamble(start: &[u8]) -> Poll<Option<(usize, Preamble)>> {
    // The parser takes some partial lines for malformed ones, and reads past a line feed into the request.
    let Some(end) = start.iter().position(|&byte| byte == b'\n') else {
        return Poll::Pending;
    };
    let Ok(header) = v1::Header::try_from(&start[..=end]) else {
        return Poll::Ready(None);
    };

    let preamble = match header.addresses {
        v1::Addresses::Tcp4(flow) => Preamble::Client(flow.source_address.into()),
        v1::Addresses::Tcp6(flow) => Preamble::Client(flow.source_address.into()),
        v1::Addresses::Unknown => Preamble::Anonymous,
    };
    Poll::Ready(Some((header.header.len(), preamble)))
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.clients.remove(&self.client);
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        } else {
            let length = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread.split_to(length));
        }
        self.client.record_read();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.record_write(outcome)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Discards the rest of a rejected request, because closing on unread bytes sends a reset, which can destroy the
    /// response (RFC 9112, section 9.6).
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
            self.is_shut_down = true;
        }
        while self.client.begin_linger() {
            let mut space = [std::mem::MaybeUninit::uninit(); MAX_DISCARD_BYTES];
            let mut discarded = ReadBuf::uninit(&mut space);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut discarded))?;
            if discarded.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
