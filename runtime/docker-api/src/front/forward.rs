//! The front's half of a request: to the engine and back.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream as StdStream;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body as AnyBody;
use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body::{Body, Frame as Piece, SizeHint};
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::control::{self, Control, REQUEST};
use super::frame::{self, Ask, Frame, Frames, PIECE, Reply};
use crate::http::{DrainOnDrop, Hangup};
use crate::socket::Respond;

/// Answers of this length are taken whole.
const SHORT: u64 = 64 * 1024;

/// Pieces of a long answer on their way to the client; then the engine waits.
const PIECES: usize = 2;

/// Hands requests to the engine.
#[derive(Debug)]
pub(super) struct Forward {
    control: Arc<Control>,
    /// Each connection that has become a stream has a copy.
    talk: mpsc::Sender<()>,
}

/// Ends the sending of a body together with its request.
#[derive(Debug)]
struct Upload(Option<JoinHandle<io::Result<OwnedWriteHalf>>>);

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(task) = &self.0 {
            task.abort();
        }
    }
}

impl Forward {
    /// `talk` is closed when all is said.
    pub(super) fn new(control: Arc<Control>, talk: mpsc::Sender<()>) -> Self {
        Self { control, talk }
    }

    /// Hands over one request. Fails when the engine breaks off before it has answered.
    async fn serve(
        &self,
        mut request: Request<DrainOnDrop>,
        hangup: Hangup,
    ) -> io::Result<Response<AnyBody>> {
        let Some(ask) = Ask::new(&request, request.body().size_hint().exact()) else {
            return Ok(no_such_page());
        };
        let on_upgrade = hyper::upgrade::on(&mut request);
        let (near, far) = control::streams()?;
        self.control.send(REQUEST, &[far.as_fd()]).await?;
        drop(far);
        let (reader, mut writer) = UnixStream::from_std(StdStream::from(near))?.into_split();
        let mut reader = BufReader::new(reader);
        let mut frames = Frames::default();
        if let Err(error) = frames.head(&ask) {
            tracing::debug!(%error, "a request was not handed on");
            return Ok(too_long());
        }
        let body = request.into_body();
        let mut upload = Upload(None);
        let mut sent = None;
        if body.is_end_stream() {
            frames.end()?;
            frames.send(&mut writer).await?;
            sent = Some(writer);
        } else {
            upload.0 = Some(tokio::spawn(send_body(frames, body, writer)));
        }
        let Frame::Head(head) = frame::read(&mut reader).await? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let reply = Reply::parse(&head)?;
        if reply.is_upgrade() {
            let writer = match (sent, upload.0.take()) {
                (Some(writer), _) => writer,
                (None, Some(task)) => task.await.map_err(io::Error::other)??,
                (None, None) => return Err(io::ErrorKind::InvalidData.into()),
            };
            let talk = self.talk.clone();
            tokio::spawn(async move {
                converse(on_upgrade, reader, writer).await;
                drop(talk);
            });
            let mut response = reply.into_response(AnyBody::empty())?;
            let reason = ReasonPhrase::from_static(b"UPGRADED");
            response.extensions_mut().insert(reason);
            return Ok(response);
        }
        let length = reply.length;
        if let Some(length) = length.filter(|length| *length <= SHORT) {
            let body = whole(&mut reader, length).await?;
            return reply.into_response(AnyBody::from(body));
        }
        let (sender, pieces) = mpsc::channel(PIECES);
        tokio::spawn(take_body(reader, sender, hangup));
        let body = LongBody {
            pieces,
            length,
            _parts: (sent, upload),
        };
        reply.into_response(AnyBody::new(body))
    }
}

impl Respond for Arc<Forward> {
    async fn answer(&self, request: Request<DrainOnDrop>, hangup: Hangup) -> io::Result<Response<AnyBody>> {
        self.serve(request, hangup).await
    }
}

/// An answer of a known, short length.
async fn whole(reader: &mut BufReader<OwnedReadHalf>, length: u64) -> io::Result<Bytes> {
    let mut bytes = BytesMut::new();
    loop {
        match frame::read(reader).await? {
            Frame::Data(piece) => bytes.extend_from_slice(&piece),
            Frame::End => break,
            Frame::Head(_) => return Err(io::ErrorKind::InvalidData.into()),
        }
        if bytes.len() as u64 > length {
            return Err(io::ErrorKind::InvalidData.into());
        }
    }
    Ok(bytes.freeze())
}

/// Sends a body and then keeps the stream open: its end would tell the engine that the client is gone.
async fn send_body(
    mut frames: Frames,
    mut body: DrainOnDrop,
    mut writer: OwnedWriteHalf,
) -> io::Result<OwnedWriteHalf> {
    while let Some(piece) = body.frame().await {
        let piece = piece.map_err(io::Error::other)?;
        if let Some(bytes) = piece.data_ref() {
            frames.data(bytes)?;
            frames.send(&mut writer).await?;
        }
    }
    frames.end()?;
    frames.send(&mut writer).await?;
    Ok(writer)
}

/// Takes a long answer from the engine. When the engine breaks it off while the client takes nothing, the connection is
/// closed from here.
async fn take_body(
    mut reader: BufReader<OwnedReadHalf>,
    sender: mpsc::Sender<io::Result<Bytes>>,
    hangup: Hangup,
) {
    loop {
        let piece = match frame::read(&mut reader).await {
            Ok(Frame::Data(piece)) => Ok(piece),
            Ok(Frame::End) => return,
            Ok(Frame::Head(_)) => Err(io::ErrorKind::InvalidData.into()),
            Err(error) => Err(error),
        };
        let failed = piece.is_err();
        tokio::select! {
            sent = sender.send(piece) => if failed || sent.is_err() {
                return;
            },
            () = broken_off(reader.get_ref()) => return hangup.hang_up(),
        }
    }
}

/// The engine closes a complete answer only after this half has, so a closed stream is one that was broken off.
async fn broken_off(reader: &OwnedReadHalf) {
    loop {
        match reader.ready(tokio::io::Interest::READABLE).await {
            Ok(ready) if !ready.is_read_closed() => std::future::pending::<()>().await,
            Ok(_) | Err(_) => return,
        }
    }
}

/// The body of a long answer.
#[derive(Debug)]
struct LongBody {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    length: Option<u64>,
    /// What must live as long as the answer.
    _parts: (Option<OwnedWriteHalf>, Upload),
}

impl Body for LongBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Piece<Bytes>, io::Error>>> {
        self.pieces
            .poll_recv(context)
            .map(|piece| piece.map(|piece| piece.map(Piece::data)))
    }

    fn size_hint(&self) -> SizeHint {
        self.length.map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}

/// Both directions until the engine's output ends. The client's end of input ends only the input.
async fn converse(on_upgrade: OnUpgrade, mut reader: BufReader<OwnedReadHalf>, mut writer: OwnedWriteHalf) {
    let connection = match on_upgrade.await {
        Ok(connection) => TokioIo::new(connection),
        Err(error) => return tracing::debug!(%error, "a client left before its connection was upgraded"),
    };
    let (client_reader, mut client_writer) = tokio::io::split(connection);
    let input = async {
        let mut client_reader = BufReader::with_capacity(PIECE, client_reader);
        drop(tokio::io::copy_buf(&mut client_reader, &mut writer).await);
        drop(writer.shutdown().await);
        std::future::pending::<()>().await;
    };
    let output = async {
        drop(tokio::io::copy_buf(&mut reader, &mut client_writer).await);
        drop(client_writer.shutdown().await);
    };
    tokio::select! {
        () = input => {}
        () = output => {}
    }
}

fn plain(status: StatusCode, text: &'static str) -> Response<AnyBody> {
    let mut response = Response::new(AnyBody::from(text));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

fn no_such_page() -> Response<AnyBody> {
    plain(StatusCode::NOT_FOUND, "{\"message\":\"page not found\"}\n")
}

fn too_long() -> Response<AnyBody> {
    plain(
        StatusCode::URI_TOO_LONG,
        "{\"message\":\"the address of the request is too long\"}\n",
    )
}
