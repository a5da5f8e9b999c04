//! Carries many connections in one ssh session, since sshd allows ten sessions and starts a shell for each.
//!
//! The client sends [`OFFER`]. A `dial-stdio` that knows it responds with [`ACCEPTANCE`]; any other passes it to the
//! engine, for which it is a ping. HTTP/2 follows, with one request for each connection. Its path names the [`Api`],
//! and the two bodies are the connection's bytes. Any status but 200 has an error message as its body.

use std::future::{pending, poll_fn};
use std::io;
use std::os::fd::AsFd;
use std::pin::pin;
use std::time::Duration;

use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use hyper::body::Bytes;
use hyper::{Request, Response, StatusCode};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};

pub(super) const OFFER: &[u8] = b"HEAD /_ping HTTP/1.1\r\nBerth-Streams: h2\r\nHost: localhost\r\n\r\n";
/// How the offer of any protocol begins.
pub(super) const OFFER_START: &[u8] = b"HEAD /_ping HTTP/1.1\r\nBerth-Streams: ";
pub(super) const ACCEPTANCE: &[u8] = b"HTTP/1.1 101 Berth-Streams\r\n";

/// About as many as a login may have open files. A further connection waits until one has ended.
const MAX_STREAMS: u32 = 1000;
/// What a stream may send before the other side has passed it on. It then waits, so a slow reader delays no other
/// stream. ssh's own window has the same size.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The same for all streams together. They all wait once 128 readers have stalled.
const SESSION_WINDOW_BYTES: u32 = 128 * STREAM_WINDOW_BYTES;
/// What a stream reads and queues at a time. It must fit into HTTP/2's initial window.
const CHUNK_BYTES: u32 = 32 << 10;
/// How often a socket that sends no more is checked for whether it still reads.
const HANGUP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What a stream connects to on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Api {
    Engine,
    Store,
}

impl Api {
    fn uri(self) -> &'static str {
        match self {
            Self::Engine => "http://localhost/engine",
            Self::Store => "http://localhost/store",
        }
    }
}

/// The client's end of a session.
#[derive(Clone)]
pub(super) struct Client(SendRequest<Bytes>);

impl Client {
    /// Also returns the session, which must be polled, and ends with the transport.
    pub(super) async fn start(
        transport: impl AsyncRead + AsyncWrite + Unpin,
    ) -> Result<(Self, impl Future<Output = Result<(), h2::Error>>), h2::Error> {
        let handshake = h2::client::Builder::new()
            .initial_max_send_streams(MAX_STREAMS as usize)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(SESSION_WINDOW_BYTES)
            .max_frame_size(CHUNK_BYTES)
            .max_send_buffer_size(CHUNK_BYTES as usize)
            // Data for a stream that was closed long ago counts as an error, and a session may last for weeks.
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(transport);
        let (requests, session) = handshake.await?;
        Ok((Self(requests), session))
    }

    /// Opens a stream. Data may follow at once.
    pub(super) async fn open(self, api: Api) -> io::Result<Stream> {
        let request = Request::post(api.uri()).body(()).map_err(io::Error::other)?;
        let mut requests = self.0.ready().await.map_err(io::Error::other)?;
        let (response, output) = requests.send_request(request, false).map_err(io::Error::other)?;
        let input = Input::Awaited(response);
        Ok(Stream { output, input })
    }
}

/// Serves a client's streams until the transport ends. `connect` leads each to its API.
pub(super) async fn serve<F>(
    transport: impl AsyncRead + AsyncWrite + Unpin,
    connect: impl Fn(Api) -> F,
) -> Result<(), h2::Error>
where
    F: Future<Output = anyhow::Result<UnixStream>> + Send + 'static,
{
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(MAX_STREAMS)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(SESSION_WINDOW_BYTES)
        .max_frame_size(CHUNK_BYTES)
        .max_send_buffer_size(CHUNK_BYTES as usize)
        .max_local_error_reset_streams(None)
        // A command may give up all of its connections at once.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .handshake(transport);
    let mut session = handshake.await?;

    while let Some((request, responder)) = session.accept().await.transpose()? {
        // Dropping a request for anything else resets its stream.
        let mut apis = [Api::Engine, Api::Store].into_iter();
        if let Some(api) = apis.find(|api| request.uri() == api.uri()) {
            berth_futures::spawn(serve_stream(request.into_body(), responder, connect(api)));
        }
    }
    Ok(())
}

/// Reports the result of connecting to the client, and relays.
async fn serve_stream(
    body: RecvStream,
    mut responder: SendResponse<Bytes>,
    connecting: impl Future<Output = anyhow::Result<UnixStream>>,
) -> Result<(), h2::Error> {
    let mut response = Response::new(());
    match connecting.await {
        Ok(socket) => {
            let output = responder.send_response(response, false)?;
            let input = Input::Open(body);
            Stream { output, input }.relay(socket).await;
            Ok(())
        }
        Err(error) => {
            *response.status_mut() = StatusCode::BAD_GATEWAY;
            let mut output = responder.send_response(response, false)?;
            output.send_data(format!("{error:#}").into(), true)
        }
    }
}

/// One connection within a session. Dropping it closes the other end.
pub(super) struct Stream {
    output: SendStream<Bytes>,
    input: Input,
}

enum Input {
    /// The host has not yet reported whether it could connect.
    Awaited(ResponseFuture),
    Open(RecvStream),
}

impl Input {
    async fn into_body(self) -> io::Result<RecvStream> {
        let response = match self {
            Self::Open(body) => return Ok(body),
            Self::Awaited(response) => unless_session_ended(response.await).await,
        };
        let (head, mut body) = response.map_err(io::Error::other)?.into_parts();
        if head.status == StatusCode::OK {
            return Ok(body);
        }

        // The stream's window limits the message.
        let mut message = Vec::new();
        while let Some(Ok(chunk)) = body.data().await {
            message.extend_from_slice(&chunk);
        }
        Err(io::Error::other(String::from_utf8_lossy(&message).into_owned()))
    }
}

impl Stream {
    /// Waits until the other side has connected.
    pub(super) async fn opened(self) -> io::Result<Self> {
        let input = Input::Open(self.input.into_body().await?);
        Ok(Self { input, ..self })
    }

    /// Copies in both directions until both have ended, or one end has closed. Each direction can end by itself.
    pub(super) async fn relay(mut self, mut socket: UnixStream) {
        let (mut reader, writer) = socket.split();
        let mut receiving = pin!(receive(self.input, writer));

        let sent = {
            let mut sending = pin!(send(&mut reader, &mut self.output));
            tokio::select! {
                sent = &mut sending => sent,
                () = &mut receiving => return drop(sending.await),
            }
        };

        // After a reset, the socket still gets what has arrived before.
        let socket: &UnixStream = reader.as_ref();
        tokio::select! {
            () = receiving => {}
            () = hangup(socket), if sent.is_ok() => {}
        }
    }
}

/// Sends the socket's output and then its end. Fails as soon as the other side closes the stream.
async fn send(socket: &mut ReadHalf<'_>, output: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    let mut buffer = vec![0; CHUNK_BYTES as usize];
    loop {
        // Space for a whole chunk means that the last one has left. So dropping the stream at its end loses no data.
        output.reserve_capacity(buffer.len());
        while output.capacity() < buffer.len() {
            let capacity = poll_fn(|context| output.poll_capacity(context)).await;
            capacity.ok_or(Reason::STREAM_CLOSED)??;
        }

        let count = tokio::select! {
            count = socket.read(&mut buffer) => count.unwrap_or(0),
            reason = poll_fn(|context| output.poll_reset(context)) => return Err(reason?.into()),
        };
        let is_end = count == 0;
        output.send_data(Bytes::copy_from_slice(&buffer[..count]), is_end)?;
        if is_end {
            return Ok(());
        }
    }
}

/// Writes the stream's data to the socket, and then shuts that direction down.
async fn receive(input: Input, mut socket: WriteHalf<'_>) {
    if let Ok(mut body) = input.into_body().await {
        // Unread data waits here as plain bytes, since h2 ends a session that holds too many small frames.
        let (mut backlog, mut backlog_writer) = tokio::io::duplex(STREAM_WINDOW_BYTES as usize);
        let mut window = body.flow_control().clone();

        let collecting = async move {
            while let Ok(Some(chunk)) = unless_session_ended(body.data().await.transpose()).await {
                drop(backlog_writer.write_all(&chunk).await);
            }
        };
        let writing = async {
            let mut buffer = vec![0; CHUNK_BYTES as usize];
            while let Ok(count @ 1..) = backlog.read(&mut buffer).await {
                // Errors are ignored, because a socket that reads no more may still have output.
                drop(socket.write_all(&buffer[..count]).await);
                drop(window.release_capacity(count));
            }
        };
        tokio::join!(collecting, writing);
    }
    drop(socket.shutdown().await);
}

/// Never returns an error of the whole session. A command would take the end of its socket for success, so that stays
/// open until the session's owner has found out what happened.
async fn unless_session_ended<T>(result: Result<T, h2::Error>) -> Result<T, h2::Error> {
    match result {
        Err(error) if !error.is_reset() => pending().await,
        result => result,
    }
}

/// Waits until both directions of a socket are closed, or a pipe has no reader.
pub(super) async fn hangup(file: impl AsFd) {
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    while poll(&mut [PollFd::new(&file, PollFlags::empty())], Some(&now)) != Ok(1) {
        tokio::time::sleep(HANGUP_POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests;
