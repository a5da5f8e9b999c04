//! The engine's half of a request: takes its stream from the front, and believes nothing that comes on it.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use ::http::{Response, StatusCode};
use axum::body::Body as AnyBody;
use bytes::Bytes;
use futures_util::stream;
use http_body::Body as _;
use http_body_util::BodyExt;
use nix::sys::resource::{Resource, getrlimit};
use tokio::io::{AsyncReadExt, BufReader};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;

use super::control::{self, ControlSocket, READY, REQUEST};
use super::frame::{self, ForwardedRequest, ForwardedResponse, Frame, FrameBuffer};
use super::stream::Stream;
use crate::http::{self, Api, Duplex, Hangup, UpgradedStream};
use crate::socket::MAX_CONNECTIONS;

/// The most requests at once: as many as both kinds of listeners let in. A front that wants more is no longer what it was.
const MAX_REQUESTS: usize = 2 * MAX_CONNECTIONS;

/// So many refusals are logged; a front that goes on is no news.
const MAX_LOGGED_REJECTIONS: u64 = 10;

/// How long the front may take to hand over a head that it has already read.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Pieces of an upload between the front and its handler.
const CHUNK_QUEUE_CAPACITY: usize = 2;

/// Answers what the front hands over, until the front is gone. `ready` is told when it takes connections.
pub(super) async fn serve(control: Arc<ControlSocket>, api: Arc<Api>, ready: oneshot::Sender<()>) {
    let permits = Arc::new(Semaphore::new(request_limit()));
    let mut ready = Some(ready);
    let mut rejected = 0_u64;
    let mut reject = || {
        if rejected < MAX_LOGGED_REJECTIONS {
            tracing::warn!("the front handed over what is no request");
        }
        rejected = rejected.saturating_add(1);
    };
    loop {
        let (message, descriptors) = match control.receive().await {
            Ok(received) => received,
            // What was too long is gone, and its descriptors are closed.
            Err(error) if is_too_long(&error) => {
                reject();
                continue;
            }
            Err(error) => return tracing::error!(%error, "the front's control socket"),
        };
        if message == READY {
            if let Some(ready) = ready.take() {
                // An engine that no longer waits is about to end.
                let _ = ready.send(());
            }
            continue;
        }
        if message.is_empty() {
            return;
        }
        let taken = (message == REQUEST)
            .then(|| control::stream(descriptors))
            .flatten();
        let permit = Arc::clone(&permits).try_acquire_owned();
        let (Some(stream), Ok(permit)) = (taken, permit) else {
            reject();
            continue;
        };
        let api = Arc::clone(&api);
        tokio::spawn(async move {
            if let Err(error) = handle_request(stream, api).await {
                tracing::debug!(%error, "a request broke off");
            }
            drop(permit);
        });
    }
}

/// Requests at once: each has a descriptor, and the engine needs some for itself.
fn request_limit() -> usize {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    let half = usize::try_from(limit / 2).unwrap_or(usize::MAX);
    half.clamp(1, MAX_REQUESTS)
}

fn is_too_long(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::MSGSIZE)
}

async fn handle_request(stream: OwnedFd, api: Arc<Api>) -> io::Result<()> {
    let mut writer = Stream::new(stream)?;
    let mut reader = BufReader::new(writer.clone());
    let head = timeout(HEADER_TIMEOUT, frame::read(&mut reader)).await??;
    let Frame::Head(head) = head else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let (sender, chunks) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
    let mut request = ForwardedRequest::parse(&head)?.into_request(body(chunks))?;
    let hangup = Hangup::default();
    let (upgrade_tx, upgrade_rx) = oneshot::channel::<Box<dyn Duplex>>();
    let extensions = request.extensions_mut();
    extensions.insert(hangup.clone());
    extensions.insert(writer.client_socket());
    extensions.insert(UpgradedStream::new(upgrade_rx));
    let (complete, completed) = oneshot::channel();
    {
        let mut disconnected = pin!(read_until_disconnect(&mut reader, sender, complete));
        let response = tokio::select! {
            response = http::serve(api, request) => response.unwrap_or_else(|never| match never {}),
            end = disconnected.as_mut() => return end,
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            tokio::select! {
                _ = completed => {}
                end = disconnected.as_mut() => return end,
            }
            let mut frames = FrameBuffer::default();
            frames.head(&ForwardedResponse::new(&response, None))?;
            frames.send(&mut writer).await?;
        } else {
            tokio::select! {
                sent = send(response, &mut writer) => sent?,
                end = disconnected.as_mut() => return end,
                () = hangup.requested() => return Ok(()),
            }
            // A stream that is closed from here is an answer that was broken off.
            tokio::select! {
                _ = disconnected.as_mut() => {}
                () = hangup.requested() => {}
            }
            return Ok(());
        }
    }
    // A handler that asked for no stream has dropped its end.
    let _ = upgrade_tx.send(Box::new(writer));
    Ok(())
}

/// The body of a request; broken off when its sender is gone without an end.
fn body(chunks: mpsc::Receiver<io::Result<Bytes>>) -> AnyBody {
    AnyBody::from_stream(stream::unfold(chunks, |mut chunks| async move {
        let chunk = chunks.recv().await?;
        Some((chunk, chunks))
    }))
}

/// Reads the body, then waits for the end of the stream: returns when the client is gone or the front broke the rules.
async fn read_until_disconnect(
    reader: &mut BufReader<Stream>,
    chunks: mpsc::Sender<io::Result<Bytes>>,
    complete: oneshot::Sender<()>,
) -> io::Result<()> {
    loop {
        match frame::read(reader).await {
            // A handler that wants no more of it has dropped its end.
            Ok(Frame::Data(chunk)) => drop(chunks.send(Ok(chunk)).await),
            Ok(Frame::End) => break,
            Ok(Frame::Head(_)) => return Err(io::ErrorKind::InvalidData.into()),
            Err(error) => {
                drop(chunks.send(Err(io::Error::from(error.kind()))).await);
                return Err(error);
            }
        }
    }
    drop(chunks);
    // Nobody waits for it unless the connection becomes a stream.
    let _ = complete.send(());
    if !reader.buffer().is_empty() {
        return Err(io::ErrorKind::InvalidData.into());
    }
    match reader.get_mut().read(&mut [0]).await? {
        0 => Ok(()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

async fn send(response: Response<AnyBody>, writer: &mut Stream) -> io::Result<()> {
    let length = response.body().size_hint().exact();
    let mut frames = FrameBuffer::default();
    frames.head(&ForwardedResponse::new(&response, length))?;
    let mut body = response.into_body();
    if length.is_none() {
        // The head goes out before the first piece is there: clients wait for it.
        frames.send(writer).await?;
    }
    while let Some(chunk) = body.frame().await {
        let chunk = chunk.map_err(io::Error::other)?;
        if let Some(bytes) = chunk.data_ref().filter(|bytes| !bytes.is_empty()) {
            frames.data(bytes)?;
            if length.is_none() || frames.is_full() {
                frames.send(writer).await?;
            }
        }
    }
    frames.end()?;
    frames.send(writer).await
}
