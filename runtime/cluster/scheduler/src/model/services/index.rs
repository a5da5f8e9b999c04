//! Indexes services, tasks and revisions, so that a question about one needs no pass over all.

use std::collections::BTreeSet;

use berth_wire::network::SharedMap;

use super::documents::{Revision, Service, Task};
use super::releases::ReleasedService;

type Ids = SharedMap<String, ()>;

/// Sets of IDs, each under a key.
#[derive(Debug, Clone, Default)]
pub(crate) struct Groups(SharedMap<String, Ids>);

impl Groups {
    /// The members of a group, sorted.
    pub(crate) fn get<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.0.get(key).into_iter().flatten().map(|(id, ())| id.as_str())
    }

    /// Moves `id` from the groups of its old document to those of its new one. Returns the changed groups.
    fn update<'a, T, K: IntoIterator<Item = &'a String>>(
        &mut self,
        id: &str,
        documents: [Option<&'a T>; 2],
        keys: impl Fn(&'a T) -> K,
    ) -> Vec<&'a String> {
        let [old, new] = documents.map(|document| document.into_iter().flat_map(&keys).collect::<BTreeSet<_>>());
        let changed: Vec<&String> = old.symmetric_difference(&new).copied().collect();
        for key in &changed {
            let entry = new.contains(key).then_some(());
            self.0.modify(String::clone(key), |ids| ids.set(id.to_owned(), entry));
        }
        changed
    }
}

/// A function of the services, tasks and revisions. Each update takes the old and the new document.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceIndex {
    pub(crate) tasks_by_service: Groups,
    pub(crate) tasks_by_host: Groups,
    pub(crate) tasks_by_revision: Groups,
    /// By the revisions of their kept deployments.
    pub(crate) services_by_revision: Groups,
    pub(crate) revisions_by_image: Groups,
    pub(crate) released_by_image: Groups,
    /// The stored revisions that no service or task refers to.
    pub(crate) unused_revisions: Ids,
    revisions: Ids,
}

impl ServiceIndex {
    pub(super) fn update_service(&mut self, id: &str, documents: [Option<&Service>; 2]) {
        let revisions = self.services_by_revision.update(id, documents, |service| {
            service.kept_deployments().map(|kept| &kept.revision)
        });
        for revision in revisions {
            self.update_use(revision);
        }
    }

    pub(super) fn update_task(&mut self, id: &str, documents: [Option<&Task>; 2]) {
        self.tasks_by_service.update(id, documents, |task| [&task.service]);
        self.tasks_by_host.update(id, documents, |task| [&task.host]);
        for revision in self.tasks_by_revision.update(id, documents, |task| [&task.revision]) {
            self.update_use(revision);
        }
    }

    pub(super) fn update_revision(&mut self, id: &str, documents: [Option<&Revision>; 2]) {
        self.revisions_by_image.update(id, documents, |revision| {
            revision.all_images().map(|(image, _)| &image.id)
        });
        self.revisions.set(id.to_owned(), documents[1].map(|_| ()));
        self.update_use(id);
    }

    pub(super) fn update_released(&mut self, id: &str, documents: [Option<&ReleasedService>; 2]) {
        self.released_by_image.update(id, documents, |kept| {
            kept.revision.all_images().map(|(image, _)| &image.id)
        });
    }

    fn update_use(&mut self, revision: &str) {
        let is_unused = self.revisions.contains_key(revision)
            && !self.services_by_revision.0.contains_key(revision)
            && !self.tasks_by_revision.0.contains_key(revision);
        self.unused_revisions.set(revision.to_owned(), is_unused.then_some(()));
    }
}
