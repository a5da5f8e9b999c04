//! Tracks which container is currently known to own each IP address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// A running container's ID and the names that resolve to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) id: String,
    pub(crate) names: BTreeSet<String>,
}

/// Maps addresses to containers. An entry is added after the container starts and removed before it stops, so
/// every entry is accurate.
#[derive(Debug, Clone, Default)]
pub(crate) struct Owners(Arc<Mutex<BTreeMap<IpAddr, Owner>>>);

impl Owners {
    pub(crate) fn insert(&self, address: IpAddr, owner: Owner) {
        self.change(|all| all.insert(address, owner));
    }

    pub(crate) fn remove(&self, address: IpAddr) {
        self.change(|all| all.remove(&address));
    }

    pub(crate) fn snapshot(&self) -> BTreeMap<IpAddr, Owner> {
        self.change(|all| all.clone())
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<IpAddr, Owner>) -> T) -> T {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The addresses in a lookup response that belonged to another service for the whole duration of the lookup.
pub(crate) fn foreign_addresses(
    name: &str,
    response: &BTreeSet<IpAddr>,
    before: &BTreeMap<IpAddr, Owner>,
    after: &BTreeMap<IpAddr, Owner>,
) -> Vec<(IpAddr, Owner)> {
    let owner = |address: &IpAddr| {
        let owner = before.get(address).filter(|owner| after.get(address) == Some(*owner))?;
        (!owner.names.contains(name)).then(|| (*address, owner.clone()))
    };
    response.iter().filter_map(owner).collect()
}

#[test]
fn address_is_foreign_only_if_owned_by_another_throughout() {
    let owner = |name: &str| Owner {
        id: name.to_owned(),
        names: BTreeSet::from([name.to_owned()]),
    };
    let address = IpAddr::from([10, 0, 0, 2]);
    let response = BTreeSet::from([address]);
    let (mine, other) = (
        BTreeMap::from([(address, owner("a"))]),
        BTreeMap::from([(address, owner("b"))]),
    );
    assert_eq!(foreign_addresses("a", &response, &mine, &mine), []);
    assert_eq!(foreign_addresses("a", &response, &mine, &other), []);
    assert_eq!(foreign_addresses("a", &response, &other, &BTreeMap::new()), []);
    assert_eq!(
        foreign_addresses("a", &response, &other, &other),
        [(address, owner("b"))]
    );
}
