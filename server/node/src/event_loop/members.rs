//! What the event loop sees to among the members: changes that clients ask for, votes for those that have caught up, names and URLs, and
//! the leadership's way from one to another.

use crate::event_loop::EventLoop;
use crate::membership::{ChangeOutcome, MembershipChange};
use crate::peers::LogSpace;
use berth_replica::{Change, Entry, Input, Message, MessageType, Millis, Role, Status};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// What a member asks for that does not know the membership yet: a read that nobody waits for, which changes nothing. Its
/// answer says nothing, but one who has left meanwhile is told so.
const PROBE_READ_CONTEXT: [u8; 16] = [0xff; 16];

/// How often a leader without room asks a member to lead that has some. An attempt may fail; a second leaves each the time that it
/// takes.
const TRANSFER_RETRY_MS: Millis = 1_000;

impl EventLoop {
    /// A client asks for another membership, here or at another member.
    pub(super) fn change_members(
        &mut self,
        request: MembershipChange,
        reply_tx: oneshot::Sender<ChangeOutcome>,
        now: Millis,
    ) {
        let status = self.replica.status();
        match self.prepare_change(request, &status, now) {
            Ok(change) => {
                let id = self.new_id();
                self.effects.changes.insert(id, reply_tx);
                self.replica.queue(Input::ChangeMembers { id, change }, now);
            }
            // Its client may have left.
            Err(outcome) => drop(reply_tx.send(outcome)),
        }
    }

    /// The change to propose, or the answer without one.
    fn prepare_change(
        &mut self,
        request: MembershipChange,
        status: &Status,
        now: Millis,
    ) -> Result<Change, ChangeOutcome> {
        if status.role != Role::Leader || !status.ready || self.forwarded_writes.is_transferring(status, now)
        {
            return Err(ChangeOutcome::Again);
        }
        let cluster = Arc::clone(self.effects.peers.cluster());
        let members = cluster.members();
        let own = members.iter().find(|member| member.id == status.id);
        if matches!(request, MembershipChange::Add { .. }) && own.is_none_or(|own| own.peer_urls.is_empty()) {
            let reason = "this member has no address for others (--listen-peer)";
            return Err(ChangeOutcome::Unsafe(reason.to_owned()));
        }
        if let MembershipChange::Lead { id } = request {
            return Err(self.start_leader_transfer(id, status));
        }
        // A leader does not remove itself: the next one does it.
        if request == (MembershipChange::Remove { id: status.id }) && !status.sole_voter {
            let transfer = self.start_leader_transfer(None, status);
            return Err(if transfer == ChangeOutcome::Made {
                ChangeOutcome::Again
            } else {
                transfer
            });
        }
        let change = request.into_proposal(&members)?.ok_or(ChangeOutcome::Made)?;
        if let Change::Remove { id } = &change {
            self.check_quorum(*id, status)?;
        }
        Ok(change)
    }

    /// The voters that are left must be able to go on without the one that leaves. The replica looks whether it heard of them;
    /// a connection that broke tells it earlier.
    fn check_quorum(&self, removed_id: u64, status: &Status) -> Result<(), ChangeOutcome> {
        let membership = self.replica.membership();
        if !membership.is_voter(removed_id) {
            return Ok(());
        }
        let remaining: Vec<u64> = membership
            .voters
            .iter()
            .copied()
            .filter(|id| *id != removed_id)
            .collect();
        let up = |id: &&u64| **id == status.id || self.effects.peers.is_reachable(**id);
        let (up, needed) = (remaining.iter().filter(up).count(), remaining.len() / 2 + 1);
        if up >= needed {
            return Ok(());
        }
        // To a leader that is new connections may just be made.
        Err(if self.effects.is_new_leader() {
            ChangeOutcome::Again
        } else {
            ChangeOutcome::Unsafe(format!(
                "only {up} of {needed} members of a quorum would be reached"
            ))
        })
    }

    /// Begins to hand the leadership on.
    fn start_leader_transfer(&mut self, to: Option<u64>, status: &Status) -> ChangeOutcome {
        let membership = self.replica.membership();
        let is_reachable = |id: &u64| *id != status.id && self.effects.peers.is_reachable(*id);
        match to {
            Some(id) if id == status.id => return ChangeOutcome::Made,
            Some(id) if !membership.contains(id) => return ChangeOutcome::Unknown,
            Some(id) if !membership.voters.contains(&id) => {
                return ChangeOutcome::Unsafe(format!("member {id:x} has no vote yet"));
            }
            Some(id) if !is_reachable(&id) => {
                return ChangeOutcome::Unsafe(format!("member {id:x} cannot be reached"));
            }
            None if !membership.voters.iter().any(is_reachable) => {
                return ChangeOutcome::Unsafe("no other member can be reached".to_owned());
            }
            Some(_) | None => {}
        }
        self.pending_transfer = Some(to);
        ChangeOutcome::Made
    }

    /// What is to be done about the other members in each tick.
    pub(super) fn maintain_membership(&mut self, now: Millis) {
        let status = self.replica.status();
        self.pending_writes
            .expire(now, self.replica.store().index(), &status);
        for peer in self.effects.peers.take_unreachable() {
            self.replica.queue(Input::Unreachable { peer }, now);
        }
        let cluster = Arc::clone(self.effects.peers.cluster());
        if self.replica.membership().is_empty() {
            return self.probe_peers(cluster.initial_members().iter().map(|member| member.id), &status);
        }
        if status.role != Role::Leader || !status.ready || !cluster.is_multi_member() {
            return;
        }
        self.transfer_leadership_if_disk_full(now);
        if self.initialized_term != status.term {
            self.initialized_term = status.term;
            // As in etcd: each member's URLs and its name took an index, and so did the version of the cluster.
            let first = 2 * self.replica.membership().voters.len() as u64 + 1;
            self.bump(self.replica.store().index(), first);
        }
        if self.effects.internal_change.is_none()
            && let Some(change) = cluster
                .unpublished()
                .map(Change::Update)
                .or_else(|| self.next_promotion())
        {
            let id = self.new_id();
            self.effects.internal_change = Some(id);
            self.replica.queue(Input::ChangeMembers { id, change }, now);
        }
    }

    /// Where not even renewals fit into the log any more, no time passes for the keys, else all of them would expire. A leader
    /// whose disk is full looks at the logs of the others, too: theirs may have come to their end before.
    pub(super) fn check_disk_space(&mut self, now: Millis) {
        let has_space = self.free_space.is_available();
        let cluster = self.effects.peers.cluster();
        let status = self.replica.status();
        let leads = status.role == Role::Leader;
        let is_full =
            |id: &u64| self.effects.peers.is_reachable(*id) && cluster.peer_log_space(*id) == LogSpace::Full;
        let any_peer_full = || leads && self.replica.membership().voters.iter().any(is_full);
        let possible = has_space || (self.effects.has_reserve() && !any_peer_full());
        cluster.log_space.set(match (has_space, possible) {
            (true, _) => LogSpace::Available,
            (false, true) => LogSpace::ReserveOnly,
            (false, false) => LogSpace::Full,
        });
        let expiry_enabled = possible && (leads || cluster.peer_log_space(status.leader) != LogSpace::Full);
        if std::mem::replace(&mut self.expiry_enabled, expiry_enabled) != expiry_enabled {
            let possible = expiry_enabled;
            self.replica.queue(Input::Renewals { possible }, now);
        }
        if !self.free_space.set_accepts_maintenance_writes(possible) {
            return;
        }
        if possible {
            tracing::info!("renewals are taken again: keys expire when their time is over");
        } else {
            tracing::warn!(
                "the disk is full, and so is the log: no write is taken and no key expires until there is room"
            );
        }
    }

    /// Whether a message brings entries for a log that is nearly full. A leader with room would fill it, which ends the process. To
    /// the leader they are lost, so it sends them again; one without room sends only what the reserve is for.
    pub(super) fn cannot_store(&self, message: &Message) -> bool {
        message.get_msg_type() == MessageType::MsgAppend
            && !message.entries.is_empty()
            && !self.free_space.is_available()
            && !self.effects.has_reserve()
            && self.effects.peers.cluster().peer_log_space(message.from) == LogSpace::Available
    }

    /// A leader whose log cannot grow lets another member lead that has room; what is on its way still fits. Where nobody has
    /// any, each change of the leader would only take some of what is left.
    fn transfer_leadership_if_disk_full(&mut self, now: Millis) {
        if self.free_space.is_available() {
            self.leads_with_full_disk = false;
            return;
        }
        if now < self.last_transfer_at + TRANSFER_RETRY_MS {
            return;
        }
        let peers = &self.effects.peers;
        let has_space =
            |id: &u64| peers.is_reachable(*id) && peers.cluster().peer_log_space(*id) == LogSpace::Available;
        let own = self.replica.status().id;
        let voters = &self.replica.membership().voters;
        let candidates: Vec<u64> = voters
            .iter()
            .copied()
            .filter(|id| *id != own && has_space(id))
            .collect();
        // One after the other, should the first not come to it.
        let next = candidates
            .iter()
            .copied()
            .find(|id| *id > self.last_transfer_target);
        let Some(next) = next.or(candidates.first().copied()) else {
            if !std::mem::replace(&mut self.leads_with_full_disk, true) {
                tracing::warn!(
                    "the disk is full, and no other member has room: this one leads on and refuses writes"
                );
            }
            return;
        };
        tracing::warn!(
            member = %format_args!("{next:x}"),
            "the disk is full: another member is asked to lead"
        );
        (
            self.last_transfer_at,
            self.last_transfer_target,
            self.leads_with_full_disk,
        ) = (now, next, false);
        self.pending_transfer = Some(Some(next));
    }

    /// A vote for a member that was added, for each in its turn. The replica refuses it until the member has caught up.
    fn next_promotion(&mut self) -> Option<Change> {
        let is_reachable = |id: &u64| self.effects.peers.is_reachable(*id);
        let is_promotable = |id: &u64| !self.replica.store().needs_manual_promotion(*id);
        let learners: Vec<u64> = self
            .replica
            .membership()
            .learners
            .iter()
            .copied()
            .filter(is_promotable)
            .collect();
        let odd = self
            .odd_voters
            .as_ref()
            .is_some_and(|odd| odd.load(Ordering::Relaxed));
        let voters = self.replica.membership().voters.len();
        if odd && voters % 2 == 1 && learners.iter().filter(|id| is_reachable(id)).count() < 2 {
            // One more vote would need one more for a majority, and help nobody.
            return None;
        }
        let next = learners.iter().copied().find(|id| *id > self.last_promoted);
        let id = next.or(learners.first().copied()).filter(is_reachable)?;
        self.last_promoted = id;
        Some(Change::Promote { id })
    }

    /// A member that joins and was removed before it heard of itself would wait for ever.
    fn probe_peers(&self, others: impl Iterator<Item = u64>, status: &Status) {
        for to in others.filter(|id| *id != status.id) {
            let mut message = Message {
                from: status.id,
                to,
                entries: vec![Entry {
                    data: PROBE_READ_CONTEXT.to_vec().into(),
                    ..Entry::default()
                }],
                ..Message::default()
            };
            message.set_msg_type(MessageType::MsgReadIndex);
            self.effects.peers.send(message);
        }
    }
}
