//! Flows of addresses that have lost their container. What still comes for the last owner must not reach the next one.
//!
//! The kernel finds the flows of an address only by going through its whole table, which takes it milliseconds. So that is
//! done when the address has a new owner soon, which in most networks is never; the kernel forgets flows by itself.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::netlink;

/// Longer than the kernel remembers anything that is quiet but established TCP connections, whose packets a new owner refuses.
const FLOW_RETENTION: Duration = Duration::from_secs(600);

/// From here on, old entries are dropped whenever their number reaches a power of two.
const PRUNE_THRESHOLD: usize = 1_024;

/// Addresses that were left lately, and when: no more than the networks have.
#[derive(Debug, Default)]
pub(crate) struct ReleasedAddresses {
    released_at: Mutex<BTreeMap<IpAddr, Instant>>,
    /// When a daemon took over from one that may have left any address.
    all_released_at: Option<Instant>,
}

impl ReleasedAddresses {
    pub(crate) fn after_takeover(now: Instant) -> Self {
        Self {
            all_released_at: Some(now),
            ..Self::default()
        }
    }

    pub(crate) fn add(&self, addresses: impl IntoIterator<Item = IpAddr>, now: Instant) {
        let mut released_at = self.lock();
        released_at.extend(addresses.into_iter().map(|address| (address, now)));
        if released_at.len() >= PRUNE_THRESHOLD && released_at.len().is_power_of_two() {
            released_at.retain(|_, released| now.duration_since(*released) < FLOW_RETENTION);
        }
    }

    /// Those of these addresses that were left lately; they have an owner from now on.
    pub(crate) fn take(&self, addresses: impl IntoIterator<Item = IpAddr>, now: Instant) -> Vec<IpAddr> {
        let mut released_at = self.lock();
        let is_recent = |released: Instant| now.duration_since(released) < FLOW_RETENTION;
        let all = self.all_released_at.is_some_and(is_recent);
        addresses
            .into_iter()
            .filter(|address| released_at.remove(address).is_some_and(is_recent) || all)
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<IpAddr, Instant>> {
        self.released_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Has the kernel forget the flows of an address.
pub(crate) fn flush_flows(address: IpAddr) {
    if let Err(error) = netlink::flush_flows(address) {
        // A kernel that tracks nothing has nothing to forget.
        tracing::debug!(%address, %error, "the flows of an address were not forgotten");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recently_released_addresses_need_a_flush() {
        let released = ReleasedAddresses::default();
        let [first, second, third] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let start = Instant::now();
        released.add([first, second], start);
        assert_eq!(released.take([first, third], start), [first]);
        assert_eq!(released.take([first], start), [] as [IpAddr; 0]);
        assert_eq!(released.take([second], start + FLOW_RETENTION), [] as [IpAddr; 0]);
        let released = ReleasedAddresses::after_takeover(start);
        assert_eq!(released.take([first], start), [first]);
        assert_eq!(released.take([first], start + FLOW_RETENTION), [] as [IpAddr; 0]);
    }

    #[test]
    fn expired_entries_are_pruned() {
        let released = ReleasedAddresses::default();
        let start = Instant::now();
        let address = |number: usize| IpAddr::from(u32::try_from(number).unwrap().to_be_bytes());
        released.add((0..PRUNE_THRESHOLD - 1).map(address), start);
        released.add([address(PRUNE_THRESHOLD)], start + FLOW_RETENTION);
        assert_eq!(released.lock().len(), 1);
    }
}
