//! The catalog's entries as keys: under the name that the container has asked for.

use std::collections::BTreeMap;

use berth_services::catalog::{Caller, Entry, Meaning};
use berth_services::registrations::Services;

/// The service cache, and the container that reads it.
pub(crate) struct Source<'a> {
    pub(crate) services: &'a Services,
    pub(crate) caller: &'a Caller<'a>,
}

/// Whether instances of a stored service could ever appear under `name`. Both are lowercase.
pub(crate) fn may_appear_as(stored: &str, name: &str) -> bool {
    name.strip_suffix(stored)
        .is_some_and(|start| start.is_empty() || start.ends_with('_'))
}

impl Source<'_> {
    pub(super) fn is_own(&self, entry: &Entry<'_>) -> bool {
        let project = entry.instance().and_then(|instance| instance.project.as_deref());
        project.is_some() && project == self.caller.project()
    }

    pub(super) fn all_names(&self) -> impl Iterator<Item = String> {
        let stored = self.services.stored_names().into_iter();
        stored.flat_map(|name| self.services.names_for(name, None))
    }

    /// The entries that the container sees or is about to, by their key in the view: all, or `only` one.
    pub(super) fn look_up(
        &self,
        directory: &str,
        (name, meaning): (&str, Meaning),
        only: Option<&str>,
    ) -> BTreeMap<String, Entry<'_>> {
        let mut keys = BTreeMap::new();
        for entry in self.services.entries(self.caller, name, meaning, only, &|_| true) {
            if let Some(key) = entry.key.filter(|_| entry.verdict.is_ok() || entry.pending.is_some()) {
                let with_prefix = |project| format!("{directory}/{project}_{}", &key[directory.len() + 1..]);
                keys.insert(entry.project_prefix.map_or_else(|| key.to_owned(), with_prefix), entry);
            }
        }
        keys
    }
}
