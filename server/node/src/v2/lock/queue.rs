//! The queue of a lock: in-order keys below `/_etcd/mod/lock/NAME`, of which the first holds it. Who waits watches the place
//! before its own, so that one waiter wakes when a place goes, and not all.

use crate::handle::{AdmissionError, Handle};
use crate::requests::{WatchReceiver, WatchRequest, WatchResponse};
use crate::v2::error::{KeysError, LockError};
use berth_replica::ReplyError;
use berth_store::{Key, Kind, Put, StoreError, Value, View, code};
use std::time::Duration;
use tokio::time::Instant;

/// Where the locks are kept.
const LOCKS_PREFIX: &[u8] = b"/_etcd/mod/lock/";

/// The value of a place that was taken without one.
const NO_VALUE: &[u8] = b"-";

/// What the store names in-order keys by.
const NAME_DIGITS: usize = 20;

/// The queue of one lock.
pub(crate) struct Queue<'a> {
    handle: &'a Handle,
    directory: Key,
}

/// A place in a queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueEntry {
    key: Key,
    index: u64,
    value: Value,
}

/// Which place is meant.
pub(crate) enum EntrySelector {
    /// The one with this index, as text.
    Index(Vec<u8>),
    /// The first with this value.
    Value(Value),
}

/// A request for a lock.
pub(crate) struct LockRequest {
    /// What to name the place by; may be empty. A place with the same value is the same waiter's.
    pub(crate) value: Value,
    /// Seconds that the lock is held without being renewed; 0 is for ever.
    pub(crate) ttl: u64,
    /// How long to wait at most.
    pub(crate) timeout: Option<Duration>,
}

/// The life of a place whose waiter wants to hold the lock for ever, in seconds: while it waits, it is renewed.
const DEFAULT_WAITER_TTL_SECS: u64 = 60;

/// What waiting comes to.
enum WaitOutcome {
    Acquired,
    TimedOut,
    /// The place is not there any more.
    Gone,
}

impl QueueEntry {
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// The value as text.
    pub(crate) fn value(&self) -> String {
        String::from_utf8_lossy(&self.value).into_owned()
    }
}

/// A place that goes when its waiter does.
struct EntryGuard {
    handle: Handle,
    key: Option<Key>,
}

impl EntryGuard {
    /// The place stays from now on, to the end of its life.
    fn keep(mut self) {
        self.key = None;
    }

    async fn leave(mut self) {
        if let Some(key) = self.key.take() {
            remove(&self.handle, key).await;
        }
    }
}

impl Drop for EntryGuard {
    fn drop(&mut self) {
        // Without a runtime the node is ending, and the place goes at the end of its life.
        if let Some(key) = self.key.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let handle = self.handle.clone();
            runtime.spawn(async move { remove(&handle, key).await });
        }
    }
}

/// A place that cannot be removed goes at the end of its life.
async fn remove(handle: &Handle, key: Key) {
    let removed = handle.propose(delete(key)).await;
    if !matches!(&removed, Ok(reply) if reply.outcome.is_ok()) {
        tracing::debug!(?removed, "a waiter's place stays for its time to live");
    }
}

fn delete(key: Key) -> Kind {
    Kind::Delete {
        key,
        dir: false,
        recursive: false,
    }
}

impl<'a> Queue<'a> {
    /// The queue of the lock of a name.
    pub(crate) fn new(handle: &'a Handle, name: &[u8]) -> Result<Queue<'a>, StoreError> {
        let directory = Key::parse([LOCKS_PREFIX, name].concat())
            .map_err(|error| StoreError::new(code::INVALID_FIELD, error, 0))?;
        Ok(Queue { handle, directory })
    }

    /// The key of the queue.
    pub(crate) fn path(&self) -> &[u8] {
        self.directory.as_bytes()
    }

    /// Who has the lock; an error if it never was taken.
    pub(crate) async fn holder(&self) -> Result<Option<QueueEntry>, KeysError> {
        self.handle.quorum_read().await??;
        let entries = self.entries(&self.handle.published().view)?;
        Ok(entries.into_iter().next())
    }

    /// A place, of the holder or of a waiter.
    pub(crate) async fn find(&self, selector: EntrySelector) -> Result<QueueEntry, KeysError> {
        self.handle.quorum_read().await??;
        let view = &self.handle.published().view;
        let entries = self.entries(view)?;
        let (found, cause) = match selector {
            EntrySelector::Index(text) => {
                let text = String::from_utf8_lossy(&text).into_owned();
                let found = entries
                    .into_iter()
                    .find(|entry| Ok(entry.index) == text.parse::<u64>());
                (found, format!("{}/{text}", self.directory))
            }
            EntrySelector::Value(value) => {
                let found = entries.into_iter().find(|entry| entry.value == value);
                (found, self.directory.to_string())
            }
        };
        Ok(found.ok_or_else(|| StoreError::new(code::KEY_NOT_FOUND, cause, view.index()))?)
    }

    /// Lets a place live for so many seconds from now, or for ever with 0.
    pub(crate) async fn renew(&self, entry: &QueueEntry, ttl: u64) -> Result<(), KeysError> {
        let renewed = Put {
            refresh: true,
            ttl: Some(ttl).filter(|ttl| *ttl > 0),
            ..Put::file(entry.key.clone(), Value::default())
        };
        self.handle.propose(Kind::Update(renewed)).await?.outcome?;
        Ok(())
    }

    /// Removes a place.
    pub(crate) async fn release(&self, entry: QueueEntry) -> Result<(), KeysError> {
        self.handle.propose(delete(entry.key)).await?.outcome?;
        Ok(())
    }

    /// Waits for the lock; gives the index of the place that holds it. A future that is dropped before gives up the place.
    pub(crate) async fn acquire(&self, request: LockRequest) -> Result<u64, LockError> {
        // A time-out beyond the end of the clock is none.
        let deadline = request.timeout.and_then(|time| Instant::now().checked_add(time));
        loop {
            let (entry, guard) = match self.existing_entry(&request.value).await? {
                Some(entry) => (entry, None),
                None => {
                    let (entry, guard) = self.enqueue(&request).await?;
                    (entry, Some(guard))
                }
            };
            let outcome = match self.wait(&entry, waiter_ttl(request.ttl), deadline).await {
                Ok(WaitOutcome::Acquired) => match self.renew(&entry, request.ttl).await {
                    Ok(()) => {
                        if let Some(guard) = guard {
                            guard.keep();
                        }
                        return Ok(entry.index);
                    }
                    Err(failure) if is_missing(&failure) => WaitOutcome::Gone,
                    Err(failure) => return Err(failure.into()),
                },
                Ok(outcome) => outcome,
                Err(failure) => return Err(failure.into()),
            };
            match (outcome, guard) {
                (WaitOutcome::Gone, None) => {}
                (WaitOutcome::Gone, Some(_)) => {
                    let index = self.handle.published().view.index();
                    return Err(StoreError::new(code::KEY_NOT_FOUND, &entry.key, index).into());
                }
                (WaitOutcome::Acquired | WaitOutcome::TimedOut, guard) => {
                    if let Some(guard) = guard {
                        guard.leave().await;
                    }
                    return Err(LockError::TimedOut);
                }
            }
        }
    }

    /// The place that was taken under a value before.
    async fn existing_entry(&self, value: &Value) -> Result<Option<QueueEntry>, KeysError> {
        if value.is_empty() {
            return Ok(None);
        }
        match self.find(EntrySelector::Value(value.clone())).await {
            Ok(entry) => Ok(Some(entry)),
            Err(failure) if is_missing(&failure) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Takes a place at the end. It is in a task of its own, so that a place is also given up when its waiter leaves before
    /// it is known.
    async fn enqueue(&self, request: &LockRequest) -> Result<(QueueEntry, EntryGuard), KeysError> {
        let value: Value = if request.value.is_empty() {
            NO_VALUE.into()
        } else {
            request.value.clone()
        };
        let put = Put::file(self.directory.clone(), value.clone()).with_ttl(waiter_ttl(request.ttl));
        let handle = self.handle.clone();
        let created = self.handle.shared.budget.detach(value.len(), async move {
            let reply = handle.propose(Kind::CreateInOrder(put)).await?;
            let applied = reply.outcome?;
            let key = applied.event().map(|event| event.node.key.clone());
            Ok::<_, KeysError>(key.map(|key| EntryGuard {
                handle,
                key: Some(key),
            }))
        });
        // A create in order that worked has an event.
        let guard = created
            .await
            .ok_or(AdmissionError::Stopped)??
            .ok_or(AdmissionError::Stopped)?;
        let entry = guard.key.clone().and_then(|key| {
            let index = index_of(&key)?;
            Some(QueueEntry { key, index, value })
        });
        Ok((entry.ok_or(AdmissionError::Stopped)?, guard))
    }

    /// Waits until no place is before this one, and keeps it alive meanwhile.
    async fn wait(
        &self,
        entry: &QueueEntry,
        ttl: u64,
        deadline: Option<Instant>,
    ) -> Result<WaitOutcome, KeysError> {
        let mut renewal = Instant::now() + renewal_interval(ttl);
        loop {
            let published = self.handle.published();
            let entries = match self.entries(&published.view) {
                Ok(entries) => entries,
                Err(error) if error.code == code::KEY_NOT_FOUND => return Ok(WaitOutcome::Gone),
                Err(error) => return Err(error.into()),
            };
            let Some(at) = entries.iter().position(|other| other.index == entry.index) else {
                return Ok(WaitOutcome::Gone);
            };
            let Some(before) = at.checked_sub(1).and_then(|at| entries.get(at)) else {
                return Ok(WaitOutcome::Acquired);
            };
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return Ok(WaitOutcome::TimedOut);
            }
            let (since, before) = (published.view.index() + 1, before.key.clone());
            drop((published, entries));
            let Some(mut receiver) = self.watch_key(&before, since).await? else {
                continue;
            };
            loop {
                let next = deadline.map_or(renewal, |deadline| deadline.min(renewal));
                tokio::select! {
                    // Also none: whoever closed the watch says why at the next try.
                    _ = receiver.events.recv() => break,
                    () = tokio::time::sleep_until(next) => {}
                }
                if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                    return Ok(WaitOutcome::TimedOut);
                }
                renewal = Instant::now() + renewal_interval(ttl);
                match self.renew(entry, ttl).await {
                    Err(failure) if is_missing(&failure) => return Ok(WaitOutcome::Gone),
                    // Tried again in time for two more.
                    Ok(()) | Err(_) => {}
                }
            }
        }
    }

    /// A watch of a key; none if the history does not reach back, which it does at the next try.
    async fn watch_key(&self, key: &Key, since: u64) -> Result<Option<WatchReceiver>, KeysError> {
        let request = WatchRequest {
            key: key.clone(),
            recursive: false,
            stream: false,
            since: Some(since),
            progress: None,
        };
        match self.handle.watch(request).await? {
            WatchResponse::Open { receiver, .. } => Ok(Some(receiver)),
            WatchResponse::Cleared { .. } => Ok(None),
            WatchResponse::TooMany => Err(KeysError::TooManyWatches),
            WatchResponse::ShuttingDown => Err(AdmissionError::Stopped.into()),
        }
    }

    /// All places, in order. Keys of another form are not ours.
    fn entries(&self, view: &View) -> Result<Vec<QueueEntry>, StoreError> {
        let nodes = match view.get(&self.directory, false) {
            Ok(directory) => directory.nodes,
            // Which part of the path is missing says nothing about the lock.
            Err(error) if error.code == code::KEY_NOT_FOUND => {
                return Err(StoreError::new(error.code, &self.directory, error.index));
            }
            Err(error) => return Err(error),
        };
        let entry = |node: berth_store::NodeView| {
            let index = index_of(&node.key)?;
            Some(QueueEntry {
                index,
                value: node.value?,
                key: node.key,
            })
        };
        Ok(nodes.into_iter().filter_map(entry).collect())
    }
}

/// The index that an in-order key is named by.
fn index_of(key: &Key) -> Option<u64> {
    let name = str::from_utf8(key.name()).ok()?;
    (name.len() == NAME_DIGITS).then(|| name.parse().ok())?
}

/// The life of a place until it holds the lock.
fn waiter_ttl(ttl: u64) -> u64 {
    if ttl == 0 { DEFAULT_WAITER_TTL_SECS } else { ttl }
}

/// Between two renewals: three fit into a life.
fn renewal_interval(ttl: u64) -> Duration {
    // An hour is enough for everybody, and no life overflows the clock.
    Duration::from_secs(ttl.min(3 * 3_600)) / 3
}

fn is_missing(failure: &KeysError) -> bool {
    match failure {
        KeysError::Store(error) | KeysError::Reply(ReplyError::Store(error)) => {
            error.code == code::KEY_NOT_FOUND
        }
        KeysError::Reply(_)
        | KeysError::Rejected(_)
        | KeysError::Form(_)
        | KeysError::ResponseTooLarge
        | KeysError::TooManyWatches => false,
    }
}
