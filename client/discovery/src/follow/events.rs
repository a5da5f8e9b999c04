//! What happens to a key, one event after the other.

use std::time::Duration;

use berth_sdk::{EtcdClient, Failures, KeyAnswer, KeysCall, SdkError};
use tokio::time::timeout;

use crate::error_codes::{HISTORY_CLEARED, KEY_NOT_FOUND};

/// Longest wait for an event; then it is waited for anew. A member that vanished without a word ends no connection.
const LONGEST_WATCH: Duration = Duration::from_secs(30);

/// A watch of a key that goes on after every failure.
#[derive(Debug)]
pub struct Events {
    store: EtcdClient,
    key: String,
    /// Everything below the key, too.
    recursive: bool,
    /// The first index of interest; none is from now on.
    next: Option<u64>,
    /// The store has come so far.
    reached: u64,
    /// The last request failed: the store may be another one by now.
    has_failed: bool,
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

impl Events {
    /// Those from the first one that has at least this index, or from now on.
    pub fn new(store: &EtcdClient, key: &str, recursive: bool, from: Option<u64>) -> Self {
        Self {
            store: store.clone(),
            key: key.to_owned(),
            recursive,
            next: from,
            reached: 0,
            has_failed: false,
        }
    }

    /// Waits for the next one. It may be dropped and called again, also after a failure: nothing is missed by that.
    pub async fn next(&mut self) -> Result<EventOrGap, Failures> {
        loop {
            if self.has_failed || self.next.is_none() {
                let now = index(&self.store, &self.key).await?;
                let is_another = now < self.reached;
                self.reached = now;
                if is_another {
                    (self.next, self.has_failed) = (Some(now + 1), false);
                    return Ok(EventOrGap::Gap("the store has begun anew".to_owned()));
                }
                self.next.get_or_insert(now + 1);
                if std::mem::take(&mut self.has_failed) {
                    return Ok(EventOrGap::Resumed);
                }
            }
            let call = KeysCall::watch(&self.key, self.recursive, self.next);
            match timeout(LONGEST_WATCH, self.store.send(&call)).await {
                Ok(Ok(event)) => {
                    self.reached = event.event.node.modified_index;
                    self.next = Some(self.reached + 1);
                    return Ok(EventOrGap::Event(Box::new(event)));
                }
                Ok(Err(failures)) if code(&failures) == Some(HISTORY_CLEARED) => {
                    self.next = None;
                    return Ok(EventOrGap::Gap(failures.into_error().chain()));
                }
                Ok(Err(failures)) => {
                    self.has_failed = true;
                    return Err(failures);
                }
                Err(_) => {}
            }
        }
    }
}

/// The index of the store, read so that no member tells an older one than another did before.
async fn index(store: &EtcdClient, key: &str) -> Result<u64, Failures> {
    match store.send(&KeysCall::get(key, false, false, true)).await {
        Ok(answer) => Ok(answer.index),
        Err(failures) => missing_at(&failures).ok_or(failures),
    }
}

/// The number of the store's refusal.
pub fn code(failures: &Failures) -> Option<u16> {
    failures.refusal()?.store_code()
}

/// The index of the store that does not have a key; none for other failures.
pub fn missing_at(failures: &Failures) -> Option<u64> {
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
