//! The documents of a stack's releases, and the rules that need nothing but their order.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::releases::ReleaseOutcome;
use serde::{Deserialize, Serialize};

use super::documents::{Deployment, Revision};

/// A service as one or more releases have it. It holds its revision, since the scheduler deletes unused ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasedService {
    /// Its spec.
    pub deployment: Deployment,
    /// What its tasks ran.
    pub revision: Revision,
    /// Whether they had all exited with 0, like a script.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_finished: bool,
}

/// One deploy or rollback of a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// Counts from 1.
    pub number: u64,
    /// When it began, in Unix nanoseconds.
    pub time: i64,
    /// Who made it; empty if that is unknown.
    pub who: String,
    /// The git commit that its client has reported; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub commit: String,
    /// The services that return by themselves if their update leaves no replica, while that update may still do so.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub returning: BTreeSet<String>,
    /// How it has ended.
    pub outcome: ReleaseOutcome,
    /// The target of a rollback.
    pub restores: Option<u64>,
    /// The release that first deployed these specs, which is this one unless it is a rollback.
    pub origin: u64,
    /// The ID of each [`ReleasedService`] at its end, by the service's name. Empty if they are not recorded.
    pub services: BTreeMap<String, String>,
    /// The names of those whose update, or only run, had failed or not ended then.
    pub unsettled: BTreeSet<String>,
    /// The one-time jobs in `services` that ran before a rollback, and were not deployed since. Each has the
    /// `ID-GENERATION` of the service that had its name instead, or nothing.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub earlier_jobs: BTreeMap<String, String>,
}

impl Release {
    /// Whether a rollback may choose it by itself.
    pub(crate) fn is_good(&self) -> bool {
        matches!(self.outcome, ReleaseOutcome::Succeeded | ReleaseOutcome::Found) && !self.services.is_empty()
    }
}

/// The releases of one stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Oldest first.
    pub releases: Vec<Release>,
}

impl History {
    pub(crate) fn get(&self, number: u64) -> Option<&Release> {
        self.releases.iter().find(|release| release.number == number)
    }

    pub(crate) fn last_good(&self) -> Option<&Release> {
        self.releases.iter().rfind(|release| release.is_good())
    }

    /// One step back from `release`. That skips what a rollback has left behind.
    pub(crate) fn good_before(&self, release: &Release) -> Option<&Release> {
        self.releases
            .iter()
            .rfind(|other| other.is_good() && other.number < release.origin)
    }

    /// The target of the last release, if that is a rollback which has not arrived there.
    pub(crate) fn pending_target(&self) -> Option<u64> {
        self.releases.last().filter(|last| !last.is_good())?.restores
    }

    /// Numbers and appends a release.
    pub(crate) fn push(&mut self, release: Release) -> u64 {
        let number = self.releases.last().map_or(1, |last| last.number + 1);
        let target = release.restores.and_then(|target| self.get(target));
        let origin = target.map_or(number, |target| target.origin);
        let commit = target.map_or(&release.commit, |target| &target.commit).clone();
        self.releases.push(Release {
            number,
            origin,
            commit,
            ..release
        });
        number
    }

    /// Drops the oldest releases beyond `count`, but neither the last nor one that the next rollback may choose.
    pub(crate) fn trim(&mut self, count: usize) {
        let good = self.last_good();
        let kept = [self.releases.last(), good, good.and_then(|good| self.good_before(good))];
        let kept: Vec<u64> = kept
            .into_iter()
            .flatten()
            .map(|one| one.number)
            .chain(self.pending_target())
            .collect();
        let mut surplus = self.releases.len().saturating_sub(count);
        self.releases.retain(|release| {
            let is_dropped = surplus > 0 && !kept.contains(&release.number);
            surplus -= usize::from(is_dropped);
            !is_dropped
        });
    }
}
