//! Taking, sending and installing snapshots, and compacting the log.

use super::Replica;
use crate::appends::send_in_parts;
use crate::compaction::{MIN_RETAINED_BYTES, RETAINED_BYTES_OF_ONLY_MEMBER};
use crate::effect::{Effect, SnapshotMeta};
use crate::error::ReplyError;
use crate::expiry::TicksWithLeader;
use crate::ready::snapshot_index;
use berth_store::Store;
use raft::Storage as _;
use raft::eraftpb::{Message, MessageType};

impl Replica {
    /// Total bytes of the entries applied since startup.
    pub fn applied_bytes(&self) -> u64 {
        self.snapshots.total_bytes
    }

    /// Total bytes of log entries applied since the snapshot now being written was started. The log cannot be
    /// compacted until that snapshot is complete.
    pub fn bytes_applied_during_snapshot(&self) -> u64 {
        self.snapshots.bytes_applied_during_snapshot()
    }

    /// Whether a snapshot of this member's own state is being written or has been requested.
    pub fn is_taking_snapshot(&self) -> bool {
        self.snapshots.is_pending()
    }

    /// The index of the leader's snapshot that Raft has accepted, until its write is reported as durable.
    pub fn accepted_snapshot(&self) -> Option<u64> {
        self.consensus.installing_index()
    }

    /// Frees the state, and only then calls `load` for that of the accepted snapshot, so that the two are never in
    /// memory together. `effects` are those of the flush that accepted it, and are completed here.
    ///
    /// The state is committed, so it may be read at once. But the next input must be the [`crate::Input::Persisted`]
    /// for these effects. After an error, the replica accepts no further input.
    pub fn load_accepted_snapshot<E>(
        &mut self,
        effects: &mut Vec<Effect>,
        load: impl FnOnce() -> Result<Store, E>,
    ) -> Result<(), E> {
        let previous_index = self.store.index();
        self.store = Store::new();
        self.store = load().inspect_err(|_| self.stopped = true)?;

        self.consensus.set_installing_state(&self.store);
        for effect in effects.iter_mut() {
            if let Effect::Persist(persist) = effect
                && let Some((_, store)) = &mut persist.snapshot
            {
                **store = self.store.clone();
            }
        }
        self.watches.catch_up(previous_index, &self.store, effects);
        Ok(())
    }

    pub(super) fn handle_snapshot(&mut self, message: Message, store: Box<Store>) {
        let reason = self.consensus.validate_message(&message).err();
        if reason.is_some() || message.get_msg_type() != MessageType::MsgSnapshot {
            tracing::debug!(from = message.from, ?reason, "snapshot dropped");
            self.on_message_dropped(message.from, reason);
        } else {
            self.record_contact(&message);
            self.consensus.step_snapshot(message, store);
        }
    }

    pub(super) fn send_message(&mut self, message: Message) {
        if message.get_msg_type() == MessageType::MsgAppend {
            return send_in_parts(message, |part| self.effects.push(Effect::Send(part)));
        }
        if message.get_msg_type() != MessageType::MsgSnapshot {
            return self.effects.push(Effect::Send(message));
        }
        let index = snapshot_index(&message);
        match self
            .consensus
            .log()
            .latest_snapshot()
            .filter(|(meta, _)| meta.index == index)
        {
            Some((_, store)) => {
                let store = Box::new(store.clone());
                self.effects.push(Effect::SendSnapshot { message, index, store });
            }
            None => self.consensus.report_snapshot(message.to, index, false),
        }
    }

    /// Replaces the state with a received snapshot that is now durable.
    pub(super) fn install_snapshot(&mut self, meta: &SnapshotMeta, store: Store) {
        if meta.index <= self.applied {
            return;
        }
        let previous_index = self.store.index();
        self.level = self.level.max(meta.level).max(store.feature_level());
        self.store = store;
        self.ticks_with_leader = TicksWithLeader::default();
        self.applied = meta.index;
        self.consensus.advance_applied(meta.index);
        self.snapshots.record_installed(meta.index);
        self.effects.push(Effect::Compact { through: meta.index });
        self.watches.catch_up(previous_index, &self.store, &mut self.effects);
        for id in self.pending.drain_through(meta.index) {
            self.reply_to_proposal(id, Err(ReplyError::Unknown));
        }
        self.resolve_skipped_changes(meta.index);
        self.serve_reads();
    }

    pub(super) fn on_snapshot_saved(&mut self, index: u64) {
        if !self.snapshots.finish(index) {
            return;
        }
        let limits = &self.config.limits;
        let through = self
            .consensus
            .compaction_index(index, limits, |id| self.is_peer_active(id));
        if through > 0 {
            self.consensus.log_mut().compact(through);
            self.effects.push(Effect::Compact { through });
        }
    }

    /// Drops the applied entries beyond [`MIN_RETAINED_BYTES`] that no live follower needs, and all beyond twice the
    /// log's limit. The WAL keeps them until the next snapshot.
    fn trim_log_if_due(&mut self) {
        if self.snapshots.total_bytes < self.snapshots.next_trim {
            return;
        }
        let state_bytes = self.store.view().memory_bytes() + self.store.history_bytes() as u64;
        let limit = self.config.limits.log_bytes;
        let membership = self.membership();
        let retained = if membership.voters.len() + membership.learners.len() == 1 && !membership.is_joint() {
            RETAINED_BYTES_OF_ONLY_MEMBER
        } else {
            state_bytes.min(limit).max(MIN_RETAINED_BYTES)
        };
        self.snapshots.next_trim = self.snapshots.total_bytes + retained / 4;
        let log = self.consensus.log();
        let mut through = log.compaction_index_for_budget(retained);
        if let Some(needed) = self.consensus.slowest_follower_index(|id| self.is_peer_active(id))
            && needed < through
        {
            through = needed.max(log.compaction_index_for_budget(limit.max(retained).saturating_mul(2)));
        }
        self.consensus.log_mut().compact(through.min(self.applied));
    }

    /// Requests a snapshot write when one is due, and prepares a snapshot to send when a member lags too far behind.
    pub(super) fn take_snapshot_if_needed(&mut self) {
        if self.membership().is_empty() {
            // A joining member has no state to snapshot yet.
            return;
        }

        self.trim_log_if_due();
        if self.consensus.is_only_member() {
            // A single-member cluster can drop old applied entries from memory: a member that joins later
            // gets a snapshot instead.
            let unneeded = self.applied.saturating_sub(self.config.limits.catch_up_entries);
            self.consensus.log_mut().compact(unneeded);
        }

        // While the leader's snapshot is installed, the log no longer has the applied entry.
        let is_installing = self.accepted_snapshot().is_some();
        let should_save = !is_installing && self.snapshots.start_if_due(self.applied, self.store.stored_bytes());
        let should_send = self.consensus.log().take_snapshot_request() && self.applied > 0;
        if !should_save && !should_send {
            return;
        }

        let log = self.consensus.log();
        let Ok(term) = log.term(self.applied) else { return };
        let meta = SnapshotMeta {
            index: self.applied,
            term,
            voters: self.membership().voters.iter().copied().collect(),
            membership: self.membership().clone(),
            level: self.level,
        };

        if should_save {
            let store = Box::new(self.store.clone());
            self.effects.push(Effect::TakeSnapshot {
                meta: meta.clone(),
                store,
            });
        }
        if should_send {
            self.consensus.log_mut().set_latest_snapshot(meta, self.store.clone());
        }
    }
}
