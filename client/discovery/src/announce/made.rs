//! The keys of containers as they were made last, so that a change costs what has changed.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use berth_wire::registration::Registration;

use super::instances::Instance;
use super::layouts::OwnKey;

/// The keys that are to be there for one container.
#[derive(Debug, Default)]
pub(super) struct ContainerKeys {
    pub(super) instances: Vec<Instance>,
    pub(super) own: Vec<OwnKey>,
    /// A number for each key, to pass over those that are not meant.
    marks: Vec<u64>,
}

/// The number of a key. Another key may have the same one.
pub(super) fn mark(key: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

impl ContainerKeys {
    pub(super) fn new(instances: Vec<Instance>, own: Vec<OwnKey>) -> Self {
        let mut keys = Self {
            instances,
            own,
            marks: Vec::new(),
        };
        keys.marks = keys.keys().map(mark).collect();
        keys
    }

    /// Whether one of its keys may have one of these numbers.
    pub(super) fn may_have(&self, marks: &BTreeSet<u64>) -> bool {
        self.marks.iter().any(|mark| marks.contains(mark))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        let shared = self.instances.iter().flat_map(Instance::keys);
        shared.chain(self.own.iter().map(|own| own.key.as_str()))
    }
}

/// The keys, and what they were made from, in the order of the list.
#[derive(Debug, Default)]
pub(super) struct Made {
    /// They were made for a store that knows leases.
    leases: bool,
    containers: Vec<(Arc<Registration>, Arc<ContainerKeys>)>,
}

impl Made {
    /// The keys of these containers, which are in the order of their ids. `make` makes those of one that is not known as it is now.
    pub(super) fn keys(
        &mut self,
        running: &[Arc<Registration>],
        leases: bool,
        make: impl Fn(&Registration) -> ContainerKeys,
    ) -> Vec<Arc<ContainerKeys>> {
        let mut before = std::mem::take(&mut self.containers).into_iter().peekable();
        if std::mem::replace(&mut self.leases, leases) != leases {
            before = Vec::new().into_iter().peekable();
        }
        self.containers = running
            .iter()
            .map(|container| {
                // Most are the same as before, and a look at the pointer tells.
                while before.peek().is_some_and(|(of, _)| {
                    !Arc::ptr_eq(of, container) && of.container_id < container.container_id
                }) {
                    before.next();
                }
                let is_same =
                    |(of, _): &(Arc<Registration>, _)| Arc::ptr_eq(of, container) && is_lasting(container);
                let known = before.next_if(is_same);
                known.unwrap_or_else(|| (Arc::clone(container), Arc::new(make(container))))
            })
            .collect();
        self.containers.iter().map(|(_, keys)| Arc::clone(keys)).collect()
    }
}

/// A port without an address of its own is reached at the host's, which changes when its routes do.
fn is_lasting(container: &Registration) -> bool {
    container
        .endpoints
        .iter()
        .all(|endpoint| endpoint.address.is_some())
}
