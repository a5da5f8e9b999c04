//! Updates a container's references to other containers (links, `volumes-from`, shared namespaces) when it
//! moves to another host. The referenced containers may have been renamed or removed, and their names reused.
//! No I/O.

use std::collections::BTreeMap;

use berth_cluster_model::{LocalResource, Request};
use berth_wire::ids::ContainerId;
use berth_wire::reasons::Pin;
use serde_json::json;

use super::create_body::{CreateBody, Field};

/// Maps each outdated container name or ID in a create request to the ID it originally resolved to, or to
/// `None` if that container was removed.
pub(super) type ReferenceReplacements<'a> = BTreeMap<&'a str, Option<&'a ContainerId>>;

/// The other containers that a create request refers to: each name or ID as given, with the ID it resolved to
/// at creation.
pub(super) fn resolved_references(request: &Request) -> impl Iterator<Item = (&str, &ContainerId)> {
    request.pins.iter().filter_map(|pin| match (&pin.tie, &pin.subject) {
        (LocalResource::Container(id), Pin::Container { reference }) => Some((reference.as_str(), id)),
        _ => None,
    })
}

/// Splits `NAME[:SUFFIX]` into container name and suffix.
pub(super) fn split_name_and_suffix(entry: &str) -> (&str, Option<&str>) {
    let (name, suffix) = entry.split_once(':').unzip();
    (name.unwrap_or(entry).trim_start_matches('/'), suffix)
}

/// Rewrites the references to other containers in a create request. `replacements` maps each outdated name to the
/// container's ID, or to `None` if that container was removed.
///
/// If a `--volumes-from` container was removed, the paths in `anonymous_volumes` get anonymous volumes of their own.
pub(super) fn replace_references(
    body: &mut CreateBody,
    replacements: &ReferenceReplacements<'_>,
    anonymous_volumes: &[String],
) {
    if replacements.is_empty() {
        return;
    }

    let host = body.host_config.or_default();
    // The last argument is the mode to use if the container whose namespace was shared is gone.
    replace_namespace_owner(&mut host.network_mode, replacements, "none");
    replace_namespace_owner(&mut host.pid_mode, replacements, "");
    replace_namespace_owner(&mut host.ipc_mode, replacements, "private");
    replace_links(&mut host.links, replacements);

    let has_lost_volumes = replace_entries(&mut host.volumes_from, replacements, |id, _, mode| match mode {
        Some(mode) => format!("{id}:{mode}"),
        None => id.to_string(),
    });
    if has_lost_volumes {
        for path in anonymous_volumes {
            body.volumes.or_default().insert(path.clone(), json!({}));
        }
    }

    let networking = body.networking_config.get_mut();
    let Some(endpoints) = networking.and_then(|networking| networking.endpoints_config.get_mut()) else {
        return;
    };

    // Keep links to removed containers in user-defined networks, where a link may name a container that is
    // created later.
    let mut renamed = replacements.clone();
    renamed.retain(|_, id| id.is_some());
    for endpoint in endpoints.values_mut().flatten() {
        replace_links(&mut endpoint.links, &renamed);
    }
}

/// Rewrites a mode of the form `container:NAME`. It becomes `fallback` if that container was removed. A container that
/// needs the fallback moves to another host only while stopped.
fn replace_namespace_owner(mode: &mut Field<String>, replacements: &ReferenceReplacements<'_>, fallback: &str) {
    let owner = mode.get().and_then(|mode| mode.strip_prefix("container:"));
    match owner.and_then(|owner| replacements.get(owner)) {
        Some(Some(id)) => *mode = Field::Set(format!("container:{id}")),
        Some(None) => *mode = Field::Set(fallback.to_owned()),
        None => {}
    }
}

/// A link without an alias gets the old name as one, so that the container still resolves that name.
fn replace_links(links: &mut Field<Vec<String>>, replacements: &ReferenceReplacements<'_>) {
    replace_entries(links, replacements, |id, name, alias| {
        format!("{id}:{}", alias.unwrap_or(name))
    });
}

/// Rewrites outdated container references in a list, formatting each with `format_entry(id, old_name, suffix)`.
/// Drops references to removed containers and returns whether it dropped any.
fn replace_entries(
    list: &mut Field<Vec<String>>,
    replacements: &ReferenceReplacements<'_>,
    format_entry: fn(&ContainerId, &str, Option<&str>) -> String,
) -> bool {
    let Some(list) = list.get_mut() else {
        return false;
    };

    let count = list.len();
    list.retain_mut(|entry| {
        let (name, suffix) = split_name_and_suffix(entry);
        match replacements.get(name) {
            Some(Some(id)) => *entry = format_entry(id, name, suffix),
            Some(None) => return false,
            None => {}
        }
        true
    });
    list.len() < count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_follow_renames_and_removed_ones_are_dropped() {
        let body = json!({
            "HostConfig": { "NetworkMode": "container:gone", "PidMode": "container:db", "IpcMode": "container:same",
                "Links": ["db", "/db:/web/sql", "gone:old", "same"], "VolumesFrom": ["db:ro", "gone"] },
            "NetworkingConfig": { "EndpointsConfig": { "back": { "Links": ["db:sql", "gone"] }, "front": null } },
        });
        let mut body = CreateBody::parse(&body).unwrap();
        let renamed = ContainerId::new("1d");
        let replacements = [("db", Some(&renamed)), ("gone", None)].into();
        replace_references(&mut body, &replacements, &["/data".to_owned()]);
        let wanted = json!({
            "HostConfig": { "NetworkMode": "none", "PidMode": "container:1d", "IpcMode": "container:same",
                "Links": ["1d:db", "1d:/web/sql", "same"], "VolumesFrom": ["1d:ro"] },
            "NetworkingConfig": { "EndpointsConfig": { "back": { "Links": ["1d:sql", "gone"] }, "front": null } },
            "Volumes": { "/data": {} },
        });
        assert_eq!(json!(body), wanted);
    }
}
