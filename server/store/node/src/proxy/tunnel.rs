//! gRPC through the proxy: the whole connection is tunneled to one member. If that member fails, the client
//! reconnects and gets another.

use super::health::EjectableBody;
use super::members::Members;
use crate::http::{HTTP2_PREFACE, PrefixedStream};
use bytes::BytesMut;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

/// The buffer of a relayed call, in each direction.
const CALL_BUFFER_BYTES: usize = 16 << 10;

/// Reads just enough to detect the HTTP/2 preface. `None` if the client disconnects first.
pub(super) async fn detect_http2_preface<S: AsyncRead + Unpin>(mut socket: S) -> Option<(bool, PrefixedStream<S>)> {
    let mut first = BytesMut::with_capacity(HTTP2_PREFACE.len());
    while first.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&first) {
        socket.read_buf(&mut first).await.ok().filter(|count| *count > 0)?;
    }
    Some((
        first.starts_with(HTTP2_PREFACE),
        PrefixedStream::new(first.freeze(), socket),
    ))
}

/// Copies bytes between the client and a member until the connection closes.
pub(super) async fn relay(mut client: impl AsyncRead + AsyncWrite + Unpin, members: &Members) {
    if let Some((url, mut member)) = connect(members).await {
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut client, &mut member) => {}
            () = members.until_ejected(&url) => {}
        }
    }
}

/// Streams a gRPC call over HTTP/1.1 to a member, on a connection of its own.
pub(super) async fn relay_call(
    request: Request<Incoming>,
    members: &Members,
) -> Option<Response<EjectableBody<Incoming>>> {
    let (url, member) = connect(members).await?;
    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .max_buf_size(CALL_BUFFER_BYTES)
        .handshake(TokioIo::new(member))
        .await
        .ok()?;
    berth_futures::spawn(connection);
    let mut ejected = Box::pin(members.until_ejected(&url));
    let response = tokio::select! {
        response = sender.send_request(request) => response.ok()?,
        () = &mut ejected => return None,
    };
    Some(response.map(|body| EjectableBody {
        body,
        ejected,
        has_started: true,
    }))
}

/// Connects to the first available member, and returns its URL too.
async fn connect(members: &Members) -> Option<(String, impl AsyncRead + AsyncWrite + Unpin + use<>)> {
    for url in members.available_urls() {
        let serves = tokio::select! {
            serves = members.verify_cluster_id(&url) => serves,
            () = members.until_ejected(&url) => false,
        };
        if !serves {
            continue;
        }
        match members.upstream.dial(&url).await {
            Ok(member) => return Some((url, member)),
            Err(failure) => {
                let error = &failure as &dyn std::error::Error;
                tracing::warn!(member = url, error, "a member did not respond");
                members.mark_failed(&url);
            }
        }
    }
    None
}
