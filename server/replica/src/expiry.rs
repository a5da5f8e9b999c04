//! Cluster time: the replicated counter that leases run on, and when to propose that it moves.
//!
//! A leader carries the replicated value on with its own monotonic clock. A new leader starts from the value it has applied,
//! and adds the time for which it heard its predecessor after that. So an election lengthens a lease by its own duration, and
//! nothing can shorten one. While nobody can renew a lease, no time passes.

use crate::input::Millis;

/// The ticks since the last applied command in which a follower had a leader. Ticks, since a follower's clock may leap.
#[derive(Default)]
pub(crate) struct TicksWithLeader {
    confirmed: u64,
    /// Those since the leader's last message.
    unconfirmed: u64,
}

impl TicksWithLeader {
    pub(crate) fn tick(&mut self) {
        self.unconfirmed += 1;
    }

    /// A leader spoke. A silence of `election_ticks` or more was a time without one.
    pub(crate) fn on_leader_message(&mut self, election_ticks: u64) {
        let unconfirmed = std::mem::take(&mut self.unconfirmed);
        if unconfirmed < election_ticks {
            self.confirmed += unconfirmed;
        }
    }

    /// The time that has passed for certain: the first tick may have followed the command at once.
    pub(crate) fn millis(&self, tick_ms: Millis) -> Millis {
        self.confirmed.saturating_sub(1) * tick_ms
    }
}

#[derive(Default)]
pub(crate) struct ClusterClock {
    /// While this member leads: cluster time at an instant of its own clock.
    anchor: Option<(u64, Millis)>,
    /// Since then no time passes.
    paused_at: Option<Millis>,
    /// Index and term of a proposed expiry that is not applied yet.
    proposed: bool,
}

impl ClusterClock {
    /// This member does not lead (any more).
    pub(crate) fn stop(&mut self) {
        *self = ClusterClock {
            paused_at: self.paused_at,
            ..ClusterClock::default()
        };
    }

    /// This member leads from now on, and `passed` milliseconds have gone by since its state said `replicated`.
    pub(crate) fn start(&mut self, replicated: u64, elapsed: Millis, now: Millis) {
        if elapsed > 0 && self.paused_at.is_none() {
            self.anchor = Some((replicated + elapsed, now));
        }
    }

    /// Lets no time pass from now on, or again some.
    pub(crate) fn set_paused(&mut self, paused: bool, now: Millis) {
        if paused {
            self.paused_at.get_or_insert(now);
        } else if let Some(since) = self.paused_at.take()
            && let Some((_, anchored)) = &mut self.anchor
        {
            *anchored += now.saturating_sub(since);
        }
    }

    /// Cluster time where it stands still, for a leader whose state says `replicated`.
    pub(crate) fn paused_time(&self, replicated: u64) -> Option<u64> {
        let held = self.paused_at?;
        let anchored = self.anchor.map(|(base, since)| base + held.saturating_sub(since));
        Some(anchored.map_or(replicated, |at| at.max(replicated)))
    }

    /// Cluster time now, for a leader whose state says `replicated`.
    pub(crate) fn now(&mut self, replicated: u64, now: Millis) -> u64 {
        let now = self.paused_at.unwrap_or(now);
        let (base, since) = *self.anchor.get_or_insert((replicated, now));
        let elapsed = base.saturating_add(now.saturating_sub(since));
        if elapsed < replicated {
            // Entries of an earlier leader were applied since: time goes on from theirs.
            self.anchor = Some((replicated, now));
            return replicated;
        }
        elapsed
    }

    /// Whether to propose an expiry now: some key is due and no proposal for it is under way. It counts as proposed then.
    pub(crate) fn start_expiry(
        &mut self,
        deadline: Option<u64>,
        replicated: u64,
        now: Millis,
    ) -> Option<u64> {
        let deadline = deadline.filter(|_| self.paused_at.is_none())?;
        let cluster = self.now(replicated, now);
        if self.proposed || deadline >= cluster {
            return None;
        }
        self.proposed = true;
        Some(cluster)
    }

    /// The proposed expiry was applied, or refused.
    pub(crate) fn finish_expiry(&mut self) {
        self.proposed = false;
    }
}

#[cfg(test)]
mod tests {
    use super::ClusterClock;

    #[test]
    fn advances_from_the_replicated_value_with_the_local_clock() {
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
        assert_eq!(
            (clock.now(5_000, 10_100), clock.paused_time(5_000)),
            (6_100, None)
        );
        // Another one led meanwhile.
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
