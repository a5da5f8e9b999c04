//! Edits a copy of the state, for backups and restores. These changes bypass the log and must never be
//! applied to a member's live state.

use crate::apply::Store;
use crate::event::Event;
use crate::history::History;
use crate::key::{Key, Value};
use crate::tree::Node;

fn is_event_in_directory(event: &Event, directory: &Key) -> bool {
    event.node.key == *directory || directory.is_ancestor_of(&event.node.key)
}

impl Store {
    /// Whether the directory exists or appears in the event history.
    pub fn is_in_tree_or_history(&self, directory: &Key) -> bool {
        self.tree.contains(directory)
            || self
                .history
                .events_since(0)
                .any(|event| is_event_in_directory(event, directory))
    }

    /// Removes secrets: the auth token signing key, and all history events for keys under `directory`. Each
    /// removed event leaves an empty slot at its index.
    pub fn redact_secrets(&mut self, directory: &Key) {
        self.v3.token_key = None;
        let slots = self
            .history
            .slots()
            .iter()
            .map(|slot| slot.clone().filter(|event| !is_event_in_directory(event, directory)));
        self.history = History::from_slots(slots.collect(), self.index, self.history.hash());
    }

    /// Replaces every value below a directory, keeping indexes and deadlines. Stops and returns `None` if
    /// `replace` does.
    pub fn replace_values(&mut self, directory: &Key, replace: impl Fn(&Key, &[u8]) -> Option<Value>) -> Option<()> {
        for (key, node) in self.tree.clone().descendants(directory.as_bytes()) {
            if let Some(value) = &node.value {
                let value = Some(replace(key, value)?);
                self.tree.insert(
                    key,
                    Node {
                        value,
                        ..Node::clone(node)
                    },
                );
            }
        }
        Some(())
    }

    /// Lets `elapsed_secs` pass, and removes the v2 keys and v3 leases that then have at most `margin_secs` to live.
    pub fn skip_time(&mut self, elapsed_secs: u64, margin_secs: u64) {
        let now = self.cluster_ms.saturating_add(elapsed_secs.saturating_mul(1_000));
        self.cluster_ms = now;
        while let Some(key) = self
            .deadlines
            .first_expired_key(now.saturating_add(margin_secs * 1_000 + 1))
        {
            if self.delete(&key, true, true).is_err() {
                break;
            }
        }
        while self.expire_due_keys().more_due {}
        let keyspace = self.v3.keyspace_mut();
        for (id, lease) in keyspace.clone().leases() {
            if lease.ttl.unsigned_abs() <= elapsed_secs.saturating_add(margin_secs) {
                keyspace.expire(id, lease.serial);
            }
        }
    }

    /// Removes a directory without an event.
    pub fn erase_directory(&mut self, directory: &Key) {
        for (key, _) in self.tree.clone().descendants(directory.as_bytes()) {
            self.remove_node(key);
        }
        self.remove_node(directory);
    }
}
