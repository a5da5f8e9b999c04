//! Tracks which container is currently known to own each IP address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// A running container's ID and the names that resolve to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AddressOwner {
    pub(crate) id: String,
    pub(crate) names: BTreeSet<String>,
}

/// Maps addresses to containers. An entry is added after the container starts and removed before it stops, so
/// every entry is accurate.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressOwners(Arc<Mutex<BTreeMap<IpAddr, AddressOwner>>>);

impl AddressOwners {
    pub(crate) fn insert(&self, address: IpAddr, owner: AddressOwner) {
        self.with_locked_map(|all| all.insert(address, owner));
    }

    pub(crate) fn remove(&self, address: IpAddr) {
        self.with_locked_map(|all| all.remove(&address));
    }

    pub(crate) fn snapshot(&self) -> BTreeMap<IpAddr, AddressOwner> {
        self.with_locked_map(|all| all.clone())
    }

    fn with_locked_map<T>(&self, change: impl FnOnce(&mut BTreeMap<IpAddr, AddressOwner>) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The addresses in a lookup response that belonged to another service for the whole duration of the lookup.
pub(crate) fn addresses_of_other_services(
    name: &str,
    response: &BTreeSet<IpAddr>,
    before: &BTreeMap<IpAddr, AddressOwner>,
    after: &BTreeMap<IpAddr, AddressOwner>,
) -> Vec<(IpAddr, AddressOwner)> {
    let owner = |address: &IpAddr| {
        let owner = before.get(address).filter(|owner| after.get(address) == Some(*owner))?;
        (!owner.names.contains(name)).then(|| (*address, owner.clone()))
    };
    response.iter().filter_map(owner).collect()
}

#[test]
fn address_is_wrong_only_if_another_service_owned_it_for_the_whole_lookup() {
    let owner = |name: &str| AddressOwner {
        id: name.to_owned(),
        names: BTreeSet::from([name.to_owned()]),
    };
    let address = IpAddr::from([10, 0, 0, 2]);
    let response = BTreeSet::from([address]);
    let (mine, other) = (
        BTreeMap::from([(address, owner("a"))]),
        BTreeMap::from([(address, owner("b"))]),
    );
    assert_eq!(addresses_of_other_services("a", &response, &mine, &mine), []);
    assert_eq!(addresses_of_other_services("a", &response, &mine, &other), []);
    assert_eq!(
        addresses_of_other_services("a", &response, &other, &BTreeMap::new()),
        []
    );
    assert_eq!(
        addresses_of_other_services("a", &response, &other, &other),
        [(address, owner("b"))]
    );
}
