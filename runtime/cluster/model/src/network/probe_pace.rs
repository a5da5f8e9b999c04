//! How often a host pings each peer. The intervals grow in a large cluster, so that a host sends about 25 pings a
//! second at most while all peers reply.

use std::time::Duration;

/// A ping without a reply for this long is a miss, and is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// With up to this many peers, no interval grows.
pub(super) const MAX_PEERS_AT_FULL_PACE: usize = 20;

/// The times between pings to one peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    /// If it runs an endpoint. A dead host is still noticed before it loses its lease.
    pub(super) endpoint: Duration,
    /// If it runs none. After 10 s of silence, WireGuard would send a keepalive instead.
    pub(super) idle: Duration,
    /// If it has no lease and has long been silent.
    pub(super) lost: Duration,
    /// Between full-size pings, each of which comes with a small one.
    pub(super) check: Duration,
}

impl Pace {
    /// `busy` of the `peers` run an endpoint.
    pub(super) fn new(peers: usize, busy: usize) -> Self {
        let seconds = Duration::from_secs;
        let scale = |interval: Duration, count: usize| {
            let percent = (100 * count / MAX_PEERS_AT_FULL_PACE).max(100);
            u32::try_from(percent).map_or(interval, |percent| interval * percent / 100)
        };
        let check = scale(seconds(5), peers);
        Self {
            endpoint: scale(seconds(1), busy).min(seconds(5)),
            idle: check.min(seconds(9)),
            lost: scale(RETRY_INTERVAL, peers),
            check,
        }
    }
}
