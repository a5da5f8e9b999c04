//! v2 events: the result of a write, as reported to the client and to watchers.

use crate::digest::{mix, mix_bytes, mix_optional};
use crate::key::{Key, Value};
use crate::tree::Node;

/// The `action` of a v2 event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The key was created or replaced.
    Set,
    /// The key was created; also used for in-order keys.
    Create,
    /// An existing key was updated.
    Update,
    /// The key was updated by compare-and-swap.
    CompareAndSwap,
    /// The key was deleted.
    Delete,
    /// The key was deleted by compare-and-delete.
    CompareAndDelete,
    /// The key was removed because its TTL expired.
    Expire,
}

impl Action {
    /// The action's name in API responses.
    pub fn name(self) -> &'static str {
        match self {
            Action::Set => "set",
            Action::Create => "create",
            Action::Update => "update",
            Action::CompareAndSwap => "compareAndSwap",
            Action::Delete => "delete",
            Action::CompareAndDelete => "compareAndDelete",
            Action::Expire => "expire",
        }
    }

    /// Whether the action removes the node.
    pub fn removes_node(self) -> bool {
        match self {
            Action::Delete | Action::CompareAndDelete | Action::Expire => true,
            Action::Set | Action::Create | Action::Update | Action::CompareAndSwap => false,
        }
    }
}

/// A change to one v2 node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind of change.
    pub action: Action,
    /// The store index of this change.
    pub index: u64,
    /// The cluster time at which the change was applied; `ttl` fields are relative to it.
    pub cluster_ms: u64,
    /// The node after the change. A removed node has no value, and its `modifiedIndex` is this event's index.
    pub node: EventNode,
    /// The node before the change, if there was one.
    pub prev: Option<EventNode>,
    /// Whether only the TTL was refreshed; watchers are not notified.
    pub refresh: bool,
}

/// A node in an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventNode {
    /// The node's key.
    pub key: Key,
    /// The node's value; `None` for directories and removed nodes.
    pub value: Option<Value>,
    /// Whether the node is a directory.
    pub dir: bool,
    /// The expiry time, in milliseconds of cluster time.
    pub deadline: Option<u64>,
    /// The store index at which the node was last modified (`modifiedIndex`).
    pub modified: u64,
    /// The store index at which the node was created (`createdIndex`).
    pub created: u64,
}

impl EventNode {
    pub(crate) fn from_node(key: &Key, node: &Node) -> EventNode {
        EventNode {
            key: key.clone(),
            value: node.value.clone(),
            dir: node.is_dir(),
            deadline: node.deadline,
            modified: node.modified,
            created: node.created,
        }
    }

    /// A node as represented in the event that removes it.
    pub(crate) fn removed(key: &Key, node: &Node, index: u64) -> EventNode {
        EventNode {
            key: key.clone(),
            value: None,
            dir: node.is_dir(),
            deadline: None,
            modified: index,
            created: node.created,
        }
    }

    fn mix_into_hash(&self, hash: u64) -> u64 {
        let mut hash = mix_bytes(hash, self.key.as_bytes());
        hash = match &self.value {
            Some(value) => mix_bytes(mix(hash, 1), value),
            None => mix(hash, 0),
        };
        hash = mix_optional(mix(hash, u64::from(self.dir)), self.deadline);
        mix(mix(hash, self.modified), self.created)
    }
}

impl Event {
    /// Whether the change created a node (status 201): a create, or a set of a key that did not exist.
    pub fn is_new(&self) -> bool {
        match self.action {
            Action::Create => true,
            Action::Set => self.prev.is_none(),
            Action::Update | Action::CompareAndSwap | Action::Delete | Action::CompareAndDelete | Action::Expire => {
                false
            }
        }
    }

    /// Whether the event removed a directory and its contents.
    pub fn removes_directory(&self) -> bool {
        self.action.removes_node() && self.node.dir
    }

    /// The node's remaining TTL in seconds after the change, for the response's `ttl` field.
    pub fn ttl(&self) -> Option<i64> {
        ttl_field(self.node.deadline?, self.cluster_ms)
    }

    /// The node's remaining TTL in seconds before the change; `None` for an expiry event.
    pub fn prev_ttl(&self) -> Option<i64> {
        if self.action == Action::Expire {
            return None;
        }
        ttl_field(self.prev.as_ref()?.deadline?, self.cluster_ms)
    }

    pub(crate) fn mix_into_hash(&self, hash: u64) -> u64 {
        let mut hash = mix_bytes(hash, self.action.name().as_bytes());
        hash = mix(mix(hash, self.index), self.cluster_ms);
        hash = self.node.mix_into_hash(mix(hash, u64::from(self.refresh)));
        match &self.prev {
            Some(prev) => prev.mix_into_hash(mix(hash, 1)),
            None => mix(hash, 0),
        }
    }
}

/// Seconds from `cluster_ms` to `deadline`, rounded up; negative if the deadline has passed.
pub fn remaining_seconds(deadline: u64, cluster_ms: u64) -> i64 {
    let (seconds, sign) = match deadline.checked_sub(cluster_ms) {
        Some(left) => (left.div_ceil(1000), 1),
        None => ((cluster_ms - deadline) / 1000, -1),
    };
    sign * i64::try_from(seconds).unwrap_or(i64::MAX)
}

/// The `ttl` field of a response, which is omitted when it would be 0.
fn ttl_field(deadline: u64, cluster_ms: u64) -> Option<i64> {
    Some(remaining_seconds(deadline, cluster_ms)).filter(|seconds| *seconds != 0)
}

#[cfg(test)]
mod tests {
    use super::remaining_seconds;

    #[test]
    fn seconds_are_rounded_up() {
        let of = |deadline| remaining_seconds(deadline, 10_000);
        let shown: Vec<i64> = [7_999, 8_000, 9_001, 10_000, 10_001, 11_000, 11_001].map(of).into();
        assert_eq!(shown, [-2, -2, 0, 0, 1, 1, 2]);
        assert_eq!(remaining_seconds(u64::MAX, 0), 18_446_744_073_709_552);
    }
}
