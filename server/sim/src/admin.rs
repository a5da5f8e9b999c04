//! Who changes the membership: members that join, are promoted, removed and replaced, and leaders that hand on.

use crate::invariants::{CheckResult, Invariant, require};
use crate::member::Member;
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::world::{SimEvent, World};
use berth_replica::{
    Change, ChangeError, ChangeReply, Input, Member as Meta, Membership, RequestId, Role, Status,
};
use std::collections::BTreeMap;

/// Requests of clients have lower numbers.
const FIRST_ID: u64 = 1 << 40;
/// Members of one run, with those that left.
const MAX_TOTAL_MEMBERS: usize = 12;
/// Members at a time.
const MAX_MEMBERS: usize = 6;
/// A member starts so long after it was added, at most.
const MAX_START_DELAY_US: u64 = 500_000;

/// The administrator and what was asked for.
#[derive(Debug)]
pub(crate) struct Admin {
    prng: Prng,
    gap_us: u64,
    next: u64,
    /// Requests without an answer.
    pending: BTreeMap<u64, PendingChange>,
    /// Members that certainly were not added.
    pub(crate) rejected: Vec<u64>,
}

#[derive(Debug)]
struct PendingChange {
    /// Whom.
    member: u64,
    change: Change,
    /// How far the learner and the leader had come.
    learner_index: u64,
    leader_index: u64,
}

impl Admin {
    pub(crate) fn new(seed: u64) -> Admin {
        let mut prng = Prng::new(seed, "admin");
        Admin {
            gap_us: prng.between(200_000, 2_000_000),
            prng,
            next: FIRST_ID,
            pending: BTreeMap::new(),
            rejected: Vec::new(),
        }
    }

    /// Whether a member owes an answer.
    pub(crate) fn waits_for(&self, member: u64) -> bool {
        self.pending.values().any(|request| request.member == member)
    }
}

impl World {
    /// The administrator's turn.
    pub(crate) fn administer(&mut self) -> CheckResult {
        if self.faults_stopped {
            return Ok(());
        }
        let delay = self.admin.prng.below(2 * self.admin.gap_us);
        self.schedule(delay, 0, SimEvent::Admin);
        let Some(at) = self.pick_admin_target() else {
            return Ok(());
        };
        let membership = self.oracle.membership().clone();
        if self.admin.prng.below(8) == 0 {
            let voters: Vec<u64> = membership.voters.iter().copied().collect();
            let to = self.admin.prng.pick(&voters).filter(|_| self.admin.prng.coin());
            self.count("leadership handed on");
            return self.step(at, Input::TransferLeader { to });
        }
        let Some(change) = self.pick_change(&membership) else {
            return Ok(());
        };
        self.request_change(at, change)
    }

    /// A member to ask, as a rule the leader.
    fn pick_admin_target(&mut self) -> Option<usize> {
        let up: Vec<usize> = (0..self.members.len())
            .filter(|at| self.members[*at].is_up() && self.members[*at].paused_until <= self.now)
            .collect();
        let leads = |at: &usize| {
            let replica = self.members[*at].replica.as_ref();
            replica.is_some_and(|replica| replica.status().role == Role::Leader)
        };
        let leader = up.iter().copied().find(leads);
        let any = self.admin.prng.pick(&up);
        leader.filter(|_| self.admin.prng.below(8) > 0).or(any)
    }

    fn pick_change(&mut self, membership: &Membership) -> Option<Change> {
        let ids: Vec<u64> = membership.members.keys().copied().collect();
        let voters: Vec<u64> = membership.voters.iter().copied().collect();
        let learners: Vec<u64> = membership.learners.iter().copied().collect();
        let prng = &mut self.admin.prng;
        let draw = prng.below(16);
        match draw {
            0..5 if ids.len() < MAX_MEMBERS && self.members.len() < MAX_TOTAL_MEMBERS => {
                Some(self.new_learner())
            }
            0..8 => Some(Change::Promote {
                id: prng.pick(&learners)?,
            }),
            8..10 => Some(Change::Replace {
                old: prng.pick(&voters)?,
                new: prng.pick(&learners)?,
            }),
            10..13 => Some(Change::Remove { id: prng.pick(&ids)? }),
            13 => Some(Change::Update(Meta {
                name: format!("named {}", prng.below(1_000)),
                ..Meta::with_id(prng.pick(&ids)?)
            })),
            14 => {
                let removed: Vec<u64> = membership.removed.iter().copied().collect();
                let id = prng.pick(&removed).or(prng.pick(&ids))?;
                Some(Change::AddLearner(Meta::with_id(id)))
            }
            _ => Some(Change::Promote {
                id: prng.below(100) + 100,
            }),
        }
    }

    fn new_learner(&mut self) -> Change {
        let id = self.members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
        let disk = self.new_disk(id);
        self.members.push(Member::joining(id, disk));
        Change::AddLearner(Meta {
            peer_urls: vec![format!("http://member-{id}:2380")],
            ..Meta::with_id(id)
        })
    }

    fn request_change(&mut self, at: usize, change: Change) -> CheckResult {
        let id = self.admin.next;
        self.admin.next += 1;
        let learner = match &change {
            Change::Promote { id } | Change::Replace { new: id, .. } => *id,
            Change::AddLearner(_) | Change::Remove { .. } | Change::Update(_) => 0,
        };
        let learner = self.members.iter().find(|member| member.id == learner);
        let replica = self.members[at].replica.as_ref();
        let request = PendingChange {
            member: self.members[at].id,
            learner_index: learner.map_or(0, |member| member.disk.synced().last()),
            leader_index: replica.map_or(0, |replica| replica.status().applied),
            change: change.clone(),
        };
        self.trace.record(self.now, "change asked", &[request.member, id]);
        self.trace.annotate(|| format!("{change:?}"));
        self.admin.pending.insert(id, request);
        self.count("changes asked");
        self.cover_change_request(at, &change);
        self.inject_on_change_request(&change);
        let id = RequestId(id);
        self.step(at, Input::ChangeMembers { id, change })
    }

    pub(crate) fn on_change_reply(&mut self, at: usize, reply: &ChangeReply) -> CheckResult {
        let member = self.members[at].id;
        self.trace
            .record(self.now, "change answered", &[member, reply.id.0]);
        self.trace.annotate(|| format!("{:?}", reply.outcome));
        let request = self.admin.pending.remove(&reply.id.0);
        let Some(request) = request.filter(|request| request.member == member) else {
            return require(false, Invariant::AnsweredOnce, || {
                format!("{reply:?} of member {member}")
            });
        };
        let applied = match &reply.outcome {
            Ok(()) => Some(true),
            Err(ChangeError::TimedOut | ChangeError::OutcomeUnknown) => None,
            Err(_) => Some(false),
        };
        self.count(coverage_label(&request.change, &reply.outcome));
        if applied == Some(true) {
            self.cover_applied_change(&request.change);
            require(
                self.oracle.has_committed(&request.change),
                Invariant::Answer,
                || format!("{request:?} is answered as made"),
            )?;
            let promotes = matches!(request.change, Change::Promote { .. } | Change::Replace { .. });
            let enough = request.learner_index * 100 + 100 >= request.leader_index * 90;
            require(!promotes || enough, Invariant::Membership, || {
                format!("a learner far behind has a vote: {request:?}")
            })?;
        }
        self.resolve_learner_add(&request.change, applied);
        Ok(())
    }

    /// A new member is started unless it certainly was not added.
    fn resolve_learner_add(&mut self, change: &Change, applied: Option<bool>) {
        let Change::AddLearner(meta) = change else { return };
        // Without an address it is not a newcomer, but asked for to be refused.
        if meta.peer_urls.is_empty() {
            return;
        }
        let newcomer = self.members.iter().position(|member| member.id == meta.id);
        let Some(at) = newcomer.filter(|at| self.members[*at].awaiting_add) else {
            return;
        };
        if applied == Some(false) {
            self.admin.rejected.push(meta.id);
            return;
        }
        self.members[at].awaiting_add = false;
        let delay = self.admin.prng.below(MAX_START_DELAY_US);
        let life = self.members[at].generation;
        self.schedule(delay, at, SimEvent::Start { generation: life });
    }

    /// A member stops: nobody hears of what it was asked.
    pub(crate) fn abandon_changes(&mut self, member: u64) {
        let (abandoned, pending) = std::mem::take(&mut self.admin.pending)
            .into_iter()
            .partition(|(_, request)| request.member == member);
        self.admin.pending = pending;
        let abandoned: BTreeMap<u64, PendingChange> = abandoned;
        for request in abandoned.values() {
            self.resolve_learner_add(&request.change, None);
        }
    }

    pub(crate) fn notify_removed(&mut self, at: usize, to: u64) -> CheckResult {
        let by = self.members[at].id;
        self.count("members told of their removal");
        require(
            self.oracle.membership().removed.contains(&to),
            Invariant::Membership,
            || format!("member {by} takes member {to} for removed"),
        )?;
        let receiver = self.members.iter().position(|member| member.id == to);
        for after in self.network.send(by, to).into_iter().flatten() {
            if let Some(receiver) = receiver {
                self.schedule(after, receiver, SimEvent::Removed { by });
            }
        }
        Ok(())
    }

    /// A member knows that it was removed, and ends.
    pub(crate) fn on_removed(&mut self, at: usize) -> CheckResult {
        let id = self.members[at].id;
        self.count("members ended");
        require(
            self.oracle.membership().removed.contains(&id),
            Invariant::Membership,
            || format!("member {id} takes itself for removed"),
        )?;
        self.oracle.retire(id);
        self.members[at].retired = !self.planted(PlantedBug::RemovedRestarts);
        self.crash(at);
        Ok(())
    }

    /// Refused members are not there, and those that left have been told.
    pub(crate) fn check_members(&self) -> CheckResult {
        let membership = self.oracle.membership();
        require(!membership.is_joint(), Invariant::Membership, || {
            format!("two sets of voters at rest: {membership:?}")
        })?;
        for id in &self.admin.rejected {
            require(!self.oracle.was_ever_member(*id), Invariant::Membership, || {
                format!("member {id} was refused and added")
            })?;
        }
        for member in &self.members {
            let id = member.id;
            let Some(replica) = &member.replica else { continue };
            // The leader tells it. Who was removed before it heard of itself, or before the leader was added, does not know
            // whom to ask.
            let has_leader = |status: &Status| replica.membership().members.contains_key(&status.leader);
            let knows_leader = self.statuses().iter().any(has_leader);
            require(
                !knows_leader || !membership.removed.contains(&id),
                Invariant::Membership,
                || format!("member {id} was removed and goes on"),
            )?;
            require(!self.admin.waits_for(id), Invariant::Answered, || {
                format!("member {id} owes an answer about a change")
            })?;
        }
        Ok(())
    }
}

/// What an answer counts as.
fn coverage_label(change: &Change, outcome: &Result<(), ChangeError>) -> &'static str {
    let Err(error) = outcome else {
        return match change {
            Change::AddLearner(_) => "learners added",
            Change::Promote { .. } => "learners promoted",
            Change::Remove { .. } => "members removed",
            Change::Replace { .. } => "members replaced",
            Change::Update(_) => "members updated",
        };
    };
    match error {
        ChangeError::NotLeader { .. } => "change: not leader",
        ChangeError::NotReady => "change: not ready",
        ChangeError::InProgress => "change: in progress",
        ChangeError::Unknown { .. } => "change: unknown member",
        ChangeError::Removed { .. } => "change: removed member",
        ChangeError::Exists { .. } => "change: member exists",
        ChangeError::PeerUrlExists { .. } => "change: peer URL exists",
        ChangeError::NotALearner { .. } => "change: not a learner",
        ChangeError::NotAVoter { .. } => "change: not a voter",
        ChangeError::NotCaughtUp { .. } => "change: not caught up",
        ChangeError::QuorumAtRisk { .. } => "change: quorum at risk",
        ChangeError::LastVoter { .. } => "change: last voter",
        ChangeError::TooMany { .. } => "change: too many",
        ChangeError::TooLarge { .. } => "change: too large",
        ChangeError::Dropped => "change: dropped",
        ChangeError::Superseded => "change: superseded",
        ChangeError::TimedOut => "change: timed out",
        ChangeError::OutcomeUnknown => "change: unknown outcome",
    }
}
