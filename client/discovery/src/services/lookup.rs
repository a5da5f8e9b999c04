//! A service's keys as one container may see them: with the addresses of its SRV records.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use berth_dns::{AddressTranslator, QueryingContainer};
use berth_wire::access::is_within;

use super::address_choice::Viewpoint;
use super::cache::{DocumentState, Endpoint, Host, Services, parse_endpoint, split_key};
use super::claims::LocalContainers;
use super::journal::LastWrite;
use crate::follow::KeyValueMap;
use crate::network::{self, Client};

/// A container that looks services up.
#[allow(missing_debug_implementations, reason = "it holds a closure")]
pub struct LookupClient<'a> {
    /// Who it is.
    pub container: QueryingContainer<'a>,
    /// Its Compose project or stack.
    pub project: Option<&'a str>,
    /// Whether it has an IPv6 address.
    pub has_ipv6: bool,
    /// Translates addresses for its networks.
    pub reach: &'a AddressTranslator<'a>,
    /// The containers of its host.
    pub local_containers: Option<&'a LocalContainers>,
}

/// A registration's key.
#[derive(Debug)]
pub struct FoundKey<'a> {
    /// The key in the store.
    pub key: &'a str,
    /// Its last change.
    pub written: &'a LastWrite,
    /// What the client gets.
    pub visibility: Visibility,
    /// Whether the instance belongs to the client's project.
    pub is_of_project: bool,
}

/// What a client gets for a key.
#[derive(Debug, PartialEq, Eq)]
pub enum Visibility {
    /// This `host:port`.
    At(String),
    /// Nothing, because it does not reach the instance.
    Hidden,
    /// The cache has only a part of a change. Ask again after its next update, or at the given time.
    Undecided(Option<Instant>),
}

impl Services {
    /// The keys of the service with this lowercase name.
    pub fn look_up(&self, name: &str, client: &LookupClient<'_>) -> Vec<FoundKey<'_>> {
        let network = network::current();
        let viewpoint = Viewpoint {
            reach: Some(client.reach),
            is_local: true,
            local_containers: client.local_containers,
            network: network
                .as_deref()
                .map(|network| (network, Client::Container(client.container))),
        };
        let instances = self.instances.of_service(name);
        let of_project: BTreeSet<&String> = instances
            .filter(|instance| instance.tags.iter().any(|tag| Some(tag.as_str()) == client.project))
            .map(|instance| &instance.id)
            .collect();
        let endpoints = self.find(name.as_bytes()).into_iter().flat_map(|service| &service.0);
        endpoints
            .map(|(key, endpoint)| FoundKey {
                key,
                written: &endpoint.written,
                visibility: visibility(endpoint, &viewpoint, client.has_ipv6),
                is_of_project: endpoint
                    .target
                    .as_ref()
                    .is_some_and(|target| of_project.contains(&target.id)),
            })
            .collect()
    }

    /// Whether the cached registrations within `path` are those of a listing. `directory` is the cached directory.
    pub fn agrees_with(&self, directory: &str, path: &str, listing: &KeyValueMap) -> bool {
        let listed = listing.iter().filter_map(|(key, value)| {
            let endpoint = parse_endpoint(split_key(directory, key)?.1, Some(value))?;
            Some((key, endpoint.host, endpoint.host_port))
        });
        let cached = self.all().flat_map(|(_, service)| &service.0);
        let cached = cached
            .filter(|(key, _)| is_within(key.as_bytes(), path.as_bytes()))
            .map(|(key, endpoint)| (key, endpoint.host.clone(), endpoint.host_port));
        listed.collect::<BTreeSet<_>>() == cached.collect()
    }
}

fn visibility(endpoint: &Endpoint, viewpoint: &Viewpoint<'_>, has_ipv6: bool) -> Visibility {
    if let DocumentState::Awaited(deadline) = endpoint.document
        && Instant::now() < deadline
    {
        return Visibility::Undecided(Some(deadline));
    }
    let Some(chosen) = viewpoint.choose(endpoint) else {
        return Visibility::Hidden;
    };
    // Until its key is deleted, the address of a container that has exited seems to be external, and so reachable.
    let has_exited = |address: IpAddr| {
        endpoint
            .target
            .as_ref()
            .is_some_and(|target| target.is_on_this_host && address == target.address)
            && viewpoint
                .local_containers
                .is_some_and(|local| (local.container_at)(address).is_none())
    };
    match chosen.host {
        // Such a client would use the A record.
        Host::Address(IpAddr::V6(_)) if !has_ipv6 => match viewpoint.direct_address(endpoint) {
            Some(own) if !has_exited(own.ip()) => Visibility::At(own.to_string()),
            Some(_) | None => Visibility::Hidden,
        },
        Host::Address(address) if has_exited(address) => Visibility::Undecided(None),
        Host::Address(address) => Visibility::At(SocketAddr::new(address, chosen.port).to_string()),
        Host::Name(name) => Visibility::At(format!("{}:{}", name.to_ascii().trim_end_matches('.'), chosen.port)),
    }
}
