//! The in-memory container table. It tracks which entries changed, because scanning a thousand containers
//! after each event would take longer than starting one.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use super::ContainerEntry;

/// The in-memory container table. Dereferences to a map keyed by container ID.
#[derive(Debug, Default)]
pub(crate) struct ContainerTable {
    all: BTreeMap<String, ContainerEntry>,
    dirty: DirtyIds,
}

/// IDs of the containers that may have changed, tracked separately for DNS, service discovery and overlays.
#[derive(Debug, Default)]
struct DirtyIds {
    names: BTreeSet<String>,
    registrations: BTreeSet<String>,
    overlays: BTreeSet<String>,
}

impl DirtyIds {
    fn mark(&mut self, id: &str) {
        for ids in [&mut self.names, &mut self.registrations, &mut self.overlays] {
            if !ids.contains(id) {
                ids.insert(id.to_owned());
            }
        }
    }
}

impl From<BTreeMap<String, ContainerEntry>> for ContainerTable {
    fn from(all: BTreeMap<String, ContainerEntry>) -> Self {
        let ids = || all.keys().cloned().collect();
        let dirty = DirtyIds {
            names: ids(),
            registrations: ids(),
            overlays: ids(),
        };
        Self { all, dirty }
    }
}

impl Deref for ContainerTable {
    type Target = BTreeMap<String, ContainerEntry>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl ContainerTable {
    /// Borrows a container's entry mutably and marks it for the next DNS and service discovery update.
    pub(crate) fn get_mut(&mut self, id: &str) -> Option<&mut ContainerEntry> {
        let entry = self.all.get_mut(id)?;
        self.dirty.mark(id);
        Some(entry)
    }

    /// Borrows a container's entry mutably without triggering a DNS or service discovery update. Used to
    /// record what such an update published.
    pub(super) fn get_mut_untracked(&mut self, id: &str) -> Option<&mut ContainerEntry> {
        self.all.get_mut(id)
    }

    pub(crate) fn insert(&mut self, id: String, entry: ContainerEntry) {
        self.dirty.mark(&id);
        self.all.insert(id, entry);
    }

    pub(crate) fn remove(&mut self, id: &str) -> Option<ContainerEntry> {
        self.dirty.mark(id);
        self.all.remove(id)
    }

    /// Returns and clears the IDs of containers that may have changed since the last DNS update.
    pub(super) fn take_dirty_for_dns(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.names)
    }

    /// Returns and clears the IDs of containers that may have changed since service registrations were last updated.
    pub(super) fn take_dirty_for_registrations(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.registrations)
    }

    /// Returns and clears the IDs of containers that may have changed since attachments were last reported.
    pub(super) fn take_dirty_for_overlays(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.dirty.overlays)
    }
}
