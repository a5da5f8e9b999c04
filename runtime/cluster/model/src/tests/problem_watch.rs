//! Follows a test cluster's problems, so that every scenario also compares the tracker with the plain function.

use std::collections::BTreeMap;

use berth_wire::problems::{ProblemKind, Subject};

use crate::State;
use crate::problems::{Observations, Tracker, list};

#[derive(Default)]
pub(super) struct ProblemWatch {
    pub(super) tracker: Tracker,
    pub(super) observations: Observations,
    /// When each present problem was first seen.
    began: BTreeMap<(ProblemKind, Subject), i64>,
    /// The longest that a problem of each kind has lasted, in seconds.
    pub(super) durations: BTreeMap<ProblemKind, i64>,
}

impl ProblemWatch {
    pub(super) fn check(&mut self, state: &State, now_ms: u64) {
        let now = i64::try_from(now_ms / 1_000).unwrap();
        for ((kind, _), began) in &self.began {
            let longest = self.durations.entry(*kind).or_default();
            *longest = (now - began).max(*longest);
        }

        let before = self.tracker.list().clone();
        let has_changed = self.tracker.update(state, &self.observations, now);
        let expected = list(state, &self.observations, now);
        assert_eq!(*self.tracker.list(), expected);
        assert_eq!(has_changed, before != expected);
        assert!(self.tracker.next_change().is_none_or(|time| time > now));

        let mut began = BTreeMap::new();
        for problem in expected.problems {
            self.durations.entry(problem.kind).or_default();
            let key = (problem.kind, problem.subject);
            let time = self.began.get(&key).copied().unwrap_or(now);
            assert_eq!(began.insert(key, time), None, "a problem is listed twice");
        }
        self.began = began;
    }
}
