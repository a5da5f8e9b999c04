//! Chooses the problems of the backups to report. Their notices have fields that the list of problems lacks.

use std::collections::BTreeMap;

use berth_wire::backups::report::{Problem, ProblemKind};
use berth_wire::maps::CollectMap as _;

/// A problem is reported in this poll that shows it, since a new volume lacks its record for a moment.
const CONFIRMING_POLLS: u64 = 2;

/// In how many consecutive polls each problem has appeared, by its text.
#[derive(Debug, Default)]
pub(super) struct BackupTracker(BTreeMap<String, u64>);

impl BackupTracker {
    /// Returns the problems to report now. An outdated report says nothing, and the quorum has its own notice.
    pub(super) fn update(&mut self, mut problems: Vec<Problem>) -> Vec<Problem> {
        if problems.iter().any(|one| one.kind == ProblemKind::NoQuorum) {
            return Vec::new();
        }
        let count = |one: &Problem| (one.text.clone(), self.0.get(&one.text).map_or(1, |polls| polls + 1));
        self.0 = problems.iter().map(count).collect_map();
        problems.retain(|one| one.kind != ProblemKind::Unset && self.0[&one.text] == CONFIRMING_POLLS);
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_problem_is_reported_once_each_time() {
        use ProblemKind::{Failed, NoQuorum, Overdue, Unknown, Unset};
        let mut tracker = BackupTracker::default();
        let polls = [
            Unset, Unset, Unknown, Failed, Failed, NoQuorum, Failed, Failed, Overdue, Overdue, Failed, Failed,
        ];
        let reported = polls.into_iter().enumerate().flat_map(|(poll, kind)| {
            tracker.update(vec![Problem {
                kind,
                text: format!("{kind:?}"),
                cause: poll.to_string(),
            }])
        });
        assert_eq!(
            Vec::from_iter(reported.map(|one| one.message())),
            ["Failed: 4", "Overdue: 9", "Failed: 11"]
        );
    }
}
