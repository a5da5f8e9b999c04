//! Cluster time, the replicated clock that drives TTL expiry, and when to propose advancing it.
//!
//! The leader extrapolates the replicated value with its monotonic clock. A new leader starts from the last
//! applied value and adds the time for which it kept hearing from the previous leader. So an election extends
//! a lease by the election's duration, and nothing can shorten a lease. The clock is paused while renewals
//! are impossible, and skips a stall of the leader that is as long as an election timeout. After any stall, the
//! renewals that have queued up go first.
//!
//! Only log entries carry cluster time across a restart. So while a key has a TTL, a quiet leader writes some.

use crate::input::Millis;

/// A quiet leader records cluster time this many times until the next deadline, within the limits below. A crash gives
/// every key at most one such interval back.
const RECORDS_PER_TTL: u64 = 10;
/// Keys that are renewed every few seconds cause no further writes.
const MIN_RECORD_INTERVAL_MS: Millis = 5_000;
const MAX_RECORD_INTERVAL_MS: Millis = 60_000;

/// Measures how long a follower has kept hearing from a leader since the last applied command. Counts Raft
/// ticks rather than time, because a follower's clock may jump.
#[derive(Default)]
pub(crate) struct TicksWithLeader {
    confirmed: u64,
    /// Ticks since the leader's last message.
    unconfirmed: u64,
}

impl TicksWithLeader {
    pub(crate) fn tick(&mut self) {
        self.unconfirmed += 1;
    }

    /// Called for each message from the leader. Counts the ticks since the previous one as time with a
    /// leader, unless they reach the election timeout (`election_ticks`).
    pub(crate) fn on_leader_message(&mut self, election_ticks: u64) {
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        if unconfirmed < election_ticks {
            self.confirmed += unconfirmed;
        }
    }

    /// A lower bound on the milliseconds since the last applied command. The first tick is not counted, as it
    /// may have come right after that command.
    pub(crate) fn min_elapsed_ms(&self, tick_ms: Millis) -> Millis {
        self.confirmed.saturating_sub(1) * tick_ms
    }
}

#[derive(Default)]
pub(crate) struct ClusterClock {
    /// The reference point from which the leader extrapolates cluster time: a cluster time and the local time
    /// at that moment.
    anchor: Option<(u64, Millis)>,
    /// The local time at which the clock was paused.
    paused_at: Option<Millis>,
    /// Whether a command that records the time and expires overdue keys has been proposed but not yet applied.
    proposed: bool,
    /// Whether to record the time without waiting for the interval.
    pub(crate) is_record_requested: bool,
    /// After a stall, the local time until which no key expires.
    grace_until: Option<Millis>,
    /// Whether that grace is holding back an expiry that is due.
    is_expiry_deferred: bool,
}

impl ClusterClock {
    /// Resets the clock when this member is not, or is no longer, the leader.
    pub(crate) fn stop(&mut self) {
        *self = ClusterClock {
            paused_at: self.paused_at,
            ..ClusterClock::default()
        };
    }

    /// Starts the cluster clock when this member becomes leader, at the last applied cluster time
    /// (`replicated`) plus the `elapsed` milliseconds since then.
    pub(crate) fn start(&mut self, replicated: u64, elapsed: Millis, now: Millis) {
        if elapsed > 0 && self.paused_at.is_none() {
            self.anchor = Some((replicated + elapsed, now));
        }
    }

    /// Pauses or resumes cluster time. No keys expire while it is paused.
    pub(crate) fn set_paused(&mut self, paused: bool, now: Millis) {
        if paused {
            self.paused_at.get_or_insert(now);
        } else if let Some(since) = self.paused_at.take() {
            self.skip(now.saturating_sub(since));
        }
    }

    /// Leaves the last `duration` of local time out of cluster time. A pause leaves it out anyway.
    pub(crate) fn skip(&mut self, duration: Millis) {
        if self.paused_at.is_none()
            && let Some((_, anchored)) = &mut self.anchor
        {
            *anchored += duration;
        }
    }

    /// Returns the cluster time at which the clock is paused, or `None` if it is running. `replicated` is the
    /// cluster time of the last applied entry.
    pub(crate) fn paused_time(&self, replicated: u64) -> Option<u64> {
        let held = self.paused_at?;
        let anchored = self.anchor.map(|(base, since)| base + held.saturating_sub(since));
        Some(anchored.map_or(replicated, |at| at.max(replicated)))
    }

    /// Returns the current cluster time on the leader; `replicated` is the cluster time of the last applied entry.
    pub(crate) fn now(&mut self, replicated: u64, now: Millis) -> u64 {
        let now = self.paused_at.unwrap_or(now);
        let (base, since) = *self.anchor.get_or_insert((replicated, now));
        let elapsed = base.saturating_add(now.saturating_sub(since));
        if elapsed < replicated {
            // Entries from a previous leader were applied in the meantime: continue from their time.
            self.anchor = Some((replicated, now));
            return replicated;
        }
        elapsed
    }

    /// Puts off the next expiry, unless that is put off already: keys must also expire on a disk whose every sync
    /// stalls.
    pub(crate) fn grant_grace(&mut self, until: Millis) {
        if !self.is_expiry_deferred {
            self.grace_until = Some(until);
        }
    }

    /// Whether a key with this deadline is due to expire.
    pub(crate) fn is_past(&mut self, deadline: Option<u64>, replicated: u64, now: Millis) -> bool {
        self.paused_at.is_none() && deadline.is_some_and(|deadline| deadline < self.now(replicated, now))
    }

    /// Whether a restart would give a key with this deadline too much time back.
    fn needs_record(&mut self, deadline: Option<u64>, replicated: u64, now: Millis) -> bool {
        let is_requested = std::mem::take(&mut self.is_record_requested);
        let Some(deadline) = deadline.filter(|_| self.paused_at.is_none()) else {
            return false;
        };

        let interval = deadline.saturating_sub(replicated) / RECORDS_PER_TTL;
        let interval = interval.clamp(MIN_RECORD_INTERVAL_MS, MAX_RECORD_INTERVAL_MS);
        is_requested || self.now(replicated, now) >= replicated.saturating_add(interval)
    }

    /// Returns the cluster time to propose, and notes that this proposal is in flight. `None` if no key is past its
    /// deadline and the time needs no record, if such a proposal is already in flight, or if a grace lasts.
    pub(crate) fn start_expiry(&mut self, deadline: Option<u64>, replicated: u64, now: Millis) -> Option<u64> {
        let is_past = self.is_past(deadline, replicated, now);
        self.is_expiry_deferred = is_past && !self.proposed && self.grace_until.is_some_and(|until| now < until);
        let is_due = is_past || self.needs_record(deadline, replicated, now);
        if !is_due || self.proposed || self.is_expiry_deferred {
            return None;
        }

        self.proposed = true;
        Some(self.now(replicated, now))
    }

    /// Allows the next key expiry proposal. Called once the previous one has been applied or rejected.
    pub(crate) fn finish_expiry(&mut self) {
        self.proposed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterClock;

    #[test]
    fn a_stall_puts_off_an_expiry_only_once() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.start_expiry(Some(500), 0, 0), None);

        clock.grant_grace(1_200);
        assert_eq!(clock.start_expiry(Some(500), 0, 1_000), None);
        clock.grant_grace(2_200);
        assert_eq!(clock.start_expiry(Some(500), 0, 2_000), Some(2_000));
    }

    #[test]
    fn a_quiet_leader_records_the_time_while_a_key_has_a_ttl() {
        const DAY_MS: u64 = 86_400_000;
        for (case, deadline, first_record) in [
            ("no TTL", None, None),
            ("a short TTL", Some(30_000), Some(5_000)),
            ("a longer one", Some(100_000), Some(10_000)),
            ("a day", Some(DAY_MS), Some(60_000)),
        ] {
            let mut clock = ClusterClock::default();
            let mut ticks = (0..100_000).step_by(100);
            assert_eq!(
                ticks.find_map(|now| clock.start_expiry(deadline, 0, now)),
                first_record,
                "{case}"
            );
        }
    }

    #[test]
    fn a_requested_record_respects_a_pause_and_a_grace() {
        type Prepare = fn(&mut ClusterClock);
        let cases: [(&str, u64, Prepare, Option<u64>); 3] = [
            ("running", 9_000, |_| {}, Some(1_000)),
            ("paused", 9_000, |clock| clock.set_paused(true, 500), None),
            ("overdue in a grace", 500, |clock| clock.grant_grace(1_200), None),
        ];
        for (case, deadline, prepare, recorded) in cases {
            let mut clock = ClusterClock::default();
            clock.now(0, 0);
            prepare(&mut clock);

            clock.is_record_requested = true;
            assert_eq!(clock.start_expiry(Some(deadline), 0, 1_000), recorded, "{case}");
        }
    }

    #[test]
    fn cluster_time_advances_with_the_local_clock() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.now(5_000, 100), 5_000);
        assert_eq!(clock.now(5_000, 350), 5_250);
        assert_eq!(clock.now(5_250, 360), 5_260);
        assert_eq!(clock.now(9_000, 400), 9_000);
        assert_eq!(clock.now(9_000, 401), 9_001);
    }

    #[test]
    fn time_between_leadership_terms_is_not_counted() {
        let mut clock = ClusterClock::default();
        clock.now(0, 0);
        clock.stop();
        assert_eq!(clock.now(10, 1_000_000), 10);
    }

    #[test]
    fn paused_time_is_not_counted_across_leader_changes() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.now(5_000, 100), 5_000);
        clock.set_paused(true, 1_100);
        clock.set_paused(true, 1_200);
        assert_eq!(
            (clock.now(5_000, 9_000), clock.paused_time(5_000)),
            (6_000, Some(6_000))
        );
        assert_eq!(clock.start_expiry(Some(10), 5_000, 9_000), None);
        clock.set_paused(false, 10_000);
        assert_eq!((clock.now(5_000, 10_100), clock.paused_time(5_000)), (6_100, None));
        // Lose leadership while paused, then regain it after another leader has advanced the cluster time.
        clock.set_paused(true, 20_000);
        clock.stop();
        assert_eq!(
            (clock.paused_time(50_000), clock.now(50_000, 30_000)),
            (Some(50_000), 50_000)
        );
        clock.set_paused(false, 40_000);
        assert_eq!(clock.now(50_000, 40_007), 50_007);
    }

    #[test]
    fn one_expiry_at_a_time_and_only_when_due() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.start_expiry(None, 0, 0), None);
        assert_eq!(clock.start_expiry(Some(10), 0, 10), None);
        clock.stop();
        assert_eq!(clock.start_expiry(Some(10), 0, 0), None);
        assert_eq!(clock.start_expiry(Some(10), 0, 11), Some(11));
        assert_eq!(clock.start_expiry(Some(10), 0, 12), None);
        clock.finish_expiry();
        assert_eq!(clock.start_expiry(Some(10), 0, 13), Some(13));
    }
}
