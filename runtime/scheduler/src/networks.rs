//! What a container's networks need of another host.

use serde_json::Value;

use crate::documents::Tie;
use crate::group::Group;
use crate::state::{Container, State};

fn has_fixed_address(container: &Container, network: &str) -> bool {
    let requested = || Some(&container.request.as_ref()?.create["NetworkingConfig"]["EndpointsConfig"]);
    let endpoints = container
        .observed()
        .map(|observed| &observed.changes["endpoints"]);
    endpoints.or_else(requested).is_some_and(|endpoints| {
        let is_set = |address: &Value| address.as_str().is_some_and(|address| !address.is_empty());
        let config = &endpoints[network]["IPAMConfig"];
        is_set(&config["IPv4Address"]) || is_set(&config["IPv6Address"])
    })
}

/// Whether a container has a fixed address in a network, which then cannot get another subnet on another host.
#[must_use]
pub fn needs_subnet(state: &State, id: &str, name: &str) -> bool {
    let tie = Tie::Network(id.to_owned());
    state.containers.values().any(|container| {
        let is_member = container
            .requirements()
            .is_some_and(|needs| needs.ties.contains(&tie));
        is_member && has_fixed_address(container, name)
    })
}

/// What may keep a host from creating the networks of a group. Hosts report the names of their networks, but no subnets.
pub(crate) fn obstacle(state: &State, group: &Group<'_>, host: &str) -> Option<String> {
    let reported = state.status.get(host).map(|status| &status.inventory.networks);
    group.members.iter().find_map(|member| {
        let mut networks = member.observed.changes["networks"].as_object()?.iter();
        networks.find_map(|(id, body)| {
            let name = body["Name"].as_str()?;
            if reported
                .into_iter()
                .flatten()
                .any(|(other, known)| other != id && known == name)
            {
                return Some(format!("can replace its own network {name}"));
            }
            has_fixed_address(member.container, name)
                .then(|| format!("has the subnet of network {name} free"))
        })
    })
}
