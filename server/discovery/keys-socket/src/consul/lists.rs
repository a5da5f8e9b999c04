//! Renders the catalog as Consul's lists of services and checks. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Instant;

use berth_services::catalog::{Caller, Entry, Pending};
use berth_services::registrations::{Endpoint, Host, Services};
use berth_wire::registration::details::CheckStatus;
use bytes::Bytes;

use super::documents::Item;
use super::query::Selection;
use super::to_json;

/// A list that a client can wait on, with the name of its service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum List {
    Health(String),
    Catalog(String),
    Checks(String),
    Services,
    Nodes,
    State(StateFilter),
}

/// The checks that `health/state/STATE` lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum StateFilter {
    Any,
    Passing,
    Warning,
    Critical,
    /// As with Consul, any other word gives an empty list.
    Other,
    /// The path ends before the state.
    Missing,
}

impl StateFilter {
    pub(super) fn parse(state: &str) -> Self {
        match state {
            "any" => Self::Any,
            "passing" => Self::Passing,
            "warning" => Self::Warning,
            "critical" => Self::Critical,
            "" => Self::Missing,
            _ => Self::Other,
        }
    }

    fn admits(self, status: CheckStatus) -> bool {
        match self {
            Self::Any => true,
            Self::Passing => status == CheckStatus::Passing,
            Self::Warning => status == CheckStatus::Warning,
            Self::Critical => status == CheckStatus::Critical,
            Self::Other | Self::Missing => false,
        }
    }
}

impl List {
    /// `None` if the list has all services.
    pub(super) fn service(&self) -> Option<&str> {
        match self {
            Self::Health(name) | Self::Catalog(name) | Self::Checks(name) => Some(name),
            Self::Services | Self::Nodes | Self::State(_) => None,
        }
    }

    /// The part of `selection` that applies. As with Consul, only the lists of instances have filters.
    fn filters(&self, selection: &Selection) -> Selection {
        match self {
            Self::Health(_) => selection.clone(),
            Self::Catalog(_) => Selection {
                only_passing: false,
                ..selection.clone()
            },
            Self::Checks(_) | Self::Services | Self::Nodes | Self::State(_) => Selection::default(),
        }
    }
}

/// A list at one moment.
pub(super) struct Rendered {
    pub(super) body: Bytes,
    /// Changes with everything that a watcher of this list relies on.
    pub(super) fingerprint: u64,
    /// Set if an instance is missing because its key or document is expected by then.
    pub(super) deadline: Option<Instant>,
}

struct Renderer<'a> {
    services: &'a Services,
    caller: &'a Caller<'a>,
    deadline: Option<Instant>,
}

impl<'a> Renderer<'a> {
    /// The items of one service that the caller sees and `selection` admits, in the order of the list.
    fn items(&mut self, service: &'a str, selection: &Selection) -> Vec<Item<'a>> {
        let passes = |endpoint: &Endpoint| is_selected(endpoint, selection);
        let name = service.to_ascii_lowercase();
        let entries = self.services.catalog(self.caller, &name, &passes);
        self.deadline = self.deadline.max(self.services.key_deadline(&name));

        let mut items = BTreeMap::new();
        for entry in &entries {
            if let Some(item) = self.item(service, entry) {
                let is_near = entry.instance().is_some_and(|instance| self.caller.is_near(instance));
                let sorts_last = selection.prefers_near && !is_near;
                items.insert((sorts_last, item.node_name(), item.id()), item);
            }
        }
        items.into_values().collect()
    }

    fn item(&mut self, service: &'a str, entry: &Entry<'a>) -> Option<Item<'a>> {
        if let (Some(Pending::Document(deadline)), None) = (entry.pending, entry.instance()) {
            self.deadline = self.deadline.max(Some(deadline));
        }
        let address = entry.address().filter(|_| entry.pending.is_none())?;
        let is_own_address = address.own.map(Host::Address).as_ref() == Some(&address.host);
        let is_registered_own_address = entry.endpoint.is_at_own_address() && address.host == entry.endpoint.host;

        Some(Item {
            service,
            instance: entry.instance(),
            attributes: entry.attributes(self.caller),
            container_port: entry.endpoint.port,
            host: address.host.to_string(),
            port: address.port,
            is_direct: is_own_address || is_registered_own_address,
        })
    }
}

/// Whether a list with this selection has the endpoint. One without a document has no tags, and counts as passing.
fn is_selected(endpoint: &Endpoint, selection: &Selection) -> bool {
    let Some(instance) = endpoint.instance.as_deref() else {
        return selection.tags.is_empty();
    };

    let has_tag = |wanted: &String| instance.tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
    let has_wanted_status = !selection.only_passing || instance.details.status() == CheckStatus::Passing;
    has_wanted_status && selection.tags.iter().all(has_tag)
}

/// Renders a list as the caller sees it now.
pub(super) fn render(services: &Services, caller: &Caller<'_>, list: &List, selection: &Selection) -> Rendered {
    let names = match list.service() {
        Some(name) => vec![name.to_owned()],
        None => services.listed_names(caller).into_values().collect(),
    };
    let mut renderer = Renderer {
        services,
        caller,
        deadline: None,
    };
    let mut items_of =
        |filters: &Selection| Vec::from_iter(names.iter().flat_map(|name| renderer.items(name, filters)));

    let filters = list.filters(selection);
    let items = items_of(&filters);
    let body = render_body(list, &items, selection.is_pretty);

    let is_filtered = filters.only_passing || !filters.tags.is_empty();
    let unfiltered = is_filtered.then(|| items_of(&Selection::default()));
    Rendered {
        fingerprint: fingerprint(list, &body, unfiltered.as_ref().unwrap_or(&items)),
        body,
        deadline: renderer.deadline,
    }
}

fn render_body(list: &List, items: &[Item<'_>], is_pretty: bool) -> Bytes {
    match list {
        List::Health(_) => to_json(&Vec::from_iter(items.iter().map(Item::health)), is_pretty),
        List::Catalog(_) => to_json(&Vec::from_iter(items.iter().map(Item::placement)), is_pretty),
        List::Checks(_) => {
            let checks = items.iter().flat_map(Item::checks);
            let of_services = checks.filter(|check| !check.service_id.is_empty());
            to_json(&Vec::from_iter(of_services), is_pretty)
        }
        List::State(filter) => {
            // The services of one node repeat its checks.
            let mut seen = BTreeSet::new();
            let mut checks = Vec::new();
            for item in items {
                let admitted = item.checks().into_iter().filter(|check| filter.admits(check.status));
                checks.extend(admitted.filter(|check| seen.insert((item.node_name(), check.id.clone()))));
            }
            to_json(&checks, is_pretty)
        }
        List::Services => {
            let mut tags: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
            for item in items {
                tags.entry(item.service).or_default().extend(item.tags());
            }
            to_json(&tags, is_pretty)
        }
        List::Nodes => {
            let mut nodes = BTreeMap::new();
            nodes.extend(
                items
                    .iter()
                    .filter_map(|item| Some((item.node_name(), item.listed_node()?))),
            );
            to_json(&Vec::from_iter(nodes.into_values()), is_pretty)
        }
    }
}

/// Consul's index is that of the tables which a list is made from, whatever its body and filters. Clients rely on it:
/// Spring watches `catalog/services` to learn of new instances, and Traefik `health/state/any` to learn of anything.
fn fingerprint(list: &List, body: &Bytes, unfiltered: &[Item<'_>]) -> u64 {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);

    for item in unfiltered {
        match list {
            List::Nodes => {}
            List::Services | List::Catalog(_) => item.hash_registration(&mut hasher),
            List::Health(_) | List::Checks(_) | List::State(_) => {
                item.hash_registration(&mut hasher);
                item.hash_checks(&mut hasher);
            }
        }
    }
    hasher.finish()
}

#[cfg(test)]
mod tests;
