//! `attach/ws`: the streams of a container for programs in a browser.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use futures_util::{SinkExt as _, StreamExt as _};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Request, Uri};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::attach::{open, switching, take_place};
use super::params::Params;
use super::session::Framing;
use super::upgrade::{Duplex, Upgrade};
use super::{Api, ApiResult};
use crate::error::Failure;

/// What is moved at a time.
const PIECE: usize = 32 * 1024;

/// The only version that browsers speak.
const VERSION: &str = "13";

/// Whether a request is no page's of another host. Browsers show the certificate of their user whoever makes them ask.
pub(crate) fn is_own_page(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).map(HeaderValue::as_bytes);
    text(header::ORIGIN).is_none_or(|origin| {
        let origin = Uri::try_from(origin).ok();
        let place = origin.as_ref().and_then(Uri::authority);
        place.is_some_and(|place| Some(place.as_str().as_bytes()) == text(header::HOST))
    })
}

/// The key of a request for a web socket. A page of somebody else's gets none.
pub(crate) fn key(headers: &HeaderMap) -> Option<&HeaderValue> {
    let version = headers.get(header::SEC_WEBSOCKET_VERSION);
    let known = version.is_some_and(|version| version == VERSION);
    headers
        .get(header::SEC_WEBSOCKET_KEY)
        .filter(|_| known && is_own_page(headers))
}

/// The same request, where its other headers are not handed on.
pub(crate) fn ask(headers: &mut HeaderMap, key: HeaderValue) {
    headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(VERSION));
    headers.insert(header::SEC_WEBSOCKET_KEY, key);
}

pub(crate) async fn attach(
    api: &Arc<Api>,
    id: &str,
    params: &Params,
    mut request: Request<Body>,
) -> ApiResult {
    let accept = key(request.headers()).map(|key| derive_accept_key(key.as_bytes()));
    let accept = accept.and_then(|accept| HeaderValue::try_from(accept).ok());
    let accept = accept.ok_or(Failure::WebSocket)?;
    let found = api.engine.containers().find(id).await?;
    let place = take_place(api)?;
    let session = open(api, &found, params, Framing::Plain).await?;
    api.engine.containers().tell_attached(&found.container);
    let on_upgrade = Upgrade::of(&mut request);
    tokio::spawn(async move {
        let room = on_upgrade.room();
        match on_upgrade.connection().await {
            Ok(connection) => {
                let (near, far) = tokio::io::duplex(PIECE);
                let (mut run, mut talk) = (pin!(session.run(near, &room)), pin!(talk(connection, far)));
                tokio::select! {
                    // What it has written last is still on its way.
                    _ = &mut run => drop(talk.await),
                    _ = &mut talk => {}
                }
            }
            Err(error) => tracing::debug!(%error, "a client left before its connection was upgraded"),
        }
        drop(place);
    });
    let mut response = switching();
    let headers = response.headers_mut();
    headers.remove(header::CONTENT_TYPE);
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    Ok(response)
}

/// Messages on one side, bytes on the other, until either ends.
async fn talk(connection: Box<dyn Duplex>, bytes: DuplexStream) -> io::Result<()> {
    let socket = WebSocketStream::from_raw_socket(connection, Role::Server, None).await;
    let (mut sink, mut messages) = socket.split();
    let (mut output, mut input) = tokio::io::split(bytes);
    let typed = async {
        while let Some(message) = messages.next().await {
            let typed = match message.map_err(io::Error::other)? {
                Message::Binary(bytes) => input.write_all(&bytes).await,
                Message::Text(text) => input.write_all(text.as_bytes()).await,
                Message::Close(_) => break,
                Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Ok(()),
            };
            if typed.is_err() {
                // The process has ended, and its last words are still on their way.
                std::future::pending::<()>().await;
            }
        }
        Ok(())
    };
    let shown = async {
        let mut piece = vec![0; PIECE];
        loop {
            let count = output.read(&mut piece).await?;
            if count == 0 {
                return sink.close().await.map_err(io::Error::other);
            }
            let message = Message::binary(piece[..count].to_vec());
            sink.send(message).await.map_err(io::Error::other)?;
        }
    };
    tokio::select! {
        ended = typed => ended,
        ended = shown => ended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_others_get_no_key() {
        let check = |origin: Option<&'static str>, version: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static("e:2376"));
            headers.insert(header::SEC_WEBSOCKET_KEY, HeaderValue::from_static("k"));
            headers.insert(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static(version));
            headers.extend(origin.map(|origin| (header::ORIGIN, HeaderValue::from_static(origin))));
            key(&headers).is_some()
        };
        assert!(check(None, "13") && check(Some("https://e:2376"), "13"));
        assert!(!check(Some("https://evil"), "13") && !check(Some("null"), "13") && !check(None, "8"));
    }
}
