//! Removing v2 keys: delete, compare-and-delete and expiry.

use crate::apply::{ApplyOutcome, EXPIRIES_PER_TICK, Store};
use crate::command::Condition;
use crate::error::{StoreError, code};
use crate::event::{Action, Event, EventNode};
use crate::key::Key;
use crate::tree::Node;

impl Store {
    pub(crate) fn delete(&mut self, key: &Key, dir: bool, recursive: bool) -> Result<ApplyOutcome, StoreError> {
        let node = self.get_existing_node(key)?;
        if node.is_dir() && !recursive {
            if !dir {
                return self.reject(code::NOT_A_FILE, key);
            }
            if self.tree.descendants(key.as_bytes()).next().is_some() {
                return self.reject(code::DIRECTORY_NOT_EMPTY, key);
            }
        }
        let mut applied = ApplyOutcome::default();
        self.remove(Action::Delete, key, &node, &mut applied);
        Ok(applied)
    }

    pub(crate) fn compare_and_delete(&mut self, key: &Key, condition: &Condition) -> Result<ApplyOutcome, StoreError> {
        if key.is_root() {
            // Match etcd, which leaves the error's `cause` empty for a compare-and-delete of the root.
            return self.reject(code::NOT_A_FILE, "");
        }
        let node = self.get_existing_node(key)?;
        let Some(value) = &node.value else {
            return self.reject(code::NOT_A_FILE, key);
        };
        self.check_condition(condition, value, node.modified)?;
        let mut applied = ApplyOutcome::default();
        self.remove(Action::CompareAndDelete, key, &node, &mut applied);
        Ok(applied)
    }

    /// The next key to expire. Keys of expired or revoked leases come first, then keys past their own TTL,
    /// earliest deadline first.
    fn next_key_to_expire(&self) -> Option<Key> {
        let attached = self.leases.next_key_to_expire().cloned();
        attached.or_else(|| self.deadlines.first_expired_key(self.cluster_ms))
    }

    /// Removes expired keys in deadline order, including the keys attached to an expired lease.
    pub(crate) fn expire_due_keys(&mut self) -> ApplyOutcome {
        let mut applied = ApplyOutcome::default();
        while applied.events.len() < EXPIRIES_PER_TICK {
            let Some(key) = self.next_key_to_expire() else {
                return applied;
            };
            let Some(node) = self.tree.get(&key).cloned() else {
                unreachable!("a deadline without a node: {key}");
            };
            self.remove(Action::Expire, &key, &node, &mut applied);
            self.stats.expired += 1;
        }
        applied.more_due = self.next_key_to_expire().is_some();
        applied
    }

    /// Removes a node and its descendants with a single event.
    fn remove(&mut self, action: Action, key: &Key, node: &Node, applied: &mut ApplyOutcome) {
        let index = self.index + 1;
        let prev = Some(self.build_event_node(key, node));
        if node.is_dir() && self.tree.descendants(key.as_bytes()).next().is_some() {
            applied.removals.push((index, self.tree.detached()));
            let removed = self.tree.remove_descendants(key);
            for (key, node) in removed.expiring() {
                self.deadlines.cancel(node.deadline, key);
                self.leases.reattach(key, node.lease, None);
            }
            applied.removed.append(removed);
            self.leases.revoke_below(key, self.cluster_ms);
        }
        self.remove_node(key);
        let event = Event {
            action,
            index,
            cluster_ms: self.cluster_ms,
            node: EventNode::removed(key, node, index),
            prev,
            refresh: false,
        };
        applied.events.push(self.record_event(event));
    }
}
