//! Which projects' instances a name means.
//!
//! No host knows which services a project has while they do not run. So over HTTP, a container in a project never
//! finds another project's instance under a name that its own might use. Everyone finds it as `PROJECT_NAME`, like a
//! stack's service.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::{Caller, Reader};
use crate::registrations::{Endpoint, Instance, InstanceInfo, Services, is_service_name};

/// What a name means to a caller. It changes with the first and the last instance of a project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meaning {
    scope: Scope,
    /// Whether the name also stands for `PROJECT_NAME`.
    pub(super) has_aliases: bool,
    is_irregular: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Scope {
    /// All instances, except a deployer's in another project.
    #[default]
    All,
    /// The query says whose instance it means.
    Named,
    /// The instances without a project, and those whose project is part of the name.
    Unambiguous,
    Own,
    /// The same, and the keys that an engine may have written into a store without documents.
    MaybeOwn,
}

impl Meaning {
    /// Whether a change of one instance can change the entry of another.
    pub fn depends_on_all(self) -> bool {
        self.is_irregular
    }

    /// The same name in all projects, for a query that names the instance or project itself.
    #[must_use]
    pub fn in_all_projects(self) -> Self {
        let scope = Scope::Named;
        Self { scope, ..self }
    }

    pub(super) fn admits(self, caller: &Caller<'_>, name: &str, endpoint: &Endpoint, is_alias: bool) -> bool {
        let instance = endpoint.instance.as_deref();
        let project = instance.and_then(|instance| instance.project.as_deref());
        match self.scope {
            Scope::Named => true,
            Scope::All if !instance.is_some_and(|instance| instance.is_confined) => true,
            Scope::All | Scope::Unambiguous => {
                is_alias
                    || project == caller.project()
                    || instance.is_none_or(|instance| prefix_for(instance, name).is_none())
            }
            Scope::MaybeOwn if instance.is_none() => endpoint.expires,
            Scope::Own | Scope::MaybeOwn => project == caller.project(),
        }
    }
}

/// Each way to read a name as `PROJECT_NAME`.
pub fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('_').map(|(at, _)| (&name[..at], &name[at + 1..]))
}

fn strip_name<'n>(text: &'n str, name: &str) -> Option<&'n str> {
    let (start, rest) = text.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then_some(rest)
}

/// Whether a container has this name, or is a task of the service that has it.
fn is_called(container: &str, name: &str) -> bool {
    strip_name(container, name).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Whether a name has its project already, as that of a container or Docker service may.
fn is_qualified(project: &str, container: &str, name: &str) -> bool {
    strip_name(name, project).is_some_and(|rest| rest.starts_with(['_', '-'])) && is_called(container, name)
}

/// The name under which everyone finds a container's service. An empty project is none.
pub fn qualified_name<'n>(project: &str, container: &str, name: &'n str) -> Cow<'n, str> {
    if project.is_empty() || is_qualified(project, container, name) {
        return name.into();
    }
    format!("{project}_{name}").into()
}

/// The project that goes before a stored name.
fn prefix_for<'i>(instance: &'i InstanceInfo, stored: &str) -> Option<&'i str> {
    let project = instance.project.as_deref();
    project.filter(|project| !is_qualified(project, &instance.container, stored))
}

/// The instance's project, if `name`, which is `PROJECT_STORED`, is an alias of it. A stack's task is stored under
/// both.
pub(super) fn alias_prefix<'i>(instance: &'i InstanceInfo, project: &str, stored: &str, name: &str) -> Option<&'i str> {
    prefix_for(instance, stored)
        .filter(|its| its.eq_ignore_ascii_case(project) && !is_called(&instance.container, name))
}

impl Services {
    /// The store's registrations, and the engine's while they differ.
    fn sources(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.own_state.iter().map(|own| &own.services))
    }

    /// The projects that have an instance of a lowercase name, in any state.
    pub fn projects<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.sources().flat_map(move |source| source.instances.projects(name))
    }

    /// Whether the caller reaches an instance of this name, in any state, that has no project. One that it cannot
    /// reach must not change what the name means to it.
    fn reaches_instance_without_project(&self, caller: &Caller<'_>, name: &str) -> bool {
        let documented = self
            .sources()
            .flat_map(|source| source.instances.endpoints_without_project(name));
        let keys = self.keys_of(name, None).map(|(_, endpoint)| endpoint);
        let mut endpoints = documented.chain(keys.filter(|endpoint| endpoint.lacks_document()));
        endpoints.any(|endpoint| caller.reaches(endpoint))
    }

    /// What a lowercase name means to a caller.
    pub fn meaning(&self, caller: &Caller<'_>, name: &str) -> Meaning {
        let defines = || {
            let both = caller.container().zip(caller.local);
            both.is_some_and(|(container, local)| local.engine.defines(&container.id, name))
        };
        let scope = match (caller.project(), caller.reader) {
            (Some(project), _) if self.projects(name).any(|other| other == project) => Scope::Own,
            (Some(_), _) if defines() => match caller.local.is_some_and(|local| local.is_store_external) {
                true => Scope::MaybeOwn,
                false => Scope::Own,
            },
            (Some(_), Reader::Keys | Reader::Consul) => Scope::Unambiguous,
            // Its lists name the others `PROJECT_NAME`, and a client of them must meet each instance once.
            (None, Reader::Consul) if self.reaches_instance_without_project(caller, name) => Scope::Unambiguous,
            _ => Scope::All,
        };
        let has_aliases = splits(name).any(|(_, stored)| self.sources().any(|source| source.knows(stored)));
        Meaning {
            scope,
            has_aliases: has_aliases && !self.reaches_instance_without_project(caller, name),
            is_irregular: self.own_state.is_some() || caller.network().is_some_and(|network| network.has_doubts()),
        }
    }

    fn knows(&self, stored: &str) -> bool {
        self.find(stored.as_bytes()).is_some() || self.instances.of_service(stored).next().is_some()
    }

    /// The names under which anyone may find a stored name's instances, or `only` that of one key.
    pub fn names_for(&self, stored: &str, only: Option<&str>) -> BTreeSet<String> {
        let only = only.filter(|_| self.own_state.is_none());
        let keys = self.sources().flat_map(|source| source.keys_of(stored, only));
        let projects: BTreeSet<&str> = keys
            .filter_map(|(_, endpoint)| prefix_for(endpoint.instance.as_deref()?, stored))
            .collect();
        let aliases = projects.into_iter().map(|project| format!("{project}_{stored}"));
        let names = aliases.map(|name| name.to_ascii_lowercase()).chain([stored.to_owned()]);
        names.filter(|name| is_service_name(name)).collect()
    }

    /// The lowercase names that have a key.
    pub fn stored_names(&self) -> BTreeSet<&str> {
        let names = self.sources().flat_map(Self::all);
        names.filter_map(|(name, _)| std::str::from_utf8(name).ok()).collect()
    }

    /// One name for each port that Consul's lists may show to the caller, by its lowercase form.
    pub fn listed_names(&self, caller: &Caller<'_>) -> BTreeMap<String, String> {
        let instances = || self.sources().flat_map(|source| source.instances.all());

        // A task has all its ports under its service's name, and some or all of them under other names too.
        let is_task_name = |one: &InstanceInfo| one.container != one.service && is_called(&one.container, &one.service);
        let mut ports_with_other_names = BTreeSet::new();
        for Instance { info, endpoints, .. } in instances().filter(|one| !is_task_name(&one.info)) {
            ports_with_other_names.extend(endpoints.iter().map(|endpoint| (&*info.id, endpoint.port)));
        }

        let mut names = BTreeMap::new();
        for instance in instances() {
            let info = &*instance.info;
            let Some(port) = main_port(caller, instance) else {
                continue;
            };
            if is_task_name(info) && ports_with_other_names.contains(&(&*info.id, port)) {
                continue;
            }
            let project = info.project.as_deref().filter(|its| Some(*its) != caller.project());
            let name = qualified_name(project.unwrap_or_default(), &info.container, &info.service);
            names.insert(name.to_ascii_lowercase(), name.into_owned());
        }

        for name in self.stored_names() {
            let mut keys = self.keys_of(name, None);
            if keys.any(|(_, endpoint)| endpoint.lacks_document() && caller.reaches(endpoint)) {
                names.entry(name.to_owned()).or_insert_with(|| name.to_owned());
            }
        }
        names
    }
}

/// The port with which Consul's lists show a document to the caller, under the document's own name.
fn main_port(caller: &Caller<'_>, instance: &Instance) -> Option<u16> {
    let is_main = |endpoint: &&Endpoint| {
        let is_listed = endpoint
            .instance
            .as_ref()
            .is_some_and(|own| own.is_listed_as(&own.service));
        is_listed && endpoint.protocol == "tcp" && caller.reaches(endpoint)
    };
    instance
        .endpoints
        .iter()
        .filter(is_main)
        .min_by_key(|one| one.rank())
        .map(|one| one.port)
}
