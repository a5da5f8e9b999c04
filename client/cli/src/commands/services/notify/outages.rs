//! Probes the store, and tells a lost quorum from a store that this command does not reach.

use std::time::Duration;

use berth_sdk::EtcdClient;
use berth_services::registrations::check_quorum;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// Interval between quorum reads that probe the store.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long probes must fail before that is reported. Longer than a normal leader election.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Likewise for the quorum of a store that was unreachable, since a member that has just booted must find the others.
const RETURN_TIMEOUT: Duration = Duration::from_secs(30);

/// The store does not serve this command.
#[derive(Debug, Serialize)]
pub(super) struct Outage {
    /// The error of the last probe.
    pub(super) reason: String,
    /// Whether a member responds. Only then does the error say anything about the quorum.
    pub(super) is_reachable: bool,
}

/// Reports an outage once, and again if a store that was unreachable returns without its quorum.
#[derive(Debug)]
struct Tracker {
    last_success: Instant,
    last_unreachable: Option<Instant>,
    reported: Reported,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reported {
    Nothing,
    Unreachable,
    NoQuorum,
}

impl Tracker {
    fn after_success(now: Instant) -> Self {
        Self {
            last_success: now,
            last_unreachable: None,
            reported: Reported::Nothing,
        }
    }

    /// Takes a failed probe, and says whether to report it.
    fn record_failure(&mut self, is_reachable: bool, now: Instant) -> bool {
        if !is_reachable {
            self.last_unreachable = Some(now);
        }
        let is_returning = is_reachable && self.last_unreachable.is_some_and(|time| now < time + RETURN_TIMEOUT);
        let finding = if is_reachable {
            Reported::NoQuorum
        } else {
            Reported::Unreachable
        };

        let is_due = now >= self.last_success + OUTAGE_TIMEOUT && !is_returning && finding > self.reported;
        if is_due {
            self.reported = finding;
        }
        is_due
    }
}

/// Sends each outage until the channel closes. `key` is read to probe for quorum, and need not exist.
pub(super) async fn watch(store: EtcdClient, key: String, sender: mpsc::Sender<Outage>) {
    let store = store.with_limit(PROBE_TIMEOUT);
    let mut tracker = Tracker::after_success(Instant::now());
    while !sender.is_closed() {
        match check_quorum(&store, &key).await {
            Ok(()) => tracker = Tracker::after_success(Instant::now()),
            Err(error) => {
                // A member serves its version without a quorum.
                let is_reachable = store.version().await.is_ok();
                if tracker.record_failure(is_reachable, Instant::now()) {
                    let reason = error.chain();
                    drop(sender.send(Outage { reason, is_reachable }).await);
                }
            }
        }
        sleep(PROBE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_has_had_its_time_lacks_a_quorum() {
        // Each case has the seconds in which no member responds, and those of the notices.
        for (unreachable, expected) in [
            (0..0, &[(5, true)][..]),
            (0..60, &[(5, false)]),
            (0..20, &[(5, false), (49, true)]),
            (0..3, &[(32, true)]),
            (10..20, &[(5, true)]),
        ] {
            let start = Instant::now();
            let mut tracker = Tracker::after_success(start);
            let mut probes = Vec::from_iter((0..60).map(|second| (second, !unreachable.contains(&second))));
            probes.retain(|&(second, is_reachable)| {
                tracker.record_failure(is_reachable, start + Duration::from_secs(second))
            });
            assert_eq!(probes, expected, "{unreachable:?}");
        }
    }
}
