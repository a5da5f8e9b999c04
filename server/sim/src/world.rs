//! The simulated world: virtual time, and everything that is going to happen in it.

use crate::admin::Admin;
use crate::ambush::Ambushes;
use crate::disk::Disk;
use crate::endings::Endings;
use crate::faults::Faults;
use crate::invariants::{Checked, Invariant, Look, Oracle, require};
use crate::member::Member;
use crate::network::Network;
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::reduction::Reduction;
use crate::run::Options;
use crate::trace::Trace;
use crate::v3::V3Clients;
use crate::watches::WatchBook;
use crate::workload::{self, ClientCall, Outcome, Workload};
use berth_replica::{Effect, Entry, Input, Limits, Message, SnapshotMark, decode_message};
use berth_store::Store;
use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BinaryHeap};

/// How long the inputs of a batch gather at most.
const BATCH_US: u64 = 2_000;
/// How long a request is on its way to a member at most.
pub(crate) const REQUEST_US: u64 = 3_000;
/// With a planted bug the log holds no more than some ten entries.
const SHORT_LOG_BYTES: u64 = 3_000;

/// Something that is going to happen. What names a life only reaches that life of the member.
#[derive(Debug)]
pub(crate) enum SimEvent {
    Tick {
        life: u64,
    },
    Flush {
        life: u64,
    },
    Message {
        bytes: Vec<u8>,
        /// Its checksum does not match.
        damaged: bool,
    },
    Snapshot {
        message: Box<Message>,
        store: Box<Store>,
    },
    SnapshotSent {
        life: u64,
        to: u64,
        delivered: bool,
        /// The term of the sender, and the index of the snapshot.
        mark: (u64, u64),
    },
    Reclaim {
        life: u64,
        entries: Vec<Entry>,
    },
    Unreachable {
        life: u64,
        peer: u64,
    },
    Gone {
        life: u64,
        peer: u64,
    },
    Wake {
        life: u64,
    },
    Written {
        life: u64,
    },
    WrittenEarly {
        life: u64,
        number: u64,
    },
    /// Planted: a snapshot that is not written is told to be.
    SnapshotReported {
        life: u64,
        index: u64,
    },
    SnapshotWritten {
        life: u64,
        mark: Box<SnapshotMark>,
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
        life: u64,
    },
    SlowDiskEnds,
    FullDiskEnds,
    Removed {
        by: u64,
    },
    /// Of no member.
    Admin,
    Clients,
    V3Clients,
    Fault,
    Ambush,
    FalseAlarm,
    NetworkHeals,
    /// Of a member again: a client opens a watch there.
    WatchHere,
}

#[derive(Debug)]
struct Scheduled {
    at: u64,
    order: u64,
    member: usize,
    what: SimEvent,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Scheduled) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Scheduled) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Scheduled) -> Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) now: u64,
    order: u64,
    agenda: BinaryHeap<Reverse<Scheduled>>,
    pub(crate) members: Vec<Member>,
    pub(crate) network: Network,
    pub(crate) workload: Workload,
    pub(crate) v3: Option<V3Clients>,
    pub(crate) watches: WatchBook,
    pub(crate) oracle: Oracle,
    pub(crate) trace: Trace,
    pub(crate) faults: Faults,
    pub(crate) limits: Limits,
    pub(crate) plant: Option<PlantedBug>,
    pub(crate) admin: Admin,
    churn: bool,
    pub(crate) coverage: BTreeMap<&'static str, u64>,
    pub(crate) disk_prng: Prng,
    /// Of the turn that a fault has; each has its own, so that one more or less does not move the others.
    pub(crate) fault_prng: Prng,
    pub(crate) fault_turns: u64,
    pub(crate) ambushes: Ambushes,
    pub(crate) endings: Endings,
    pub(crate) reduction: Reduction,
    pub(crate) plant_prng: Prng,
    pub(crate) clock_prng: Prng,
    pub(crate) schedule_prng: Prng,
    pub(crate) seed: u64,
    /// No more faults and no more load.
    pub(crate) is_calm: bool,
}

impl World {
    pub(crate) fn new(options: &Options, faults: Faults) -> World {
        let seed = options.seed;
        let prng = |concern| Prng::new(seed, concern);
        let mut world = World {
            now: 0,
            order: 0,
            agenda: BinaryHeap::new(),
            members: Vec::new(),
            network: Network::new(seed, &faults),
            workload: Workload::new(seed),
            v3: options.v3.then(|| V3Clients::new(seed)),
            watches: WatchBook::default(),
            oracle: Oracle::new(faults.drift_ppm, &(1..=options.members).collect::<Vec<_>>()),
            trace: Trace::new(options.trace),
            limits: Limits {
                promotion_percent: match options.plant {
                    Some(PlantedBug::PromoteEarly) => 0,
                    Some(_) | None => Limits::default().promotion_percent,
                },
                log_bytes: match options.plant {
                    Some(PlantedBug::LogKeptShort) => SHORT_LOG_BYTES,
                    Some(_) | None => Limits::default().log_bytes,
                },
                ..workload::limits(&mut prng("limits"))
            },
            admin: Admin::new(seed),
            churn: options.churn,
            plant: options.plant,
            coverage: BTreeMap::new(),
            disk_prng: prng("disk"),
            fault_prng: prng("nemesis"),
            fault_turns: 0,
            ambushes: Ambushes::draw(seed, options.reduction.no_ambush),
            endings: Endings::draw(seed, options.reduction.no_endings),
            reduction: options.reduction.clone(),
            plant_prng: prng("plant"),
            clock_prng: prng("clocks"),
            schedule_prng: prng("schedule"),
            seed,
            faults,
            is_calm: false,
        };
        for id in 1..=options.members {
            let disk = world.new_disk(id);
            world.members.push(Member::new(id, disk));
        }
        world
    }

    /// The empty disk of a member.
    pub(crate) fn new_disk(&self, id: u64) -> Disk {
        let salts = Prng::new(self.seed, &format!("salts {id}"));
        let tears_between = !self.reduction.no_ambush;
        Disk::new(self.faults.segment_bytes, salts, self.plant, tears_between)
    }

    pub(crate) fn begin(&mut self) -> Checked {
        self.sight_beginning(self.churn);
        self.start_all()?;
        self.schedule(self.workload.gap_us, 0, SimEvent::Clients);
        self.schedule(self.faults.gap_us, 0, SimEvent::Fault);
        self.v3_clients();
        self.lay_ambushes();
        self.plan_false_alarm();
        if self.churn {
            self.schedule(self.faults.gap_us, 0, SimEvent::Admin);
        }
        Ok(())
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.members.iter().map(|member| member.id).collect()
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.coverage.entry(what).or_default() += 1;
    }

    pub(crate) fn planted(&self, plant: PlantedBug) -> bool {
        self.plant == Some(plant)
    }

    pub(crate) fn schedule(&mut self, after_us: u64, member: usize, what: SimEvent) {
        self.schedule_at(self.now + after_us, member, what);
    }

    pub(crate) fn schedule_at(&mut self, at: u64, member: usize, what: SimEvent) {
        self.order += 1;
        self.agenda.push(Reverse(Scheduled {
            at,
            order: self.order,
            member,
            what,
        }));
    }

    /// When the last message or snapshot on its way arrives, and its sender knows, and the last write that waits is made.
    pub(crate) fn last_arrival(&self) -> u64 {
        let messages = self.agenda.iter().filter(|next| {
            matches!(
                next.0.what,
                SimEvent::Message { .. }
                    | SimEvent::Snapshot { .. }
                    | SimEvent::SnapshotSent { .. }
                    | SimEvent::Reclaim { .. }
            )
        });
        messages.map(|next| next.0.at).max().unwrap_or(0)
    }

    pub(crate) fn run_until(&mut self, until: u64) -> Checked {
        while self.agenda.peek().is_some_and(|next| next.0.at <= until) {
            let Some(Reverse(next)) = self.agenda.pop() else {
                break;
            };
            self.now = next.at;
            let over = self
                .reduction
                .until
                .is_some_and(|until| self.trace.events() >= until);
            require(!over, Invariant::Stopped, || "as asked for".to_owned())?;
            let resumes = self
                .members
                .get(next.member)
                .map_or(0, |member| member.paused_until);
            let own = !matches!(
                next.what,
                SimEvent::Admin
                    | SimEvent::Clients
                    | SimEvent::V3Clients
                    | SimEvent::Fault
                    | SimEvent::Ambush
                    | SimEvent::FalseAlarm
                    | SimEvent::NetworkHeals
            );
            if own && resumes > self.now {
                self.schedule_at(resumes, next.member, next.what);
                continue;
            }
            self.happen(next.member, next.what)?;
        }
        self.now = until;
        Ok(())
    }

    fn happen(&mut self, at: usize, what: SimEvent) -> Checked {
        match what {
            SimEvent::Tick { life } => self.tick(at, life),
            SimEvent::Flush { life } => self.flush(at, life),
            SimEvent::Message { bytes, damaged } => self.receive(at, &bytes, damaged),
            SimEvent::Snapshot { message, store } => {
                let numbers = [self.members[at].id, message.from];
                self.trace.note(self.now, "snapshot", &numbers);
                self.count("snapshots received");
                self.give(
                    at,
                    Input::Snapshot {
                        message: *message,
                        store,
                    },
                )
            }
            SimEvent::SnapshotSent {
                life,
                to,
                delivered,
                mark,
            } => {
                if delivered {
                    self.check_not_outrun(at, life, to, mark)?;
                }
                let (_, index) = mark;
                self.give_life(at, life, Input::SnapshotSent { to, index, delivered })
            }
            SimEvent::Reclaim { life, entries } => self.give_life(at, life, Input::Reclaim { entries }),
            SimEvent::Unreachable { life, peer } => self.give_life(at, life, Input::Unreachable { peer }),
            SimEvent::Gone { life, peer } => {
                self.trace.note(self.now, "gone", &[self.members[at].id, peer]);
                self.give_life(at, life, Input::Gone { peer })?;
                self.plan_wake(at);
                Ok(())
            }
            SimEvent::Wake { life } => self.flush(at, life).map(|()| self.plan_wake(at)),
            SimEvent::Written { life } => self.written(at, life),
            SimEvent::WrittenEarly { life, number } => self.give_life(at, life, Input::Persisted { number }),
            SimEvent::SnapshotWritten {
                life,
                mark,
                store,
                fails,
            } => self.snapshot_written(at, life, *mark, *store, fails),
            SimEvent::SnapshotReported { life, index } => {
                self.give_life(at, life, Input::SnapshotSaved { index })
            }
            SimEvent::Request { id } => self.take(at, id),
            SimEvent::V3Request { id } => self.take_v3(at, id),
            SimEvent::Start { life } => {
                let due = self.members[at].life == life && self.members[at].may_start();
                if due { self.start(at) } else { Ok(()) }
            }
            SimEvent::Removed { by } => self.give(at, Input::Removed { by }),
            SimEvent::Admin => self.administer(),
            SimEvent::Clients => self.clients(),
            SimEvent::Fault => self.fault(),
            SimEvent::WatchHere => self.watch_at(at),
            SimEvent::SlowDiskEnds
            | SimEvent::V3Clients
            | SimEvent::FullDiskEnds
            | SimEvent::Ambush
            | SimEvent::FalseAlarm
            | SimEvent::NetworkHeals => {
                self.turn(at, &what);
                Ok(())
            }
        }
    }

    /// What the world does to its members; none of them is told.
    fn turn(&mut self, at: usize, what: &SimEvent) {
        if matches!(what, SimEvent::SlowDiskEnds) {
            self.members[at].slowness = 1;
        } else if matches!(what, SimEvent::FullDiskEnds) {
            self.members[at].disk.set_full(false);
        } else if matches!(what, SimEvent::V3Clients) {
            self.v3_clients();
        } else if matches!(what, SimEvent::Ambush) {
            self.ambush();
        } else if matches!(what, SimEvent::FalseAlarm) {
            self.false_alarm();
        } else if matches!(what, SimEvent::NetworkHeals) {
            self.network.block([]);
            self.network.set_storm(false);
            self.network.clog(None);
        }
    }

    fn tick(&mut self, at: usize, life: u64) -> Checked {
        if self.members[at].living(life).is_none() {
            return Ok(());
        }
        let period = self.members[at].clock.true_us(self.limits.tick_ms);
        self.schedule(period, at, SimEvent::Tick { life });
        if self.planted(PlantedBug::ClockJump) && self.plant_prng.below(100) == 0 {
            self.members[at].clock.jump(3_600_000);
        }
        self.trace.note(self.now, "tick", &[self.members[at].id]);
        let holds = self.members[at].disk.is_full() && !self.reduction.no_holds;
        if std::mem::replace(&mut self.members[at].holds_time, holds) != holds {
            self.count("time held or let go");
            self.give(at, Input::Renewals { possible: !holds })?;
        }
        self.give(at, Input::Tick)
    }

    fn receive(&mut self, at: usize, bytes: &[u8], damaged: bool) -> Checked {
        let decoded = decode_message(bytes);
        if damaged {
            self.count("damaged messages");
            // What is no message at all is noticed without a checksum.
            if !self.planted(PlantedBug::FrameUnchecked) || decoded.is_err() {
                return Ok(());
            }
        }
        let Ok(message) = decoded else {
            return require(false, Invariant::Fatal, || "a message does not decode".to_owned());
        };
        let Some(message) = self.misheard(message) else {
            return Ok(());
        };
        let kind = u64::from(message.msg_type.unsigned_abs());
        let (id, from) = (self.members[at].id, message.from);
        self.trace.note(
            self.now,
            "message",
            &[id, from, kind, message.term, message.index],
        );
        if !self.members[at].is_up() {
            self.report_unreachable(from, id);
            return Ok(());
        }
        self.give(at, Input::Message(message))
    }

    /// The sender of a message may learn that it did not arrive, at most once a tick.
    fn report_unreachable(&mut self, sender: u64, peer: u64) {
        let Some(at) = self.members.iter().position(|member| member.id == sender) else {
            return;
        };
        let member = &mut self.members[at];
        let tick_us = member.clock.true_us(self.limits.tick_ms);
        let recent = member
            .reported_unreachable
            .get(&peer)
            .is_some_and(|reported| reported + tick_us > self.now);
        if member.is_up() && !recent && self.schedule_prng.coin() {
            member.reported_unreachable.insert(peer, self.now);
            let life = member.life;
            self.schedule(0, at, SimEvent::Unreachable { life, peer });
        }
    }

    fn give_life(&mut self, at: usize, life: u64, input: Input) -> Checked {
        if self.members[at].living(life).is_none() {
            return Ok(());
        }
        self.give(at, input)
    }

    /// Gives an input to a member, if it is up, and carries out what it asks for.
    pub(crate) fn give(&mut self, at: usize, input: Input) -> Checked {
        let batching = self.faults.batching;
        let member = &mut self.members[at];
        let now_ms = member.clock.millis(self.now);
        let Some(replica) = member.replica.as_mut() else {
            return Ok(());
        };
        if !batching {
            let effects = replica.step(input, now_ms);
            return self.obey(at, effects);
        }
        replica.queue(input, now_ms);
        let life = member.life;
        if !std::mem::replace(&mut member.flush_due, true) {
            let rest = self.schedule_prng.below(BATCH_US);
            self.schedule(rest, at, SimEvent::Flush { life });
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self, at: usize, life: u64) -> Checked {
        let member = &mut self.members[at];
        let now_ms = member.clock.millis(self.now);
        let Some(replica) = member.living(life) else {
            return Ok(());
        };
        let effects = replica.flush(now_ms);
        member.flush_due = false;
        self.obey(at, effects)
    }

    fn obey(&mut self, at: usize, effects: Vec<Effect>) -> Checked {
        let mut roster_is_known = true;
        for effect in &effects {
            roster_is_known &= !matches!(effect, Effect::RosterChanged);
            if let Effect::Persist(persist) = effect {
                let snapshot = persist.snapshot.as_ref();
                let hard_state = persist.hard_state.as_ref();
                self.members[at].log.write(snapshot, &persist.entries, hard_state);
            }
        }
        // What a member took in one batch with the news that it was removed is not done any more.
        if !effects.iter().any(|effect| matches!(effect, Effect::Removed)) {
            self.observe(at, roster_is_known)?;
            self.watch_v3(at, &effects);
        }
        for effect in effects {
            if self.members[at].burns_out() {
                self.crash(at);
            }
            // An effect may have ended it too.
            if !self.members[at].is_up() {
                return Ok(());
            }
            self.carry_out(at, effect)?;
        }
        Ok(())
    }

    fn observe(&mut self, at: usize, roster_is_known: bool) -> Checked {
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
        let look = Look {
            status,
            level: replica.level(),
            digest: replica.store().digest(),
            log: &members[at].log,
            durable_term: members[at].disk.synced().hard_state.term,
            roster: replica.roster(),
            roster_is_known,
        };
        let holds = |id, index, term| {
            let member = members.iter().find(|member| member.id == id);
            member.is_some_and(|member| member.disk.synced().holds(index, term))
        };
        oracle.observe(&look, *now, holds)
    }

    /// A request reaches its member.
    fn take(&mut self, at: usize, id: u64) -> Checked {
        let Some(request) = self.workload.request(id).cloned() else {
            return Ok(());
        };
        self.trace.note(self.now, "request", &[self.members[at].id, id]);
        if !self.members[at].is_up() {
            self.workload.finish(id, Outcome::Refused);
            return Ok(());
        }
        self.members[at].taken.insert(id);
        let call = match request.call {
            ClientCall::Call(call, Some(ttl)) if self.planted(PlantedBug::TtlMisread) => {
                ClientCall::Call(call, Some(ttl * 1_000))
            }
            ClientCall::Call(..)
            | ClientCall::InOrder(_)
            | ClientCall::RemoveAll
            | ClientCall::Group { .. }
            | ClientCall::RenewGroup
            | ClientCall::EndGroup => request.call,
        };
        match call.command(&request.key) {
            Some(command) => self.propose(at, id, command),
            None => self.read(at, id),
        }
    }

    pub(crate) fn send_request(&mut self, at: usize, id: u64) {
        let rest = self.workload.prng().below(REQUEST_US);
        let hidden = self.is_hidden(self.members[at].id);
        let leader = hidden.then(|| (0..self.members.len()).find(|at| self.leads(*at)));
        let at = leader.flatten().unwrap_or(at);
        self.schedule(rest, at, SimEvent::Request { id });
    }
}
