//! How often a host pings each peer. The intervals grow in a large cluster, so that a host sends about 25 pings a
//! second at most while all peers reply. There the two hosts of a pair also share their pings, which halves that.
//!
//! Once too many hosts run endpoints for all to watch all closely, each watches only the next, and raises an alarm.

use std::time::Duration;

/// A ping without a reply for this long is a miss, and is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// With up to this many peers, no interval grows.
pub(super) const MAX_PEERS_AT_FULL_PACE: usize = 20;
/// A host that runs an endpoint gets a ping this often, from all peers or else from its watcher.
const MAX_WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// Into how many groups a large cluster divides its full-size pings.
const CHECK_PHASES: u8 = 20;
/// A ping that follows the peer's last one sooner is a retry, so the reply to that one may have been lost.
pub(super) const MIN_REGULAR_GAP: Duration = Duration::from_secs(2);
/// How much longer than the interval a host waits for the peer's next ping. The peer is then first, and stays so.
const SHARING_SLACK: Duration = Duration::from_secs(1);

/// The times between pings to one peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    /// If it is watched. A dead host is then noticed before it loses its lease.
    watched: Duration,
    /// If it is not. After 10 s of silence, WireGuard would send a keepalive instead.
    unwatched: Duration,
    /// If it has no lease and has long been silent.
    pub(super) lost: Duration,
    /// Between full-size pings, each of which comes with a small one.
    check: Duration,
    /// Whether the host watches only one peer, instead of all that run an endpoint.
    pub(super) watches_one: bool,
    /// Whether the peers' pings can stand in for the host's own. It must then look for them at each retry interval.
    pub(super) is_large: bool,
}

impl Pace {
    /// `busy` of the `peers` run an endpoint.
    pub(super) fn new(peers: usize, busy: usize) -> Self {
        let seconds = Duration::from_secs;
        let scale = |interval: Duration, count: usize| {
            let percent = (100 * count / MAX_PEERS_AT_FULL_PACE).max(100);
            u32::try_from(percent).map_or(interval, |percent| interval * percent / 100)
        };
        let watched = scale(seconds(1), busy);
        let unwatched = scale(seconds(5), peers);
        let watches_one = watched > MAX_WATCH_INTERVAL;
        Self {
            watched: watched.min(MAX_WATCH_INTERVAL),
            unwatched: unwatched.min(seconds(9)),
            lost: scale(RETRY_INTERVAL, peers),
            // A host whose own link has shrunk still learns that soon, from one of its many peers.
            check: scale(unwatched, peers),
            watches_one,
            is_large: peers > MAX_PEERS_AT_FULL_PACE,
        }
    }

    /// When the next full-size ping to a peer is due. In a large cluster each peer has its own part of the interval, so
    /// that some check is always near.
    pub(super) fn next_check(&self, peer: u8, now: Duration) -> Duration {
        if !self.is_large {
            return now + self.check;
        }
        let phase = self.check * u32::from(peer % CHECK_PHASES) / u32::from(CHECK_PHASES);
        // A check that rounding has brought forward must not be repeated.
        let rounds = (now + RETRY_INTERVAL + self.check - phase).as_millis() / self.check.as_millis();
        phase + self.check * u32::try_from(rounds).unwrap_or(u32::MAX)
    }

    /// When to ping a peer that has replied to the last ping. `heard_at` is the time of its own last regular one.
    pub(super) fn next_ping(&self, is_watched: bool, sent_at: Duration, heard_at: Option<Duration>) -> Duration {
        if is_watched {
            return sent_at + self.watched;
        }

        let stand_in = heard_at.filter(|heard_at| *heard_at > sent_at && self.is_large);
        stand_in.map_or(sent_at, |heard_at| heard_at + SHARING_SLACK) + self.unwatched
    }
}
