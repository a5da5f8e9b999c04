//! The body of a response to a client.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::rt::Executor;
use tokio::time::Instant;

use crate::clients::Busy;
use crate::pool::Lease;
use crate::table::Protocol;

tokio::task_local! {
    /// When an HTTP/2 stream took its latest frame, unless it has asked for another since.
    static UNREAD_SINCE: Cell<Option<Instant>>;
}

/// A body, which keeps its connection busy.
pub(crate) struct Reply {
    pub(crate) content: Content,
    pub(crate) _busy: Busy,
}

/// Where a body comes from.
pub(crate) enum Content {
    /// From the proxy.
    Text(Bytes),
    /// From a task. The lease is absent once the body is complete.
    Stream(Incoming, Option<Lease>),
}

/// Runs the streams of an HTTP/2 client, and resets one whose flow control blocks it for this long. The socket cannot
/// show that stall, and the body is not polled during it.
#[derive(Clone, Copy)]
pub(crate) struct StreamExecutor(pub(crate) Duration);

impl Content {
    pub(crate) fn stream(body: Incoming, lease: Lease) -> Self {
        if body.is_end_stream() {
            lease.finish();
            return Self::Stream(body, None);
        }
        Self::Stream(body, Some(lease))
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let (body, lease) = match self {
            Self::Text(text) if !text.is_empty() => return Poll::Ready(Some(Ok(Frame::data(std::mem::take(text))))),
            Self::Text(_) | Self::Stream(_, None) => return Poll::Ready(None),
            Self::Stream(body, lease) => (body, lease),
        };
        let frame = ready!(Pin::new(&mut *body).poll_frame(cx))
            .transpose()
            .map_err(io::Error::other)?;
        // hyper reports a reset with NO_ERROR as the end, which would make a truncated body seem whole.
        let is_http2 = lease.as_ref().is_some_and(|lease| lease.protocol == Protocol::H2c);
        if frame.is_none() && is_http2 && !body.is_end_stream() {
            return Poll::Ready(Some(Err(io::ErrorKind::UnexpectedEof.into())));
        }
        if let Some(lease) = lease.take_if(|_| body.is_end_stream() || frame.as_ref().is_none_or(Frame::is_trailers)) {
            lease.finish();
        }
        Poll::Ready(frame.map(Ok))
    }
}

impl Body for Reply {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = self.content.poll_frame(cx);
        let _ = UNREAD_SINCE.try_with(|since| since.set(frame.is_ready().then(Instant::now)));
        frame
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Text(text) => text.is_empty(),
            Content::Stream(_, lease) => lease.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Text(text) => SizeHint::with_exact(text.len() as u64),
            Content::Stream(body, _) => body.size_hint(),
        }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let stall = self.0;
        berth_futures::spawn(UNREAD_SINCE.scope(Cell::new(None), async move {
            let mut stream = pin!(stream);
            let mut timer = pin!(None);
            poll_fn(|cx| {
                if stream.as_mut().poll(cx).is_ready() {
                    return Poll::Ready(());
                }
                timer.set(
                    UNREAD_SINCE
                        .with(Cell::get)
                        .map(|since| tokio::time::sleep_until(since + stall)),
                );
                timer
                    .as_mut()
                    .as_pin_mut()
                    .map_or(Poll::Pending, |timer| timer.poll(cx))
            })
            .await;
        }));
    }
}
