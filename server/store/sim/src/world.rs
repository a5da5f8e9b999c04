//! The simulated world: virtual time and the event queue.

use crate::admin::Admin;
use crate::disk::Disk;
use crate::faults::FaultConfig;
use crate::invariants::{CheckResult, Invariant, ObservedMemberState, Oracle, require};
use crate::member::Member;
use crate::network::Network;
use crate::peer_down::PeerDownReports;
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::reduction::Reduction;
use crate::run::Options;
use crate::targeted_faults::TargetedFaults;
use crate::trace::Trace;
use crate::v3::V3Clients;
use crate::watches::WatchTracker;
use crate::workload::{self, ClientCall, RequestOutcome, Workload};
use berth_replica::{Effect, Entry, Input, Limits, Message, SnapshotMeta, decode_message};
use berth_store::Store;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap};

/// Maximum time that inputs are batched before a flush.
const MAX_BATCH_DELAY_US: u64 = 2_000;
/// Maximum latency of a client request to a member.
pub(crate) const MAX_REQUEST_LATENCY_US: u64 = 3_000;
/// The log size limit when the `LogKeptShort` bug is injected: about ten entries.
const SHORT_LOG_BUG_LIMIT_BYTES: u64 = 3_000;

/// A scheduled event. An event with a `generation` is discarded if the member has restarted since.
#[derive(Debug)]
pub(crate) enum SimEvent {
    Tick {
        generation: u64,
    },
    Flush {
        generation: u64,
    },
    Message {
        bytes: Vec<u8>,
        /// Whether the message's checksum is wrong.
        damaged: bool,
    },
    Snapshot {
        message: Box<Message>,
        store: Box<Store>,
    },
    SnapshotSent {
        generation: u64,
        to: u64,
        delivered: bool,
        /// The sender's Raft term when it sent the snapshot, and the snapshot's log index.
        position: (u64, u64),
    },
    Repropose {
        generation: u64,
        entries: Vec<Entry>,
    },
    Unreachable {
        generation: u64,
        peer: u64,
    },
    PeerDown {
        generation: u64,
        peer: u64,
    },
    Wake {
        generation: u64,
    },
    Written {
        generation: u64,
    },
    WrittenEarly {
        generation: u64,
        number: u64,
    },
    /// Injected bug: tells the replica that its snapshot is saved before it has been written.
    SnapshotReported {
        generation: u64,
        index: u64,
    },
    SnapshotWritten {
        generation: u64,
        meta: Box<SnapshotMeta>,
        store: Box<Store>,
        fails: bool,
    },
    Request {
        id: u64,
    },
    V3Request {
        id: u64,
    },
    Start {
        generation: u64,
    },
    SlowDiskEnds,
    FullDiskEnds,
    Removed {
        by: u64,
    },
    /// The simulated administrator takes its next action. This variant and those below do not target a specific member.
    Admin,
    Clients,
    V3Clients,
    Fault,
    TargetedFault,
    FalseAlarm,
    NetworkHeals,
    /// A client opens a watch on the member for which this simulation event is scheduled.
    OpenWatch,
}

#[derive(Debug)]
struct ScheduledEvent {
    at: u64,
    order: u64,
    member: usize,
    event: SimEvent,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    order: u64,
    queue: BinaryHeap<Reverse<ScheduledEvent>>,
    pub(crate) members: Vec<Member>,
    pub(crate) network: Network,
    pub(crate) workload: Workload,
    pub(crate) v3: Option<V3Clients>,
    pub(crate) watches: WatchTracker,
    pub(crate) oracle: Oracle,
    pub(crate) trace: Trace,
    pub(crate) faults: FaultConfig,
    pub(crate) limits: Limits,
    pub(crate) plant: Option<PlantedBug>,
    pub(crate) admin: Admin,
    churn: bool,
    pub(crate) coverage: BTreeMap<&'static str, u64>,
    pub(crate) disk_prng: Prng,
    /// The PRNG for the fault currently being injected. Each scheduled fault gets its own, so that skipping
    /// one does not change the others.
    pub(crate) fault_prng: Prng,
    pub(crate) fault_rounds: u64,
    pub(crate) targeted_faults: TargetedFaults,
    pub(crate) peer_down: PeerDownReports,
    pub(crate) reduction: Reduction,
    pub(crate) plant_prng: Prng,
    pub(crate) clock_prng: Prng,
    pub(crate) schedule_prng: Prng,
    pub(crate) seed: u64,
    /// Whether faults and load have stopped.
    pub(crate) faults_stopped: bool,
}

impl World {
    pub(crate) fn new(options: &Options, faults: FaultConfig) -> World {
        let seed = options.seed;
        let prng = |concern| Prng::new(seed, concern);
        let mut world = World {
            now: 0,
            order: 0,
            queue: BinaryHeap::new(),
            members: Vec::new(),
            network: Network::new(seed, &faults),
            workload: Workload::new(seed),
            v3: options.v3.then(|| V3Clients::new(seed)),
            watches: WatchTracker::default(),
            oracle: Oracle::new(faults.drift_ppm, &(1..=options.members).collect::<Vec<_>>()),
            trace: Trace::new(options.trace),
            limits: Limits {
                promotion_percent: match options.plant {
                    Some(PlantedBug::PromoteEarly) => 0,
                    Some(_) | None => Limits::default().promotion_percent,
                },
                log_bytes: match options.plant {
                    Some(PlantedBug::LogKeptShort) => SHORT_LOG_BUG_LIMIT_BYTES,
                    Some(_) | None => Limits::default().log_bytes,
                },
                ..workload::random_limits(&mut prng("limits"))
            },
            admin: Admin::new(seed),
            churn: options.churn,
            plant: options.plant,
            coverage: BTreeMap::new(),
            disk_prng: prng("disk"),
            fault_prng: prng("nemesis"),
            fault_rounds: 0,
            targeted_faults: TargetedFaults::random(seed, options.reduction.no_targeted_faults),
            peer_down: PeerDownReports::random(seed, options.reduction.no_peer_down),
            reduction: options.reduction.clone(),
            plant_prng: prng("plant"),
            clock_prng: prng("clocks"),
            schedule_prng: prng("schedule"),
            seed,
            faults,
            faults_stopped: false,
        };
        for id in 1..=options.members {
            let disk = world.new_disk(id);
            world.members.push(Member::new(id, disk));
        }
        world
    }

    /// Creates an empty disk for a member.
    pub(crate) fn new_disk(&self, id: u64) -> Disk {
        let salts = Prng::new(self.seed, &format!("salts {id}"));
        let tear_at_boundaries = !self.reduction.no_targeted_faults;
        Disk::new(self.faults.segment_bytes, salts, self.plant, tear_at_boundaries)
    }

    pub(crate) fn start_simulation(&mut self) -> CheckResult {
        self.record_start_coverage(self.churn);
        self.start_all_members()?;
        self.schedule(self.workload.gap_us, 0, SimEvent::Clients);
        self.schedule(self.faults.gap_us, 0, SimEvent::Fault);
        self.run_v3_clients();
        self.schedule_targeted_faults();
        self.schedule_false_alarm();
        if self.churn {
            self.schedule(self.faults.gap_us, 0, SimEvent::Admin);
        }
        Ok(())
    }

    pub(crate) fn member_ids(&self) -> Vec<u64> {
        self.members.iter().map(|member| member.id).collect()
    }

    pub(crate) fn record_coverage(&mut self, label: &'static str) {
        *self.coverage.entry(label).or_default() += 1;
    }

    pub(crate) fn is_bug_planted(&self, plant: PlantedBug) -> bool {
        self.plant == Some(plant)
    }

    pub(crate) fn schedule(&mut self, after_us: u64, member: usize, event: SimEvent) {
        self.schedule_at(self.now + after_us, member, event);
    }

    pub(crate) fn schedule_at(&mut self, at: u64, member: usize, event: SimEvent) {
        self.order += 1;
        self.queue.push(Reverse(ScheduledEvent {
            at,
            order: self.order,
            member,
            event,
        }));
    }

    /// The simulated time at which the last in-flight network event is due: a message, a snapshot, a
    /// snapshot's send report or a retried proposal.
    pub(crate) fn last_message_arrival_time(&self) -> u64 {
        let messages = self.queue.iter().filter(|next| {
            matches!(
                next.0.event,
                SimEvent::Message { .. }
                    | SimEvent::Snapshot { .. }
                    | SimEvent::SnapshotSent { .. }
                    | SimEvent::Repropose { .. }
            )
        });
        messages.map(|next| next.0.at).max().unwrap_or(0)
    }

    pub(crate) fn run_until(&mut self, until: u64) -> CheckResult {
        while self.queue.peek().is_some_and(|next| next.0.at <= until) {
            let Some(Reverse(next)) = self.queue.pop() else {
                break;
            };
            self.now = next.at;
            let over = self.reduction.until.is_some_and(|until| self.trace.events() >= until);
            require(!over, Invariant::Stopped, || "stopped as requested".to_owned())?;
            let resumes = self.members.get(next.member).map_or(0, |member| member.paused_until);
            let own = !matches!(
                next.event,
                SimEvent::Admin
                    | SimEvent::Clients
                    | SimEvent::V3Clients
                    | SimEvent::Fault
                    | SimEvent::TargetedFault
                    | SimEvent::FalseAlarm
                    | SimEvent::NetworkHeals
            );
            if own && resumes > self.now {
                self.schedule_at(resumes, next.member, next.event);
                continue;
            }
            self.dispatch_event(next.member, next.event)?;
        }
        self.now = until;
        Ok(())
    }

    fn dispatch_event(&mut self, at: usize, event: SimEvent) -> CheckResult {
        match event {
            SimEvent::Tick { generation } => self.tick(at, generation),
            SimEvent::Flush { generation } => self.flush(at, generation),
            SimEvent::Message { bytes, damaged } => self.receive_message(at, &bytes, damaged),
            SimEvent::Snapshot { message, store } => {
                let numbers = [self.members[at].id, message.from];
                self.trace.record(self.now, "snapshot", &numbers);
                self.record_coverage("snapshots received");
                let message = *message;
                self.step(at, Input::Snapshot { message, store })
            }
            SimEvent::SnapshotSent {
                generation,
                to,
                delivered,
                position: mark,
            } => {
                if delivered {
                    self.check_log_retained_after_snapshot(at, generation, to, mark)?;
                }
                let (_, index) = mark;
                self.step_if_current(at, generation, Input::SnapshotSent { to, index, delivered })
            }
            SimEvent::Repropose { generation, entries } => {
                self.step_if_current(at, generation, Input::Repropose { entries })
            }
            SimEvent::Unreachable { generation, peer } => {
                self.step_if_current(at, generation, Input::Unreachable { peer })
            }
            SimEvent::PeerDown { generation, peer } => {
                self.trace.record(self.now, "gone", &[self.members[at].id, peer]);
                self.step_if_current(at, generation, Input::PeerDown { peer })?;
                self.schedule_wakeup(at);
                Ok(())
            }
            SimEvent::Wake { generation } => self.flush(at, generation).map(|()| self.schedule_wakeup(at)),
            SimEvent::Written { generation } => self.complete_writes(at, generation),
            SimEvent::WrittenEarly { generation, number } => {
                self.step_if_current(at, generation, Input::Persisted { number })
            }
            SimEvent::SnapshotWritten {
                generation,
                meta: mark,
                store,
                fails,
            } => self.on_snapshot_written(at, generation, *mark, *store, fails),
            SimEvent::SnapshotReported { generation, index } => {
                self.step_if_current(at, generation, Input::SnapshotSaved { index })
            }
            SimEvent::Request { id } => self.deliver_request(at, id),
            SimEvent::V3Request { id } => self.deliver_v3_request(at, id),
            SimEvent::Start { generation } => {
                let due = self.members[at].generation == generation && self.members[at].may_start();
                if due { self.start_member(at) } else { Ok(()) }
            }
            SimEvent::Removed { by } => self.step(at, Input::Removed { by }),
            SimEvent::Admin => self.run_admin_action(),
            SimEvent::Clients => self.run_clients(),
            SimEvent::Fault => self.inject_fault(),
            SimEvent::OpenWatch => self.open_watch_on_member(at),
            SimEvent::SlowDiskEnds
            | SimEvent::V3Clients
            | SimEvent::FullDiskEnds
            | SimEvent::TargetedFault
            | SimEvent::FalseAlarm
            | SimEvent::NetworkHeals => {
                self.handle_environment_event(at, &event);
                Ok(())
            }
        }
    }

    /// Handles simulation events that are not inputs to a replica, such as the end of a slow-disk or full-disk fault.
    fn handle_environment_event(&mut self, at: usize, event: &SimEvent) {
        if matches!(event, SimEvent::SlowDiskEnds) {
            self.members[at].slowness = 1;
        } else if matches!(event, SimEvent::FullDiskEnds) {
            self.members[at].disk.set_full(false);
        } else if matches!(event, SimEvent::V3Clients) {
            self.run_v3_clients();
        } else if matches!(event, SimEvent::TargetedFault) {
            self.inject_periodic_faults();
        } else if matches!(event, SimEvent::FalseAlarm) {
            self.report_live_leader_down();
        } else if matches!(event, SimEvent::NetworkHeals) {
            self.network.set_blocked_links([]);
            self.network.set_heavy_loss(false);
            self.network.set_slow_link(None);
        }
    }

    fn tick(&mut self, at: usize, generation: u64) -> CheckResult {
        if self.members[at].replica_for_generation(generation).is_none() {
            return Ok(());
        }
        let period = self.members[at].clock.to_sim_us(self.limits.tick_ms);
        self.schedule(period, at, SimEvent::Tick { generation });
        if self.is_bug_planted(PlantedBug::ClockJump) && self.plant_prng.below(100) == 0 {
            self.members[at].clock.jump_ahead(3_600_000);
        }
        self.trace.record(self.now, "tick", &[self.members[at].id]);
        if let Err(error) = self.members[at].disk.confirm_if_idle(self.now) {
            return self.on_disk_error(at, &error);
        }

        let paused = self.members[at].disk.is_full() && !self.reduction.no_expiry_pause;
        if std::mem::replace(&mut self.members[at].expiry_paused, paused) != paused {
            self.record_coverage("time paused or resumed");
            self.step(at, Input::Renewals { possible: !paused })?;
            self.reclaim_disk_space(at, generation)?;
        }
        self.step(at, Input::Tick)
    }

    fn receive_message(&mut self, at: usize, bytes: &[u8], damaged: bool) -> CheckResult {
        let decoded = decode_message(bytes);
        if damaged {
            self.record_coverage("damaged messages");
            // Drop the corrupt message, as a checksum would. If the injected bug skips checksums, drop it
            // only if it cannot be decoded.
            if !self.is_bug_planted(PlantedBug::FrameUnchecked) || decoded.is_err() {
                return Ok(());
            }
        }
        let Ok(message) = decoded else {
            return require(false, Invariant::Fatal, || "a message does not decode".to_owned());
        };
        let Some(message) = self.corrupt_incoming(message) else {
            return Ok(());
        };
        let kind = u64::from(message.msg_type.unsigned_abs());
        let (id, from) = (self.members[at].id, message.from);
        self.trace
            .record(self.now, "message", &[id, from, kind, message.term, message.index]);
        if !self.members[at].is_up() {
            self.report_unreachable(from, id);
            return Ok(());
        }
        self.step(at, Input::Message(message))
    }

    /// Randomly reports to `sender` that `peer` is unreachable after a message was not delivered, at most
    /// once per tick.
    fn report_unreachable(&mut self, sender: u64, peer: u64) {
        let Some(at) = self.members.iter().position(|member| member.id == sender) else {
            return;
        };
        let member = &mut self.members[at];
        let tick_us = member.clock.to_sim_us(self.limits.tick_ms);
        let recent = member
            .reported_unreachable
            .get(&peer)
            .is_some_and(|reported| reported + tick_us > self.now);
        if member.is_up() && !recent && self.schedule_prng.flip_coin() {
            member.reported_unreachable.insert(peer, self.now);
            let generation = member.generation;
            self.schedule(0, at, SimEvent::Unreachable { generation, peer });
        }
    }

    fn step_if_current(&mut self, at: usize, generation: u64, input: Input) -> CheckResult {
        if self.members[at].replica_for_generation(generation).is_none() {
            return Ok(());
        }
        self.step(at, input)
    }

    /// Passes an input to a member, if it is up, and executes the resulting effects.
    pub(crate) fn step(&mut self, at: usize, input: Input) -> CheckResult {
        let batching = self.faults.batching;
        let member = &mut self.members[at];
        let now_ms = member.clock.millis(self.now);
        let Some(replica) = member.replica.as_mut() else {
            return Ok(());
        };
        if !batching {
            let effects = replica.step(input, now_ms);
            return self.execute_effects(at, effects);
        }
        replica.queue(input, now_ms);
        let generation = member.generation;
        if !std::mem::replace(&mut member.flush_due, true) {
            let delay = self.schedule_prng.below(MAX_BATCH_DELAY_US);
            self.schedule(delay, at, SimEvent::Flush { generation });
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self, at: usize, generation: u64) -> CheckResult {
        let member = &mut self.members[at];
        let now_ms = member.clock.millis(self.now);
        let Some(replica) = member.replica_for_generation(generation) else {
            return Ok(());
        };
        let effects = replica.flush(now_ms);
        member.flush_due = false;
        self.execute_effects(at, effects)
    }

    fn execute_effects(&mut self, at: usize, effects: Vec<Effect>) -> CheckResult {
        let mut membership_unchanged = true;
        for effect in &effects {
            membership_unchanged &= !matches!(effect, Effect::MembershipChanged);
            if let Effect::Persist(persist) = effect {
                let snapshot = persist.snapshot.as_ref();
                let hard_state = persist.hard_state.as_ref();
                self.members[at].log.write(snapshot, &persist.entries, hard_state);
            }
        }
        // Skip the checks if the member has just been removed: it never processes the other inputs in that batch.
        if !effects.iter().any(|effect| matches!(effect, Effect::Removed)) {
            self.check_member_invariants(at, membership_unchanged)?;
            self.advance_v3_watch(at, &effects);
        }
        for effect in effects {
            if self.members[at].should_crash() {
                self.crash_member(at);
            }
            // Skip the remaining effects if the member is down, from the crash above or from an earlier effect.
            if !self.members[at].is_up() {
                return Ok(());
            }
            self.execute_effect(at, effect)?;
        }
        Ok(())
    }

    fn check_member_invariants(&mut self, at: usize, membership_unchanged: bool) -> CheckResult {
        let World {
            members,
            oracle,
            now,
            plant,
            ..
        } = self;
        let Some(replica) = &members[at].replica else {
            return Ok(());
        };
        let mut status = replica.status();
        if *plant == Some(PlantedBug::LogShownShort) {
            status.last = status.last.min(status.commit.saturating_sub(1));
        }
        let observation = ObservedMemberState {
            status,
            level: replica.feature_level(),
            digest: replica.store().digest(),
            log: &members[at].log,
            durable_term: members[at].disk.synced_log().hard_state.term,
            membership: replica.membership(),
            membership_unchanged,
        };
        let is_synced = |id, index, term| {
            let member = members.iter().find(|member| member.id == id);
            member.is_some_and(|member| member.disk.synced_log().contains(index, term))
        };
        oracle.observe(&observation, *now, is_synced)
    }

    /// Delivers a request to its member.
    fn deliver_request(&mut self, at: usize, id: u64) -> CheckResult {
        let Some(request) = self.workload.request(id).cloned() else {
            return Ok(());
        };
        self.trace.record(self.now, "request", &[self.members[at].id, id]);
        if !self.members[at].is_up() {
            self.workload.finish_request(id, RequestOutcome::Rejected);
            return Ok(());
        }
        self.members[at].pending.insert(id);
        let call = match request.call {
            ClientCall::Call(call, Some(ttl)) if self.is_bug_planted(PlantedBug::TtlMisread) => {
                ClientCall::Call(call, Some(ttl * 1_000))
            }
            ClientCall::Call(..)
            | ClientCall::InOrder(_)
            | ClientCall::RemoveAll
            | ClientCall::Group { .. }
            | ClientCall::RenewGroup
            | ClientCall::DeleteGroup => request.call,
        };
        match call.command(&request.key) {
            Some(command) => self.propose(at, id, command),
            None => self.start_quorum_read(at, id),
        }
    }

    pub(crate) fn send_request(&mut self, at: usize, id: u64) {
        let delay = self.workload.prng().below(MAX_REQUEST_LATENCY_US);
        let hidden = self.are_entries_withheld_from(self.members[at].id);
        let leader = hidden.then(|| (0..self.members.len()).find(|at| self.is_leader(*at)));
        let at = leader.flatten().unwrap_or(at);
        self.schedule(delay, at, SimEvent::Request { id });
    }
}
