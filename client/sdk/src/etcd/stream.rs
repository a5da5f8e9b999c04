//! Streaming v2 watches, which deliver many events over one response.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_wire::etcd::Event;
use http::{Method, StatusCode};

use super::{EtcdClient, KeyAnswer, KeysCall, OutgoingRequest};
use crate::error::SdkError;
use crate::streams::LineStream;

/// Fits the largest value and its predecessor with every byte escaped. A longer line is an error.
const MAX_EVENT_BYTES: usize = 32 << 20;

/// The events of a streaming watch.
#[derive(Debug)]
pub struct EventStream {
    lines: LineStream,
    confirms_progress: bool,
}

impl EventStream {
    /// The next event, with its `modifiedIndex` as the store index; `None` once the member closes the watch.
    /// Cancel-safe.
    ///
    /// # Errors
    /// If the connection breaks or a line is not a valid event.
    pub async fn next(&mut self) -> io::Result<Option<KeyAnswer>> {
        self.receive(None).await
    }

    /// Like [`Self::next`], with a timeout that each received byte restarts.
    ///
    /// # Errors
    /// Also if nothing arrives for `idle_timeout`.
    pub async fn next_within(&mut self, idle_timeout: Duration) -> io::Result<Option<KeyAnswer>> {
        self.receive(Some(idle_timeout)).await
    }

    /// Whether the response's headers confirm the `progress` parameter. Those of etcd do not.
    #[must_use]
    pub fn confirms_progress(&self) -> bool {
        self.confirms_progress
    }

    async fn receive(&mut self, idle_timeout: Option<Duration>) -> io::Result<Option<KeyAnswer>> {
        let Some(document) = self.lines.next_line_within(idle_timeout).await? else {
            return Ok(None);
        };
        let event: Event = berth_wire::json::from_str(&document)?;
        Ok(Some(KeyAnswer {
            index: event.node.modified_index,
            event,
            document,
        }))
    }
}

impl EtcdClient {
    /// Opens a [`KeysCall::watch`] as a stream on the member that responded last. Streaming from a past
    /// `waitIndex` works only with Berth: etcd sends one event and then nothing.
    ///
    /// # Errors
    /// If that member rejects the request or does not respond.
    pub async fn stream(&self, watch: KeysCall) -> Result<EventStream, SdkError> {
        self.open_stream(&watch.query("stream", true).path()).await
    }

    /// Whether the client belongs to a daemon and leads to that daemon's store, which therefore is Berth.
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_process(&self) -> bool {
        self.member_transport(0).is_own_store()
    }

    /// Opens a host's feed.
    #[doc(hidden)]
    pub async fn feed(&self, query: &str) -> Result<EventStream, SdkError> {
        self.open_stream(&format!("/berth/feed?{query}")).await
    }

    /// Reads the index at which a host's feed is current.
    #[doc(hidden)]
    pub async fn feed_end(&self, query: &str) -> Result<KeyAnswer, SdkError> {
        let reply = self.raw(Method::GET, &format!("/berth/feed/end?{query}"), None).await?;
        self.parse_key_response(&reply)
    }

    async fn open_stream(&self, path: &str) -> Result<EventStream, SdkError> {
        let outgoing = OutgoingRequest {
            method: &Method::GET,
            path,
            body: None,
        };
        let member = self.member_transport(self.preferred.load(Ordering::Relaxed));
        let response = member.open(self.build_call(member, &outgoing)).await?;
        if response.status() != StatusCode::OK {
            return Err(self.parse_error(&member.collect(response).await?));
        }
        Ok(EventStream {
            confirms_progress: response.headers().contains_key("x-berth-progress"),
            lines: LineStream::new(response).with_max_line_bytes(MAX_EVENT_BYTES),
        })
    }
}
