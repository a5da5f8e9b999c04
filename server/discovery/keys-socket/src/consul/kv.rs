//! Consul's key-value API, on the v3 keys below the container's own directory.
//!
//! ```text
//!   request ─┬► read ► indexes ─┬► store, as the container
//!            └► write ──────────┘
//! ```

mod indexes;
mod read;
mod render;
mod request;
mod store;
mod write;

use std::sync::Arc;
use std::time::Duration;

use berth_etcd3::kv::prefix_end;
use bytes::Bytes;
use http::header::LOCATION;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use hyper::body::{Body as _, Incoming};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::{Refusal, json_response, read_limited, unserved};
use crate::caller::Caller;
use crate::rate::REQUEST_COST;
use crate::response::{Response, full};
use indexes::Indexes;
use request::Operation;

/// As the header `Allow` lists them.
pub(super) const METHODS: &str = "GET, PUT, DELETE";
/// The store's default limit for a request. A larger value gets 413, and so does one that the store rejects.
const MAX_VALUE_BYTES: usize = 3 << 19;
/// The values that one container's requests and unread responses hold in memory. Further ones wait.
const MAX_HELD_BYTES: usize = 32 << 20;
/// Smaller values are not counted, since the limit on connections bounds them.
const MAX_UNCOUNTED_BYTES: usize = 64 << 10;
/// A request that has waited this long for memory gets 429.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(10);

/// What one container's requests share.
pub(crate) struct KeyValues {
    link: store::Link,
    indexes: Indexes,
    memory: Arc<Semaphore>,
}

impl Default for KeyValues {
    fn default() -> Self {
        Self {
            link: store::Link::default(),
            indexes: Indexes::default(),
            memory: Arc::new(Semaphore::new(MAX_HELD_BYTES)),
        }
    }
}

/// Counts bytes against [`MAX_HELD_BYTES`] until it is dropped. `None` for a few.
type Reservation = Option<OwnedSemaphorePermit>;

impl KeyValues {
    async fn reserve(&self, bytes: usize) -> Result<Reservation, Refusal> {
        if bytes <= MAX_UNCOUNTED_BYTES {
            return Ok(None);
        }

        let permits = u32::try_from(bytes.min(MAX_HELD_BYTES)).unwrap_or(u32::MAX);
        let acquiring = Arc::clone(&self.memory).acquire_many_owned(permits);
        let Ok(Ok(permit)) = Box::pin(timeout(MEMORY_TIMEOUT, acquiring)).await else {
            let text = format!("more than {} MiB of values are in transit", MAX_HELD_BYTES >> 20);
            return Err(Refusal(StatusCode::TOO_MANY_REQUESTS, text));
        };
        Ok(Some(permit))
    }
}

/// The v3 keys that a request is about.
#[derive(Debug, Hash)]
struct Span {
    key: Bytes,
    /// Empty for a single key.
    end: Bytes,
}

impl Span {
    /// v3 keys are plain bytes, so nothing in `key` leads out of `directory`.
    fn new(directory: &str, key: &[u8], is_prefix: bool) -> Self {
        let key = Bytes::from([directory.as_bytes(), key].concat());
        let end = if is_prefix { prefix_end(&key) } else { Bytes::new() };
        Self { key, end }
    }
}

/// Whether a decoded path below `/v1/` is for [`respond`].
pub(super) fn is_route(path: &str) -> bool {
    path == "kv" || path.starts_with("kv/")
}

/// Serves a request below `/v1/kv`. `caller` is `None` for a program on the host.
pub(super) async fn respond(caller: Option<&Caller>, head: &Parts, body: Incoming) -> Result<Response, Refusal> {
    // Closing a connection with unread data resets it, and the client might not see an error.
    let Some(caller) = caller else {
        drop(Box::pin(read_limited(body, MAX_UNCOUNTED_BYTES)).await);
        return Err(unserved::keys_on_host(head));
    };
    let (value, _reservation) = if head.method == Method::GET {
        (Bytes::new(), None)
    } else {
        Box::pin(read_value(caller, body)).await?
    };

    let request::Request { key, operation, query } = request::parse(head)?;
    let container = caller.container();
    let Some(directory) = container.scope.write.first() else {
        return Err(Refusal::denied(
            caller.named("it was created without keys of its own: recreate it"),
        ));
    };
    caller.admit(REQUEST_COST).await?;

    let span = Span::new(directory, &key, operation.is_on_prefix());
    let is_done = match operation {
        Operation::Redirect(target) => return Ok(redirect(&target)),
        Operation::Read(format) => {
            let listing = read::read(caller, &span, &format, &query).await?;
            let body = render::body(&listing.entries, directory.len(), &key, &format, &query);
            return Ok(render::response(caller, listing, body, &format, &query));
        }
        Operation::Put { cas } => Box::pin(write::put(caller, span, value, cas)).await?,
        Operation::Delete { cas } => Box::pin(write::delete(caller, span, cas)).await?,
        Operation::DeleteTree => Box::pin(write::delete(caller, span, None)).await?,
    };
    Ok(json_response(if is_done { "true" } else { "false" }.into()))
}

async fn read_value(caller: &Caller, body: Incoming) -> Result<(Bytes, Reservation), Refusal> {
    let announced = body.size_hint().upper().and_then(|bytes| usize::try_from(bytes).ok());
    let bytes = announced.map_or(MAX_VALUE_BYTES, |bytes| bytes.min(MAX_VALUE_BYTES));
    let reservation = caller.key_values.reserve(bytes).await?;
    Ok((read_limited(body, MAX_VALUE_BYTES).await?, reservation))
}

fn redirect(target: &str) -> Response {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    let location = HeaderValue::from_str(target).ok();
    response.headers_mut().extend(location.map(|value| (LOCATION, value)));
    response
}

#[cfg(test)]
mod tests;
