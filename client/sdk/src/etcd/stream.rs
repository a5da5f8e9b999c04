//! A watch that stays open for all its events.

use std::io;
use std::sync::atomic::Ordering;

use berth_wire::etcd::Event;
use http::{Method, StatusCode};

use super::{EtcdClient, KeyAnswer, KeysCall, OutgoingRequest};
use crate::error::SdkError;
use crate::streams::LineStream;

/// The events of a watch as they come.
#[derive(Debug)]
pub struct EventStream {
    lines: LineStream,
}

impl EventStream {
    /// The next event, whose index stands for that of the store; `None` when the member has ended the watch. It may be dropped and
    /// called again.
    ///
    /// # Errors
    /// A broken connection, or a line that is no event.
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
    /// Opens a [`KeysCall::watch`] as a stream, at the member that answered last. With an index of the past this is for Berth
    /// alone: etcd sends one event then, and stays silent.
    ///
    /// # Errors
    /// What that member refuses, or its silence.
    pub async fn stream(&self, watch: KeysCall) -> Result<EventStream, SdkError> {
        let outgoing = OutgoingRequest {
            method: &Method::GET,
            path: &watch.query("stream", true).path(),
            body: None,
        };
        let member = self.member(self.preferred.load(Ordering::Relaxed));
        let response = member.open(self.build_call(member, &outgoing)).await?;
        if response.status() != StatusCode::OK {
            return Err(self.parse_error(&member.collect(response).await?));
        }
        Ok(EventStream {
            lines: LineStream::new(response),
        })
    }
}
