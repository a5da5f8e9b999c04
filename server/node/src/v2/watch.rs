//! v2 watches: the response headers are sent immediately, then each event as one line in its own HTTP chunk.

use crate::budget::Charge;
use crate::http::timeouts::ConnectionState;
use crate::keys_render;
use crate::metrics::Metrics;
use crate::requests::{Shared, WatchPayload, WatchReceiver, WatchRequest, WatchResponse};
use crate::v2::App;
use crate::v2::auth::WatchGuard;
use crate::v2::body::Body;
use crate::v2::error::KeysError;
use crate::v2::keys::Success;
use berth_store::StoreError;
use bytes::Bytes;
use http::StatusCode;
use http_body::Frame;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Opens a watch. Errors are only possible before the 200 response starts.
pub(crate) async fn open(
    app: &App,
    state: &Arc<ConnectionState>,
    request: WatchRequest,
    guard: Option<Box<WatchGuard>>,
) -> Result<Success, KeysError> {
    Metrics::add(&app.handle.shared.metrics.watch_requests, 1);
    // The replica and the guard each hold a copy of the key.
    let key = state.account.charge(2 * request.key.as_bytes().len());
    match app.handle.watch(request).await? {
        WatchResponse::Open {
            index,
            applied,
            term,
            receiver,
        } => {
            let body = WatchBody {
                receiver,
                state: Arc::clone(state),
                shared: Arc::clone(&app.handle.shared),
                guard,
                _key: key,
                receivers: 1,
                done: false,
            };
            Ok(Success {
                status: StatusCode::OK,
                index,
                raft: (applied, term),
                body: Body::Watch(body),
            })
        }
        WatchResponse::Cleared {
            oldest,
            requested,
            index,
        } => Err(KeysError::Store(StoreError::history_cleared(
            oldest, requested, index,
        ))),
        WatchResponse::TooMany => Err(KeysError::TooManyWatches),
        WatchResponse::ShuttingDown => Err(KeysError::Rejected(crate::handle::AdmissionError::Stopped)),
    }
}

/// A response body that streams watch events. It ends after a long poll's single event, when the client is
/// too slow or loses read permission, or on shutdown.
#[derive(Debug)]
pub(crate) struct WatchBody {
    receiver: WatchReceiver,
    state: Arc<ConnectionState>,
    shared: Arc<Shared>,
    guard: Option<Box<WatchGuard>>,
    _key: Charge,
    /// The approximate number of watchers of the last event.
    receivers: u32,
    done: bool,
}

impl WatchBody {
    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.done {
            return Poll::Ready(None);
        }
        let Some(notice) = ready!(self.receiver.events.poll_recv(context)) else {
            self.done = true;
            return Poll::Ready(None);
        };
        if let Some(guard) = &mut self.guard
            && !guard.permits(&self.shared)
        {
            self.done = true;
            return Poll::Ready(None);
        }
        self.done = notice.last;
        let text = match notice.payload {
            WatchPayload::Event(rendered) => {
                self.receivers = rendered.receivers();
                rendered.text()
            }
            WatchPayload::Progress(index) => keys_render::progress(index).into(),
        };
        Poll::Ready(Some(Frame::data(text)))
    }

    pub(crate) fn receivers(&self) -> u32 {
        self.receivers
    }

    pub(crate) fn is_done(&self) -> bool {
        self.done
    }
}

impl Drop for WatchBody {
    fn drop(&mut self) {
        // The connection is idle again, so start its keep-alive timeout.
        self.state.set_idle();
    }
}
