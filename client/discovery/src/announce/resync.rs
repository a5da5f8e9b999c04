//! How the announcer learns what is in the store: by listings, and by the events of others.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_sdk::{GetOptions, SdkError};
use berth_wire::etcd::{Event, Node};
use tokio::time::sleep;

use super::known_keys::{StoredKey, directory_of};
use super::{Announcer, StoreUnavailable, WriteMode};
use crate::error_codes::KEY_NOT_FOUND;
use crate::follow::EventOrGap;

/// Pause before the next try to hear of changes when one has failed.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Directories that are looked at in each period, in turn: what is deleted by hand comes back.
const RESYNC_BATCH_SIZE: usize = 10;

impl Announcer {
    /// Looks at the next few directories with keys of this engine, or with such that stand in their way.
    async fn resync_next_batch(&mut self) -> Result<(), StoreUnavailable> {
        let directories = self.known.directories();
        let next = directories.iter().filter(|name| **name > self.resync_cursor);
        let batch_size = RESYNC_BATCH_SIZE.min(directories.len());
        let next: Vec<String> = next.chain(&directories).take(batch_size).cloned().collect();
        for directory in next {
            self.resync_directory(&directory).await?;
            self.resync_cursor = directory;
        }
        Ok(())
    }

    /// Learns what stands in the way of a write.
    pub(super) async fn resync_after_conflict(&mut self, key: &str) -> Result<(), StoreUnavailable> {
        if self.resync_directory(directory_of(key)).await? == 0 {
            // Who may not read would try for ever.
            self.known.refused.insert(key.to_owned());
        }
        Ok(())
    }

    /// Learns what is below a directory, and returns the index of the store; 0 when it may not be read.
    pub(super) async fn resync_directory(&mut self, directory: &str) -> Result<u64, StoreUnavailable> {
        self.key_cache.mark_all_dirty();
        // A member that lags may lack a key of this engine, which would then be forgotten and never removed.
        let options = GetOptions {
            recursive: true,
            quorum: true,
        };
        let mut found = BTreeMap::new();
        let index = match self.store.get(directory, options).await {
            Ok(response) => {
                collect(response.event.node, &mut found);
                response.index
            }
            Err(SdkError::Store {
                code: KEY_NOT_FOUND,
                index,
                ..
            }) => index,
            Err(error) => return self.handle_write_error(directory, error).map(|()| 0),
        };
        // Keys that have expired, as during a power cut, leave their directories behind.
        let expired = self.known.apply_listing(directory, &found);
        self.emptied
            .extend(expired.iter().map(|key| directory_of(key).to_owned()));
        Ok(index)
    }

    /// Returns when somebody else did something about which there is something to do.
    pub(super) async fn wait_for_external_change(&mut self) {
        if self.write_mode == WriteMode::SingleWrites {
            // Each write has the whole list written: its answer may, too.
            self.save_confirmed_writes();
        }
        self.remove_empty_directories().await;
        if std::mem::take(&mut self.is_resync_due) {
            self.save_confirmed_writes();
            if self.resync_next_batch().await.is_ok() {
                return;
            }
        }
        while let Some(events) = &mut self.events {
            let needs_reconcile = match events.next().await {
                Ok(EventOrGap::Event(response)) => self.handle_event(response.event),
                Ok(EventOrGap::Resumed) => false,
                Ok(EventOrGap::Gap(why)) => {
                    tracing::debug!(why, "changes of keys were missed");
                    // The next round begins with a look at everything.
                    self.write_mode = WriteMode::Unknown;
                    true
                }
                Err(_) => {
                    sleep(WATCH_RETRY_DELAY).await;
                    false
                }
            };
            if needs_reconcile {
                return;
            }
        }
        std::future::pending().await
    }

    /// A key has another value, or is gone. True when there is something to do.
    fn handle_event(&mut self, event: Event) -> bool {
        let node = event.node;
        let is_gone = matches!(event.action.as_str(), "delete" | "expire" | "compareAndDelete");
        let value = node.value.filter(|_| !is_gone && !node.dir);
        // A new directory says nothing of keys.
        let needs_reconcile = (is_gone || value.is_some())
            && self
                .known
                .apply_event(&node.key, node.modified_index, value.as_deref());
        if needs_reconcile {
            self.key_cache.mark_all_dirty();
        }
        needs_reconcile
    }
}

/// All files at and below a node.
fn collect(node: Node, found: &mut BTreeMap<String, StoredKey>) {
    if let Some(value) = node.value.filter(|_| !node.dir) {
        let index = node.modified_index;
        found.insert(node.key, StoredKey { value, index });
    }
    for node in node.nodes {
        collect(node, found);
    }
}
