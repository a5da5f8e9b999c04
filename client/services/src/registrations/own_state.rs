//! This host's containers as its engine knows them, while the store lacks a change of theirs.

use std::collections::BTreeSet;

use berth_wire::etcd::Node;

use super::cache::{Endpoint, Services, SharedServiceCache};

/// The registrations that the announcer has yet to write, or to confirm.
#[derive(Debug)]
pub(crate) struct OwnState {
    /// The short IDs of the containers that it speaks for, also of those that have stopped.
    containers: BTreeSet<String>,
    pub(crate) services: Services,
}

impl OwnState {
    /// Whether a cached registration is one of this host's.
    pub(crate) fn has(&self, endpoint: &Endpoint) -> bool {
        let instance = endpoint.instance.as_ref();
        instance.is_some_and(|instance| self.containers.contains(&instance.id))
    }
}

impl SharedServiceCache {
    /// Replaces the cached registrations of `containers` by these keys and documents.
    pub fn set_own_state(&self, containers: BTreeSet<String>, keys: Vec<Node>, documents: Vec<Node>) {
        let own = Self::new(self.directory());
        own.replace_from_listing(Some(&listing_of(keys)));
        own.replace_instances(Some(&listing_of(documents)));
        let services = std::mem::take(&mut *own.lock_for_update());
        self.lock_for_update().own_state = Some(Box::new(OwnState { containers, services }));
        self.notify();
    }

    /// Trusts the store again.
    pub fn clear_own_state(&self) {
        self.lock_for_update().own_state = None;
        self.notify();
    }
}

/// A listing has the files two levels down, and the cache reads only their keys.
pub fn listing_of(files: Vec<Node>) -> Node {
    let parent = |nodes| Node {
        nodes,
        ..Node::default()
    };
    parent(vec![parent(files)])
}
