//! The simulated driver: executes a replica's effects and feeds the results back as inputs.

use crate::invariants::{CheckResult, Invariant, Violation, require};
use crate::plant::PlantedBug;
use crate::sim_fs::DiskError;
use crate::workload::{RequestOutcome, node_to_read_result, outcome_from_error, outcome_from_event};
use crate::world::{SimEvent, World};
use berth_replica::{
    Effect, Input, Message, MessageType, Persist, Reply, ReplyError, RequestId, SnapshotMeta, encode_message,
};
use berth_store::{Command, Kind, Store};

/// An intermittent injected bug triggers with a probability of one in this number.
const INJECTED_BUG_ONE_IN: u64 = 40;

/// Maximum delay before a write that could not be forwarded to the leader is proposed again.
const MAX_REPROPOSE_DELAY_US: u64 = 4_000_000;

/// Duration of a write without a sync.
const UNSYNCED_WRITE_US: u64 = 20;

impl World {
    pub(crate) fn execute_effect(&mut self, at: usize, effect: Effect) -> CheckResult {
        if self.handle_v3_reply(at, &effect).is_some() {
            return Ok(());
        }
        match effect {
            Effect::Persist(persist) => self.start_disk_write(at, persist),
            Effect::Send(message) => self.send_message(at, &message),
            Effect::SendSnapshot { message, index, store } => self.send_snapshot(at, message, index, &store),
            Effect::Reply(reply) => self.handle_write_reply(at, &reply),
            Effect::ReadReady { id } => self.on_read_ready(at, id),
            Effect::LeaseReady { .. } | Effect::PreCompactionKeyspace(_) | Effect::Free(_) => Ok(()),
            Effect::ReadFailed { id, error } => self.complete_request(at, id, outcome_from_error(&error, self.now)),
            Effect::WatchOpened { watch, index, .. } => self.watches.on_watch_opened(watch, index),
            Effect::Notify { watches, events, last } => watches.iter().try_for_each(|watch| {
                if self.should_trigger_bug(PlantedBug::NotifyLost) {
                    return Ok(());
                }
                self.record_coverage("events watched");
                events
                    .iter()
                    .try_for_each(|event| self.watches.check_notification(*watch, event, last, &self.oracle))
            }),
            Effect::WatchCleared {
                watch,
                oldest,
                requested,
                ..
            } => {
                self.record_coverage("watches cleared");
                self.watches.check_cleared_watch(watch, oldest, requested, &self.oracle)
            }
            Effect::TakeSnapshot { meta: mark, store } => self.take_snapshot(at, mark, store),
            Effect::Compact { through } => self.compact(at, through),
            Effect::LeaderChanged { leader, term } => {
                self.trace
                    .record(self.now, "leader", &[self.members[at].id, leader, term]);
                self.record_coverage("leader changes");
                let driven = !self.is_bug_planted(PlantedBug::DriverPanics) || leader != 3;
                assert!(driven, "planted bug: the driver panics when member 3 is leader");
                Ok(())
            }
            Effect::ChangeReply(reply) => self.on_change_reply(at, &reply),
            Effect::MembershipChanged => {
                self.record_coverage("memberships applied");
                self.inject_on_membership_change(at);
                Ok(())
            }
            Effect::NotifyRemoved { to } => self.notify_removed(at, to),
            Effect::Removed => self.on_removed(at),
            Effect::Fatal(error) => Err(Violation {
                invariant: Invariant::Fatal,
                detail: format!("member {}: {error}", self.members[at].id),
            }),
        }
    }

    fn take_snapshot(&mut self, at: usize, mark: SnapshotMeta, store: Box<Store>) -> CheckResult {
        let duration = self.disk_prng.long_tailed_duration(self.faults.snapshot_us);
        let fails = !self.faults_stopped && self.disk_prng.chance(self.faults.snapshot_loss);
        let generation = self.members[at].generation;
        if self.is_bug_planted(PlantedBug::SnapshotReportedEarly) {
            let index = mark.index;
            self.schedule(0, at, SimEvent::SnapshotReported { generation, index });
        }
        self.members[at].disk.begin_snapshot(mark.clone(), (*store).clone());
        let done = SimEvent::SnapshotWritten {
            generation,
            meta: Box::new(mark),
            store,
            fails,
        };
        self.schedule(duration, at, done);
        self.inject_on_snapshot_save(at);
        Ok(())
    }

    fn should_trigger_bug(&mut self, plant: PlantedBug) -> bool {
        self.is_bug_planted(plant) && self.plant_prng.below(INJECTED_BUG_ONE_IN) == 0
    }

    fn start_disk_write(&mut self, at: usize, mut persist: Persist) -> CheckResult {
        let installs = persist.snapshot.is_some();
        let generation = self.members[at].generation;
        self.inject_on_wal_batch(at, persist.entries.len());
        let entries = persist.entries.len() as u64;
        self.trace
            .record(self.now, "write", &[self.members[at].id, persist.number, entries]);
        if installs {
            self.record_coverage("snapshots installed");
            if self.watches.pick_member_watch(self.members[at].id, 0).is_some() {
                self.record_coverage("snapshot installed under open watches");
            }
        }
        if self.is_bug_planted(PlantedBug::SendBeforeSync) {
            for message in std::mem::take(&mut persist.send_after) {
                self.send_message(at, &message)?;
            }
        }
        if self.is_bug_planted(PlantedBug::PersistedBeforeSync) {
            let number = persist.number;
            self.schedule(0, at, SimEvent::WrittenEarly { generation, number });
        }
        let usual = self.disk_prng.long_tailed_duration(self.faults.sync_us);
        // Only synced writes incur the simulated disk latency; an unsynced write costs just a syscall.
        let duration = if persist.must_sync {
            usual * self.members[at].slowness
        } else {
            UNSYNCED_WRITE_US
        };
        let done = self.members[at].disk.write(persist, self.now, duration);
        self.schedule_at(done, at, SimEvent::Written { generation });
        if installs {
            self.inject_on_snapshot_install(at);
        }
        Ok(())
    }

    /// Completes a member's oldest write, or all queued writes with group commit.
    pub(crate) fn complete_writes(&mut self, at: usize, generation: u64) -> CheckResult {
        if self.members[at].replica_for_generation(generation).is_none() {
            return Ok(());
        }
        if std::mem::take(&mut self.members[at].crash_on_write) {
            self.crash_member(at);
            return Ok(());
        }
        let mut newest = None;
        loop {
            let (number, after) = match self.members[at].disk.complete_oldest_write() {
                Ok(Some(done)) => done,
                Ok(None) => break,
                Err(error) => return self.on_disk_error(at, &error),
            };
            newest = Some(number);
            let member = &self.members[at];
            self.oracle.record_synced(member.id, member.disk.synced_log());
            self.trace.record(self.now, "written", &[member.id, number]);
            for message in after {
                if self.members[at].should_crash() {
                    self.crash_member(at);
                    return Ok(());
                }
                self.send_message(at, &message)?;
            }
            if !self.faults.group_commit {
                break;
            }
        }
        match newest {
            Some(number) => self.step(at, Input::Persisted { number }),
            None => Ok(()),
        }
    }

    /// Crashes the member after a disk error, since the on-disk state is unknown.
    pub(crate) fn on_disk_error(&mut self, at: usize, error: &DiskError) -> CheckResult {
        match error {
            DiskError::Io => self.record_coverage("disk errors"),
            DiskError::NoSpace => {
                self.record_coverage("disk full");
                if self.is_leader(at) {
                    self.record_coverage("leader stopped by a full disk");
                }
            }
            DiskError::PowerLoss | DiskError::Wal(_) | DiskError::Snapshot(_) | DiskError::ModelMismatch(_) => {
                return require(false, Invariant::Fatal, || {
                    format!("member {}: {error}", self.members[at].id)
                });
            }
        }
        self.members[at].disk.close_wal();
        self.crash_member(at);
        Ok(())
    }

    fn send_message(&mut self, at: usize, message: &Message) -> CheckResult {
        let corrupted = self.corrupt_outgoing(message);
        let message = corrupted.as_ref().unwrap_or(message);
        self.oracle.check_sent_message(message)?;
        if self.are_entries_withheld_from(message.to) && !message.entries.is_empty() {
            return Ok(());
        }
        let (from, to) = (self.members[at].id, message.to);
        let receiver = self.members.iter().position(|member| member.id == to);
        let known = receiver.filter(|_| message.from == from && from != to);
        let Some(receiver) = known else {
            return require(false, Invariant::Fatal, || format!("{message:?} from {from}"));
        };
        let arrivals = self.network.send(from, to);
        if arrivals == [None, None] {
            if message.get_msg_type() == MessageType::MsgPropose && self.schedule_prng.flip_coin() {
                self.schedule_repropose(at, message);
            }
            return Ok(());
        }
        let mut encoded = Some(encode_message(message));
        let copies = arrivals.iter().flatten().count();
        for (number, after) in (1..).zip(arrivals.into_iter().flatten()) {
            // The last copy of the message takes the encoded buffer instead of cloning it.
            let own = if number == copies {
                encoded.take()
            } else {
                encoded.clone()
            };
            let Some(mut bytes) = own else { break };
            let damage = self.network.pick_corruption_offset(bytes.len());
            if let Some(byte) = damage.and_then(|offset| bytes.get_mut(offset)) {
                *byte ^= 1 << (after % 8);
            }
            let damaged = damage.is_some();
            if self.should_trigger_bug(PlantedBug::FrameShort) {
                bytes.pop();
            }
            self.schedule(after, receiver, SimEvent::Message { bytes, damaged });
        }
        Ok(())
    }

    /// Schedules a retry of a proposal whose forwarding message to the leader was definitely never sent.
    fn schedule_repropose(&mut self, at: usize, message: &Message) {
        self.record_coverage("forwarded writes returned");
        let (generation, entries) = (self.members[at].generation, message.entries.clone());
        let delay = self.schedule_prng.below(MAX_REPROPOSE_DELAY_US);
        self.schedule(delay, at, SimEvent::Repropose { generation, entries });
    }

    fn compact(&mut self, at: usize, through: u64) -> CheckResult {
        let member = &mut self.members[at];
        member.log.compact(through);
        let safe = through <= member.disk.synced_log().snapshot_index();
        // Compact the WAL only half of the time, since a real node may keep the log longer than the replica needs it.
        if safe
            && self.disk_prng.flip_coin()
            && let Err(error) = self.members[at].disk.compact(through)
        {
            return self.on_disk_error(at, &error);
        }
        self.record_coverage("compactions");
        require(safe, Invariant::Compaction, || {
            let member = &self.members[at];
            let snapshot_index = member.disk.synced_log().snapshot_index();
            format!(
                "member {} compacts through {through}, its snapshot is at {snapshot_index}",
                member.id
            )
        })
    }

    pub(crate) fn propose(&mut self, at: usize, id: u64, command: Command) -> CheckResult {
        let leadership = self.term_and_leader(at);
        self.members[at].leadership_at_proposal.insert(id, leadership);
        let id = RequestId(id);
        let command = if self.should_trigger_bug(PlantedBug::IndexWithoutEvent) {
            Kind::Bump.into()
        } else {
            command
        };
        self.step(at, Input::Propose { id, command })
    }

    pub(crate) fn start_quorum_read(&mut self, at: usize, id: u64) -> CheckResult {
        if self.is_bug_planted(PlantedBug::ReadWithoutQuorum) {
            return self.on_read_ready(at, RequestId(id));
        }
        self.step(at, Input::QuorumRead { id: RequestId(id) })
    }

    fn on_read_ready(&mut self, at: usize, id: RequestId) -> CheckResult {
        let request = self.workload.request(id.0);
        let node = self.members[at]
            .replica
            .as_ref()
            .zip(request)
            .and_then(|(replica, request)| replica.view().get(&request.key, false).ok());
        let result = node_to_read_result(node.as_ref());
        self.record_coverage("reads completed");
        self.complete_request(at, id, RequestOutcome::Completed(self.now, result))
    }

    fn handle_write_reply(&mut self, at: usize, reply: &Reply) -> CheckResult {
        if self.should_trigger_bug(PlantedBug::ReplyLost) {
            return Ok(());
        }
        let mut id = reply.id;
        if self.is_bug_planted(PlantedBug::ReplySwapped) {
            let oldest = self.members[at].pending.iter().find(|id| self.is_write(**id));
            id = oldest.map_or(id, |oldest| RequestId(*oldest));
        }
        let index = self.oracle.store_index_after_entry(reply.applied);
        require(index == Some(reply.index), Invariant::Answer, || {
            format!("{reply:?} although the index is {index:?}")
        })?;
        let outcome = match &reply.outcome {
            Ok(applied) => match applied.event() {
                Some(event) => {
                    let under = self.members[at].leadership_at_proposal.get(&id.0).copied();
                    self.record_write_reply_coverage(at, under);
                    self.check_reply_event(id, event)?;
                    outcome_from_event(event, self.now)
                }
                None => return require(false, Invariant::Answer, || format!("{reply:?} has no event")),
            },
            Err(error) => {
                self.record_error_coverage(error);
                if self.is_bug_planted(PlantedBug::RetriedByDriver) && *error == ReplyError::TimedOut {
                    let again = self.workload.duplicate_request(id.0);
                    self.schedule(0, at, SimEvent::Request { id: again });
                }
                outcome_from_error(error, self.now)
            }
        };
        if self.should_trigger_bug(PlantedBug::ReplyTwice) {
            self.complete_request(at, id, outcome)?;
        }
        self.complete_request(at, id, outcome)
    }

    fn record_error_coverage(&mut self, error: &ReplyError) {
        self.record_coverage(match error {
            ReplyError::Store(_) => "refused by the keyspace",
            ReplyError::NoLeader => "no leader",
            ReplyError::Overloaded => "overloaded",
            ReplyError::Dropped => "dropped",
            ReplyError::DiskFull => "refused by a full disk",
            ReplyError::Superseded => "superseded",
            ReplyError::TimedOut => "timed out",
            ReplyError::Unknown => "unknown",
            ReplyError::TooLarge => "too large",
        });
    }

    fn is_write(&self, id: u64) -> bool {
        self.workload
            .request(id)
            .is_some_and(|request| request.call.command(&request.key).is_some())
    }

    /// Checks that a reply's event was committed and matches the request.
    fn check_reply_event(&mut self, id: RequestId, event: &berth_store::Event) -> CheckResult {
        self.record_coverage("writes completed");
        let known = self.oracle.event(event.index).is_some_and(|known| **known == *event);
        let request = self.workload.request(id.0);
        let value = request.and_then(|request| request.call.value());
        let written = event.node.value.as_deref().and_then(crate::workload::decode_value);
        // A TTL refresh keeps the key's previous value, so its value is not compared with the request's.
        require(known && (event.refresh || value == written), Invariant::Answer, || {
            format!("{request:?} got the response {event:?}")
        })
    }

    fn complete_request(&mut self, at: usize, id: RequestId, outcome: RequestOutcome) -> CheckResult {
        let was_pending = self.members[at].pending.remove(&id.0);
        self.members[at].leadership_at_proposal.remove(&id.0);
        let first = self.workload.finish_request(id.0, outcome);
        self.trace.record(self.now, "answer", &[self.members[at].id, id.0]);
        require(was_pending && first, Invariant::AnsweredOnce, || {
            format!("{id:?} {outcome:?}: {:?}", self.workload.request(id.0))
        })
    }
}
