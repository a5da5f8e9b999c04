//! Passes HTTP/1.1 requests to the store, on a connection that has the container's identity.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use berth_services::follow::IDLE_CONNECTION_TIMEOUT;
use bytes::Bytes;
use futures_util::TryStreamExt;
use http::header::EXPECT;
use http::request::Parts;
use http_body_util::{BodyExt, BodyStream, Either, StreamBody};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::caller::Caller;
use crate::lock;
use crate::rate::{REQUEST_COST, cost_of_bytes};
use crate::response::{Body, KeysError, Response, full};

/// A request gets 503 if no member accepts a connection in this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The store connection of one client connection. Dropping it ends the request in progress.
#[derive(Default)]
pub(crate) struct Upstream(Mutex<Option<Connection>>);

struct Connection {
    sender: SendRequest<Body>,
    last_used: Instant,
    _driver: JoinSet<hyper::Result<()>>,
}

/// Connects to the store as the container.
pub(crate) async fn connect(caller: &Caller) -> Result<UnixStream, KeysError> {
    let Some(connector) = &caller.host.connector else {
        return Err(caller.deny("`berth engine --store` offers only lookups and registration"));
    };
    caller.admit(REQUEST_COST).await?;
    let connecting = async {
        let stream = connector
            .connect(caller.client_info())
            .await
            .map_err(KeysError::unavailable)?;
        if caller.host.setting.is_confirmed(&caller.host.store).await {
            Ok(stream)
        } else {
            Err(KeysError::unavailable(
                "it has not confirmed that container access is on",
            ))
        }
    };
    timeout(CONNECT_TIMEOUT, Box::pin(connecting))
        .await
        .map_err(KeysError::unavailable)?
}

impl Upstream {
    pub(crate) async fn forward(
        &self,
        caller: &Arc<Caller>,
        mut head: Parts,
        body: Body,
    ) -> Result<Response, KeysError> {
        let mut connection = self.take_or_connect(caller).await?;
        // This server has already handled it.
        head.headers.remove(EXPECT);
        let request = http::Request::from_parts(head, body);
        let response = connection
            .sender
            .send_request(request)
            .await
            .map_err(KeysError::unavailable)?;
        connection.last_used = Instant::now();
        *lock(&self.0) = Some(connection);
        Ok(response.map(|body| metered(caller, body)))
    }

    async fn take_or_connect(&self, caller: &Caller) -> Result<Connection, KeysError> {
        let kept = lock(&self.0).take();
        if let Some(mut connection) = kept.filter(|kept| kept.last_used.elapsed() < IDLE_CONNECTION_TIMEOUT) {
            if let Err(error) = caller.admit(REQUEST_COST).await {
                *lock(&self.0) = Some(connection);
                return Err(error);
            }
            if connection.sender.ready().await.is_ok() {
                return Ok(connection);
            }
        }
        let stream = TokioIo::new(connect(caller).await?);
        let (sender, driver) = handshake(stream).await.map_err(KeysError::unavailable)?;
        Ok(Connection {
            sender,
            last_used: Instant::now(),
            _driver: JoinSet::from_iter([driver]),
        })
    }
}

/// Streams a body at the container's rate. The store limits a request's size and duration.
pub(crate) fn metered(caller: &Arc<Caller>, body: Incoming) -> Body {
    if body.is_end_stream() {
        return full(Bytes::new());
    }
    let caller = Arc::clone(caller);
    let frames = BodyStream::new(body).and_then(move |frame| {
        let caller = Arc::clone(&caller);
        async move {
            caller
                .rate
                .pay(cost_of_bytes(frame.data_ref().map_or(0, Bytes::len)))
                .await;
            Ok(frame)
        }
    });
    Either::Right(StreamBody::new(frames).boxed_unsync())
}
