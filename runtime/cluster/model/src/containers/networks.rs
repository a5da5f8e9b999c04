//! Checks whether a container's networks allow it to move to a given host.

use std::collections::BTreeMap;

use berth_wire::ids::HostId;
use serde::Deserialize;
use serde_json::Value;

use crate::containers::group::ColocationGroup;
use crate::schema::{Container, ContainerStatus, LocalResource, State};

/// A JSON object. Docker's clients send `null` for an empty one, and for an empty entry.
type Entries<'a, T> = Option<BTreeMap<&'a str, Option<T>>>;

/// The networks' part of a create request.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreateRequest<'a> {
    #[serde(borrow)]
    networking_config: Option<NetworkingConfig<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkingConfig<'a> {
    #[serde(borrow)]
    endpoints_config: Entries<'a, Endpoint<'a>>,
}

/// The networks' part of [`ContainerStatus::changes`].
#[derive(Default, Deserialize)]
struct NetworkChanges<'a> {
    /// By the network's name.
    #[serde(borrow)]
    endpoints: Entries<'a, Endpoint<'a>>,
    /// By ID.
    #[serde(borrow)]
    networks: Entries<'a, Network<'a>>,
}

impl<'a> NetworkChanges<'a> {
    fn of(observed: &'a ContainerStatus) -> Self {
        Self::deserialize(&observed.changes).unwrap_or_default()
    }
}

#[derive(Deserialize)]
struct Network<'a> {
    #[serde(rename = "Name")]
    name: Option<&'a str>,
}

#[derive(Deserialize)]
struct Endpoint<'a> {
    #[serde(rename = "IPAMConfig", borrow)]
    addresses: Option<StaticAddresses<'a>>,
}

#[derive(Deserialize)]
struct StaticAddresses<'a> {
    #[serde(rename = "IPv4Address")]
    ipv4: Option<&'a str>,
    #[serde(rename = "IPv6Address")]
    ipv6: Option<&'a str>,
}

impl Endpoint<'_> {
    fn has_static_ip(&self) -> bool {
        let Some(StaticAddresses { ipv4, ipv6 }) = self.addresses else {
            return false;
        };
        [ipv4, ipv6].into_iter().flatten().any(|address| !address.is_empty())
    }
}

/// Whether a container's network endpoint settings specify a static IP address.
#[must_use]
pub fn endpoint_has_static_ip(endpoint: &Value) -> bool {
    Endpoint::deserialize(endpoint).is_ok_and(|endpoint| endpoint.has_static_ip())
}

/// Whether the container has a static IP address in the network with this ID and name.
fn has_fixed_address(container: &Container, id: &str, name: &str) -> bool {
    if let Some(observed) = container.reported_status() {
        return has_static_ip_in(&NetworkChanges::of(observed).endpoints, name);
    }

    let Some(request) = &container.request else {
        return false;
    };
    let Ok(CreateRequest {
        networking_config: Some(config),
    }) = CreateRequest::deserialize(&request.create)
    else {
        return false;
    };
    // A request may refer to a network by its full or short id.
    let references = [name, id, id.get(..12).unwrap_or(id)];
    references
        .iter()
        .any(|reference| has_static_ip_in(&config.endpoints_config, reference))
}

fn has_static_ip_in(endpoints: &Entries<'_, Endpoint<'_>>, network: &str) -> bool {
    let endpoint = endpoints
        .as_ref()
        .and_then(|endpoints| endpoints.get(network)?.as_ref());
    endpoint.is_some_and(Endpoint::has_static_ip)
}

/// Whether the network must keep its subnet when recreated on another host, because a container has a static
/// IP address in it.
#[must_use]
pub fn must_keep_subnet(state: &State, id: &str, name: &str) -> bool {
    let tie = LocalResource::Network(id.to_owned());
    state.containers.values().any(|container| {
        let is_member = container
            .requirements()
            .is_some_and(|requirements| requirements.ties.contains(&tie));
        is_member && has_fixed_address(container, id, name)
    })
}

/// The id and name of each network that a group uses.
fn networks_used_by_group<'a>(group: &ColocationGroup<'a>) -> impl Iterator<Item = (&'a str, &'a str)> {
    let networks = group
        .members
        .iter()
        .filter_map(|member| NetworkChanges::of(member.observed).networks);
    networks
        .flatten()
        .filter_map(|(id, network)| Some((id, network?.name?)))
}

/// Finds a network name conflict: a name that `group` uses, but that belongs to a different network on `host`.
pub(crate) fn conflicting_name<'a>(state: &State, group: &ColocationGroup<'a>, host: &HostId) -> Option<&'a str> {
    let reported = &state.status.get(host)?.inventory.networks;
    let is_taken = |(id, name): &(&str, &str)| {
        reported
            .iter()
            .any(|(other, other_name)| other != id && other_name == name)
    };
    networks_used_by_group(group).find(is_taken).map(|(_, name)| name)
}

/// The name of a network in which one of the group's containers has a static IP address. Hosts do not report
/// their subnets, so the scheduler cannot check whether that address works elsewhere.
pub(crate) fn network_with_static_address<'a>(group: &ColocationGroup<'a>) -> Option<&'a str> {
    let is_fixed = |(id, name): &(&str, &str)| {
        group
            .members
            .iter()
            .any(|member| has_fixed_address(member.container, id, name))
    };
    networks_used_by_group(group).find(is_fixed).map(|(_, name)| name)
}
