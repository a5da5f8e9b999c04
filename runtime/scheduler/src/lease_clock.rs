//! Until when a host may run the containers that must never run twice.
//!
//! Another host starts such a container only when this host has removed its instance, or has lost its lease. So an instance may run while the
//! lease is certain to last, if the state has had the container here since the lease was last in doubt.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::documents::Request;
use crate::reconcile::{Agent, may_run};
use crate::state::State;

/// The label that asks for it, with the value `true`.
pub const SINGLE_LABEL: &str = "berth.single";

/// How long before the earliest end of the lease an instance is killed: clocks differ in their speed, and a kill takes time.
const FENCING_MARGIN: Duration = Duration::from_secs(1);

impl Request {
    /// Whether two copies of the container must never run at once.
    #[must_use]
    pub fn is_single(&self) -> bool {
        self.create["Labels"][SINGLE_LABEL] == "true"
    }
}

/// A write to the host's lease that is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseWrite {
    sent_at: Duration,
    /// It has to reach the host's own state, which a mere refresh does not.
    pub is_visible: bool,
}

/// What a process knows of its lease. All times are those of one clock of its host that never stands still.
#[derive(Debug, Default)]
pub struct LeaseClock {
    /// The lease is certain to last until then.
    valid_until: Duration,
    /// The index of the write since which it has lasted; none once the state has reached that.
    awaited_index: Option<u64>,
    /// The containers that the state has had here since, with their generations.
    held: BTreeSet<(String, u64)>,
}

impl LeaseClock {
    fn observe(&mut self, state: &State) {
        self.awaited_index = self.awaited_index.filter(|index| state.index < *index);
    }

    /// The host is about to take or renew its lease.
    pub fn start_write(&mut self, state: &State, now: Duration) -> LeaseWrite {
        self.observe(state);
        LeaseWrite {
            sent_at: now,
            is_visible: now >= self.valid_until || self.awaited_index.is_some(),
        }
    }

    /// The store has applied that write at `index`, for at least the time `lease`.
    pub fn confirm(&mut self, write: LeaseWrite, lease: Duration, index: u64, now: Duration) {
        if now >= self.valid_until {
            // The lease may have ended meanwhile, and a late write may have brought it back.
            if !write.is_visible {
                return;
            }
            self.awaited_index = Some(index);
            self.held.clear();
        }
        // A restored backup takes the index back.
        self.awaited_index = self.awaited_index.map(|awaited| awaited.min(index));
        self.valid_until = self
            .valid_until
            .max(write.sent_at + lease.saturating_sub(FENCING_MARGIN));
    }

    /// The store does not have the lease.
    pub fn mark_lost(&mut self) {
        self.valid_until = Duration::ZERO;
    }

    /// Whether the lease is certain to last now, and the state has everything that happened before it was last in doubt.
    pub fn is_guaranteed_valid(&mut self, state: &State, now: Duration) -> bool {
        self.observe(state);
        self.awaited_index.is_none() && now < self.valid_until
    }

    /// When an instance has to have been killed, as far as is known now; zero if it may not start. An earlier result stays valid.
    pub fn deadline(&mut self, state: &State, agent: Agent<'_>, id: &str, generation: u64) -> Duration {
        self.observe(state);
        let instance = (id.to_owned(), generation);
        // One that is handed over has its time to stop: the next host waits for that.
        if self.held.contains(&instance)
            || self.awaited_index.is_none() && may_run(state, agent, id, generation)
        {
            self.held.insert(instance);
            return self.valid_until;
        }
        Duration::ZERO
    }

    /// A planned move has stopped a container: it starts here again only if it is placed back.
    pub fn release(&mut self, id: &str) {
        self.retain(|held| held != id);
    }

    /// Forgets the containers that the host does not have any more.
    pub fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.held.retain(|(id, _)| exists(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys;

    const LEASE: Duration = Duration::from_secs(9);
    const AGENT: Agent<'_> = Agent {
        host: "a",
        lease: "word",
    };

    fn placement(state: &mut State, host: &str, index: u64) {
        let placement = format!(r#"{{"host":"{host}","generation":1}}"#);
        state.apply(&keys::container("c", "place"), Some(&placement), index);
    }

    #[test]
    fn instance_runs_under_valid_lease_and_waits_for_state_after_possible_expiry() {
        let at = Duration::from_secs;
        let (mut state, mut lease_clock) = (State::default(), LeaseClock::default());
        let host = serde_json::to_string(&berth_wire::cluster::HostDocument::default()).expect("a document");
        state.apply(&keys::of("hosts", "a"), Some(&host), 1);
        placement(&mut state, "a", 2);
        let mut renew = |state: &State, sent, confirmed, index| {
            let write = lease_clock.start_write(state, at(sent));
            lease_clock.confirm(write, LEASE, index, at(confirmed));
            (
                write.is_visible,
                lease_clock.deadline(state, AGENT, "c", 1).as_secs(),
            )
        };
        assert_eq!(renew(&state, 100, 101, 3), (true, 0), "the state is behind");
        state.apply(&keys::of("leases", "a"), Some("word"), 3);
        assert_eq!(
            renew(&state, 103, 105, 4),
            (false, 111),
            "it counts from the question"
        );
        assert_eq!(
            renew(&state, 110, 112, 5),
            (false, 111),
            "a late response proves nothing"
        );
        assert_eq!(
            renew(&state, 113, 113, 9),
            (true, 0),
            "it may have moved meanwhile"
        );
        placement(&mut state, "b", 9);
        assert_eq!(renew(&state, 116, 116, 10), (false, 0), "it has moved");
        placement(&mut state, "a", 11);
        assert_eq!(renew(&state, 119, 119, 12), (false, 127));
        placement(&mut state, "b", 13);
        assert_eq!(renew(&state, 122, 122, 14), (false, 130), "it is handed over");
    }

    #[test]
    fn lease_is_guaranteed_from_state_catch_up_until_earliest_expiry() {
        let at = Duration::from_secs;
        let (mut state, mut lease_clock) = (State::default(), LeaseClock::default());
        assert!(!lease_clock.is_guaranteed_valid(&state, at(100)));
        let write = lease_clock.start_write(&state, at(100));
        lease_clock.confirm(write, LEASE, 3, at(100));
        placement(&mut state, "a", 2);
        assert!(!lease_clock.is_guaranteed_valid(&state, at(101)));
        placement(&mut state, "b", 3);
        assert!(lease_clock.is_guaranteed_valid(&state, at(107)));
        assert!(!lease_clock.is_guaranteed_valid(&state, at(108)));
    }
}
