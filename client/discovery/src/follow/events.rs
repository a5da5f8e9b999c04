//! What happens to a key, one event after the other.
//!
//! Each event costs a long poll. Whoever follows a key for good asks for Berth's notices of progress: the first one shows that the
//! store is no etcd, and from then on a stream brings the events. The notices keep the index within the store's history while
//! only other keys change, and tell a quiet member from one that hangs.

use std::time::Duration;

use berth_sdk::{EtcdClient, EventStream, Failures, KeyAnswer, KeysCall, SdkError};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error_codes::{HISTORY_CLEARED, KEY_NOT_FOUND};

/// Longest wait for an event; then it is waited for anew. A member that vanished without a word ends no connection.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Most seconds between two notices of progress: the store's history has 1,000 events, and a hundred hosts make 45 a second.
const MAX_PROGRESS_INTERVAL_SECS: u64 = 10;

/// The action of a notice of progress.
const PROGRESS: &str = "progress";

/// How the next event comes.
#[derive(Debug)]
enum WatchMode {
    LongPoll,
    /// A member has just told of its progress.
    NewStream,
    /// With the time when it was last heard.
    Stream(EventStream, Instant),
}

/// A watch of a key that goes on after every failure.
#[derive(Debug)]
pub struct ResumableWatch {
    store: EtcdClient,
    key: String,
    /// Everything below the key, too.
    recursive: bool,
    /// The first index of interest; none is from now on.
    next: Option<u64>,
    /// The store has come so far.
    last_index: u64,
    /// The last request failed: the store may be another one by now.
    has_failed: bool,
    /// Longest silence of a member.
    idle_timeout: Duration,
    /// Seconds between two notices of progress; none are asked for without it.
    progress: Option<u64>,
    /// The store sends notices of progress, so a silence is a failure.
    expects_progress: bool,
    mode: WatchMode,
}

/// What comes next.
#[derive(Debug)]
pub enum EventOrGap {
    /// The next event.
    Event(Box<KeyAnswer>),
    /// The store answers again after a failure, and nothing was missed.
    Resumed,
    /// Some events cannot be had any more, for this reason. Those from now on follow.
    Gap(String),
}

impl ResumableWatch {
    /// Those from the first one that has at least this index, or from now on.
    pub fn new(store: &EtcdClient, key: &str, recursive: bool, from: Option<u64>) -> Self {
        Self {
            store: store.clone(),
            key: key.to_owned(),
            recursive,
            next: from,
            last_index: 0,
            has_failed: false,
            idle_timeout: WATCH_TIMEOUT,
            progress: None,
            expects_progress: false,
            mode: WatchMode::LongPoll,
        }
    }

    /// The same for a reader that stays and keeps up: by a stream where the store is Berth's. After `patience` without a word of
    /// a member it is asked anew.
    #[must_use]
    pub fn streaming(self, idle_timeout: Duration) -> Self {
        Self {
            idle_timeout,
            progress: Some((idle_timeout.as_secs() * 2 / 3).clamp(1, MAX_PROGRESS_INTERVAL_SECS)),
            ..self
        }
    }

    /// The same for a store that is known to be Berth's.
    #[must_use]
    pub fn streaming_from_berth(self, idle_timeout: Duration) -> Self {
        Self {
            expects_progress: true,
            ..self.streaming(idle_timeout)
        }
    }

    /// Waits for the next one. It may be dropped and called again, also after a failure: nothing is missed by that.
    pub async fn next(&mut self) -> Result<EventOrGap, Failures> {
        loop {
            if self.has_failed || self.next.is_none() {
                let now = index(&self.store, &self.key).await?;
                let was_reset = now < self.last_index;
                self.last_index = now;
                if was_reset {
                    (self.next, self.has_failed) = (Some(now + 1), false);
                    return Ok(EventOrGap::Gap("the store has begun anew".to_owned()));
                }
                self.next.get_or_insert(now + 1);
                if std::mem::take(&mut self.has_failed) {
                    return Ok(EventOrGap::Resumed);
                }
            }
            match self.receive().await {
                Ok(Some(notice)) if notice.event.action == PROGRESS => {
                    self.expects_progress = true;
                    // A member that is behind tells of less than was seen.
                    self.last_index = self.last_index.max(notice.event.node.modified_index);
                    self.next = self.next.max(Some(notice.event.node.modified_index + 1));
                    if matches!(self.mode, WatchMode::LongPoll) {
                        self.mode = WatchMode::NewStream;
                    }
                }
                Ok(Some(event)) => {
                    self.last_index = event.event.node.modified_index;
                    self.next = Some(self.last_index + 1);
                    return Ok(EventOrGap::Event(Box::new(event)));
                }
                Ok(None) => {}
                Err(failures) if code(&failures) == Some(HISTORY_CLEARED) => {
                    self.next = None;
                    return Ok(EventOrGap::Gap(failures.into_error().chain()));
                }
                Err(failures) => {
                    self.has_failed = true;
                    return Err(failures);
                }
            }
        }
    }

    fn call(&self) -> KeysCall {
        KeysCall::watch(&self.key, self.recursive, self.next).query_if(PROGRESS, self.progress)
    }

    /// An event or a notice of progress; none if the store has to be asked anew. Whatever ends a stream, a long poll follows, which
    /// tries all members and learns what the store has to say.
    async fn receive(&mut self) -> Result<Option<KeyAnswer>, Failures> {
        match &mut self.mode {
            WatchMode::LongPoll => {
                let received = timeout(self.idle_timeout, self.store.send(&self.call())).await;
                self.has_failed = received.is_err() && self.expects_progress;
                return received.ok().transpose();
            }
            WatchMode::NewStream => {
                let opened = timeout(self.idle_timeout, self.store.stream(self.call())).await;
                self.has_failed = opened.is_err();
                self.mode = match opened {
                    Ok(Ok(stream)) => WatchMode::Stream(stream, Instant::now()),
                    Ok(Err(_)) | Err(_) => WatchMode::LongPoll,
                };
            }
            WatchMode::Stream(stream, received) => {
                match timeout_at(*received + self.idle_timeout, stream.next()).await {
                    Ok(Ok(Some(response))) => {
                        *received = Instant::now();
                        return Ok(Some(response));
                    }
                    // The next connection may lead to a store that was recovered or restored, and has another history.
                    Ok(Ok(None) | Err(_)) | Err(_) => self.has_failed = true,
                }
                self.mode = WatchMode::LongPoll;
            }
        }
        Ok(None)
    }
}

/// The index of the store, read so that no member tells an older one than another did before.
async fn index(store: &EtcdClient, key: &str) -> Result<u64, Failures> {
    match store.send(&KeysCall::get(key, false, false, true)).await {
        Ok(response) => Ok(response.index),
        Err(failures) => not_found_index(&failures).ok_or(failures),
    }
}

/// The number of the store's refusal.
pub fn code(failures: &Failures) -> Option<u16> {
    failures.refusal()?.store_code()
}

/// The index of the store that does not have a key; none for other failures.
pub fn not_found_index(failures: &Failures) -> Option<u64> {
    if let SdkError::Store {
        code: KEY_NOT_FOUND,
        index,
        ..
    } = failures.refusal()?
    {
        Some(*index)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use berth_node::{Node, NodeConfig};
    use berth_sdk::SetOptions;
    use berth_wire::transaction::{SetWrite, Transaction, Write};

    use super::*;

    /// Lets the events run until they have come so far; none of them is due.
    async fn poll_until_index(events: &mut ResumableWatch, index: u64) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while events.last_index < index || !matches!(events.mode, WatchMode::Stream(..)) {
            let received = timeout(Duration::from_millis(50), events.next()).await;
            assert!(received.is_err() && Instant::now() < deadline, "{received:?}");
        }
    }

    #[tokio::test]
    async fn idle_watch_outlives_event_history_without_reconnecting() {
        let data = tempfile::tempdir().expect("a directory");
        let config = NodeConfig {
            client_listen: vec!["127.0.0.1:0".parse().expect("an address")],
            ..NodeConfig::new("test", data.path())
        };
        let member = Node::start(config).await.expect("a store");
        let store = EtcdClient::from_list(&member.client_urls().join(",")).expect("an address");
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&requests);
        let observed = store.clone().with_observer(move |_, _, _| {
            counted.fetch_add(1, Ordering::Relaxed);
        });
        let mut events = ResumableWatch::new(&observed, "/quiet", true, None).streaming(WATCH_TIMEOUT);
        events.progress = Some(1);
        poll_until_index(&mut events, 0).await;
        let before = requests.load(Ordering::Relaxed);
        let write = Write::Set(SetWrite {
            key: "/busy".to_owned(),
            ..SetWrite::default()
        });
        let hundred = Transaction {
            writes: vec![write; 100],
            ..Transaction::default()
        };
        let mut index = 0;
        for _ in 0..11 {
            index = store.transaction(&hundred).await.expect("writes").index;
        }
        poll_until_index(&mut events, index).await;
        assert_eq!(requests.load(Ordering::Relaxed), before);
        for value in ["by the stream", "after its end"] {
            let written = store.set("/quiet/key", value, &SetOptions::default()).await;
            let written = written.expect("a write").event;
            let received = events.next().await;
            assert!(
                matches!(&received, Ok(EventOrGap::Event(received)) if received.event == written),
                "{received:?}"
            );
            events.mode = WatchMode::LongPoll;
        }
        member.shutdown().await;
    }
}
