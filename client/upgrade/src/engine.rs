//! What an engine's data directory has in earlier formats.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use berth_wire::network::{HostNetwork, SharedMap};
use serde::Deserialize;
use serde_json::Value;

/// The /16 of the default bridge in the first builds, which had no file `subnet`. Those that followed preferred it,
/// and could leave that file empty after a full disk or a power loss.
pub const FIXED_BRIDGE_NETWORK: Ipv4Addr = Ipv4Addr::new(172, 29, 0, 0);

/// Whether the file `format` of an image directory names format 1. That only lacks manifests, layer archives and
/// digest references, so it needs nothing but today's marker.
#[must_use]
pub fn is_earlier_image_format(marker: &str) -> bool {
    marker == "berth images 1\n"
}

/// The project of a container that was created before 0.2.0, whose record has no identity. It narrows lookups, and
/// grants no keys.
#[must_use]
pub fn labelled_project(container_name: &str, labels: &BTreeMap<String, String>) -> Option<String> {
    let label = |name: &str| labels.get(name).map(String::as_str).filter(|value| !value.is_empty());
    let is_task = label("com.docker.swarm.task.name") == Some(container_name);
    let is_inherited = label("com.docker.compose.version").is_some() && label("com.docker.compose.oneoff").is_none();

    let stack = label("com.docker.stack.namespace").filter(|_| is_task);
    stack
        .or(label("com.docker.compose.project").filter(|_| !is_inherited))
        .map(str::to_owned)
}

/// Gives a stored check of Consul's API its kind back. To keep 0.3.0 from sending a wrong probe, 0.4.0 stored one with
/// a method, headers or a body as a TTL that has ended.
pub fn restore_check_kind(check: &mut Value) {
    if let Some(fields) = check.as_object_mut()
        && let Some(kind) = fields.remove("true_kind")
    {
        fields.insert("kind".to_owned(), kind);
    }
}

/// Applies a line of the cluster network's state file if it has the earlier format, and returns whether it has.
///
/// # Errors
/// If such a line is damaged. It then changes nothing.
pub fn apply_network_patch(network: &mut HostNetwork, line: &[u8]) -> serde_json::Result<bool> {
    if !line.starts_with(b"{") {
        return Ok(false);
    }

    serde_json::from_slice::<TablePatch>(line)?.apply(network);
    Ok(true)
}

type Entries<K, V> = Vec<(K, Option<V>)>;

/// A line of `state.jsonl` that replaces entries of whole tables. Today a line is a list of changes.
#[derive(Debug, Deserialize)]
struct TablePatch {
    routes: Entries<Ipv4Addr, u8>,
    /// By overlay ID.
    names: Vec<(String, Entries<String, BTreeSet<Ipv4Addr>>)>,
    reverse_names: Entries<Ipv4Addr, String>,
    /// All other fields, if one of them differs.
    rest: Option<HostNetwork>,
}

impl TablePatch {
    fn apply(self, network: &mut HostNetwork) {
        if let Some(rest) = self.rest {
            let old = std::mem::replace(network, rest);
            network.routes = old.routes;
            network.names = old.names;
            network.reverse_names = old.reverse_names;
        }
        set_all(&mut network.routes, self.routes);
        set_all(&mut network.reverse_names, self.reverse_names);
        for (overlay, changes) in self.names {
            network.names.modify(overlay, |names| set_all(names, changes));
        }
    }
}

fn set_all<K: Ord + Clone, V: Clone + PartialEq>(map: &mut SharedMap<K, V>, entries: Entries<K, V>) {
    entries.into_iter().for_each(|(key, value)| map.set(key, value));
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn labels_name_a_project_unless_they_come_from_the_image() {
        let project = ("com.docker.compose.project", "shop");
        let version = ("com.docker.compose.version", "2.0.0");
        let stack = ("com.docker.stack.namespace", "mall");
        let cases = [
            (vec![], None),
            (
                vec![project, version, ("com.docker.compose.oneoff", "False")],
                Some("shop"),
            ),
            (vec![project, version], None),
            (vec![stack, ("com.docker.swarm.task.name", "web.1")], Some("mall")),
            (vec![stack, ("com.docker.swarm.task.name", "other.1")], None),
        ];

        for (labels, expected) in cases {
            let labels = labels
                .iter()
                .map(|&(name, value)| (name.to_owned(), value.to_owned()))
                .collect();
            assert_eq!(labelled_project("web.1", &labels).as_deref(), expected, "{labels:?}");
        }
    }

    #[test]
    fn check_gets_its_true_kind() {
        let probe = json!({"Probe": {"protocol": {"Http": {"path": "/", "is_secure": false}}, "port": 80}});
        let of_0_4_0 = json!({"kind": {"Ttl": {"secs": 0, "nanos": 0}}, "true_kind": probe});

        for mut check in [of_0_4_0, json!({"kind": probe})] {
            restore_check_kind(&mut check);
            assert_eq!(check, json!({"kind": probe}));
        }
    }
}
