//! Limits the number of connections per client IP address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// IPv6 addresses with the same prefix of this length count as one client, since a client can use any address
/// in its subnet.
const IPV6_PREFIX_BITS: u32 = 64;

/// Counts a listener's connections by source address.
#[derive(Debug)]
pub(crate) struct AddressLimit {
    max_per_address: usize,
    counts: Mutex<BTreeMap<IpAddr, usize>>,
}

/// Counts one connection against its address until dropped.
#[derive(Debug)]
pub(crate) struct AddressPermit {
    address_limit: Arc<AddressLimit>,
    address: IpAddr,
}

impl AddressLimit {
    /// Allows at most `max_per_address` connections from each address.
    pub(crate) fn new(max_per_address: usize) -> AddressLimit {
        AddressLimit {
            max_per_address,
            counts: Mutex::default(),
        }
    }

    /// Counts a connection; `None` if its address has too many.
    pub(crate) fn try_acquire(self: &Arc<Self>, address: IpAddr) -> Option<AddressPermit> {
        let address = client_network(address);
        let mut counts = self.counts();
        let count = counts.get(&address).copied().unwrap_or(0);
        if count >= self.max_per_address {
            return None;
        }
        counts.insert(address, count + 1);
        drop(counts);
        Some(AddressPermit {
            address_limit: Arc::clone(self),
            address,
        })
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = self.address_limit.counts();
        let remaining = counts.get(&self.address).map_or(0, |count| count - 1);
        if remaining == 0 {
            counts.remove(&self.address);
        } else {
            counts.insert(self.address, remaining);
        }
    }
}

/// The key that connections are counted under: the IPv4 address, or the IPv6 /64 prefix.
fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << (128 - IPV6_PREFIX_BITS))).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::AddressLimit;
    use std::sync::Arc;

    #[test]
    fn each_address_has_its_own_count() {
        let address_limit = Arc::new(AddressLimit::new(2));
        let try_acquire = |text: &str| address_limit.try_acquire(text.parse().unwrap());
        let first = try_acquire("192.0.2.1").unwrap();
        let second = try_acquire("::ffff:192.0.2.1").unwrap();
        assert!(try_acquire("192.0.2.1").is_none());
        let other = try_acquire("192.0.2.2").unwrap();
        drop(first);
        let third = try_acquire("192.0.2.1").unwrap();
        assert!(try_acquire("192.0.2.1").is_none());
        drop((second, third, other));
        assert!(
            address_limit.counts().is_empty(),
            "no entries remain for disconnected clients"
        );
        let _six = (try_acquire("2001:db8::1").unwrap(), try_acquire("2001:db8::2").unwrap());
        assert!(try_acquire("2001:db8:0:0:9::1").is_none(), "the same /64 prefix");
        assert!(try_acquire("2001:db8:0:1::1").is_some());
    }
}
