//! Snapshots: taken, sent and installed, and the part of the log that they make unneeded.

use super::Replica;
use crate::compaction::LogIn;
use crate::effect::{Effect, SnapshotMark};
use crate::error::ReplyError;
use crate::expiry::LedTicks;
use crate::ready::snapshot_index;
use berth_store::Store;
use raft::Storage as _;
use raft::eraftpb::{Message, MessageType};

impl Replica {
    /// The bytes of all entries that were applied since the start.
    pub fn applied_bytes(&self) -> u64 {
        self.snapshots.total_bytes
    }

    /// The part of them that came while the present snapshot is being written. The log cannot shrink meanwhile.
    pub fn snapshot_backlog(&self) -> u64 {
        self.snapshots.backlog()
    }

    pub(super) fn snapshot(&mut self, message: Message, store: Box<Store>) {
        let refusal = self.consensus.check(&message).err();
        if refusal.is_some() || message.get_msg_type() != MessageType::MsgSnapshot {
            tracing::debug!(from = message.from, ?refusal, "snapshot dropped");
            self.refused(message.from, refusal);
        } else {
            self.heard(&message);
            self.consensus.step_snapshot(message, store);
        }
    }

    pub(super) fn send(&mut self, message: Message) {
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return self.effects.push(Effect::Send(message));
        }
        let index = snapshot_index(&message);
        match self
            .consensus
            .log()
            .latest_snapshot()
            .filter(|(mark, _)| mark.index == index)
        {
            Some((_, store)) => {
                let store = Box::new(store.clone());
                self.effects.push(Effect::SendSnapshot {
                    message,
                    index,
                    store,
                });
            }
            None => self.consensus.report_snapshot(message.to, index, false),
        }
    }

    /// The state jumps to a received snapshot, which is durable by now.
    pub(super) fn install(&mut self, mark: &SnapshotMark, store: Store) {
        if mark.index <= self.applied {
            return;
        }
        let seen = self.store.index();
        self.level = self.level.max(mark.level).max(store.level());
        self.store = store;
        self.led_ticks = LedTicks::default();
        self.applied = mark.index;
        self.consensus.applied(mark.index);
        self.snapshots.jump(mark.index);
        self.effects.push(Effect::Compact { through: mark.index });
        self.watches.jump(seen, &self.store, &mut self.effects);
        for id in self.pending.jump(mark.index) {
            self.reply(id, Err(ReplyError::Unknown));
        }
        self.jump_changes(mark.index);
        self.serve_reads();
    }

    pub(super) fn snapshot_saved(&mut self, index: u64) {
        if !self.snapshots.finish(index) {
            return;
        }
        let limits = &self.config.limits;
        let through = self.consensus.compactable(index, limits, |id| self.hears(id));
        if through > 0 {
            self.consensus.log_mut().compact(through);
            self.effects.push(Effect::Compact { through });
        }
    }

    /// Hands out a snapshot to write when one is due, and another to send when a member lags too far behind.
    pub(super) fn take_snapshots(&mut self) {
        if self.roster().is_empty() {
            // A member that joins has nothing yet that a snapshot could start from.
            return;
        }
        let mut log_in = LogIn::Memory;
        if self.consensus.is_only_member() {
            // Only a member that joins could ask for older entries, and it gets a snapshot instead.
            let unneeded = self.applied.saturating_sub(self.config.limits.catch_up_entries);
            self.consensus.log_mut().compact(unneeded);
            log_in = LogIn::Files;
        }
        let due = self
            .snapshots
            .begin(self.applied, log_in.worth(self.store.v3().stored_bytes()));
        let wanted = self.consensus.log().snapshot_wanted() && self.applied > 0;
        if !due && !wanted {
            return;
        }
        let log = self.consensus.log();
        let Ok(term) = log.term(self.applied) else { return };
        let mark = SnapshotMark {
            index: self.applied,
            term,
            voters: self.roster().voters.iter().copied().collect(),
            roster: self.roster().clone(),
            level: self.level,
        };
        if due {
            let store = Box::new(self.store.clone());
            self.effects.push(Effect::TakeSnapshot {
                mark: mark.clone(),
                store,
            });
        }
        if wanted {
            self.consensus
                .log_mut()
                .set_latest_snapshot(mark, self.store.clone());
        }
    }
}
