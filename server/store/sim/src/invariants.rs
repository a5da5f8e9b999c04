//! Invariants, checked after every event against the full committed history.

use crate::membership_oracle::MembershipHistory;
use crate::model::LogState;
use crate::workload::{GROUP_ATTACHED_KEYS, GROUP_LEASE_KEY, decode_value, key};
use berth_replica::{
    Entry, Membership, Message, MessageType, RaftMembershipChange, Role, Status, decode_membership_change,
};
use berth_store::{Action, BASE_FEATURE_LEVEL, Command, Event, Kind, Store};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// Every this many checks, a member's view of the cluster membership is compared in full rather than only by
/// ID. It is also compared in full whenever it may have changed.
const FULL_MEMBERSHIP_CHECK_EVERY: u64 = 32;

/// Rounding tolerance: clocks are read in whole milliseconds, once or twice per leader change.
const CLOCK_SLACK_US: u64 = 100_000;

/// The invariant that was violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// Violation: two leaders in one term.
    OneLeader,
    /// Violation: one member voted for two candidates in one term.
    OneVote,
    /// Violation: a member's term, commit index or applied index decreased, or durable state was lost in a restart.
    Monotone,
    /// Violation: `applied <= commit <= last` does not hold.
    Bounds,
    /// Violation: two members committed different entries at one index.
    CommittedPrefix,
    /// Violation: an entry was committed without being synced on a majority.
    Durable,
    /// Violation: a member's state differs from the result of applying the committed entries.
    State,
    /// Violation: `modifiedIndex` did not rise by exactly one.
    Index,
    /// Violation: a request was applied twice, or was applied although reported as definitely not applied.
    AppliedOnce,
    /// Violation: a request got two replies.
    AnsweredOnce,
    /// Violation: a request got no reply although the member it was sent to is running.
    Answered,
    /// Violation: a response contradicts the committed entries, or an acknowledged write was not committed.
    Answer,
    /// Violation: a watch missed an event, or got one too many or out of order.
    Watch,
    /// Violation: a key expired early, or cluster time ran ahead of simulated time.
    EarlyExpiry,
    /// Violation: a key still exists long after its deadline.
    LateExpiry,
    /// Violation: the history of a key is not linearizable.
    Linearizable,
    /// Violation: a membership does not match the committed changes, an ID was reused, or a removed member
    /// keeps running.
    Membership,
    /// Violation: a member's feature level differs from the level implied by the committed entries.
    Level,
    /// Violation: a member failed to recover from its disk.
    Recovery,
    /// Violation: a member hit a fatal error.
    Fatal,
    /// Violation: the log was compacted beyond the last durable snapshot.
    Compaction,
    /// Violation: a snapshot was delivered, but the sender has already compacted the entries that follow it.
    Outrun,
    /// Violation: no leader was elected in time after the faults stopped.
    Election,
    /// Violation: a write failed after the faults stopped.
    CalmWrite,
    /// Violation: members did not converge after the faults stopped.
    Convergence,
    /// Violation: the code panicked.
    Panic,
    /// Not a violation: the run was stopped on purpose after the requested number of events.
    Stopped,
}

impl Invariant {
    /// All invariants that can be violated.
    pub const ALL: [Invariant; 26] = [
        Invariant::OneLeader,
        Invariant::OneVote,
        Invariant::Monotone,
        Invariant::Bounds,
        Invariant::CommittedPrefix,
        Invariant::Durable,
        Invariant::State,
        Invariant::Index,
        Invariant::AppliedOnce,
        Invariant::AnsweredOnce,
        Invariant::Answered,
        Invariant::Answer,
        Invariant::Watch,
        Invariant::EarlyExpiry,
        Invariant::LateExpiry,
        Invariant::Linearizable,
        Invariant::Membership,
        Invariant::Level,
        Invariant::Recovery,
        Invariant::Fatal,
        Invariant::Compaction,
        Invariant::Outrun,
        Invariant::Election,
        Invariant::CalmWrite,
        Invariant::Convergence,
        Invariant::Panic,
    ];
}

/// An invariant violation.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) invariant: Invariant,
    pub(crate) detail: String,
}

pub(crate) type CheckResult<T = ()> = Result<T, Violation>;

/// Returns a violation unless `condition` is true; the detail is built lazily.
pub(crate) fn require(condition: bool, invariant: Invariant, detail: impl FnOnce() -> String) -> CheckResult {
    if condition {
        return Ok(());
    }
    Err(Violation {
        invariant,
        detail: detail(),
    })
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.detail)
    }
}

/// A member's observed state after an event.
#[derive(Debug)]
pub(crate) struct ObservedMemberState<'a> {
    pub(crate) status: Status,
    pub(crate) level: u16,
    pub(crate) digest: u64,
    /// The member's log, including writes that are not yet durable.
    pub(crate) log: &'a LogState,
    /// The latest term synced to the member's disk.
    pub(crate) durable_term: u64,
    pub(crate) membership: &'a Membership,
    /// Whether the member has reported no membership change since the last observation.
    pub(crate) membership_unchanged: bool,
}

/// The state that every member's store must have after applying a given committed entry.
#[derive(Clone, Copy, Debug)]
struct ExpectedState {
    term: u64,
    fingerprint: u64,
    digest: u64,
    index: u64,
    /// The highest feature level of any command so far.
    level: u16,
}

#[derive(Clone, Copy, Debug, Default)]
struct MemberProgress {
    term: u64,
    commit: u64,
    applied: u64,
    /// The index up to which this member's log has been compared with the committed history.
    compared: u64,
    durable_term: u64,
    durable_commit: u64,
    /// The log index of the expected membership that this member's was last compared with. `observations`
    /// counts the checks.
    membership_index: Option<u64>,
    observations: u64,
}

/// Whether two memberships have the same member IDs in the same roles.
fn same_member_ids_and_roles(one: &Membership, other: &Membership) -> bool {
    let sets = |membership: &Membership| {
        (
            membership.members.len(),
            membership.removed.len(),
            membership.auto_leave,
        )
    };
    sets(one) == sets(other)
        && one.voters == other.voters
        && one.learners == other.learners
        && one.outgoing == other.outgoing
        && one.learners_next == other.learners_next
}

/// When a written key's TTL started, and how long it is. Looked up by the written value, which is unique per write.
#[derive(Clone, Copy, Debug)]
struct RecordedTtl {
    since_us: u64,
    ttl_us: u64,
}

/// The test oracle: the full committed history and each member's observed progress.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    leaders: BTreeMap<u64, u64>,
    votes: BTreeMap<(u64, u64), u64>,
    progress: BTreeMap<u64, MemberProgress>,
    checkpoints: Vec<ExpectedState>,
    reference: Store,
    /// The highest feature level of any committed command.
    level: u16,
    events: Vec<Arc<Event>>,
    /// Maps each write's unique value to the log index at which it was committed.
    values: BTreeMap<u64, u64>,
    leases: BTreeMap<u64, RecordedTtl>,
    drift_ppm: u64,
    /// Keys that expired in a later term than the one they were written in.
    pub(crate) expired_later: u64,
    /// The commit time and changes of each v3 command.
    pub(crate) v3_changes: Vec<(u64, Vec<berth_mvcc::Change>)>,
    history: MembershipHistory,
    /// Members that have stopped after learning of their removal.
    retired: BTreeSet<u64>,
    empty_membership: Membership,
}

impl Oracle {
    pub(crate) fn new(drift_ppm: u64, initial_voters: &[u64]) -> Oracle {
        Oracle {
            drift_ppm,
            history: MembershipHistory::new(initial_voters),
            level: BASE_FEATURE_LEVEL,
            ..Oracle::default()
        }
    }

    /// Checks that a restarted member has kept its synced term and commit index.
    pub(crate) fn check_restart(&mut self, status: &Status) -> CheckResult {
        let progress = self.progress.entry(status.id).or_default();
        let kept = status.term >= progress.durable_term && status.commit >= progress.durable_commit;
        require(kept, Invariant::Monotone, || {
            format!(
                "member {} starts with {status:?}, but had synced {progress:?}",
                status.id
            )
        })?;
        *progress = MemberProgress {
            durable_term: progress.durable_term,
            durable_commit: progress.durable_commit,
            ..MemberProgress::default()
        };
        Ok(())
    }

    /// Records the term and commit index that a member has synced.
    pub(crate) fn record_synced(&mut self, member: u64, log: &LogState) {
        let progress = self.progress.entry(member).or_default();
        progress.durable_term = progress.durable_term.max(log.hard_state.term);
        progress.durable_commit = progress.durable_commit.max(log.hard_state.commit);
    }

    /// Checks an outgoing message: a member votes at most once per term, and sends nothing after its removal.
    pub(crate) fn check_sent_message(&mut self, message: &Message) -> CheckResult {
        require(!self.retired.contains(&message.from), Invariant::Membership, || {
            format!("member {} was removed but sends {message:?}", message.from)
        })?;
        let kind = message.get_msg_type();
        let candidate = if kind == MessageType::MsgRequestVoteResponse && !message.reject {
            message.to
        } else if kind == MessageType::MsgRequestVote {
            message.from
        } else {
            return Ok(());
        };
        let vote = *self.votes.entry((message.from, message.term)).or_insert(candidate);
        require(vote == candidate, Invariant::OneVote, || {
            let (from, term) = (message.from, message.term);
            format!("member {from} voted for {vote} and for {candidate} in term {term}")
        })
    }

    /// Checks a member's state against all earlier observations. `is_synced(member, index, term)` returns
    /// whether that entry is synced to that member's disk.
    pub(crate) fn observe(
        &mut self,
        observation: &ObservedMemberState<'_>,
        now_us: u64,
        is_synced: impl Fn(u64, u64, u64) -> bool,
    ) -> CheckResult {
        self.check_progress(&observation.status, observation.durable_term)?;
        self.check_commits(observation, now_us, is_synced)?;
        self.observe_membership(observation)?;
        self.check_applied_state(observation)
    }

    fn observe_membership(&mut self, observation: &ObservedMemberState<'_>) -> CheckResult {
        let (member, applied) = (observation.status.id, observation.status.applied);
        let (step, expected) = self.history.membership_at(applied).unzip();
        let progress = self.progress.entry(member).or_default();
        // Usually compare only member IDs. Names and URLs are costly to compare and rarely change, so they
        // are checked only periodically.
        progress.observations += 1;
        if progress.membership_index == step
            && !progress.observations.is_multiple_of(FULL_MEMBERSHIP_CHECK_EVERY)
            && observation.membership_unchanged
        {
            let alike = expected.is_some_and(|expected| same_member_ids_and_roles(expected, observation.membership));
            if alike {
                return Ok(());
            }
        }
        progress.membership_index = step;
        // A joining member's membership is empty until it applies its own addition.
        let joins = observation.membership.is_empty() && expected.is_none_or(|membership| !membership.contains(member));
        require(
            joins || expected == Some(observation.membership),
            Invariant::Membership,
            || {
                format!(
                    "member {member} at {applied} has {:?}, not {expected:?}",
                    observation.membership
                )
            },
        )
    }

    /// Compares a member's membership in full with the expected one.
    pub(crate) fn check_membership(&self, member: u64, applied: u64, membership: &Membership) -> CheckResult {
        let expected = self.history.membership_at(applied).map(|(_, expected)| expected);
        require(expected == Some(membership), Invariant::Membership, || {
            format!("member {member} at {applied} ends up with {membership:?}, not {expected:?}")
        })
    }

    /// The latest committed membership.
    pub(crate) fn membership(&self) -> &Membership {
        self.history.newest().unwrap_or(&self.empty_membership)
    }

    pub(crate) fn has_committed_change(&self, change: &RaftMembershipChange) -> bool {
        self.history.has_committed(change)
    }

    pub(crate) fn was_ever_member(&self, id: u64) -> bool {
        self.history.was_ever_member(id)
    }

    pub(crate) fn has_stopped_after_removal(&self, id: u64) -> bool {
        self.retired.contains(&id)
    }

    /// Records that a member has stopped after its removal; it must not send any more messages.
    pub(crate) fn record_stop_after_removal(&mut self, id: u64) {
        self.retired.insert(id);
    }

    fn check_progress(&mut self, status: &Status, durable_term: u64) -> CheckResult {
        // Record a term's leader only once the term is on disk. A sole voter becomes leader earlier, but no
        // peer sees that, and a crash may undo it.
        if status.role == Role::Leader && durable_term >= status.term {
            let leader = *self.leaders.entry(status.term).or_insert(status.id);
            require(leader == status.id, Invariant::OneLeader, || {
                format!("{leader} and {} lead in term {}", status.id, status.term)
            })?;
        }
        let progress = self.progress.entry(status.id).or_default();
        let forward =
            status.term >= progress.term && status.commit >= progress.commit && status.applied >= progress.applied;
        require(forward, Invariant::Monotone, || {
            format!("{status:?} after {progress:?}")
        })?;
        progress.term = status.term;
        progress.commit = status.commit;
        progress.applied = status.applied;
        let ordered = status.applied <= status.commit && status.commit <= status.last;
        require(ordered, Invariant::Bounds, || format!("{status:?}"))
    }

    fn check_commits(
        &mut self,
        observation: &ObservedMemberState<'_>,
        now_us: u64,
        is_synced: impl Fn(u64, u64, u64) -> bool,
    ) -> CheckResult {
        let member = observation.status.id;
        let compared = self.progress.get(&member).map_or(0, |progress| progress.compared);
        if observation.status.commit <= compared {
            return Ok(());
        }
        let snapshot_index = observation.log.snapshot_index();
        require(
            snapshot_index <= self.last_committed_index(),
            Invariant::CommittedPrefix,
            || format!("the snapshot of member {member} at {snapshot_index} is beyond what was ever committed"),
        )?;
        let first = observation
            .log
            .entries
            .front()
            .map_or(snapshot_index + 1, |entry| entry.index);
        for index in first.max(compared + 1)..=observation.status.commit {
            let Some(entry) = observation.log.entry(index) else {
                require(index <= snapshot_index, Invariant::CommittedPrefix, || {
                    format!("member {member} committed {index}, which is not in its log")
                })?;
                continue;
            };
            if index <= self.last_committed_index() {
                self.check_matches_committed(member, entry)?;
                continue;
            }
            let quorum = self.history.is_quorum(index, |id| is_synced(id, index, entry.term));
            require(quorum, Invariant::Durable, || {
                format!(
                    "entry {index} of term {} is committed at member {member}, but not on the disks of a majority",
                    entry.term
                )
            })?;
            self.record_committed_entry(entry, now_us)?;
        }
        self.progress.entry(member).or_default().compared = observation.status.commit;
        Ok(())
    }

    fn check_matches_committed(&self, member: u64, entry: &Entry) -> CheckResult {
        let known = self.expected_state_at(entry.index);
        let same = known.is_some_and(|point| point.term == entry.term && point.fingerprint == hash_entry(entry));
        require(same, Invariant::CommittedPrefix, || {
            format!("member {member} committed another entry {}", entry.index)
        })
    }

    /// Adds a log entry to the reference history, the first time any member reports it as committed.
    fn record_committed_entry(&mut self, entry: &Entry, now_us: u64) -> CheckResult {
        require(
            entry.index == self.last_committed_index() + 1,
            Invariant::CommittedPrefix,
            || {
                format!(
                    "entry {} is committed after {}",
                    entry.index,
                    self.last_committed_index()
                )
            },
        )?;
        if let Some(change) = decode_membership_change(entry) {
            self.history.commit(entry.index, change)?;
        } else if !entry.data.is_empty() {
            let command = Command::decode(&entry.data);
            require(command.is_ok(), Invariant::CommittedPrefix, || {
                format!("entry {} does not decode", entry.index)
            })?;
            if let Ok(command) = command {
                self.apply(entry, &command, now_us)?;
            }
        }
        self.checkpoints.push(ExpectedState {
            term: entry.term,
            fingerprint: hash_entry(entry),
            digest: self.reference.digest(),
            index: self.reference.index(),
            level: self.level,
        });
        Ok(())
    }

    fn apply(&mut self, entry: &Entry, command: &Command, now_us: u64) -> CheckResult {
        let at = entry.index;
        self.level = self.level.max(command.kind.feature_level());
        if let Some(value) = written_value(&command.kind) {
            let before = self.values.insert(value, at);
            require(before.is_none(), Invariant::AppliedOnce, || {
                format!("value {value} was committed at {before:?} and at {at}")
            })?;
        }
        let (mut next, revision) = (self.reference.index() + 1, self.reference.v3().revision());
        if let Ok(applied) = self.reference.apply(command) {
            for event in &applied.events {
                require(event.index == next, Invariant::Index, || {
                    format!("the event after {} has index {}", next - 1, event.index)
                })?;
                next += 1;
                self.check_expiry(event, now_us)?;
                self.expired_later += u64::from(self.expires_key_from_earlier_term(event, entry.term));
                self.events.push(Arc::clone(event));
            }
        }
        require(self.reference.index() + 1 == next, Invariant::Index, || {
            format!("index {} without an event", self.reference.index())
        })?;
        if matches!(command.kind, Kind::V3(_)) {
            let changes = self.reference.v3().changes_since(revision + 1);
            self.v3_changes.push((now_us, changes.cloned().collect()));
        }
        self.check_leased_key_group()?;
        let cluster_us = self.reference.cluster_ms() * 1000;
        let fastest = now_us + now_us * self.drift_ppm / 1_000_000 + CLOCK_SLACK_US;
        require(cluster_us <= fastest, Invariant::EarlyExpiry, || {
            format!("cluster time is {cluster_us} us after {now_us} us")
        })
    }

    /// Checks that the keys written together in one transaction all exist exactly as long as their lease does.
    fn check_leased_key_group(&self) -> CheckResult {
        let view = self.reference.view();
        let value = |path| view.get(&key(path), false).ok().and_then(|node| node.value);
        let members = GROUP_ATTACHED_KEYS.map(value);
        let Some(lease) = value(GROUP_LEASE_KEY) else {
            let gone = members.iter().all(Option::is_none) || self.reference.next_deadline() == Some(0);
            return require(gone, Invariant::LateExpiry, || {
                format!("{members:?} exist without their lease")
            });
        };
        let wanted = [b"g", &lease[..]].concat();
        let whole = members.iter().all(|value| value.as_deref() == Some(&wanted[..]));
        require(whole, Invariant::EarlyExpiry, || {
            format!("{members:?} do not match the lease {lease:?}")
        })
    }

    /// Whether the event expires a key that was written in an earlier term.
    fn expires_key_from_earlier_term(&self, event: &Event, term: u64) -> bool {
        let expired = event.prev.as_ref().filter(|_| event.action == Action::Expire);
        let value = expired.and_then(|prev| decode_value(prev.value.as_deref()?));
        let written = value.and_then(|value| self.expected_state_at(*self.values.get(&value)?));
        written.is_some_and(|written| written.term < term)
    }

    fn check_expiry(&self, event: &Event, now_us: u64) -> CheckResult {
        let Some(prev) = event.prev.as_ref().filter(|_| event.action == Action::Expire) else {
            return Ok(());
        };
        let due = prev.deadline.is_some_and(|deadline| deadline <= event.cluster_ms);
        require(due, Invariant::EarlyExpiry, || format!("{event:?}"))?;
        let value = prev.value.as_deref().and_then(decode_value);
        let Some(lease) = value.and_then(|value| self.leases.get(&value)) else {
            return Ok(());
        };
        let shortest = lease.ttl_us * 1_000_000 / (1_000_000 + self.drift_ppm);
        let in_time = now_us + CLOCK_SLACK_US >= lease.since_us + shortest;
        require(in_time, Invariant::EarlyExpiry, || {
            format!("{} expired at {now_us} us: {lease:?}", prev.key)
        })
    }

    fn check_applied_state(&self, observation: &ObservedMemberState<'_>) -> CheckResult {
        let applied = observation.status.applied;
        let level = self
            .expected_state_at(applied)
            .map_or(BASE_FEATURE_LEVEL, |point| point.level);
        require(observation.level == level, Invariant::Level, || {
            let member = observation.status.id;
            format!(
                "member {member} has level {} at {applied}, expected {level}",
                observation.level
            )
        })?;
        let expected = match applied {
            0 => Store::new().digest(),
            _ => self.expected_state_at(applied).map_or(0, |point| point.digest),
        };
        require(observation.digest == expected, Invariant::State, || {
            let member = observation.status.id;
            format!(
                "member {member} has digest {:x} at {applied}, expected {expected:x}",
                observation.digest
            )
        })
    }

    /// Records a client's write with a TTL.
    pub(crate) fn record_lease(&mut self, value: u64, since_us: u64, ttl_seconds: u64) {
        let ttl_us = ttl_seconds * 1_000_000;
        self.leases.insert(value, RecordedTtl { since_us, ttl_us });
    }

    pub(crate) fn last_committed_index(&self) -> u64 {
        self.checkpoints.len() as u64
    }

    fn expected_state_at(&self, index: u64) -> Option<&ExpectedState> {
        self.checkpoints.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    /// The store's index after a committed entry.
    pub(crate) fn store_index_after_entry(&self, entry: u64) -> Option<u64> {
        if entry == 0 {
            Some(0)
        } else {
            self.expected_state_at(entry).map(|point| point.index)
        }
    }

    /// Returns the committed event with this store index. Indexes start at 1 and have no gaps, so the index
    /// gives the position in `events`.
    pub(crate) fn event(&self, index: u64) -> Option<&Arc<Event>> {
        self.events.get(usize::try_from(index.checked_sub(1)?).ok()?)
    }

    pub(crate) fn events(&self) -> &[Arc<Event>] {
        &self.events
    }

    pub(crate) fn reference_store(&self) -> &Store {
        &self.reference
    }

    /// The log index at which a value was committed, if any.
    pub(crate) fn log_index_of_value(&self, value: u64) -> Option<u64> {
        self.values.get(&value).copied()
    }
}

fn written_value(kind: &Kind) -> Option<u64> {
    decode_value(&kind.puts().next()?.value)
}

/// A hash of the entry's term, data and context.
fn hash_entry(entry: &Entry) -> u64 {
    let bytes = entry.data.iter().chain(&entry.context);
    bytes.fold(entry.term, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3).rotate_left(5)
    })
}
