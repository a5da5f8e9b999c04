//! An engine's published ports. A copy is kept in memory, so that the nftables table can be restored after a flush.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::netlink::NetworkError;
use crate::nft::{self, PortForward};
use crate::ports;

/// A published port, or a range of consecutive host ports mapped to consecutive container ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PublishedRange {
    pub(crate) first: PortForward,
    /// Number of ports in the range, not counting the first.
    pub(crate) more: u16,
}

impl From<PortForward> for PublishedRange {
    fn from(first: PortForward) -> Self {
        Self { first, more: 0 }
    }
}

impl PublishedRange {
    /// Iterates over the range's ports. Port numbers saturate at 65535.
    fn ports(self) -> impl Iterator<Item = PortForward> {
        (0..=self.more).map(move |step| PortForward {
            host_port: self.first.host_port.saturating_add(step),
            port: self.first.port.saturating_add(step),
            ..self.first
        })
    }

    /// Checks that no host program currently uses a port in the range. A single port needs no check, because
    /// a socket already reserves it.
    ///
    /// # Errors
    /// Returns an error for the first host port that is in use.
    pub(crate) fn check_free(&self) -> Result<(), NetworkError> {
        let mut ports = self.ports().filter(|_| self.more > 0);
        ports.try_for_each(|port| ports::reserve(port.protocol, port.host_address, port.host_port).map(drop))
    }

    /// The lowest host port at which the two ranges conflict, if any. A wildcard address conflicts with every
    /// address of its IP family.
    fn first_overlap(&self, other: &Self) -> Option<u16> {
        let (one, two) = (self.first.host_address, other.first.host_address);
        let addresses_overlap =
            one == two || one.is_ipv4() == two.is_ipv4() && (one.is_unspecified() || two.is_unspecified());
        let first = self.first.host_port.max(other.first.host_port);
        let last = |range: &Self| range.first.host_port.saturating_add(range.more);
        let ports_overlap = first <= last(self).min(last(other)) && self.first.protocol == other.first.protocol;
        (addresses_overlap && ports_overlap).then_some(first)
    }
}

/// The ports that are currently published.
#[derive(Debug)]
pub(crate) struct PublishedPorts {
    table: String,
    /// The port mappings that should be in the nftables table. `restore` holds the lock throughout, so that
    /// it cannot re-add a port that is being unpublished.
    wanted: Mutex<BTreeSet<PublishedRange>>,
}

impl PublishedPorts {
    /// Creates an empty set of published ports for the given nftables table.
    pub(crate) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            wanted: Mutex::default(),
        }
    }

    /// Publishes port ranges with [`nft::publish`] and records them for a later restore.
    pub(crate) fn publish(&self, ranges: &[PublishedRange]) -> Result<(), NetworkError> {
        let new: Vec<PublishedRange> = {
            let mut wanted = self.lock();
            let new = ranges.iter().copied().filter(|range| !wanted.contains(range));
            let new: Vec<PublishedRange> = new.collect();
            new.iter().try_for_each(|range| check_overlap(range, &wanted))?;
            wanted.extend(&new);
            new
        };
        nft::publish(&self.table, &expand_ranges(ranges)).inspect_err(|_| self.untrack_ranges(&new))
    }

    /// Unpublishes port ranges with [`nft::unpublish`] and stops tracking them.
    pub(crate) fn unpublish(&self, ranges: &[PublishedRange]) -> Result<(), NetworkError> {
        self.untrack_ranges(ranges);
        nft::unpublish(&self.table, &expand_ranges(ranges))
    }

    /// Unpublishes all ports forwarded to these container addresses and stops tracking them.
    pub(crate) fn unpublish_addresses(&self, addresses: &[IpAddr]) -> Result<(), NetworkError> {
        let is_affected = |range: &PublishedRange| addresses.contains(&range.first.address);
        let tracked: Vec<_> = self.lock().iter().copied().filter(is_affected).collect();
        // The search for untracked ports can miss some.
        self.unpublish(&tracked)?;
        nft::unpublish_addresses(&self.table, addresses)
    }

    /// Republishes ports that are missing from the nftables table, and returns how many.
    pub(crate) fn restore(&self) -> Result<usize, NetworkError> {
        let wanted = self.lock();
        if wanted.is_empty() {
            return Ok(0);
        }
        let existing: BTreeSet<PortForward> = nft::list_published(&self.table)?.into_iter().collect();
        let all = wanted.iter().flat_map(|range| range.ports());
        let missing: Vec<PortForward> = all.filter(|port| !existing.contains(port)).collect();
        nft::publish(&self.table, &missing)?;
        Ok(missing.len())
    }

    /// Whether a host port is in a published port range. Unlike single ports, ranges are not reserved by bound sockets.
    pub(crate) fn is_in_published_range(&self, protocol: &str, address: IpAddr, port: u16) -> bool {
        let wanted = self.lock();
        let mut ranges = wanted.iter().filter(|range| range.more > 0);
        ranges.any(|range| {
            let first = PortForward {
                host_address: address,
                host_port: port,
                ..range.first
            };
            let one = PublishedRange { first, more: 0 };
            range.first.protocol.to_string() == protocol && range.first_overlap(&one).is_some()
        })
    }

    /// Stops tracking all published ports. Call this before removing the nftables table.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    fn untrack_ranges(&self, ranges: &[PublishedRange]) {
        let mut wanted = self.lock();
        for range in ranges {
            wanted.remove(range);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<PublishedRange>> {
        // Poisoning is harmless: every update is a single insertion or removal.
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn expand_ranges(ranges: &[PublishedRange]) -> Vec<PortForward> {
    ranges.iter().flat_map(|range| range.ports()).collect()
}

/// Fails if `new` overlaps already published ports. Port ranges need this check because, unlike single ports,
/// they are not reserved by bound sockets.
fn check_overlap(new: &PublishedRange, wanted: &BTreeSet<PublishedRange>) -> Result<(), NetworkError> {
    let others = wanted.iter().filter(|other| new.more > 0 || other.more > 0);
    let taken = others.filter_map(|other| new.first_overlap(other)).min();
    taken.map_or(Ok(()), |port| {
        Err(NetworkError::PortTaken {
            address: new.first.host_address,
            port,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Protocol;

    fn published_range(protocol: Protocol, at: &str, more: u16) -> PublishedRange {
        let at: std::net::SocketAddr = at.parse().unwrap();
        let first = PortForward {
            protocol,
            host_address: at.ip(),
            host_port: at.port(),
            address: "172.29.0.2".parse().unwrap(),
            port: 1,
        };
        PublishedRange { first, more }
    }

    #[test]
    fn overlap_with_published_range_is_rejected() {
        let existing = published_range(Protocol::Udp, "0.0.0.0:10000", 10_000);
        let wanted = BTreeSet::from([existing]);
        for (other, taken) in [
            (published_range(Protocol::Udp, "127.0.0.1:15000", 0), Some(15_000)),
            (published_range(Protocol::Udp, "127.0.0.1:9000", 5000), Some(10_000)),
            (published_range(Protocol::Udp, "0.0.0.0:20000", 1), Some(20_000)),
            (published_range(Protocol::Udp, "0.0.0.0:20001", 1), None),
            (published_range(Protocol::Udp, "[::]:15000", 1), None),
            (published_range(Protocol::Tcp, "0.0.0.0:15000", 1), None),
        ] {
            let found = match check_overlap(&other, &wanted) {
                Err(NetworkError::PortTaken { port, .. }) => Some(port),
                _ => None,
            };
            assert_eq!(found, taken, "{other:?}");
        }
        assert_eq!(existing.ports().last().unwrap().host_port, 20_000);
        assert_eq!(existing.ports().last().unwrap().port, 10_001);
    }
}
