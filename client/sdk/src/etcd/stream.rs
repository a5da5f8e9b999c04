//! Streaming v2 watches, which deliver many events over one response.

use std::io;
use std::sync::atomic::Ordering;

use berth_wire::etcd::Event;
use http::{Method, StatusCode};

use super::{EtcdClient, KeyAnswer, KeysCall, OutgoingRequest};
use crate::error::SdkError;
use crate::streams::LineStream;

/// The events of a streaming watch.
#[derive(Debug)]
pub struct EventStream {
    lines: LineStream,
}

impl EventStream {
    /// The next event, with its `modifiedIndex` as the store index; `None` once the member closes the watch.
    /// Cancel-safe.
    ///
    /// # Errors
    /// If the connection breaks or a line is not a valid event.
    pub async fn next(&mut self) -> io::Result<Option<KeyAnswer>> {
        let Some(document) = self.lines.next_line().await? else {
            return Ok(None);
        };
        let event: Event = serde_json::from_str(&document)?;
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
        let outgoing = OutgoingRequest {
            method: &Method::GET,
            path: &watch.query("stream", true).path(),
            body: None,
        };
        let member = self.member_transport(self.preferred.load(Ordering::Relaxed));
        let response = member.open(self.build_call(member, &outgoing)).await?;
        if response.status() != StatusCode::OK {
            return Err(self.parse_error(&member.collect(response).await?));
        }
        Ok(EventStream {
            lines: LineStream::new(response),
        })
    }
}
