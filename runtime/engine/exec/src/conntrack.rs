//! Flushes conntrack entries of released container addresses, so that packets for an address's previous owner
//! do not reach the next one.
//!
//! To find an address's entries the kernel scans its whole table, which takes milliseconds. So they are
//! flushed only when the address is reused soon, which in most networks never happens; otherwise they expire
//! by themselves.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::netlink;

/// How long a released address may still have conntrack entries. Exceeds every conntrack idle timeout except
/// that of established TCP connections, which are harmless because the address's new owner rejects their
/// packets.
const FLOW_RETENTION: Duration = Duration::from_secs(600);

/// Number of tracked released addresses at which pruning of expired ones begins. Pruning then runs whenever
/// the count reaches a power of two.
const PRUNE_THRESHOLD: usize = 1_024;

/// Recently released addresses and their release times. Bounded by the size of the subnets.
#[derive(Debug, Default)]
pub(crate) struct ReleasedAddresses {
    released_at: Mutex<BTreeMap<IpAddr, Instant>>,
    /// When this daemon replaced a previous one. All addresses count as released at that time, since it is
    /// unknown which the previous daemon released.
    all_released_at: Option<Instant>,
}

impl ReleasedAddresses {
    pub(crate) fn after_daemon_restart(now: Instant) -> Self {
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

    /// Returns which of `addresses` were released recently, and marks them as in use again.
    pub(crate) fn take_recently_released(
        &self,
        addresses: impl IntoIterator<Item = IpAddr>,
        now: Instant,
    ) -> Vec<IpAddr> {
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

/// Deletes the conntrack entries of an address.
pub(crate) fn flush_flows(address: IpAddr) {
    if let Err(error) = netlink::flush_flows(address) {
        // Log only at debug level: the flush fails harmlessly on a kernel without connection tracking.
        tracing::debug!(%address, %error, "cannot flush the conntrack entries of an address");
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
        assert_eq!(released.take_recently_released([first, third], start), [first]);
        assert_eq!(released.take_recently_released([first], start), [] as [IpAddr; 0]);
        assert_eq!(
            released.take_recently_released([second], start + FLOW_RETENTION),
            [] as [IpAddr; 0]
        );
        let released = ReleasedAddresses::after_daemon_restart(start);
        assert_eq!(released.take_recently_released([first], start), [first]);
        assert_eq!(
            released.take_recently_released([first], start + FLOW_RETENTION),
            [] as [IpAddr; 0]
        );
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
