//! One cluster member as a pure state machine: inputs in, effects out, with no clocks, files, threads or locks.
//!
//! ```text
//!   Propose, Message, Tick ──► raft ──► Persist { send_after: Raft messages } ──► the disk
//!                                                                                 │
//!   events, replies ◄── keyspace ◄── committed entries ◄── Persisted ◄────────────┘
//! ```
//!
//! A message that acknowledges durability is carried inside the effect that performs the write, so a
//! conforming driver cannot send it too early. A driver can only get the order of effects wrong, and the
//! simulator checks that with disks that lose, tear and reorder writes.
//!
//! Every request gets exactly one reply. A proposal that may have reached a leader is never retried: after a
//! leader change its outcome is unknown, and that is reported to the client.

mod proposals;
mod snapshots;
mod v3;

use crate::compaction::SnapshotScheduler;
use crate::config::{Recovered, ReplicaConfig};
use crate::effect::{Effect, Reply, Status};
use crate::entry::{self, ProposalId};
use crate::error::{FatalError, ReplicaError, ReplyError};
use crate::expiry::{ClusterClock, TicksWithLeader};
use crate::forward::ForwardDedup;
use crate::input::{Input, Millis, RequestId};
use crate::leases::{LeaseQuery, Leases};
use crate::log::{self, Log};
use crate::members::Membership;
use crate::pending::PendingProposals;
use crate::reads::PendingReads;
use crate::ready::{Consensus, ReadyOutput};
use crate::reconfigure::Reconfiguration;
use crate::watches::{AppliedPosition, WatchRequest, WatchTable};
use berth_store::{ApplyOutcome, Command, Kind, Store, StoreError, V3Write, View};
use raft::eraftpb::{Entry, Message, MessageType};
use std::sync::Arc;

/// Reserved sequence number for proposals that the replica makes itself. Client requests never count this high.
const INTERNAL_PROPOSAL_SEQUENCE: u64 = u64::MAX;

/// One member: the keyspace, the Raft log, and the pending requests and watches.
pub struct Replica {
    pub(crate) config: ReplicaConfig,
    pub(crate) consensus: Consensus,
    store: Store,
    pub(crate) applied: u64,
    /// The highest feature level (command set version) required by any command applied so far.
    level: u16,
    pub(crate) now: Millis,
    /// Proposals queued since the last flush, to be passed to Raft together.
    batch: Vec<Entry>,
    pub(crate) pending: PendingProposals,
    pub(crate) changes: Reconfiguration,
    pub(crate) reads: PendingReads,
    watches: WatchTable,
    clock: ClusterClock,
    pub(crate) ticks_with_leader: TicksWithLeader,
    leases: Leases,
    /// `MsgReadIndex` messages that were waiting for a lease expiry to be applied and can now be processed.
    released_rounds: Vec<Message>,
    forwards: ForwardDedup,
    snapshots: SnapshotScheduler,
    /// The leader ID and term of the last `Effect::LeaderChanged`.
    reported: (u64, u64),
    /// The term in which this member is leader; `clock`, `leases` and `forwards` are valid for this term only.
    leader_term: Option<u64>,
    pub(crate) effects: Vec<Effect>,
    pub(crate) stopped: bool,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica")
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates a replica from the recovered state. A sole voter starts as leader; its first effects are
    /// returned by the first [`Replica::flush`].
    pub fn new(config: ReplicaConfig, recovered: Recovered) -> Result<Replica, ReplicaError> {
        let (log, snapshot) = Log::recover(&config.voters, recovered)?;
        let consensus = Consensus::start(&config, log)?;
        let (meta, store) = snapshot.unwrap_or_default();
        let applied = meta.index;
        Ok(Replica {
            consensus,
            level: meta.level.max(store.feature_level()),
            store,
            applied,
            now: 0,
            batch: Vec::new(),
            pending: PendingProposals::default(),
            changes: Reconfiguration::default(),
            reads: PendingReads::new(config.incarnation),
            watches: WatchTable::default(),
            clock: ClusterClock::default(),
            ticks_with_leader: TicksWithLeader::default(),
            leases: Leases::default(),
            released_rounds: Vec::new(),
            forwards: ForwardDedup::default(),
            snapshots: SnapshotScheduler::new(&config.limits, applied),
            reported: (0, 0),
            leader_term: None,
            effects: Vec::new(),
            stopped: false,
            config,
        })
    }

    /// Handles one input and returns the resulting effects.
    pub fn step(&mut self, input: Input, now: Millis) -> Vec<Effect> {
        self.queue(input, now);
        self.flush(now)
    }

    /// Queues one input. Proposals queued before the same [`Replica::flush`] share one WAL write.
    pub fn queue(&mut self, input: Input, now: Millis) {
        self.advance_time(now);
        if self.stopped {
            return;
        }

        match input {
            Input::Tick => self.tick(),
            Input::Message(message) => self.handle_message(message),
            Input::Snapshot { message, store } => self.handle_snapshot(message, store),

            Input::Propose { id, command } => self.propose(id, command),
            Input::Repropose { entries } => self.repropose(entries),
            Input::Refused { entries } => self.fail_refused(&entries),
            Input::ChangeMembers { id, change } => self.change_members(id, change),
            Input::TransferLeader { to } => self.consensus.transfer_leadership(to),
            Input::Removed { by } => self.on_removed(by),

            Input::QuorumRead { id } => self.quorum_read(id, None),
            Input::LeaseRead { id, query } => self.quorum_read(id, Some(query)),
            Input::Watch {
                id,
                key,
                recursive,
                stream,
                since,
            } => {
                let (applied, term) = self.applied_index_and_term();
                let request = WatchRequest {
                    id,
                    key,
                    recursive,
                    stream,
                    since,
                };
                self.watches.open(
                    request,
                    &self.store,
                    AppliedPosition { applied, term },
                    &mut self.effects,
                );
            }
            Input::Unwatch { id } => self.watches.close(id),

            Input::Persisted { number } => {
                if let Some((meta, store)) = self.consensus.on_persisted(number) {
                    self.install_snapshot(&meta, *store);
                }
            }
            Input::RequestSnapshot => self.snapshots.is_requested = true,
            Input::SnapshotSaved { index } => self.on_snapshot_saved(index),
            Input::SnapshotFailed { index } => self.snapshots.has_failed |= self.snapshots.finish(index),
            Input::Renewals { possible } => {
                self.clock.set_paused(!possible, self.now);
                self.ticks_with_leader = TicksWithLeader::default();
            }
            Input::RecordTime => self.clock.is_record_requested = true,
            Input::SnapshotSent { to, index, delivered } => {
                self.consensus.report_snapshot(to, index, delivered);
            }

            Input::PeerDown { peer } => {
                // Forward the queued proposals before Raft forgets the leader, so that they are not rejected.
                // The I/O driver returns any that it cannot send, for a retry.
                self.propose_batch();
                self.consensus.on_peer_down(peer, self.now);
            }
            Input::Unreachable { peer } => self.consensus.report_unreachable(peer),
        }
    }

    /// When [`Replica::flush`] must next be called, even without input.
    pub fn next_wakeup(&self) -> Option<Millis> {
        self.consensus.next_campaign_at()
    }

    /// Whether a flush at `now` may expire a v2 key. The writes that are queued by then go first.
    pub fn is_expiry_due(&mut self, now: Millis) -> bool {
        let (deadline, replicated) = (self.store.next_deadline(), self.store.cluster_ms());
        self.leader_term.is_some() && self.clock.is_past(deadline, replicated, now.max(self.now))
    }

    /// Processes the queued inputs and returns the resulting effects.
    pub fn flush(&mut self, now: Millis) -> Vec<Effect> {
        self.advance_time(now);
        if !self.stopped
            && let Err(error) = self.process_queued_work()
        {
            self.stopped = true;
            self.effects.push(Effect::Fatal(error));
        }
        self.watches.end_batch();
        std::mem::take(&mut self.effects)
    }

    /// A consistent view of the applied keyspace; cheap to create and to hold.
    pub fn view(&self) -> View {
        self.store.view()
    }

    /// The keyspace as applied so far.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The Raft status: leader, term and log indexes.
    pub fn status(&self) -> Status {
        self.consensus.status(self.applied)
    }

    /// The highest feature level (command set version, [`berth_store::Kind::feature_level`]) that the applied entries
    /// prove all members to support, including unreachable ones.
    pub fn feature_level(&self) -> u16 {
        self.level
    }

    /// Cluster time in milliseconds, if this member is the leader.
    pub fn leader_cluster_time(&mut self) -> Option<u64> {
        self.leader_term?;
        Some(self.clock.now(self.store.cluster_ms(), self.now))
    }

    /// Cluster time in milliseconds, if this member is the leader and the clock is paused.
    pub fn paused_cluster_time(&self) -> Option<u64> {
        self.leader_term?;
        self.clock.paused_time(self.store.cluster_ms())
    }

    /// The applied membership; empty on a joining member until it applies its own addition.
    pub fn membership(&self) -> &Membership {
        self.consensus.membership()
    }

    /// The number of pending requests.
    pub fn pending_requests(&self) -> usize {
        self.pending.len() + self.reads.len() + self.changes.pending_count()
    }

    /// Advances the local time. A disk or process stall must not expire what clients have tried to renew. So the
    /// lease clock's step is capped, and v2's keys get a grace. Cluster time counts a short stall, so that TTLs stay
    /// exact on a slow disk. A leader that was silent for an election timeout counts as absent, as for its followers.
    fn advance_time(&mut self, now: Millis) {
        let elapsed = now.saturating_sub(self.now);
        let max_step = 2 * self.config.limits.tick_ms;
        self.leases.advance_clock(elapsed.min(max_step));
        self.now += elapsed;
        if elapsed <= max_step {
            return;
        }

        self.clock.grant_grace(self.now + max_step);
        let election_timeout = self.config.limits.tick_ms * self.config.limits.election_ticks as u64;
        if elapsed >= election_timeout {
            self.clock.skip(elapsed - max_step);
        }
    }

    fn tick(&mut self) {
        self.consensus.tick();
        self.ticks_with_leader.tick();
        self.tick_membership_timers();
        for id in self.pending.expire(self.now) {
            self.reply_to_proposal(id, Err(ReplyError::TimedOut));
        }
        for id in self.reads.tick(self.now) {
            self.effects.push(Effect::ReadFailed {
                id,
                error: ReplyError::TimedOut,
            });
        }
    }

    fn handle_message(&mut self, message: Message) {
        let kind = MessageType::try_from(message.msg_type).ok();
        let reason = self.consensus.validate_message(&message).err();
        if reason.is_some() || kind == Some(MessageType::MsgSnapshot) {
            tracing::debug!(from = message.from, ?kind, ?reason, "message dropped");
            self.on_message_dropped(message.from, reason);
        } else if kind == Some(MessageType::MsgPropose) {
            self.handle_forwarded(message.entries);
        } else {
            self.record_contact(&message);
            match kind {
                Some(MessageType::MsgReadIndex) => self.step_read_index(message),
                Some(MessageType::MsgReadIndexResp) => self.step_read_index_response(message),
                _ => self.consensus.step(message),
            }
        }
    }

    fn quorum_read(&mut self, id: RequestId, query: Option<LeaseQuery>) {
        if self.is_removed() {
            let error = ReplyError::NoLeader;
            return self.effects.push(Effect::ReadFailed { id, error });
        }
        if self.reads.len() >= self.config.limits.max_reads {
            let error = ReplyError::Overloaded;
            return self.effects.push(Effect::ReadFailed { id, error });
        }
        self.reads
            .add(id, query, self.now + self.config.limits.request_timeout_ms);
    }

    /// Resets the per-term leader state when leadership changes.
    fn sync_leadership(&mut self) {
        let leader_term = self.consensus.is_leader().then(|| self.consensus.term());
        if leader_term != self.leader_term {
            self.leader_term = leader_term;
            self.clock.stop();
            self.forwards.clear();
            self.leases.stop();
            self.released_rounds.clear();
            let ticks_with_leader = std::mem::take(&mut self.ticks_with_leader);
            if leader_term.is_some() {
                // Advance cluster time by the time spent under the previous leader, but only if all entries
                // except this term's initial empty one are applied. An unapplied entry may set a TTL, which
                // the jump would shorten.
                if self.status().last <= self.applied + 1 {
                    let elapsed = ticks_with_leader.min_elapsed_ms(self.config.limits.tick_ms);
                    self.clock.start(self.store.cluster_ms(), elapsed, self.now);
                }
                self.leases.start(&self.store);
            }
        }
    }

    fn process_queued_work(&mut self) -> Result<(), FatalError> {
        self.consensus.campaign_if_due(self.now);
        self.propose_batch();
        self.send_read_index_request();
        loop {
            while let Some(ready) = self.consensus.next_ready()? {
                self.handle_ready(ready)?;
            }
            if self.consensus.finish_recovery() {
                continue;
            }
            self.sync_leadership();
            if !(self.resume_deferred_reads() || self.propose_expiry() || self.propose_lease_expiry()) {
                break;
            }
        }
        self.take_snapshot_if_needed();
        self.consensus.log_mut().free_some();
        self.report_leader_change();
        Ok(())
    }

    /// On the leader, proposes a command that records cluster time and expires v2 keys, if one is due. Returns true if so.
    fn propose_expiry(&mut self) -> bool {
        if self.leader_term.is_none() {
            return false;
        }
        let due = self
            .clock
            .start_expiry(self.store.next_deadline(), self.store.cluster_ms(), self.now);
        let Some(cluster_ms) = due else { return false };
        let origin = ProposalId {
            incarnation: self.config.incarnation,
            sequence: INTERNAL_PROPOSAL_SEQUENCE,
        };
        let proposed = self
            .consensus
            .propose(vec![entry::encode(origin, &Command::tick(cluster_ms))]);
        if proposed.is_err() {
            self.clock.finish_expiry();
        }
        proposed.is_ok()
    }

    fn handle_ready(&mut self, ready: ReadyOutput) -> Result<(), FatalError> {
        for message in ready.send {
            self.send_message(message);
        }
        self.effects.extend(ready.persist.map(Effect::Persist));
        for state in ready.reads {
            self.reads.confirm(&state.request_ctx, state.index);
        }
        let before = self.applied;
        self.effects.reserve(ready.committed.len());
        for entry in &ready.committed {
            self.apply(entry)?;
        }
        if self.applied > before {
            self.consensus.advance_applied(self.applied);
        }
        self.serve_reads();
        Ok(())
    }

    /// Applies the next committed entry, notifies watches, and replies to the requests that it completes or supersedes.
    fn apply(&mut self, entry: &Entry) -> Result<(), FatalError> {
        let index = entry.index;
        self.applied = index;
        self.snapshots.record_applied(log::entry_memory_size(entry));

        if !entry::is_normal(entry) {
            return self.apply_membership_change(entry);
        }
        // This entry is no membership change, so it can only supersede the changes that were proposed for its index.
        self.resolve_pending_changes(index, None);
        if entry::is_term_start(entry) {
            self.resolve_proposal(index, None, None);
            return Ok(());
        }

        let (origin, command) = entry::decode(entry).map_err(|source| FatalError::Entry { index, source })?;
        self.level = self.level.max(command.kind.feature_level());
        // Watches may not have read the events that a compaction removes, so hand out the keyspace before applying it.
        if matches!(&command.kind, Kind::V3(v3) if matches!(v3.write, V3Write::Compact(_))) {
            self.effects
                .push(Effect::PreCompactionKeyspace(Arc::clone(self.store.v3())));
        }

        self.ticks_with_leader = TicksWithLeader::default();
        let mut outcome = self.store.apply(&command);
        if let Ok(applied) = &mut outcome {
            self.watches.notify(applied, &mut self.effects);
            if applied.removed.count() > 0 {
                self.effects.push(Effect::Free(std::mem::take(&mut applied.removed)));
            }
        }

        if let Kind::V3(v3) = &command.kind {
            self.sync_lease_deadlines(&v3.write, entry.term);
        } else if origin.incarnation == self.config.incarnation && origin.sequence == INTERNAL_PROPOSAL_SEQUENCE {
            // This is the command from `propose_expiry`.
            self.clock.finish_expiry();
        }

        let own_sequence = self.own_proposal_sequence(entry);
        self.resolve_proposal(index, own_sequence, Some(outcome));
        Ok(())
    }

    /// Replies to the proposals that applying the entry at `index` completes or supersedes. `own` is the entry's
    /// sequence number if this member proposed it, and `outcome` is `None` for an entry without a command.
    pub(crate) fn resolve_proposal(
        &mut self,
        index: u64,
        own: Option<u64>,
        outcome: Option<Result<ApplyOutcome, StoreError>>,
    ) {
        let resolution = self.pending.resolve(index, own);
        if let (Some(id), Some(outcome)) = (resolution.applied, outcome) {
            self.reply_to_proposal(id, outcome.map_err(ReplyError::Store));
        }
        if let Some(id) = resolution.superseded {
            self.reply_to_proposal(id, Err(ReplyError::Superseded));
        }
    }

    fn serve_reads(&mut self) {
        let ready = self.reads.take_ready(self.applied).into_iter();
        self.effects.extend(ready.map(|(id, left_ms)| match left_ms {
            Some(left_ms) => Effect::LeaseReady { id, left_ms },
            None => Effect::ReadReady { id },
        }));
    }

    fn report_leader_change(&mut self) {
        let status = self.status();
        if self.reported != (status.leader, status.term) {
            self.reported = (status.leader, status.term);
            let leader = status.leader;
            tracing::info!(leader = %format_args!("{leader:x}"), term = status.term, "leader changed");
            self.effects.push(Effect::LeaderChanged {
                leader: status.leader,
                term: status.term,
            });
        }
    }

    pub(crate) fn reply_to_proposal(&mut self, id: RequestId, outcome: Result<ApplyOutcome, ReplyError>) {
        let (applied, term) = self.applied_index_and_term();
        self.effects.push(Effect::Reply(Reply {
            id,
            outcome,
            index: self.store.index(),
            applied,
            term,
        }));
    }

    /// The applied index and term to include in replies.
    fn applied_index_and_term(&self) -> (u64, u64) {
        (self.applied, self.consensus.term())
    }
}
