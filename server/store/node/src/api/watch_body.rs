//! The response body of a v2 watch.

use crate::api::auth::WatchPermissionCheck;
use crate::api::feed_body::FeedBody;
use crate::budget::MemoryGuard;
use crate::http::timeouts::ConnectionState;
use crate::keys_render;
use crate::private_keys;
use crate::requests::{SharedNodeState, WatchKind, WatchNotice, WatchPayload, WatchReceiver};
use bytes::Bytes;
use http_body::Frame;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// What a watch's response contains.
#[derive(Debug)]
pub(crate) struct WatchFormat {
    pub(crate) kind: WatchKind,
    pub(crate) reports_progress: bool,
    pub(crate) is_long_poll: bool,
    pub(crate) omits_private_keys: bool,
    pub(crate) feed: Option<Box<FeedBody>>,
}

/// A response body that streams watch events. It ends after a long poll's single event, when the client is
/// too slow or loses read permission, or on shutdown.
#[derive(Debug)]
pub(crate) struct WatchBody {
    receiver: WatchReceiver,
    state: Arc<ConnectionState>,
    shared: Arc<SharedNodeState>,
    guard: Option<Box<WatchPermissionCheck>>,
    _key: MemoryGuard,
    pub(crate) format: WatchFormat,
    /// Roughly how many watchers received this watch's most recent event.
    receivers: u32,
    done: bool,
}

impl WatchBody {
    pub(crate) fn new(
        receiver: WatchReceiver,
        state: Arc<ConnectionState>,
        shared: Arc<SharedNodeState>,
        guard: Option<Box<WatchPermissionCheck>>,
        key: MemoryGuard,
        format: WatchFormat,
    ) -> WatchBody {
        WatchBody {
            receiver,
            state,
            shared,
            guard,
            _key: key,
            format,
            receivers: 1,
            done: false,
        }
    }

    /// The next event, or a feed's next chunk; `None` once the watch has ended.
    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.done {
            return Poll::Ready(None);
        }

        if let Some(feed) = &mut self.format.feed {
            let chunk = ready!(feed.poll_chunk(&mut self.receiver, context));
            self.done = chunk.is_none();
            return Poll::Ready(chunk.map(Frame::data));
        }

        let Some(notice) = ready!(self.poll_notice(context)) else {
            self.done = true;
            return Poll::Ready(None);
        };
        if let Some(guard) = &mut self.guard
            && !guard.is_still_allowed(&self.shared)
        {
            self.done = true;
            return Poll::Ready(None);
        }

        self.done = notice.last || self.format.is_long_poll;
        let text = match notice.payload {
            WatchPayload::Event(rendered) => {
                self.receivers = rendered.watcher_count();
                rendered.into_json(self.format.kind)
            }
            WatchPayload::Progress(index) => keys_render::render_watch_progress(index).into(),
            WatchPayload::Position(position) => keys_render::render_position(*position).into(),
        };
        Poll::Ready(Some(Frame::data(text)))
    }

    /// The next notice that the client may get.
    fn poll_notice(&mut self, context: &mut Context<'_>) -> Poll<Option<WatchNotice>> {
        loop {
            let notice = ready!(self.receiver.events.poll_recv(context));
            match notice.as_ref().map(|notice| &notice.payload) {
                Some(WatchPayload::Event(rendered))
                    if self.format.omits_private_keys && private_keys::contains(&rendered.event.node.key) => {}
                _ => return Poll::Ready(notice),
            }
        }
    }

    pub(crate) fn watcher_count(&self) -> u32 {
        self.receivers
    }

    pub(crate) fn is_done(&self) -> bool {
        self.done
    }
}

impl Drop for WatchBody {
    fn drop(&mut self) {
        // The watch response has ended, so start the connection's keep-alive timeout.
        self.state.set_idle();
    }
}
