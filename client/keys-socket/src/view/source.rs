//! The names under which a container finds registrations.
//!
//! No host knows which services a project has while they do not run. So a container in a project never finds another
//! project's instance under a name that its own might use: it finds it as `PROJECT_NAME`, like a stack's service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_discovery::services::{FoundKey, InstanceInfo, LookupClient, Services, Visibility, is_service_name};

/// The service cache, and the container that reads it.
pub(crate) struct Source<'a> {
    pub(crate) services: &'a Services,
    pub(crate) client: LookupClient<'a>,
}

fn strip_name<'n>(text: &'n str, name: &str) -> Option<&'n str> {
    let (start, rest) = text.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then_some(rest)
}

/// Whether a container has this name, or is a task of the service that has it.
fn is_called(container: &str, name: &str) -> bool {
    strip_name(container, name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Each way to read a name as `PROJECT_NAME`.
pub(crate) fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('_').map(|(at, _)| (&name[..at], &name[at + 1..]))
}

impl Source<'_> {
    /// The project that goes before a stored name. A container's or Docker service's name may have it already.
    fn qualifier<'m>(&self, name: &str, instance: Option<&'m Arc<InstanceInfo>>) -> Option<&'m str> {
        let (project, container) = (instance?.project.as_deref()?, &instance?.container);
        let is_qualified =
            strip_name(name, project).is_some_and(|rest| rest.starts_with(['_', '-'])) && is_called(container, name);
        (self.client.project? != project && !is_qualified).then_some(project)
    }

    pub(super) fn is_own(&self, found: &FoundKey<'_>) -> bool {
        found
            .instance
            .is_some_and(|instance| instance.project.is_some() && instance.project.as_deref() == self.client.project)
    }

    /// Whether instances of a stored service could ever appear under `name`. Both are lowercase.
    pub(super) fn may_appear_as(&self, stored: &str, name: &str) -> bool {
        name == stored
            || self.client.project.is_some() && name.strip_suffix(stored).is_some_and(|start| start.ends_with('_'))
    }

    /// The names under which a stored service, or `only` one of its keys, may appear now.
    pub(super) fn names_for(&self, name: &str, only: Option<&str>) -> BTreeSet<String> {
        let instances = self.services.instance_infos(name, only);
        let projects: BTreeSet<&str> = instances
            .filter_map(|instance| self.qualifier(name, Some(instance)))
            .collect();
        projects
            .into_iter()
            .map(|project| format!("{project}_{name}").to_ascii_lowercase())
            .chain([name.to_owned()])
            .filter(|name| is_service_name(name))
            .collect()
    }

    pub(super) fn all_names(&self) -> impl Iterator<Item = String> {
        self.services
            .all()
            .flat_map(|(name, _)| self.names_for(&String::from_utf8_lossy(name), None))
    }

    /// The registrations that may appear under a name, by their key in the view: all, or `only` one.
    pub(super) fn look_up(&self, directory: &str, name: &str, only: Option<&str>) -> BTreeMap<String, FoundKey<'_>> {
        let (mut keys, start) = (BTreeMap::new(), directory.len() + 1);
        for (project, stored) in splits(name).filter(|_| self.client.project.is_some()) {
            let only = only.map(|key| format!("{directory}/{}", &key[start + project.len() + 1..]));
            for found in self.services.look_up(stored, only.as_deref(), &self.client) {
                // A stack's tasks are stored under this name too.
                if self
                    .qualifier(stored, found.instance)
                    .is_some_and(|its| its.eq_ignore_ascii_case(project))
                    && found
                        .instance
                        .is_some_and(|instance| !is_called(&instance.container, name))
                {
                    keys.insert(format!("{directory}/{project}_{}", &found.key[start..]), found);
                }
            }
        }
        let mut plain = self.services.look_up(name, only, &self.client);
        plain.retain(|found| self.qualifier(name, found.instance).is_none());
        keys.extend(plain.into_iter().map(|found| (found.key.to_owned(), found)));
        keys
    }

    /// Like [`Self::is_own`], but also while the key's instance document is expected.
    pub(super) fn may_be_own(&self, found: &FoundKey<'_>) -> bool {
        self.is_own(found) || found.instance.is_none() && matches!(found.visibility, Visibility::Undecided(Some(_)))
    }
}
