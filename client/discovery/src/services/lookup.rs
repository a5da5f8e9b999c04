//! A service's keys as one container may see them: with the addresses of its SRV records.

use std::collections::BTreeSet;
use std::collections::btree_map::Range;
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Instant;

use berth_dns::{AddressTranslator, QueryingContainer};
use berth_wire::access::is_within;
use berth_wire::etcd::Node;

use super::address_choice::Viewpoint;
use super::cache::{DOCUMENT_TIMEOUT, DocumentState, Endpoint, Host, Service, Services, parse_endpoint, split_key};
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
    /// The instance, if it has a document.
    pub instance: Option<&'a Arc<InstanceInfo>>,
}

/// Who is behind a registration. It has no more than the instance's TXT record.
#[derive(Debug, PartialEq, Eq)]
pub struct InstanceInfo {
    /// Its stack or Compose project.
    pub project: Option<String>,
    /// The container's name.
    pub container: String,
    /// The short container ID.
    pub id: String,
    /// Its service tags.
    pub tags: Vec<String>,
}

/// Whether the cache of `directory` would hold this node.
pub fn is_registration(directory: &str, node: &Node) -> bool {
    split_key(directory, &node.key).is_some_and(|(_, name)| parse_endpoint(name, node.value.as_deref()).is_some())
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
    /// The keys of the service with this lowercase name: all, or `only` one.
    pub fn look_up(&self, name: &str, only: Option<&str>, client: &LookupClient<'_>) -> Vec<FoundKey<'_>> {
        let network = network::current();
        let viewpoint = Viewpoint {
            reach: Some(client.reach),
            is_local: true,
            local_containers: client.local_containers,
            network: network
                .as_deref()
                .map(|network| (network, Client::Container(client.container))),
        };
        self.endpoints_of(name, only)
            .map(|(key, endpoint)| FoundKey {
                key,
                written: &endpoint.written,
                visibility: match self.document_deadline(endpoint, Instant::now()) {
                    Some(deadline) => Visibility::Undecided(Some(deadline)),
                    None => visibility(endpoint, &viewpoint, client.has_ipv6),
                },
                instance: endpoint.instance.as_ref(),
            })
            .collect()
    }

    /// Until when a client waits for the document, which decides the key's project and the address to show.
    fn document_deadline(&self, endpoint: &Endpoint, now: Instant) -> Option<Instant> {
        if let DocumentState::Awaited(deadline) = endpoint.document
            && now < deadline
        {
            return Some(deadline);
        }
        endpoint.has_unknown_project().then(|| {
            self.document_overdue.notify_one();
            now + DOCUMENT_TIMEOUT
        })
    }

    fn endpoints_of<'a>(&'a self, name: &str, only: Option<&str>) -> Range<'a, String, Endpoint> {
        let bound = only.map_or(Bound::Unbounded, Bound::Included);
        let service = self.find(name.as_bytes());
        service
            .map(|service| service.0.range::<str, _>((bound, bound)))
            .unwrap_or_default()
    }

    /// Who is behind the keys that [`Self::look_up`] returns.
    pub fn instance_infos<'a>(
        &'a self,
        name: &str,
        only: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<InstanceInfo>> + use<'a> {
        self.endpoints_of(name, only)
            .filter_map(|(_, endpoint)| endpoint.instance.as_ref())
    }

    /// Whether the cached registrations within `path` are those of a listing. `directory` is the cached directory,
    /// and `path` that or one service's.
    pub fn agrees_with(&self, directory: &str, path: &str, listing: &KeyValueMap) -> bool {
        let listed = listing.iter().filter_map(|(key, value)| {
            let endpoint = parse_endpoint(split_key(directory, key)?.1, Some(value))?;
            Some((key, endpoint.host, endpoint.host_port))
        });
        let services: Vec<&Service> = match path.get(directory.len() + 1..) {
            Some(name) => self.find(name.as_bytes()).into_iter().collect(),
            None => self.all().map(|(_, service)| service).collect(),
        };
        let cached = services
            .into_iter()
            .flat_map(|service| &service.0)
            .filter(|(key, _)| is_within(key.as_bytes(), path.as_bytes()))
            .map(|(key, endpoint)| (key, endpoint.host.clone(), endpoint.host_port));
        listed.collect::<BTreeSet<_>>() == cached.collect()
    }
}

fn visibility(endpoint: &Endpoint, viewpoint: &Viewpoint<'_>, has_ipv6: bool) -> Visibility {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::SharedServiceCache;

    #[test]
    fn a_lookup_waits_until_a_listing_lacks_the_document() {
        let key = Node {
            key: "/s/db/80-tcp".to_owned(),
            value: Some("192.0.2.1:80".to_owned()),
            ttl: Some(30),
            modified_index: 7,
            ..Node::default()
        };
        let parent = |node| Node {
            nodes: vec![node],
            ..Node::default()
        };
        let cache = SharedServiceCache::new("/s");
        cache.replace_at_index(Some(&parent(parent(key))), 7);
        let (mut services, late) = (cache.lock_for_update(), Instant::now() + DOCUMENT_TIMEOUT);
        for (index, waits) in [(6, true), (7, false)] {
            services.confirm_absent_documents(index);
            let (_, endpoint) = services.endpoints_of("db", None).next().unwrap();
            assert_eq!(services.document_deadline(endpoint, late).is_some(), waits);
        }
    }
}
