//! The bodies of answers, and how the bodies of requests are read.

use crate::budget::{Account, SMALL_REQUEST_BYTES, Upload};
use crate::v2::watch::WatchBody;
use bytes::{Bytes, BytesMut};
use http_body::{Body as _, Frame, SizeHint};
use hyper::body::Incoming;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// The largest form; etcd's default limit of a request. A larger one is 413.
pub(crate) const MAX_FORM_BYTES: usize = 3 << 19;

/// What is read and thrown away of a form that is too large, after the answer: most clients read that only when they have sent all,
/// and never if the connection has ended meanwhile. The pace that a connection has to keep bounds the time.
const MAX_DISCARDED_BYTES: u64 = 4 << 30;

/// What is read of a body that means nothing to the request.
const MAX_IGNORED_BYTES: u64 = 256 << 10;

/// The body of an answer.
#[derive(Debug)]
pub(crate) enum Body {
    /// All there is.
    Full(Bytes),
    /// Events as they come.
    Watch(WatchBody),
    /// From the router.
    Routed(axum::body::Body),
}

impl Body {
    /// About how many readers the last event had; one for everything else.
    pub(crate) fn receivers(&self) -> u32 {
        match self {
            Body::Watch(watch) => watch.receivers(),
            Body::Full(_) | Body::Routed(_) => 1,
        }
    }
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        match self.get_mut() {
            Body::Full(bytes) if bytes.is_empty() => Poll::Ready(None),
            Body::Full(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Body::Watch(watch) => watch.poll_frame(context).map(|frame| frame.map(Ok)),
            Body::Routed(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Body::Full(bytes) => bytes.is_empty(),
            Body::Watch(watch) => watch.is_done(),
            Body::Routed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Body::Full(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Body::Watch(_) => SizeHint::default(),
            Body::Routed(body) => body.size_hint(),
        }
    }
}

/// Why a form was not read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FormError {
    /// Larger than the limit.
    TooLarge,
    /// It ended too early.
    Truncated,
    /// It came too slowly.
    Stalled,
    /// There was no memory for it in time.
    Overloaded,
}

/// Whether a body may have to wait for memory, so that it matters who sends it.
pub(crate) fn may_be_large(incoming: &Incoming) -> bool {
    incoming
        .size_hint()
        .upper()
        .is_none_or(|bytes| bytes > SMALL_REQUEST_BYTES as u64)
}

/// Reads a body of at most `most` bytes, and returns it with its charge. One that comes in one piece is not copied.
pub(crate) async fn read(
    mut incoming: Incoming,
    expects_continue: bool,
    limit: usize,
    account: &Arc<Account>,
) -> Result<(Bytes, Upload), FormError> {
    let announced = incoming.size_hint().upper();
    if announced.is_some_and(|bytes| bytes > limit as u64) {
        // A sender that waits for leave to send needs no body taken off its hands.
        if !expects_continue {
            drain_in_background(incoming);
        }
        return Err(FormError::TooLarge);
    }
    let mut first = Bytes::new();
    let mut all = BytesMut::new();
    let expected = announced
        .and_then(|bytes| usize::try_from(bytes).ok())
        .unwrap_or(limit);
    let mut upload = Upload::new(account, expected);
    while let Some(data) = upload
        .receive(next(&mut incoming))
        .await
        .map_err(|_| FormError::Stalled)??
    {
        let length = first.len().max(all.len()) + data.len();
        if length > limit {
            drain_in_background(incoming);
            return Err(FormError::TooLarge);
        }
        upload
            .record_received(length)
            .await
            .map_err(|_| FormError::Overloaded)?;
        if first.is_empty() {
            first = data;
        } else {
            if all.is_empty() {
                all.extend_from_slice(&first);
            }
            all.extend_from_slice(&data);
        }
    }
    Ok((if all.is_empty() { first } else { all.freeze() }, upload))
}

/// Reads the rest of a body while its sender gets the answer.
fn drain_in_background(mut incoming: Incoming) {
    tokio::spawn(async move { discard(&mut incoming, MAX_DISCARDED_BYTES).await });
}

/// Reads a body that means nothing, so that the connection can go on after the answer. One that is longer than
/// [`MAX_IGNORED_BYTES`] ends the connection instead.
pub(crate) async fn ignore(mut incoming: Incoming, expects_continue: bool) {
    if !expects_continue {
        discard(&mut incoming, MAX_IGNORED_BYTES).await;
    }
}

async fn discard(incoming: &mut Incoming, limit: u64) {
    let mut discarded = 0;
    while discarded <= limit {
        match next(incoming).await {
            Ok(Some(data)) => discarded += data.len() as u64,
            Ok(None) | Err(_) => return,
        }
    }
}

/// The next data; trailers are passed over.
async fn next(incoming: &mut Incoming) -> Result<Option<Bytes>, FormError> {
    loop {
        let frame = std::future::poll_fn(|context| Pin::new(&mut *incoming).poll_frame(context)).await;
        match frame {
            None => return Ok(None),
            Some(Err(_)) => return Err(FormError::Truncated),
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
}
