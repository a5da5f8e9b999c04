//! The simulated administrator: adds, promotes, removes and replaces members, and transfers leadership.

use crate::invariants::{CheckResult, Invariant, require};
use crate::member::Member;
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::world::{SimEvent, World};
use berth_replica::{
    ChangeError, ChangeReply, Input, Member as Meta, Membership, RaftMembershipChange, RequestId, Role, Status,
};
use std::collections::BTreeMap;

/// First request ID for membership changes; client requests use lower IDs.
const FIRST_ADMIN_REQUEST_ID: u64 = 1 << 40;
/// Maximum members in one run, including removed ones.
const MAX_TOTAL_MEMBERS: usize = 12;
/// Maximum members at any one time.
const MAX_MEMBERS: usize = 6;
/// Maximum delay between adding a member and starting it.
const MAX_START_DELAY_US: u64 = 500_000;

/// The administrator's state and pending requests.
#[derive(Debug)]
pub(crate) struct Admin {
    prng: Prng,
    gap_us: u64,
    next: u64,
    /// Membership change requests that await a reply, by request ID.
    pending: BTreeMap<u64, PendingChange>,
    /// IDs of members whose addition was definitely rejected.
    pub(crate) rejected: Vec<u64>,
}

#[derive(Debug)]
struct PendingChange {
    /// The member that the request was sent to.
    member: u64,
    change: RaftMembershipChange,
    /// The learner's last synced log index when the change was requested. The next field is the leader's
    /// applied index at that time.
    learner_index: u64,
    leader_index: u64,
}

impl Admin {
    pub(crate) fn new(seed: u64) -> Admin {
        let mut prng = Prng::new(seed, "admin");
        Admin {
            gap_us: prng.between(200_000, 2_000_000),
            prng,
            next: FIRST_ADMIN_REQUEST_ID,
            pending: BTreeMap::new(),
            rejected: Vec::new(),
        }
    }

    /// Whether a membership change request sent to `member` is still pending.
    pub(crate) fn has_pending_request_to(&self, member: u64) -> bool {
        self.pending.values().any(|request| request.member == member)
    }
}

impl World {
    /// Performs one administrator action and schedules the next.
    pub(crate) fn run_admin_action(&mut self) -> CheckResult {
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
            let to = self.admin.prng.pick(&voters).filter(|_| self.admin.prng.flip_coin());
            self.record_coverage("leadership transferred");
            return self.step(at, Input::TransferLeader { to });
        }
        let Some(change) = self.pick_membership_change(&membership) else {
            return Ok(());
        };
        self.request_membership_change(at, change)
    }

    /// Picks the member to send a request to, usually the leader.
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

    fn pick_membership_change(&mut self, membership: &Membership) -> Option<RaftMembershipChange> {
        let ids: Vec<u64> = membership.members.keys().copied().collect();
        let voters: Vec<u64> = membership.voters.iter().copied().collect();
        let learners: Vec<u64> = membership.learners.iter().copied().collect();
        let prng = &mut self.admin.prng;
        let draw = prng.below(16);
        match draw {
            0..5 if ids.len() < MAX_MEMBERS && self.members.len() < MAX_TOTAL_MEMBERS => Some(self.new_learner()),
            0..8 => Some(RaftMembershipChange::Promote {
                id: prng.pick(&learners)?,
            }),
            8..10 => Some(RaftMembershipChange::Replace {
                old: prng.pick(&voters)?,
                new: prng.pick(&learners)?,
            }),
            10..13 => Some(RaftMembershipChange::Remove { id: prng.pick(&ids)? }),
            13 => Some(RaftMembershipChange::Update(Meta {
                name: format!("named {}", prng.below(1_000)),
                ..Meta::with_id(prng.pick(&ids)?)
            })),
            14 => {
                let removed: Vec<u64> = membership.removed.iter().copied().collect();
                let id = prng.pick(&removed).or(prng.pick(&ids))?;
                Some(RaftMembershipChange::AddLearner(Meta::with_id(id)))
            }
            _ => Some(RaftMembershipChange::Promote {
                id: prng.below(100) + 100,
            }),
        }
    }

    fn new_learner(&mut self) -> RaftMembershipChange {
        let id = self.members.iter().map(|member| member.id).max().unwrap_or(0) + 1;
        let disk = self.new_disk(id);
        self.members.push(Member::joining(id, disk));
        RaftMembershipChange::AddLearner(Meta {
            peer_urls: vec![format!("http://member-{id}:2380")],
            ..Meta::with_id(id)
        })
    }

    fn request_membership_change(&mut self, at: usize, change: RaftMembershipChange) -> CheckResult {
        let id = self.admin.next;
        self.admin.next += 1;
        let learner = match &change {
            RaftMembershipChange::Promote { id } | RaftMembershipChange::Replace { new: id, .. } => *id,
            RaftMembershipChange::AddLearner(_)
            | RaftMembershipChange::Remove { .. }
            | RaftMembershipChange::Update(_) => 0,
        };
        let learner = self.members.iter().find(|member| member.id == learner);
        let replica = self.members[at].replica.as_ref();
        let request = PendingChange {
            member: self.members[at].id,
            learner_index: learner.map_or(0, |member| member.disk.synced_log().last_index()),
            leader_index: replica.map_or(0, |replica| replica.status().applied),
            change: change.clone(),
        };
        self.trace.record(self.now, "change asked", &[request.member, id]);
        self.trace.annotate(|| format!("{change:?}"));
        self.admin.pending.insert(id, request);
        self.record_coverage("changes asked");
        self.record_change_request_coverage(at, &change);
        self.inject_on_change_request(&change);
        let id = RequestId(id);
        self.step(at, Input::ChangeMembers { id, change })
    }

    pub(crate) fn on_change_reply(&mut self, at: usize, reply: &ChangeReply) -> CheckResult {
        let member = self.members[at].id;
        self.trace.record(self.now, "change response", &[member, reply.id.0]);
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
        self.record_coverage(coverage_label(&request.change, &reply.outcome));
        if applied == Some(true) {
            self.record_applied_change_coverage(&request.change);
            require(
                self.oracle.has_committed_change(&request.change),
                Invariant::Answer,
                || format!("{request:?} was acknowledged but not committed"),
            )?;
            let promotes = matches!(
                request.change,
                RaftMembershipChange::Promote { .. } | RaftMembershipChange::Replace { .. }
            );
            let enough = request.learner_index * 100 + 100 >= request.leader_index * 90;
            require(!promotes || enough, Invariant::Membership, || {
                format!("a lagging learner was promoted: {request:?}")
            })?;
        }
        self.resolve_learner_add(&request.change, applied);
        Ok(())
    }

    /// Starts a new member unless its addition was definitely rejected.
    fn resolve_learner_add(&mut self, change: &RaftMembershipChange, applied: Option<bool>) {
        let RaftMembershipChange::AddLearner(meta) = change else {
            return;
        };
        // Ignore an `AddLearner` without peer URLs: the simulator sends it as a deliberately invalid request.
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

    /// Drops the pending requests of a crashed member; their outcome is unknown.
    pub(crate) fn drop_pending_changes(&mut self, member: u64) {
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
        self.record_coverage("members notified of their removal");
        require(
            self.oracle.membership().removed.contains(&to),
            Invariant::Membership,
            || format!("member {by} wrongly considers member {to} removed"),
        )?;
        let receiver = self.members.iter().position(|member| member.id == to);
        for after in self.network.send(by, to).into_iter().flatten() {
            if let Some(receiver) = receiver {
                self.schedule(after, receiver, SimEvent::Removed { by });
            }
        }
        Ok(())
    }

    /// Stops a member that has learned of its removal.
    pub(crate) fn on_removed(&mut self, at: usize) -> CheckResult {
        let id = self.members[at].id;
        self.record_coverage("members ended");
        require(
            self.oracle.membership().removed.contains(&id),
            Invariant::Membership,
            || format!("member {id} wrongly considers itself removed"),
        )?;
        self.oracle.record_stop_after_removal(id);
        self.members[at].retired = !self.is_bug_planted(PlantedBug::RemovedRestarts);
        self.crash_member(at);
        Ok(())
    }

    /// Checks that members whose addition was rejected never joined, and that removed members were notified
    /// of their removal.
    pub(crate) fn check_members(&self) -> CheckResult {
        let membership = self.oracle.membership();
        require(!membership.is_joint(), Invariant::Membership, || {
            format!("still in joint consensus at quiescence: {membership:?}")
        })?;
        for id in &self.admin.rejected {
            require(!self.oracle.was_ever_member(*id), Invariant::Membership, || {
                format!("member {id} was added although the request was rejected")
            })?;
        }
        for member in &self.members {
            let id = member.id;
            let Some(replica) = &member.replica else { continue };
            // A removed member must have stopped only if it knows the current leader, since only the leader
            // sends removal notices. It does not if it was removed before applying its own addition, or
            // before the leader joined.
            let has_leader = |status: &Status| replica.membership().members.contains_key(&status.leader);
            let knows_leader = self.member_statuses().iter().any(has_leader);
            require(
                !knows_leader || !membership.removed.contains(&id),
                Invariant::Membership,
                || format!("member {id} was removed but is still running"),
            )?;
            require(!self.admin.has_pending_request_to(id), Invariant::Answered, || {
                format!("member {id} never replied to a membership change")
            })?;
        }
        Ok(())
    }
}

/// The name under which the simulator's coverage report counts this membership change result.
fn coverage_label(change: &RaftMembershipChange, outcome: &Result<(), ChangeError>) -> &'static str {
    let Err(error) = outcome else {
        return match change {
            RaftMembershipChange::AddLearner(_) => "learners added",
            RaftMembershipChange::Promote { .. } => "learners promoted",
            RaftMembershipChange::Remove { .. } => "members removed",
            RaftMembershipChange::Replace { .. } => "members replaced",
            RaftMembershipChange::Update(_) => "members updated",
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
