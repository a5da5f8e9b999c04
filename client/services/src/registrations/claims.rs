//! Tracks which instance owns an address according to the store, and whether the address reaches it from this host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_wire::access::LocalEngine;
use berth_wire::registration::{Registration, Registrations};
use tokio::sync::watch;

use crate::announce::belongs_to_service;
use crate::reachability::{Reachability, unreachable_message};

/// Which container a registered address is supposed to reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum AddressOwner {
    /// The address was registered manually or for a non-container process, so its owner is not verified.
    #[default]
    Trusted,
    /// The address belongs to one of the containers with these short IDs.
    Containers(Vec<String>),
    /// The address belongs to some container of the named service, but the store has no metadata saying which one.
    AnyOfService(String),
}

/// Which container a registered service address belongs to, and whether this host can reach it.
#[derive(Debug, Default)]
pub(crate) struct AddressClaim {
    pub owner: AddressOwner,
    pub reachability: Reachability,
    /// The name of the host that runs the address's owner, for error messages.
    pub host: String,
    /// Whether the address has already been reported as unreachable.
    is_reported: AtomicBool,
}

/// The containers run by this process's engine.
#[derive(Debug, Clone)]
pub struct LocalContainers {
    /// Their addresses, networks and projects.
    pub engine: Arc<dyn LocalEngine>,
    /// Whether the store may be etcd, where no key has a document.
    pub is_store_external: bool,
    /// Signals when container addresses change.
    pub changes: watch::Receiver<()>,
    /// The service registrations of this host's containers.
    pub registrations: watch::Receiver<Registrations>,
}

impl AddressClaim {
    pub(crate) fn new(owner: AddressOwner, reachability: Reachability, host: &str) -> Self {
        Self {
            owner,
            reachability,
            host: host.to_owned(),
            is_reported: AtomicBool::new(false),
        }
    }

    /// Combines the `claims` of all service instances that list an address, to determine its owner and
    /// reachability. `id` is the container ID in the address's store key, if any; `service` is set if an
    /// engine wrote that key.
    pub(super) fn merge(claims: &[&Self], id: Option<&str>, service: Option<&str>) -> Self {
        let matching = claims.iter().filter(|claim| claim.applies_to(id));
        let Some(best) = matching.clone().min_by_key(|claim| claim.reachability) else {
            let owner = match (id, service) {
                (Some(id), Some(_)) => AddressOwner::Containers(vec![id.to_owned()]),
                (None, Some(service)) => AddressOwner::AnyOfService(service.to_owned()),
                (_, None) => AddressOwner::Trusted,
            };
            return Self::new(owner, Reachability::Reachable, "");
        };
        let mut ids = Vec::new();
        for claim in matching {
            match &claim.owner {
                AddressOwner::Containers(more) => ids.extend(more.iter().cloned()),
                AddressOwner::Trusted | AddressOwner::AnyOfService(_) => {
                    return Self::new(AddressOwner::Trusted, best.reachability, &best.host);
                }
            }
        }
        Self::new(AddressOwner::Containers(ids), best.reachability, &best.host)
    }

    /// Whether the claim may be about the key with this container ID.
    pub(super) fn applies_to(&self, id: Option<&str>) -> bool {
        match (&self.owner, id) {
            (AddressOwner::Containers(ids), Some(id)) => ids.iter().any(|known| known == id),
            _ => true,
        }
    }

    pub(super) fn has_same_owner_and_route(&self, other: &Self) -> bool {
        (&self.owner, self.reachability, &self.host) == (&other.owner, other.reachability, &other.host)
    }

    /// Whether connecting to `address` from this host reaches the container that registered it.
    pub(super) fn reaches_owner(&self, address: IpAddr, local_containers: Option<&LocalContainers>) -> bool {
        self.reachability == Reachability::Reachable
            && local_containers
                .is_none_or(|local_containers| local_containers.is_unused_or_owned_by(address, &self.owner))
    }

    /// Returns why the address is unreachable, plus a flag that is true only on the first call, so that
    /// callers log it once.
    pub(super) fn unreachable_reason(&self, address: SocketAddr) -> (String, bool) {
        let is_first_report = !self.is_reported.swap(true, Ordering::Relaxed);
        (unreachable_message(&self.host, &address.to_string()), is_first_report)
    }
}

impl LocalContainers {
    /// Whether the container with this short ID is one of them.
    pub(crate) fn runs(&self, id: &str) -> bool {
        self.registration(id).is_some()
    }

    /// The registration of the container with this short ID, if it is one of them.
    pub(crate) fn registration(&self, id: &str) -> Option<Arc<Registration>> {
        let all = self.registrations.borrow();
        let next = all.get(all.partition_point(|one| *one.container_id < *id))?;
        (!id.is_empty() && next.container_id.starts_with(id)).then(|| Arc::clone(next))
    }

    /// Whether no local container has `address`, or the one that has it is the `owner` registered in the store.
    fn is_unused_or_owned_by(&self, address: IpAddr, owner: &AddressOwner) -> bool {
        let container_id = self.engine.container_at(address);
        container_id
            .is_none_or(|container_id| is_registered_owner(&container_id, &self.registrations.borrow(), address, owner))
    }
}

/// Whether `container_id`, the local container that has `address`, is the one that registered that address
/// for service discovery.
fn is_registered_owner(
    container_id: &str,
    registered: &[Arc<Registration>],
    address: IpAddr,
    owner: &AddressOwner,
) -> bool {
    match owner {
        AddressOwner::Trusted => true,
        AddressOwner::Containers(ids) => {
            // Accept the address if its registered owner is any container on this host, because containers
            // that share a network namespace share an address.
            let is_local = |id: &String| {
                let mut local = registered.iter();
                container_id.starts_with(id) || local.any(|found| found.container_id.starts_with(id))
            };
            ids.iter().any(is_local)
        }
        AddressOwner::AnyOfService(service) => registered
            .iter()
            .any(|container| has_address(container, address) && belongs_to_service(container, service)),
    }
}

fn has_address(container: &Registration, address: IpAddr) -> bool {
    let addresses = container.endpoints.iter().filter_map(|port| port.address.as_ref());
    let mut addresses = addresses.filter_map(|text| text.parse::<SocketAddr>().ok());
    addresses.any(|found| found.ip() == address) || container.self_registered().any(|port| port.address.ip() == address)
}

/// Extracts the short container ID from a `PORT-PROTOCOL.ID` key name, if present.
pub(super) fn container_id_in_key(key_name: &str) -> Option<&str> {
    let (_, id) = key_name.split_once('.')?;
    (id.len() == crate::announce::SHORT_ID_LEN).then_some(id)
}

#[cfg(test)]
mod tests {
    use berth_wire::registration::RegisteredPort;

    use super::*;

    #[test]
    fn local_container_address_must_match_registered_owner() {
        let registered = [Arc::new(Registration {
            container_id: "aaaaaaaaaaaa1111".to_owned(),
            name: "Web".to_owned(),
            endpoints: vec![RegisteredPort {
                port: 80,
                protocol: "tcp".to_owned(),
                address: Some("10.0.0.2:80".to_owned()),
                published: Vec::new(),
            }],
            ..Registration::default()
        })];
        let containers = |ids: &[&str]| AddressOwner::Containers(ids.iter().map(|id| (*id).to_owned()).collect());
        for (container_id, owner, wanted) in [
            ("aaaaaaaaaaaa1111", containers(&["aaaaaaaaaaaa"]), true),
            ("aaaaaaaaaaaa1111", containers(&["bbbbbbbbbbbb"]), false),
            ("aaaaaaaaaaaa1111", containers(&["bbbbbbbbbbbb", "aaaaaaaaaaaa"]), true),
            // Accepted: the address belongs to another local container, whose network namespace the
            // registered container shares.
            ("cccccccccccc1111", containers(&["aaaaaaaaaaaa"]), true),
            ("aaaaaaaaaaaa1111", AddressOwner::AnyOfService("web".to_owned()), true),
            ("aaaaaaaaaaaa1111", AddressOwner::AnyOfService("db".to_owned()), false),
            ("aaaaaaaaaaaa1111", AddressOwner::Trusted, true),
        ] {
            let address = IpAddr::from([10, 0, 0, 2]);
            assert_eq!(
                is_registered_owner(container_id, &registered, address, &owner),
                wanted,
                "{owner:?}"
            );
        }
    }

    #[test]
    fn instance_documents_determine_key_owner() {
        let claim =
            |id: &str, reachability| AddressClaim::new(AddressOwner::Containers(vec![id.to_owned()]), reachability, id);
        let (local, remote) = (claim("a", Reachability::Reachable), claim("b", Reachability::Shadowed));
        let both = [&local, &remote];
        let of = |claims: &[&AddressClaim], id, service| {
            let claim = AddressClaim::merge(claims, id, service);
            (claim.owner, claim.reachability)
        };
        let containers = |ids: &[&str]| AddressOwner::Containers(ids.iter().map(|id| (*id).to_owned()).collect());
        assert_eq!(
            of(&both, Some("b"), Some("web")),
            (containers(&["b"]), Reachability::Shadowed)
        );
        assert_eq!(
            of(&both, None, Some("web")),
            (containers(&["a", "b"]), Reachability::Reachable)
        );
        assert_eq!(
            of(&[], Some("c"), Some("web")),
            (containers(&["c"]), Reachability::Reachable)
        );
        assert_eq!(
            of(&[], None, Some("web")),
            (AddressOwner::AnyOfService("web".to_owned()), Reachability::Reachable)
        );
        assert_eq!(of(&[], None, None), (AddressOwner::Trusted, Reachability::Reachable));
        let process = AddressClaim::default();
        assert_eq!(
            of(&[&process], Some("c"), Some("web")),
            (AddressOwner::Trusted, Reachability::Reachable)
        );
    }
}
