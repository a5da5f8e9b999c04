//! Simulates saving snapshots to disk and sending them to lagging members.

use crate::invariants::{CheckResult, Invariant, Violation, require};
use crate::plant::PlantedBug;
use crate::sim_fs::DiskError;
use crate::snapshots::encode_and_restore_store;
use crate::world::{SimEvent, World};
use berth_replica::{Input, Message, Role, SnapshotMeta};
use berth_store::{Kind, Store};

impl World {
    pub(crate) fn send_snapshot(&mut self, at: usize, message: Message, index: u64, store: &Store) -> CheckResult {
        let (from, to) = (self.members[at].id, message.to);
        let generation = self.members[at].generation;
        let position = (message.term, index);
        self.record_coverage("snapshots sent");
        self.trace.record(self.now, "send snapshot", &[from, to]);
        let transfer = self.network.simulate_snapshot_transfer(from, to);
        if transfer.arrival.is_none() {
            self.record_coverage("snapshot lost in transit");
        }
        let report_at = self.now + transfer.report.0;
        let sending = &mut self.members[at].snapshot_transfers;
        sending.retain(|_, until| *until > self.now);
        sending.insert(to, report_at);
        if sending.len() > 1 {
            self.record_coverage("two snapshots in transit at once");
        }
        let receiver = self.members.iter().position(|member| member.id == to);
        let hidden = self.are_entries_withheld_from(to);
        if let (Some(after), Some(receiver), false) = (transfer.arrival, receiver, hidden) {
            let mut store = encode_and_restore_store(store).map_err(|error| Violation {
                invariant: Invariant::State,
                detail: format!("a snapshot does not survive an encoding round trip: {error}"),
            })?;
            if self.is_bug_planted(PlantedBug::SnapshotAltered) {
                let _moved = store.apply(&Kind::Bump.into());
            }
            let (message, store) = (Box::new(message), Box::new(store));
            self.schedule(after, receiver, SimEvent::Snapshot { message, store });
        }
        if !self.is_bug_planted(PlantedBug::SnapshotReportLost) {
            let (after, delivered) = transfer.report;
            let sent = SimEvent::SnapshotSent {
                generation,
                to,
                delivered,
                position,
            };
            self.schedule(after, at, sent);
        }
        Ok(())
    }

    /// Takes the steps of a member that is short of disk space, as its disk fills up and as it recovers.
    pub(crate) fn reclaim_disk_space(&mut self, at: usize, generation: u64) -> CheckResult {
        if self.members[at].replica_for_generation(generation).is_none() {
            return Ok(());
        }
        if let Err(error) = self.members[at].disk.give_up_fallback() {
            return self.on_disk_error(at, &error);
        }
        self.step(at, Input::RequestSnapshot)
    }

    pub(crate) fn on_snapshot_written(
        &mut self,
        at: usize,
        generation: u64,
        meta: SnapshotMeta,
        store: Store,
        fails: bool,
    ) -> CheckResult {
        if self.members[at].replica_for_generation(generation).is_none() {
            return Ok(());
        }
        let index = meta.index;
        self.trace.record(
            self.now,
            "snapshot written",
            &[self.members[at].id, index, u64::from(fails)],
        );
        let member = &mut self.members[at];
        let saved = if fails {
            member.disk.drop_snapshot();
            Err(DiskError::NoSpace)
        } else {
            member.disk.save_snapshot()
        };
        match saved {
            Ok(()) => self.record_coverage("snapshots saved"),
            Err(DiskError::NoSpace) => {
                self.record_coverage("snapshots failed");
                return self.step(at, Input::SnapshotFailed { index });
            }
            Err(error) => return self.on_disk_error(at, &error),
        }
        let member = &mut self.members[at];
        if index > member.log.snapshot_index() {
            member.log.snapshot = Some((meta, store));
        }
        self.step(at, Input::SnapshotSaved { index })
    }

    /// Checks that a member that sent a snapshot still has all log entries after it on delivery. `position`
    /// is (the sender's term when sending, the snapshot's index).
    pub(crate) fn check_log_retained_after_snapshot(
        &self,
        at: usize,
        generation: u64,
        to: u64,
        position: (u64, u64),
    ) -> CheckResult {
        let (term, index) = position;
        let sender = &self.members[at];
        let Some(replica) = sender.replica.as_ref().filter(|_| sender.generation == generation) else {
            return Ok(());
        };
        if sender.snapshot_transfers.get(&to) != Some(&self.now) {
            // Skip the check: this member has since sent a newer snapshot to the same receiver.
            return Ok(());
        }
        let status = replica.status();
        let still_leader = status.role == Role::Leader && status.term == term && replica.membership().contains(to);
        let receiver = self.members.iter().find(|member| member.id == to);
        let (Some(first), Some(receiver), true) = (sender.log.entries.front(), receiver, still_leader) else {
            return Ok(());
        };
        // The receiver's log may already extend past the snapshot, in which case it needs only later entries.
        let has = index.max(receiver.log.last_index());
        require(first.index <= has + 1, Invariant::Outrun, || {
            format!(
                "member {to} has {has}, the log of member {} begins at {}",
                sender.id, first.index
            )
        })
    }
}
