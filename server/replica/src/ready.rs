//! The only file, with its parts, that drives raft-rs: one Ready at a time becomes one [`ReadyOutput`], in the order Raft's safety
//! needs.
//!
//! Writes are asynchronous: a Ready's entries are at once readable in [`Log`], go to the disk by a `Persist`, and count
//! as durable when its number comes back. A Ready without need of a sync is not written on its own: the commit index
//! it may carry travels with the next write, since it only ever lags behind what the log itself proves.

mod fast_election;
mod members;
mod snapshot_meta;

pub(crate) use snapshot_meta::{parse_snapshot_meta, snapshot_index};

use crate::change;
use crate::compaction;
use crate::config::{Limits, ReplicaConfig};
use crate::effect::{Persist, SnapshotMeta, Status};
use crate::election;
use crate::entry;
use crate::error::{FatalError, ReplicaError};
use crate::log::Log;
use crate::members::Membership;
use crate::validate::{self, DropReason, Receiver};
use berth_store::Store;
use fast_election::FastElection;
use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{Config, Progress, RawNode, ReadOnlyOption, ReadState, SnapshotStatus, StateRole, Storage as _};

/// Entries of one append message: large enough to catch up fast, small enough to share a connection with heartbeats.
const MAX_APPEND_BYTES: u64 = 1 << 20;
/// Append messages on their way to one member.
const MAX_INFLIGHT_APPENDS: usize = 256;
/// Entries handed to the state machine at once, so that a long catch-up is not one giant step.
const MAX_COMMITTED_BYTES: u64 = 16 << 20;
/// Entries proposed but not committed; a leader without a quorum refuses more instead of filling the memory.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;

pub(crate) struct Consensus {
    node: RawNode<Log>,
    seed: u64,
    min_election_ticks: usize,
    /// The newest hard state that no `Persist` has carried yet.
    unsaved: Option<HardState>,
    /// Numbers of the last `Persist` given out and of the last one that came back.
    written: u64,
    persisted: u64,
    /// The state of the snapshot message being stepped.
    incoming: Option<(u64, Box<Store>)>,
    /// Snapshots given out to be written, to become the state when their number comes back.
    installing: Option<(u64, SnapshotMeta, Box<Store>)>,
    /// The membership as of what is applied.
    membership: Membership,
    /// The last membership change: its index, and the number of the write that makes its commit durable.
    conf_change_index: u64,
    conf_change_persist: u64,
    /// The write that makes the present term durable, and that term.
    term_persist: (u64, u64),
    /// The leader's process is gone, and there is no other leader yet.
    fast_election: Option<FastElection>,
    /// The recovered log has not been applied yet.
    recovering: bool,
}

/// What one Ready asks for.
pub(crate) struct ReadyOutput {
    pub(crate) send: Vec<Message>,
    pub(crate) persist: Option<Persist>,
    pub(crate) committed: Vec<Entry>,
    pub(crate) reads: Vec<ReadState>,
}

impl Consensus {
    /// Starts Raft over a recovered log. The only voter of a cluster leads at once.
    pub(crate) fn start(config: &ReplicaConfig, log: Log) -> Result<Consensus, ReplicaError> {
        let membership = log.membership().clone();
        let not_a_member = !membership.is_empty() && !membership.contains(config.id);
        if not_a_member && !membership.removed.contains(&config.id) {
            return Err(ReplicaError::NotAVoter { id: config.id });
        }
        let applied = log.first_index().map_err(ReplicaError::Raft)? - 1;
        // What raft-rs has to say at its own level is covered by our own events.
        let silent = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&raft_config(config.id, applied, &config.limits), log, &silent);
        let mut consensus = Consensus {
            node: node.map_err(ReplicaError::Raft)?,
            seed: config.seed,
            min_election_ticks: config.limits.election_ticks,
            unsaved: None,
            written: 0,
            persisted: 0,
            incoming: None,
            installing: None,
            membership,
            conf_change_index: applied,
            conf_change_persist: 0,
            term_persist: (0, 0),
            fast_election: None,
            recovering: true,
        };
        consensus.pin_election_timeout();
        if consensus.is_sole_voter() {
            consensus.node.campaign().map_err(ReplicaError::Raft)?;
            consensus.pin_election_timeout();
        }
        Ok(consensus)
    }

    /// Called once the recovered log is applied; true if the member became the leader. raft-rs refuses to campaign before it has
    /// applied all committed membership changes, so an only voter with such entries could not do so at its start.
    pub(crate) fn finish_recovery(&mut self) -> bool {
        let recovering = std::mem::take(&mut self.recovering);
        if !recovering || !self.is_sole_voter() || self.is_leader() || !self.may_campaign() {
            return false;
        }
        if let Err(error) = self.node.campaign() {
            tracing::debug!(%error, "the only voter waits for its election timeout");
        }
        self.pin_election_timeout();
        self.is_leader()
    }

    pub(crate) fn status(&self, applied: u64) -> Status {
        let raft = &self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        Status {
            id: raft.id,
            leader: raft.leader_id,
            role: raft.state,
            term: raft.term,
            commit: raft.raft_log.committed,
            applied,
            last: raft.raft_log.last_index(),
            ready: raft.leader_id != 0 && (!is_leader || raft.raft_log.term(applied) == Ok(raft.term)),
            sole_voter: self.is_sole_voter(),
        }
    }

    pub(crate) fn log(&self) -> &Log {
        self.node.store()
    }

    pub(crate) fn log_mut(&mut self) -> &mut Log {
        self.node.mut_store()
    }

    pub(crate) fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Whether this member is the only one with a vote.
    pub(crate) fn is_sole_voter(&self) -> bool {
        !self.membership.is_joint() && self.membership.voters.iter().eq([&self.node.raft.id])
    }

    pub(crate) fn term(&self) -> u64 {
        self.node.raft.term
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// No time passes for Raft while a received snapshot is being written: to campaign, raft-rs reads the log behind what is
    /// applied, which is not there any more, and panics. The vote of this member would wait for the snapshot anyway. Nor does
    /// it for an only voter whose log is being written: it would lead at once, and raft-rs takes its log for durable then.
    pub(crate) fn tick(&mut self) {
        if self.may_campaign() {
            self.node.tick();
        }
        self.leave_joint();
        self.pin_election_timeout();
    }

    fn may_campaign(&self) -> bool {
        let log = &self.node.raft.raft_log;
        let wins_early = self.is_sole_voter() && !self.is_leader() && log.last_index() != log.persisted;
        self.installing.is_none() && !wins_early
    }

    /// Raft leaves a joint state by itself, but for some changes of the leader in between.
    fn leave_joint(&mut self) {
        let still_joint = self.is_leader() && self.membership.is_joint() && self.membership.auto_leave;
        if still_joint
            && !self.node.raft.has_pending_conf()
            && let Err(error) = self.propose(vec![change::leave_joint()])
        {
            tracing::debug!(%error, "the joint state is left later");
        }
    }

    /// Whether a message from outside may be used.
    pub(crate) fn check(&self, message: &Message) -> Result<(), DropReason> {
        let raft = &self.node.raft;
        let receiver = Receiver {
            id: raft.id,
            log: self.node.store(),
            term: raft.term,
            commit: raft.raft_log.committed,
            last: raft.raft_log.last_index(),
            is_leader: raft.state == StateRole::Leader,
            leader: raft.leader_id,
            may_campaign: self.may_campaign(),
            membership: &self.membership,
        };
        validate::check(message, &receiver)
    }

    /// Steps a checked message. What Raft refuses is dropped: the sender repeats what matters.
    pub(crate) fn step(&mut self, message: Message) {
        let is_notice = self.is_commit_notice(&message);
        if let Err(error) = self.node.step(message) {
            tracing::debug!(%error, "message dropped by raft");
        }
        if is_notice {
            self.node.raft.msgs.pop_if(|response| {
                response.get_msg_type() == MessageType::MsgAppendResponse && !response.reject
            });
        }
        self.pin_election_timeout();
    }

    /// Whether a leader only tells that more is committed. The answer would tell it what it knows, and take a fifth of the
    /// wake-ups of a lone write; should it not know, the answers to its heartbeats lead it to ask again.
    fn is_commit_notice(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        message.get_msg_type() == MessageType::MsgAppend
            && message.entries.is_empty()
            && message.term == raft.term
            && message.from == raft.leader_id
            && message.index == raft.raft_log.last_index()
            && message.commit > raft.raft_log.committed
    }

    /// Steps a checked snapshot message; its snapshot waits for Raft's decision. Where Raft does not take it, the one of an
    /// earlier message of the same batch still counts.
    pub(crate) fn step_snapshot(&mut self, message: Message, store: Box<Store>) {
        let index = snapshot_index(&message);
        let earlier = self.incoming.replace((index, store));
        self.step(message);
        let accepted = self
            .node
            .snap()
            .is_some_and(|snapshot| snapshot.get_metadata().index == index);
        if !accepted {
            self.incoming = earlier;
        }
    }

    /// Proposes entries; gives the index of the first one if this member leads and so placed them itself.
    pub(crate) fn propose(&mut self, entries: Vec<Entry>) -> Result<Option<u64>, raft::Error> {
        if self.is_leaving() && entries.iter().all(entry::is_normal) {
            return Err(raft::Error::ProposalDropped);
        }
        let first = self.node.raft.raft_log.last_index() + 1;
        let mut message = Message {
            from: self.node.raft.id,
            entries,
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgPropose);
        self.node.step(message)?;
        Ok(self.is_leader().then_some(first))
    }

    pub(crate) fn report_unreachable(&mut self, peer: u64) {
        self.node.report_unreachable(peer);
    }

    /// What became of the snapshot at `index`. Raft would take the end of an earlier one for that of the newest.
    pub(crate) fn report_snapshot(&mut self, peer: u64, index: u64, delivered: bool) {
        let progress = self.node.raft.prs().get(peer);
        if progress.is_none_or(|progress| progress.pending_snapshot != index) {
            return;
        }
        let status = if delivered {
            SnapshotStatus::Finish
        } else {
            SnapshotStatus::Failure
        };
        self.node.report_snapshot(peer, status);
    }

    /// Everything Raft wants done now, until there is nothing more without another input.
    pub(crate) fn next_ready(&mut self) -> Result<Option<ReadyOutput>, FatalError> {
        if !self.node.has_ready() {
            return Ok(None);
        }
        let mut ready = self.node.ready();
        let number = ready.number();
        let must_sync = ready.must_sync();
        let mut send = ready.take_messages();
        let mut after = ready.take_persisted_messages();
        let committed = ready.take_committed_entries();
        let reads = ready.take_read_states();
        if let Some(hard_state) = ready.hs() {
            if hard_state.term != self.term_persist.1 {
                self.term_persist = (number, hard_state.term);
            }
            self.unsaved = Some(hard_state.clone());
        }
        let snapshot = if ready.snapshot().is_empty() {
            None
        } else {
            Some(self.install(number, &parse_snapshot_meta(ready.snapshot()).unwrap_or_default())?)
        };
        let entries = ready.take_entries();
        self.node.mut_store().append(&entries);
        self.node.advance_append_async(ready);
        self.pin_election_timeout();
        self.set_proposal_terms(&mut after);

        let idle = self.written == self.persisted;
        if self.persisted < self.term_persist.0 {
            self.defer_until_persisted(&mut send, &mut after);
        }
        // Who leaves with a change may be needed to find out that it is committed; so it is told only when the others cannot
        // forget it any more, and when this member counts votes by the new membership, that is for good.
        let changes = committed.iter().any(|entry| !entry::is_normal(entry));
        if changes {
            self.conf_change_index = committed
                .last()
                .map_or(self.conf_change_index, |entry| entry.index);
            self.conf_change_persist = number;
            self.unsaved = Some(self.node.raft.hard_state());
        }
        let must_sync = must_sync || changes;
        let persist = if must_sync || (!after.is_empty() && !idle) {
            self.written = number;
            let hard_state = self.unsaved.take();
            Some(Persist {
                number,
                snapshot,
                entries,
                hard_state,
                must_sync,
                send_after: after,
            })
        } else {
            send.append(&mut after);
            if idle {
                // Nothing of this Ready needs the disk; raft-rs would keep its record for ever.
                self.node.on_persist_ready(number);
            }
            None
        };
        Ok(Some(ReadyOutput {
            send,
            persist,
            committed,
            reads,
        }))
    }

    /// An only voter leads before its term is durable. Were others, who only receive, to hear of that term, it could lead in it
    /// once more after a crash, with another log.
    fn defer_until_persisted(&mut self, send: &mut Vec<Message>, after: &mut Vec<Message>) {
        for message in send.drain(..) {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // Its snapshot cannot wait beside a write; Raft tries again.
                self.report_snapshot(message.to, snapshot_index(&message), false);
            } else {
                after.push(message);
            }
        }
    }

    fn install(
        &mut self,
        number: u64,
        meta: &SnapshotMeta,
    ) -> Result<(SnapshotMeta, Box<Store>), FatalError> {
        let incoming = self.incoming.take().filter(|(index, _)| *index == meta.index);
        let (_, store) = incoming.ok_or(FatalError::MissingState { index: meta.index })?;
        self.node.mut_store().install(meta);
        self.installing = Some((number, meta.clone(), store.clone()));
        Ok((meta.clone(), store))
    }

    /// A forwarded write names the term it was meant for, which raft-rs leaves out.
    fn set_proposal_terms(&self, messages: &mut [Message]) {
        let term = self.node.raft.term;
        let forwards = messages
            .iter_mut()
            .filter(|message| message.get_msg_type() == MessageType::MsgPropose);
        forwards.for_each(|message| message.term = term);
    }

    /// The write of this number is durable. Gives the snapshot to go on from, if it was part of it.
    pub(crate) fn persisted(&mut self, number: u64) -> Option<(SnapshotMeta, Box<Store>)> {
        if number > self.written || number <= self.persisted {
            return None;
        }
        self.persisted = number;
        self.node.on_persist_ready(number);
        let due = self.installing.take_if(|(written, _, _)| *written <= number);
        let (_, meta, store) = due?;
        self.membership = meta.effective_membership();
        self.conf_change_index = meta.index;
        Some((meta, store))
    }

    /// The state machine contains everything up to this index.
    pub(crate) fn applied(&mut self, index: u64) {
        self.node.advance_apply_to(index);
        self.pin_election_timeout();
    }

    /// Whether there is no other member, with a vote or without.
    pub(crate) fn is_only_member(&self) -> bool {
        self.membership.members.len() == 1 && self.is_sole_voter()
    }

    /// How far the log may be cut behind a durable snapshot; `hears` tells who was heard of lately.
    pub(crate) fn compaction_index(
        &self,
        snapshot: u64,
        limits: &Limits,
        is_active: impl Fn(u64) -> bool,
    ) -> u64 {
        if self.is_only_member() {
            return snapshot;
        }
        let raft = &self.node.raft;
        let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        // Of one that a snapshot is on its way to, the driver tells the end in any case.
        let alive = others.filter(|(id, progress)| progress.pending_snapshot > 0 || is_active(**id));
        let slowest = alive.map(|(_, progress)| self.resume_index(progress)).min();
        let budget_index = self.log().compaction_index_for_budget(limits.log_bytes);
        let slowest = slowest.filter(|_| self.is_leader());
        compaction::compaction_index(snapshot, slowest, budget_index, limits.catch_up_entries)
    }

    /// Behind which entry a follower goes on: behind what it has, or behind the snapshot that it gets.
    fn resume_index(&self, progress: &Progress) -> u64 {
        let base = self.log().base();
        if progress.matched >= base {
            progress.matched
        } else if progress.pending_snapshot > 0 {
            progress.pending_snapshot
        } else {
            // It is being asked, maybe behind a snapshot that it has by now; or it gets the next one.
            let saved = self.log().latest_snapshot().map_or(base, |(meta, _)| meta.index);
            let probed = progress.next_idx - 1;
            if probed < base { saved } else { saved.min(probed) }
        }
    }

    fn pin_election_timeout(&mut self) {
        let raft = &mut self.node.raft;
        let ticks = election::timeout_ticks(self.seed, raft.id, raft.term, self.min_election_ticks);
        raft.set_randomized_election_timeout(ticks);
    }
}

fn raft_config(id: u64, applied: u64, limits: &Limits) -> Config {
    Config {
        id,
        applied,
        election_tick: limits.election_ticks,
        heartbeat_tick: limits.heartbeat_ticks,
        max_size_per_msg: MAX_APPEND_BYTES,
        max_inflight_msgs: MAX_INFLIGHT_APPENDS,
        check_quorum: true,
        pre_vote: true,
        read_only_option: ReadOnlyOption::Safe,
        // A follower that answers the writes forwarded through it wants to hear of the commit soon.
        skip_bcast_commit: false,
        batch_append: true,
        max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
        max_committed_size_per_ready: MAX_COMMITTED_BYTES,
        ..Config::default()
    }
}

#[cfg(test)]
mod tests;
