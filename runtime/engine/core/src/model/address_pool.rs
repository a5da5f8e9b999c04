//! The subnets that an address pool must skip.

use std::net::Ipv4Addr;

/// The subnets in use, sorted so that checking a candidate subnet for overlap needs no linear scan.
#[derive(Debug)]
pub(crate) struct TakenSubnets {
    /// One entry per subnet, in sorted order: its first address, and the highest last address of this and all
    /// earlier subnets.
    spans: Vec<(u32, u32)>,
}

impl TakenSubnets {
    /// Builds the set from `(address, prefix length)` pairs. The address may be any address in the subnet.
    pub(crate) fn new(subnets: impl Iterator<Item = (Ipv4Addr, u8)>) -> Self {
        let mut spans: Vec<(u32, u32)> = subnets.map(address_range).collect();
        spans.sort_unstable();
        let mut highest = 0;
        for (_, last) in &mut spans {
            highest = highest.max(*last);
            *last = highest;
        }
        Self { spans }
    }

    /// Whether any subnet in use overlaps this one.
    pub(crate) fn overlaps(&self, subnet: (Ipv4Addr, u8)) -> bool {
        let (first, last) = address_range(subnet);
        let count = self.spans.partition_point(|(other, _)| *other <= last);
        self.spans[..count].last().is_some_and(|(_, highest)| *highest >= first)
    }
}

/// The first and the last address of a subnet.
fn address_range((address, prefix_len): (Ipv4Addr, u8)) -> (u32, u32) {
    let hosts = u32::MAX.checked_shr(prefix_len.into()).unwrap_or(0);
    (u32::from(address) & !hosts, u32::from(address) | hosts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_covers_subnets_and_supernets() {
        let subnet = |a, b, c, d, length| (Ipv4Addr::new(a, b, c, d), length);
        let taken = [
            subnet(10, 9, 0, 7, 32),
            subnet(10, 1, 2, 1, 24),
            subnet(10, 1, 0, 1, 16),
        ];
        let taken = TakenSubnets::new(taken.into_iter());
        for (candidate, overlaps) in [
            (subnet(10, 0, 255, 0, 24), false),
            (subnet(10, 1, 0, 0, 24), true),
            (subnet(10, 1, 255, 0, 24), true),
            (subnet(10, 2, 0, 0, 24), false),
            (subnet(10, 9, 0, 0, 24), true),
            (subnet(10, 9, 0, 8, 29), false),
            (subnet(10, 0, 0, 0, 8), true),
        ] {
            assert_eq!(taken.overlaps(candidate), overlaps, "{candidate:?}");
        }
    }
}
