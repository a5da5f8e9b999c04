//! Ejects a partitioned or unresponsive member as long as another one is healthy. Such a member may keep its
//! connections open, so a watch on it would hang forever.

use std::collections::BTreeSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use berth_futures::boxed;
use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Body, Frame, SizeHint};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::members::Members;
use crate::peers::wire;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: usize = 4 << 10;

/// Health-checks the members and records the failing ones in [`Members::ejected`]. That takes two consecutive
/// failures, since a single one may just be due to an election.
pub(super) async fn monitor(members: Arc<Members>) {
    let mut suspected = BTreeSet::new();
    loop {
        sleep(PROBE_INTERVAL).await;
        let (urls, mut probes) = (members.urls(), JoinSet::new());
        for url in urls.iter().filter(|_| urls.len() > 1).cloned() {
            let members = Arc::clone(&members);
            probes.spawn(boxed(async move {
                (timeout(PROBE_TIMEOUT, probe(&members, &url)).await != Ok(Some(()))).then_some(url)
            }));
        }
        let mut failed: BTreeSet<String> = probes.join_all().await.into_iter().flatten().collect();
        if failed.len() == urls.len() {
            failed.clear();
        }
        let ejected: BTreeSet<String> = failed.intersection(&suspected).cloned().collect();
        for url in ejected.difference(&members.ejected.borrow()) {
            tracing::warn!(member = url, "a member is unhealthy: its connections are closed");
        }
        members
            .ejected
            .send_if_modified(|known| std::mem::replace(known, ejected.clone()) != ejected);
        suspected = failed;
    }
}

/// Probes `/health`; `None` if the member is unhealthy.
async fn probe(members: &Members, url: &str) -> Option<()> {
    let request = Request::builder()
        .uri("/health")
        .header(header::HOST, wire::split_url(url)?.1);
    let response = members
        .upstream
        .send(url, request.body(Full::default()).ok()?)
        .await
        .ok()?;
    let is_healthy = !response.status().is_server_error();
    // Drain the body so that the connection can be reused.
    Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
        .collect()
        .await
        .ok()?;
    is_healthy.then_some(())
}

/// A proxied response body that ends when its upstream member fails health checks. If nothing was sent yet it
/// ends cleanly, and watch clients retry. Otherwise it ends with an error, so that it is not mistaken for
/// complete.
pub(super) struct EjectableBody<B> {
    pub(super) body: B,
    pub(super) has_started: bool,
    pub(super) ejected: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
}

impl<B: Body<Data = Bytes, Error = hyper::Error> + Unpin> Body for EjectableBody<B> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Pending => self
                .ejected
                .as_mut()
                .poll(context)
                .map(|()| self.has_started.then(|| Err(io::ErrorKind::ConnectionAborted.into()))),
            Poll::Ready(frame) => {
                self.has_started = true;
                Poll::Ready(frame.map(|frame| frame.map_err(io::Error::other)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
