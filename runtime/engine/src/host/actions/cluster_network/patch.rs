//! The difference between two networks, as the state file records it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use berth_wire::network::{HostNetwork, SharedMap};
use serde::{Deserialize, Serialize};

/// `None` removes the key.
type Changes<K, V> = Vec<(K, Option<V>)>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Patch {
    routes: Changes<Ipv4Addr, u8>,
    /// By overlay ID.
    names: Vec<(String, Changes<String, BTreeSet<Ipv4Addr>>)>,
    reverse_names: Changes<Ipv4Addr, String>,
    /// All other fields, if one of them differs.
    rest: Option<HostNetwork>,
}

impl Patch {
    pub(super) fn between(old: &HostNetwork, new: &HostNetwork) -> Self {
        let rest = |network: &HostNetwork| HostNetwork {
            routes: SharedMap::default(),
            names: SharedMap::default(),
            reverse_names: SharedMap::default(),
            ..network.clone()
        };
        let names = new.names.changes_since(&old.names).map(|(overlay, names)| {
            let before = old.names.get(&overlay).cloned().unwrap_or_default();
            (overlay, names.unwrap_or_default().changes_since(&before).collect())
        });
        Self {
            routes: new.routes.changes_since(&old.routes).collect(),
            names: names.collect(),
            reverse_names: new.reverse_names.changes_since(&old.reverse_names).collect(),
            rest: Some(rest(new)).filter(|new| *new != rest(old)),
        }
    }

    pub(super) fn apply(self, mut network: HostNetwork) -> HostNetwork {
        set_all(&mut network.routes, self.routes);
        set_all(&mut network.reverse_names, self.reverse_names);
        for (overlay, changes) in self.names {
            network.names.modify(overlay, |names| set_all(names, changes));
        }
        let Some(rest) = self.rest else { return network };
        HostNetwork {
            routes: network.routes,
            names: network.names,
            reverse_names: network.reverse_names,
            ..rest
        }
    }
}

fn set_all<K: Ord + Clone, V: Clone + PartialEq>(map: &mut SharedMap<K, V>, changes: Changes<K, V>) {
    changes.into_iter().for_each(|(key, value)| map.set(key, value));
}
