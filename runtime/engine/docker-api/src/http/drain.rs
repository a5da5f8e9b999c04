//! Drains the unread body of a request that got an early response, within size and time limits. Otherwise a
//! client that is still sending would see a closed connection instead of the response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_futures::boxed;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tokio::runtime::Handle;

/// Maximum bytes to drain. A client that sends more sees a closed connection.
const MAX_DRAIN_BYTES: usize = 256 * 1024 * 1024;

/// Maximum time spent draining a request body.
const BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A request body that is drained in the background if dropped early.
#[derive(Debug)]
pub(crate) struct DrainOnDrop<B: Body<Data = Bytes> + Send + Unpin + 'static = Incoming>(Option<B>);

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> DrainOnDrop<B> {
    pub(crate) fn new(body: B) -> Self {
        Self(Some(body))
    }
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> Body for DrainOnDrop<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Some(body) = self.0.as_mut() else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(body).poll_frame(context);
        if matches!(polled, Poll::Ready(None | Some(Err(_)))) {
            self.0 = None;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl<B: Body<Data = Bytes> + Send + Unpin + 'static> Drop for DrainOnDrop<B> {
    fn drop(&mut self) {
        let rest = self.0.take().filter(|body| !body.is_end_stream());
        if let (Some(rest), Ok(runtime)) = (rest, Handle::try_current()) {
            runtime.spawn(boxed(drain(rest, BODY_DRAIN_TIMEOUT)));
        }
    }
}

async fn drain(mut body: impl Body<Data = Bytes> + Unpin, time: Duration) {
    let all = async {
        let mut left = MAX_DRAIN_BYTES;
        while let Some(Ok(frame)) = body.frame().await {
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
            if left == 0 {
                return;
            }
        }
    };
    drop(tokio::time::timeout(time, all).await);
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;
    use http_body_util::StreamBody;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn dropped_body_is_drained() {
        let (sender, chunks) = mpsc::channel::<Result<Frame<Bytes>, Infallible>>(1);
        let chunks = stream::unfold(chunks, |mut chunks| async move { Some((chunks.recv().await?, chunks)) });
        let mut body = DrainOnDrop::new(StreamBody::new(Box::pin(chunks)));
        let chunk = || Ok(Frame::data(Bytes::from_static(b"a")));
        sender.send(chunk()).await.unwrap();
        assert!(body.frame().await.unwrap().is_ok());
        drop(body);
        for _ in 0..10 {
            sender.send(chunk()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn draining_a_stalled_body_times_out() {
        let rest = stream::pending::<Result<Frame<Bytes>, Infallible>>();
        drain(StreamBody::new(rest), Duration::from_millis(50)).await;
    }
}
