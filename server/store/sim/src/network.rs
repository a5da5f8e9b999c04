//! The simulated network: message loss, delay, duplication, reordering and partitions.

use crate::faults::FaultConfig;
use crate::prng::{PROBABILITY_SCALE, Prng};
use std::collections::BTreeSet;

/// Maximum delay of a duplicate message; long enough to span elections and restarts.
const MAX_DUPLICATE_DELAY_US: u64 = 6_000_000;

/// Extra latency on a congested link. It exceeds the election timeout, and messages sent after the fault
/// overtake the delayed ones.
const CLOGGED_LINK_DELAY_US: u64 = 2_500_000;

/// Typical duration of a snapshot transfer without faults. Short enough that even the slowest one ends before
/// a client request that waits for it times out.
const HEALTHY_TRANSFER_US: u64 = 8_000;

/// The outcome of a snapshot transfer.
#[derive(Debug)]
pub(crate) struct SnapshotTransfer {
    /// The delay until the snapshot arrives; `None` if it is lost.
    pub(crate) arrival: Option<u64>,
    /// The delay until the sender learns the outcome of the snapshot transfer, and whether it is reported as
    /// successful.
    pub(crate) report: (u64, bool),
}

#[derive(Debug)]
pub(crate) struct Network {
    prng: Prng,
    drop: u64,
    duplicate: u64,
    corrupt: u64,
    delay_us: u64,
    transfer_loss: u64,
    transfer_us: u64,
    /// Extra duration of each snapshot transfer.
    extra_transfer_us: u64,
    /// The link with extra latency, if any.
    clogged: Option<(u64, u64)>,
    /// Directed links that drop all messages.
    blocked: BTreeSet<(u64, u64)>,
    heavy_loss: bool,
}

impl Network {
    pub(crate) fn new(seed: u64, faults: &FaultConfig) -> Network {
        Network {
            prng: Prng::new(seed, "network"),
            drop: faults.drop,
            duplicate: faults.duplicate,
            corrupt: faults.corrupt,
            clogged: None,
            delay_us: faults.delay_us,
            transfer_loss: faults.transfer_loss,
            transfer_us: faults.transfer_us,
            extra_transfer_us: faults.extra_transfer_us,
            blocked: BTreeSet::new(),
            heavy_loss: false,
        }
    }

    /// Returns the delivery delays of a message and of its duplicate; `None` means not delivered.
    pub(crate) fn send(&mut self, from: u64, to: u64) -> [Option<u64>; 2] {
        let lost = if self.heavy_loss {
            PROBABILITY_SCALE / 2
        } else {
            self.drop
        };
        let mut arrivals = [None, None];
        if !self.prng.chance(lost) && !self.is_link_blocked(from, to) {
            let clogged = self.clogged == Some((from, to));
            let clog = if clogged { CLOGGED_LINK_DELAY_US } else { 0 };
            arrivals[0] = Some(clog + self.prng.long_tailed_duration(self.delay_us));
        }
        if self.prng.chance(self.duplicate) && !self.is_link_blocked(from, to) {
            arrivals[1] = Some(self.prng.below(MAX_DUPLICATE_DELAY_US));
        }
        arrivals
    }

    /// Randomly decides whether to corrupt a message; returns the byte offset if so.
    pub(crate) fn pick_corruption_offset(&mut self, length: usize) -> Option<usize> {
        if !self.prng.chance(self.corrupt) {
            return None;
        }
        usize::try_from(self.prng.below(length as u64)).ok()
    }

    pub(crate) fn simulate_snapshot_transfer(&mut self, from: u64, to: u64) -> SnapshotTransfer {
        let duration = self.extra_transfer_us + self.prng.long_tailed_duration(self.transfer_us);
        let back = self.prng.long_tailed_duration(self.delay_us);
        let cut = self.prng.chance(self.transfer_loss) || self.is_link_blocked(from, to);
        // Sometimes deliver the snapshot although the sender sees a failure, as when the connection breaks
        // after all data has arrived.
        let arrives = !cut || !self.is_link_blocked(from, to) && self.prng.chance(PROBABILITY_SCALE / 4);
        SnapshotTransfer {
            arrival: arrives.then_some(duration),
            report: (duration + back, !cut),
        }
    }

    pub(crate) fn is_link_blocked(&self, from: u64, to: u64) -> bool {
        self.blocked.contains(&(from, to))
    }

    /// Whether any network fault is active.
    pub(crate) fn has_fault(&self) -> bool {
        self.heavy_loss || self.clogged.is_some() || !self.blocked.is_empty()
    }

    /// Whether any outgoing link of this member is blocked.
    pub(crate) fn has_blocked_link_from(&self, member: u64) -> bool {
        self.blocked.iter().any(|(from, _)| *from == member)
    }

    /// Replaces the set of blocked links.
    pub(crate) fn set_blocked_links(&mut self, links: impl IntoIterator<Item = (u64, u64)>) {
        self.blocked = links.into_iter().collect();
    }

    /// Sets or clears the link with extra latency.
    pub(crate) fn set_slow_link(&mut self, link: Option<(u64, u64)>) {
        self.clogged = link;
    }

    pub(crate) fn set_heavy_loss(&mut self, heavy_loss: bool) {
        self.heavy_loss = heavy_loss;
    }

    /// Disables all network faults.
    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
        self.heavy_loss = false;
        self.clogged = None;
        self.drop = 0;
        self.corrupt = 0;
        self.duplicate = 0;
        self.transfer_loss = 0;
        self.extra_transfer_us = 0;
        self.transfer_us = self.transfer_us.min(HEALTHY_TRANSFER_US);
    }
}

/// The links to block, in both directions, to partition the members in `side` from the rest.
pub(crate) fn partition_links(members: &[u64], side: &[u64]) -> Vec<(u64, u64)> {
    let mut links = Vec::new();
    for a in members {
        for b in members {
            if side.contains(a) != side.contains(b) {
                links.push((*a, *b));
            }
        }
    }
    links
}

/// The links to block so that each member can reach only its neighbours in a ring.
pub(crate) fn non_neighbour_links(members: &[u64]) -> Vec<(u64, u64)> {
    let count = members.len();
    let mut links = Vec::new();
    for (a, from) in members.iter().enumerate() {
        for (b, to) in members.iter().enumerate() {
            let apart = a.abs_diff(b);
            if apart > 1 && apart + 1 < count {
                links.push((*from, *to));
            }
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::{Network, partition_links};
    use crate::faults::FaultConfig;
    use crate::prng::Prng;
    use crate::reduction::Reduction;

    #[test]
    fn blocked_links_drop_everything_until_healed() {
        let faults = FaultConfig::random(&mut Prng::new(3, "faults"), 3, &Reduction::default());
        let mut network = Network::new(3, &faults);
        network.set_blocked_links(partition_links(&[1, 2, 3], &[1]));
        let lost = |arrivals: [Option<u64>; 2]| arrivals == [None, None];
        assert!((0..100).all(|_| lost(network.send(1, 2)) && lost(network.send(3, 1))));
        assert!((0..100).all(|_| network.simulate_snapshot_transfer(1, 3).arrival.is_none()));
        network.heal();
        assert!((0..100).all(|_| matches!(network.send(1, 2), [Some(_), None])));
        assert!((0..100).all(|_| {
            let transfer = network.simulate_snapshot_transfer(1, 2);
            transfer.arrival.is_some() && transfer.report.1
        }));
    }
}
