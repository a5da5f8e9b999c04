//! Election timeouts: randomized across members, deterministic for a given seed.

/// The election timeout in ticks, within `[min_ticks, 2 * min_ticks)`; a pure function of seed, member ID and term.
pub(crate) fn timeout_ticks(seed: u64, id: u64, term: u64, min_ticks: usize) -> usize {
    let mut mixed = seed;
    for part in [id, term] {
        mixed = splitmix64(mixed ^ splitmix64(part));
    }
    let span = u64::try_from(min_ticks).unwrap_or(u64::MAX).max(1);
    min_ticks + usize::try_from(mixed % span).unwrap_or(0)
}

/// A member's 0-based rank in the order in which voters campaign after the leader's process has died. All
/// voters compute the same order, which varies by term. `None` for a non-voter.
pub(crate) fn campaign_rank(id: u64, term: u64, voters: &[u64]) -> Option<u64> {
    let rank = |id: u64| (splitmix64(id ^ splitmix64(term)), id);
    let earlier = voters.iter().filter(|voter| rank(**voter) < rank(id));
    voters.contains(&id).then(|| earlier.count() as u64)
}

/// The finaliser of SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
fn splitmix64(value: u64) -> u64 {
    let mut z = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::{campaign_rank, timeout_ticks};
    use std::collections::BTreeSet;

    #[test]
    fn timeouts_are_in_range_and_spread() {
        let drawn: BTreeSet<usize> = (1..200).map(|term| timeout_ticks(7, 1, term, 10)).collect();
        assert_eq!(drawn, (10..20).collect());
    }

    #[test]
    fn each_voter_has_a_unique_campaign_rank() {
        let voters = [7, 3, 900];
        for term in 1..50 {
            let ranks: BTreeSet<_> = voters.map(|id| campaign_rank(id, term, &voters)).into();
            assert_eq!(ranks, [Some(0), Some(1), Some(2)].into());
        }
        let firsts = (1..50).filter(|term| campaign_rank(7, *term, &voters) == Some(0));
        assert!((5..45).contains(&firsts.count()), "the first is not always the same");
        assert_eq!(campaign_rank(8, 1, &voters), None, "a non-voter has no rank");
    }

    #[test]
    fn members_rarely_get_the_same_timeout() {
        let collisions = (1..200).filter(|term| timeout_ticks(7, 1, *term, 10) == timeout_ticks(7, 2, *term, 10));
        assert!(collisions.count() < 40);
    }
}
