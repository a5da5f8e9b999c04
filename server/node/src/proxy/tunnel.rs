//! gRPC through the proxy: the whole connection is tunneled to one member. If that member fails, the client
//! reconnects and gets another.

use super::members::Members;
use crate::http::{HTTP2_PREFACE, PrefixedStream};
use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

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
    for url in members.available_urls() {
        let serves = tokio::select! {
            serves = members.verify_cluster_id(&url) => serves,
            () = members.until_ejected(&url) => false,
        };
        if !serves {
            continue;
        }
        match members.upstream.dial(&url).await {
            Ok(mut member) => {
                return tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client, &mut member) => {}
                    () = members.until_ejected(&url) => {}
                };
            }
            Err(failure) => {
                let error = &failure as &dyn std::error::Error;
                tracing::warn!(member = url, error, "a member did not respond");
                members.mark_failed(&url);
            }
        }
    }
}
