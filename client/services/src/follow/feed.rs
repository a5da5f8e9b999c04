//! A feed keeps a copy of a directory current: one stream has the events since the copy's position, or else a snapshot,
//! and then the live events. With a store that serves no feeds, a listing and a watch take its place.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_sdk::{EtcdClient, EventStream, KeyAnswer, SdkError, query_of};
use berth_wire::etcd::Node;
use tokio::time::timeout;

use super::events::{EventOrGap, PROGRESS_ACTION, ResumableWatch, progress_interval_secs};

/// The `action` of the line that starts a snapshot.
const SNAPSHOT_ACTION: &str = "snapshot";
/// A snapshot fails after this long without a byte. Generous, because it then starts over.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// A plain watch ends after this long without events, in case the store was replaced. Listing 10,000 names again
/// takes 0.2 s of CPU time.
const IDLE_RELIST_INTERVAL: Duration = Duration::from_secs(300);

/// How far a copy has followed the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The copy has every change up to this store index.
    pub index: u64,
    /// Identifies the store's history up to `index`. Listings and plain watches have none.
    pub hash: Option<u64>,
}

impl Position {
    /// Whether a member can check that its history leads through this position, as is needed after an interruption:
    /// a restored store may have reached the same index with other data.
    #[must_use]
    pub fn is_verifiable(&self) -> bool {
        self.hash.is_some()
    }
}

/// Changes to apply at once. Only a plain watch divides a transaction.
#[derive(Debug, Default)]
pub struct Batch {
    /// All files of the directory, which replace the copy.
    pub snapshot: Option<Vec<Node>>,
    /// The events, in order. Empty with a snapshot, and if only the position has changed.
    pub events: Vec<KeyAnswer>,
    /// The copy's position after this batch.
    pub position: Position,
}

/// What a copy lacks of the writes that were acknowledged before a quorum read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedEnd {
    /// Nothing, once its position has this index.
    Index(u64),
    /// A snapshot: it is the copy of another store.
    Snapshot,
}

/// Names a feed.
#[derive(Debug, Clone, Copy)]
pub struct FeedRequest<'a> {
    /// The directory.
    pub key: &'a str,
    /// The feed ends after this long without a byte.
    pub idle_timeout: Duration,
    /// Whether to resume only after a quorum read. A snapshot always follows one.
    pub quorum: bool,
}

impl FeedRequest<'_> {
    /// Opens the feed of a copy at `from`. Its first batch has all that the member knows. `None` if the store serves
    /// no feeds.
    pub async fn open(&self, store: &EtcdClient, from: Option<Position>) -> Result<Option<Feed>, SdkError> {
        if !store.is_in_process() {
            return Ok(None);
        }
        let stream = if_supported(store.feed(&self.query(from)).await)?;
        Ok(stream.map(|stream| Feed(Source::Stream(Box::new(stream), self.idle_timeout))))
    }

    /// Continues a listing at `index` with a plain watch. The first batch is empty.
    #[must_use]
    pub fn watch(&self, store: &EtcdClient, index: u64) -> Feed {
        let watch = ResumableWatch::new(store, self.key, true, Some(index + 1)).streaming(self.idle_timeout);
        Feed(Source::Watch(Box::new(watch), Some(index)))
    }

    /// A quorum read of constant size for a copy at `from`. `None` if the store serves no feeds, or the copy does not
    /// follow one.
    pub async fn read_end(&self, store: &EtcdClient, from: Option<Position>) -> Result<Option<FeedEnd>, SdkError> {
        let response = if_supported(store.feed_end(&self.query(from)).await)?;
        let response = response.filter(|_| from.as_ref().is_none_or(Position::is_verifiable));
        Ok(response.map(|response| match response.event.action.as_str() {
            PROGRESS_ACTION => FeedEnd::Index(response.event.node.modified_index),
            _ => FeedEnd::Snapshot,
        }))
    }

    fn query(&self, from: Option<Position>) -> String {
        let mut parts = vec![
            query_of(&[("key", self.key)]),
            format!("progress={}", progress_interval_secs(self.idle_timeout)),
            format!("quorum={}", self.quorum),
        ];
        parts.extend(from.map(|from| format!("index={}", from.index)));
        parts.extend(from.and_then(|from| from.hash).map(|hash| format!("hash={hash}")));
        parts.join("&")
    }
}

/// etcd does not know the routes, and a store may deny them to this user.
fn if_supported<T>(result: Result<T, SdkError>) -> Result<Option<T>, SdkError> {
    match result {
        Err(SdkError::Unexpected { status: 401 | 404, .. } | SdkError::Store { status: 401 | 404, .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// An open feed.
#[derive(Debug)]
pub struct Feed(Source);

#[derive(Debug)]
enum Source {
    /// With its idle timeout.
    Stream(Box<EventStream>, Duration),
    /// With the listing's index, until the first batch.
    Watch(Box<ResumableWatch>, Option<u64>),
}

impl Feed {
    /// The next batch. `received` increases while files and events arrive. After `None` or a cancelled call the feed
    /// must be opened again, and without a position if it gave no batch: the events since that one may exceed what
    /// the member queues.
    pub async fn next(&mut self, received: &AtomicU64) -> Option<Batch> {
        match &mut self.0 {
            Source::Stream(stream, idle_timeout) => read_batch(stream, *idle_timeout, received).await,
            Source::Watch(watch, listed) => {
                let mut batch = Batch::default();
                if let Some(index) = listed.take() {
                    batch.position.index = index;
                    return Some(batch);
                }
                let Ok(Ok(EventOrGap::Event(response))) = timeout(IDLE_RELIST_INTERVAL, watch.next()).await else {
                    return None;
                };
                received.fetch_add(1, Ordering::Relaxed);
                batch.position.index = response.event.node.modified_index;
                batch.events.push(*response);
                Some(batch)
            }
        }
    }
}

/// Reads lines up to the next progress notification, which ends a batch and has its position. Returns `None` if the
/// stream ends or fails before that. `received` grows while the batch is arriving.
async fn read_batch(stream: &mut EventStream, mut idle_timeout: Duration, received: &AtomicU64) -> Option<Batch> {
    let mut batch = Batch::default();
    // A line that outlasts the idle timeout is still arriving.
    let long_line_interval = idle_timeout + idle_timeout / 4;

    loop {
        let mut next = std::pin::pin!(stream.next_within(idle_timeout));
        let line = loop {
            if let Ok(line) = timeout(long_line_interval, &mut next).await {
                break line;
            }
            received.fetch_add(1, Ordering::Relaxed);
        };
        let line = line
            .inspect_err(|error| tracing::debug!(%error, "a feed has ended"))
            .ok()??;

        if line.event.action == PROGRESS_ACTION {
            batch.position = Position {
                index: line.index,
                hash: line.event.node.value.and_then(|hash| hash.parse().ok()),
            };
            return Some(batch);
        }

        received.fetch_add(1, Ordering::Relaxed);
        if line.event.action == SNAPSHOT_ACTION {
            batch.snapshot = Some(Vec::new());
            idle_timeout = idle_timeout.max(SNAPSHOT_STALL_TIMEOUT);
        } else if let Some(files) = &mut batch.snapshot {
            files.push(line.event.node);
        } else {
            batch.events.push(line);
        }
    }
}

#[cfg(test)]
mod tests;
