//! `attach/ws`: container stdio over WebSocket, for browsers.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use berth_wire::web::Initiator;
use futures_util::{SinkExt as _, StreamExt as _};
use http::Request;
use http::header::{self, HeaderMap, HeaderValue};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::attach::{acquire_attach_permit, open_attach_session, upgrade_response};
use super::params::Params;
use super::session::Framing;
use super::upgrade::{Duplex, Upgrade};
use super::{Api, ApiResult};
use crate::error::Failure;

/// Size of the copy buffer.
const CHUNK_BYTES: usize = 32 * 1024;

/// The only WebSocket version that browsers use.
const VERSION: &str = "13";

/// Whether no other site has caused the request. Browsers send the user's client certificate for those too.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    Initiator::of(|name| headers.get(name).map(HeaderValue::as_bytes)) == Initiator::Own
}

/// The request's `Sec-WebSocket-Key`; `None` for a cross-origin request or an unsupported version.
pub(crate) fn handshake_key(headers: &HeaderMap) -> Option<&HeaderValue> {
    let version = headers.get(header::SEC_WEBSOCKET_VERSION);
    let supported = version.is_some_and(|version| version == VERSION);
    headers
        .get(header::SEC_WEBSOCKET_KEY)
        .filter(|_| supported && is_same_origin(headers))
}

/// Sets the WebSocket handshake headers on a request that is forwarded without its original headers.
pub(crate) fn set_handshake_headers(headers: &mut HeaderMap, key: HeaderValue) {
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
    headers.insert(header::SEC_WEBSOCKET_KEY, key);
}

/// Accepts the WebSocket handshake, and runs an attach session without stream frames over it.
pub(crate) async fn attach(api: &Arc<Api>, id: &str, params: &Params, mut request: Request<Body>) -> ApiResult {
    let accept = handshake_key(request.headers()).map(|key| derive_accept_key(key.as_bytes()));
    let accept = accept.and_then(|accept| HeaderValue::try_from(accept).ok());
    let accept = accept.ok_or(Failure::WebSocket)?;

    let snapshot = api.engine.containers().find(id).await?;
    let permit = acquire_attach_permit(api)?;
    let session = open_attach_session(api, &snapshot, params, Framing::Plain).await?;
    api.engine.containers().emit_attached(&snapshot.container);

    let on_upgrade = Upgrade::from_request(&mut request);
    berth_futures::spawn(async move {
        let socket = on_upgrade.client_socket();
        match on_upgrade.connection().await {
            Ok(connection) => {
                let (session_end, relay_end) = tokio::io::duplex(CHUNK_BYTES);
                let mut run = pin!(session.run(session_end, &socket));
                let mut relay = pin!(relay(connection, relay_end));
                tokio::select! {
                    // Flush the session's remaining output.
                    _ = &mut run => drop(relay.await),
                    _ = &mut relay => {}
                }
            }
            Err(error) => tracing::debug!(%error, "a client left before its connection was upgraded"),
        }
        drop(permit);
    });

    let mut response = upgrade_response();
    let headers = response.headers_mut();
    headers.remove(header::CONTENT_TYPE);
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    Ok(response)
}

/// Relays between WebSocket messages and a byte stream until either side closes.
async fn relay(connection: Box<dyn Duplex>, bytes: DuplexStream) -> io::Result<()> {
    let socket = WebSocketStream::from_raw_socket(connection, Role::Server, None).await;
    let (mut sink, mut messages) = socket.split();
    let (mut output, mut input) = tokio::io::split(bytes);

    let inbound = async {
        while let Some(message) = messages.next().await {
            let written = match message.map_err(io::Error::other)? {
                Message::Binary(bytes) => input.write_all(&bytes).await,
                Message::Text(text) => input.write_all(text.as_bytes()).await,
                Message::Close(_) => break,
                Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Ok(()),
            };
            if written.is_err() {
                // The process has exited; keep running until its remaining output is sent.
                std::future::pending::<()>().await;
            }
        }
        Ok(())
    };

    let outbound = async {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = output.read(&mut chunk).await?;
            if count == 0 {
                return sink.close().await.map_err(io::Error::other);
            }
            let message = Message::binary(chunk[..count].to_vec());
            sink.send(message).await.map_err(io::Error::other)?;
        }
    };

    tokio::select! {
        result = inbound => result,
        result = outbound => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_origin_handshake_is_rejected() {
        let check = |origin: Option<&'static str>, version: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static("e:2376"));
            headers.insert(header::SEC_WEBSOCKET_KEY, HeaderValue::from_static("k"));
            headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(version));
            headers.extend(origin.map(|origin| (header::ORIGIN, HeaderValue::from_static(origin))));
            handshake_key(&headers).is_some()
        };
        assert!(check(None, "13") && check(Some("https://e:2376"), "13"));
        assert!(!check(Some("https://evil"), "13") && !check(Some("null"), "13") && !check(None, "8"));
    }
}
