//! Automatic compaction of v3 history. Every member samples the current revision over time; only the leader
//! proposes compactions.

use crate::config::AutoCompaction;
use crate::handle::Handle;
use berth_mvcc::Keyspace;
use berth_store::{Caller, Kind, V3Command, V3Write};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The default retention, and the shorter one used once history exceeds half the quota.
const DEFAULT_RETENTION_MS: u64 = 3_600_000;
const SHORT_RETENTION_MS: u64 = 300_000;

/// Lower and upper limit for the interval between compaction checks. Within these limits, the interval is a
/// tenth of the retention period.
const CHECK_INTERVAL_RANGE_MS: (u64, u64) = (100, 10_000);

/// How many times per retention period the current revision is recorded, for finding the revision of a given age.
const SAMPLES_PER_RETENTION: u64 = 360;

/// Runs automatic compaction until the task is aborted.
pub(crate) async fn run_auto_compaction(handle: Handle, policy: AutoCompaction) {
    let mut compactor = Compactor::new(policy, handle.shared.limits.v3.quota_bytes);
    let interval = Duration::from_millis(
        (compactor.retention_ms() / 10).clamp(CHECK_INTERVAL_RANGE_MS.0, CHECK_INTERVAL_RANGE_MS.1),
    );

    loop {
        tokio::time::sleep(interval).await;
        compactor.quota = handle.shared.v3.quota();

        let due = {
            let published = handle.latest_state();
            let keyspace = published.view.v3();
            // Only the member that a container writes to knows of it, so that one compacts even as a follower.
            // The same goes for a member's own disk.
            let is_needed = handle.shared.v3.containers_need_space.load(Ordering::Relaxed)
                || handle.shared.v3.disk_needs_space.load(Ordering::Relaxed);
            let is_full = handle.shared.v3.is_out_of_space(keyspace) || is_needed;
            let due = compactor.revision_to_compact(handle.clock.now(), keyspace, is_full);
            if due.is_some() {
                handle.shared.v3.containers_need_space.store(false, Ordering::Relaxed);
            }
            due.filter(|_| is_needed || published.status.leader == published.status.id)
        };

        if let Some(revision) = due {
            tracing::debug!(revision, "compacting the history of v3");
            let command = V3Command {
                caller: Caller::Cluster,
                write: V3Write::Compact(revision),
            };
            // A failed compaction is retried at the next check.
            drop(handle.propose(Kind::V3(command)).await);
        }
    }
}

struct Compactor {
    policy: AutoCompaction,
    quota: u64,
    /// (time, revision) samples, oldest first.
    samples: VecDeque<(u64, i64)>,
    /// The keyspace revision at the last compaction check, if the store was out of space then.
    full_at_revision: Option<i64>,
}

impl Compactor {
    fn new(policy: AutoCompaction, quota: u64) -> Compactor {
        Compactor {
            policy,
            quota,
            samples: VecDeque::new(),
            full_at_revision: None,
        }
    }

    fn retention_ms(&self) -> u64 {
        match self.policy {
            AutoCompaction::Periodic(retention) => u64::try_from(retention.as_millis()).unwrap_or(u64::MAX),
            AutoCompaction::Adaptive | AutoCompaction::Revisions(_) | AutoCompaction::Never => DEFAULT_RETENTION_MS,
        }
    }

    /// Records the current revision if a sample is due, and keeps only one sample older than the retention period.
    fn record_sample(&mut self, now: u64, revision: i64) {
        let retention = self.retention_ms();
        let is_due = self
            .samples
            .back()
            .is_none_or(|(at, _)| now - at >= retention / SAMPLES_PER_RETENTION);
        if is_due {
            self.samples.push_back((now, revision));
        }
        while self.samples.get(1).is_some_and(|(at, _)| now - at >= retention) {
            self.samples.pop_front();
        }
    }

    /// The revision to compact at now, if any. `now` is monotonic time in milliseconds, and `is_full` says whether the
    /// store is out of space. Each call also records a sample, by which later calls know a revision's age.
    fn revision_to_compact(&mut self, now: u64, keyspace: &Keyspace, is_full: bool) -> Option<i64> {
        let revision = keyspace.revision();
        let retention = self.retention_ms();
        self.record_sample(now, revision);

        let revision_when_last_full = std::mem::replace(&mut self.full_at_revision, is_full.then_some(revision));
        let revision_at_age = |age| {
            self.samples
                .iter()
                .rfind(|(at, _)| now - at >= age)
                .map(|(_, then)| *then)
        };

        let history = keyspace.history_bytes();
        let target = match self.policy {
            AutoCompaction::Never => None,
            AutoCompaction::Revisions(count) => Some(revision.saturating_sub_unsigned(count)),
            AutoCompaction::Periodic(_) => revision_at_age(retention),
            AutoCompaction::Adaptive => {
                let by_age = revision_at_age(if history > self.quota / 2 {
                    SHORT_RETENTION_MS
                } else {
                    retention
                });
                // Compact history younger than the retention period only if the store is full and there is no
                // older history left.
                let is_last_resort = is_full && history > 0 && by_age <= Some(keyspace.compacted_revision());
                if is_last_resort {
                    revision_when_last_full
                } else {
                    by_age
                }
            }
        };

        // Never compact at revision 1, so that a store that does not use v3 gets no v3 log entry.
        target.filter(|target| *target > keyspace.compacted_revision().max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::{Compactor, DEFAULT_RETENTION_MS, SHORT_RETENTION_MS};
    use crate::config::AutoCompaction;
    use berth_etcd3::kv::{PutRequest, TxnRequest};
    use berth_mvcc::Keyspace;
    use std::time::Duration;

    /// Simulates two hours with one put every ten seconds, and returns the shortest history, in milliseconds,
    /// that any compaction left.
    fn min_retained_ms(policy: AutoCompaction, quota: u64) -> u64 {
        let (mut compactor, mut keyspace) = (Compactor::new(policy, quota), Keyspace::default());
        let put = TxnRequest::with_single_operation(PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        });
        let mut least = u64::MAX;
        for now in (0..2 * DEFAULT_RETENTION_MS).step_by(10_000) {
            keyspace.txn(&put).unwrap();
            if let Some(revision) = compactor.revision_to_compact(now, &keyspace, keyspace.bytes() > quota) {
                keyspace.compact(revision).unwrap();
                least = least.min((keyspace.revision() - revision).cast_unsigned() * 10_000);
            }
        }
        least
    }

    #[test]
    fn default_retention_shrinks_under_quota_pressure() {
        assert_eq!(min_retained_ms(AutoCompaction::Adaptive, 1 << 30), DEFAULT_RETENTION_MS);
        assert_eq!(min_retained_ms(AutoCompaction::Adaptive, 30_000), SHORT_RETENTION_MS);
        assert_eq!(min_retained_ms(AutoCompaction::Adaptive, 2_000), 10_000);
    }

    #[test]
    fn explicit_policy_ignores_quota_pressure() {
        assert_eq!(
            min_retained_ms(AutoCompaction::Periodic(Duration::from_secs(600)), 2_000),
            600_000
        );
        assert_eq!(min_retained_ms(AutoCompaction::Revisions(7), 2_000), 70_000);
        assert_eq!(min_retained_ms(AutoCompaction::Never, 2_000), u64::MAX);
    }

    #[test]
    fn unused_v3_keyspace_is_never_compacted() {
        let mut compactor = Compactor::new(AutoCompaction::Adaptive, 1);
        assert!((0..3).all(|hour| {
            compactor
                .revision_to_compact(hour * DEFAULT_RETENTION_MS, &Keyspace::default(), true)
                .is_none()
        }));
    }
}
