//! The thread that owns the replica: takes requests in batches, lets the replica decide, carries out its effects.
//!
//! ```text
//!   connections ──► channel ──► batch ──► replica ──► effects: write the log, flush, then answer
//!                                 ▲                                    │
//!                                 └── what came during the flush ◄─────┘
//! ```
//!
//! The thread writes to the log itself. While it waits for the disk the next batch gathers in the channel, so one flush covers all
//! that came meanwhile, and a write costs two wake-ups: this thread and the waiting connection. A separate thread for the disk would
//! need four.
//!
//! What came during a write is taken before the replica is told of its end, so that one flush makes both the answers to the last batch
//! and the write of the next; the answers go out before that write begins. Plain reads do not come here: they use the last published
//! view.
//!
//! When many clients write to the only voter, it answers first and lets the next batch grow for a moment ([`group_commit`]).

mod group_commit;
mod members;
mod queue;

use crate::bootstrap::{self, FIRST_INDEX};
use crate::clock::{Clock, ClockOffsets};
use crate::config::ClientLimits;
use crate::disk::{Disk, FreeSpace, NewMember, Opened};
use crate::effects::Effects;
use crate::error::NodeError;
use crate::forwarded_writes::ForwardedWrites;
use crate::handle::{Handle, MAX_REQUESTS};
use crate::peers::{Cluster, Peers, Timeouts};
use crate::pending_writes::PendingWrites;
use crate::requests::{Published, Request, Shared, StateSnapshot, stage, value_bytes};
use crate::tls::Tls;
use crate::v3_shared::Condition;
use berth_replica::{Input, Limits, Member, MessageType, Millis, Replica, RequestId, Role};
use berth_store::Command;
use group_commit::{GroupCommit, LOOK_AFTER, LOOKS, MOST_CLIENTS};
use queue::Queue;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use tokio::sync::oneshot;

/// Requests taken into one batch; the rest waits for the next.
const BATCH_REQUESTS: usize = 256;
/// Bytes of values taken into one batch, unless the last of them is larger.
const BATCH_BYTES: usize = 1 << 20;
/// Turns in which a single member must have become the leader of itself and made its first entries.
const BOOTSTRAP_TURNS: usize = 64;

/// Election time-outs without a leader after which a member is taken to be cut off: an election ends within two.
const LEADERLESS_ELECTIONS: u64 = 2;

/// What the thread needs to begin.
pub(crate) struct Setup {
    pub(crate) data_dir: PathBuf,
    pub(crate) limits: Limits,
    pub(crate) clients: ClientLimits,
    pub(crate) clock: Clock,
    /// What a first start makes.
    pub(crate) new_member: NewMember,
    /// What this member tells the others about itself.
    pub(crate) own: Member,
    /// For other members whose URLs are https.
    pub(crate) tls: Option<Arc<Tls>>,
    /// Where connections to other members run.
    pub(crate) runtime: tokio::runtime::Handle,
    /// Votes are given so that their number is odd, while this says so.
    pub(crate) odd_voters: Option<Arc<AtomicBool>>,
}

/// A running event loop.
pub(crate) struct Started {
    pub(crate) handle: Handle,
    /// Resolves when the thread has let go of the data directory.
    pub(crate) ended: oneshot::Receiver<()>,
}

/// Starts the thread and waits until the member serves. The data directory is opened by the thread: that may take its time.
pub(crate) async fn start(setup: Setup) -> Result<Started, NodeError> {
    let (ready, started) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    let run = move || {
        match EventLoop::open(setup) {
            Ok((mut event_loop, handle)) => {
                // Without a caller that waits nobody could end it.
                if ready.send(Ok(handle)).is_ok() {
                    event_loop.run();
                }
                event_loop.finish();
            }
            Err(error) => drop(ready.send(Err(error))),
        }
        // Nobody may be waiting any more.
        let _ = end.send(());
    };
    std::thread::Builder::new()
        .name("store".to_owned())
        .spawn(run)
        .map_err(NodeError::Thread)?;
    let handle = started.await.map_err(|_| NodeError::Ended)??;
    Ok(Started { handle, ended })
}

struct EventLoop {
    replica: Replica,
    requests: Queue,
    effects: Effects,
    clock: Clock,
    next_tick: Millis,
    tick_ms: Millis,
    /// The last write to the log that the replica has not been told of.
    written: Option<u64>,
    group_commit: GroupCommit,
    next_id: u64,
    pending_writes: PendingWrites,
    forwarded_writes: ForwardedWrites,
    /// The leadership is to be handed on, to a certain member or to any, when what came before is proposed.
    hands_over: Option<Option<u64>>,
    /// Writes can be given to the replica with a chance to be carried out.
    led: bool,
    /// The term in which this member, leading, saw to the first entries of the cluster.
    tended: u64,
    /// The member that was last asked to be given a vote.
    promoted: u64,
    /// Votes are given so that their number is odd, while this says so.
    odd_voters: Option<Arc<AtomicBool>>,
    /// Whether the log can grow.
    room: FreeSpace,
    /// When this member last asked another one to lead because its own log cannot grow.
    made_way: Millis,
    /// Whom it asked then.
    asked_to_lead: u64,
    /// It leads on without room, since nobody has any.
    stays: bool,
    /// What the replica was last told of [`Input::Renewals`].
    time_passes: bool,
}

/// What a batch holds so far.
#[derive(Default)]
struct Batch {
    requests: usize,
    bytes: usize,
}

impl EventLoop {
    fn open(setup: Setup) -> Result<(EventLoop, Handle), NodeError> {
        let Opened {
            disk,
            origin,
            known_peers,
            claim_note,
            recovered,
        } = Disk::open(&setup.data_dir, &setup.new_member)?;
        let tick_ms = setup.limits.tick_ms;
        let request_timeout = setup.limits.request_timeout_ms;
        let election_ms = tick_ms.saturating_mul(setup.limits.election_ticks as u64);
        let config = bootstrap::replica_config(&origin, setup.limits)?;
        let replica = Replica::new(config, recovered)?;
        let clock = setup.clock;
        let published = Published {
            view: replica.view(),
            status: replica.status(),
            level: replica.level(),
            times: ClockOffsets::new(replica.store().cluster_ms(), clock.now()),
        };
        let shared = Arc::new(Shared::new(published, setup.clients));
        let room = disk.room();
        let figures = disk.figures();
        let (sender, requests) = sync_channel(MAX_REQUESTS);
        let time = Timeouts {
            change: Duration::from_millis(request_timeout),
            election_ms,
        };
        let cluster = Cluster::new(
            origin,
            setup.own,
            known_peers,
            claim_note,
            sender.clone(),
            clock,
            time,
        );
        let cluster = Arc::new(cluster.with_tls(setup.tls).with_moves(setup.odd_voters.is_some()));
        let mut peers = Peers::new(Arc::clone(&cluster), setup.runtime.clone());
        peers.follow(replica.roster());
        let effects = Effects::new(disk, Arc::clone(&shared), sender.clone(), peers, setup.runtime);
        let handle = Handle::new(sender, shared, cluster, clock, room.clone(), figures);
        let mut event_loop = EventLoop {
            replica,
            requests: Queue::new(requests),
            effects,
            clock,
            next_tick: 0,
            tick_ms,
            written: None,
            group_commit: GroupCommit::default(),
            next_id: 0,
            pending_writes: PendingWrites::new(request_timeout),
            forwarded_writes: ForwardedWrites::new(request_timeout),
            hands_over: None,
            led: false,
            tended: 0,
            promoted: 0,
            odd_voters: setup.odd_voters,
            room,
            made_way: 0,
            asked_to_lead: 0,
            stays: false,
            time_passes: true,
        };
        if event_loop.replica.status().alone {
            event_loop.bootstrap()?;
        }
        Ok((event_loop, handle))
    }

    /// Becomes the leader, and in an empty keyspace makes the entries before the first client's.
    fn bootstrap(&mut self) -> Result<(), NodeError> {
        for _ in 0..BOOTSTRAP_TURNS {
            self.turn();
            let status = self.replica.status();
            if !status.alone {
                // Others were added, as the log tells.
                return Ok(());
            }
            let index = self.replica.store().index();
            if self.written.is_some() || !status.ready {
                continue;
            }
            if index >= FIRST_INDEX {
                return Ok(());
            }
            self.bump(index, FIRST_INDEX);
        }
        Err(NodeError::NoLeader)
    }

    /// Raises the store's index by entries that change no key.
    fn bump(&mut self, from: u64, to: u64) {
        for _ in from..to {
            let id = self.new_id();
            let command = Command::bump();
            self.replica
                .queue(Input::Propose { id, command }, self.clock.now());
        }
    }

    fn run(&mut self) {
        self.effects.is_of_host = self.odd_voters.is_some();
        loop {
            let mut batch = Batch::default();
            if self.written.is_some() && self.expects_more() {
                // The answers to the last batch do not wait for the next.
                self.turn();
            }
            if self.written.is_none() {
                if self.stage() == stage::STOPPING && self.waiting_none(&mut batch) {
                    break;
                }
                self.wait(&mut batch);
            }
            self.gather(&mut batch);
            self.fill(&mut batch);
            if self.stage() >= stage::ENDING_WATCHES {
                self.effects.hub.end();
                self.effects.shared.v3.set_condition(Condition::Ended);
                // Their clients are told that the member ends.
                drop(self.pending_writes.take());
            }
            self.turn();
        }
    }

    /// Lets go of the disk. The requests' channel goes first: a snapshot's thread may be waiting to report.
    fn finish(self) {
        let EventLoop {
            replica,
            requests,
            effects,
            ..
        } = self;
        drop(requests);
        effects.finish();
        tracing::debug!(status = ?replica.status(), "event loop ended");
    }

    fn stage(&self) -> u8 {
        self.effects.shared.stage.load(Ordering::Relaxed)
    }

    /// Whether nothing is queued any more; what is found is taken.
    fn waiting_none(&mut self, batch: &mut Batch) -> bool {
        self.gather(batch);
        batch.requests == 0
    }

    /// Waits for a request, at most until the next tick is due.
    fn wait(&mut self, batch: &mut Batch) {
        if batch.requests > 0 {
            return;
        }
        let due = self
            .replica
            .wakes_at()
            .filter(|_| !self.effects.is_removed)
            .unwrap_or(self.next_tick)
            .min(self.next_tick);
        let left = due.saturating_sub(self.clock.now());
        if let Some(request) = self.requests.pop_within(Duration::from_millis(left)) {
            self.take(request, batch);
        }
    }

    /// Takes what is there already; first what other members sent, which nobody else's requests may hold up.
    fn gather(&mut self, batch: &mut Batch) {
        self.take_arrivals();
        while batch.requests < BATCH_REQUESTS && batch.bytes < BATCH_BYTES {
            let Some(request) = self.requests.pop() else {
                return;
            };
            self.take(request, batch);
        }
    }

    /// Whether the next batch is going to wait for more requests than have come. Among several members none does: the round trip
    /// to the others gathers them.
    fn expects_more(&mut self) -> bool {
        if !self.replica.status().alone {
            self.group_commit = GroupCommit::default();
            return false;
        }
        let waiting = self.requests.count(MOST_CLIENTS);
        self.group_commit.see_waiting(waiting);
        waiting < self.group_commit.goal(self.clock.now())
    }

    /// Lets more requests join a batch, if many clients write.
    fn fill(&mut self, batch: &mut Batch) {
        if batch.requests == 0 {
            return;
        }
        let goal = self.group_commit.goal(self.clock.now());
        for _ in 0..LOOKS {
            if batch.requests >= goal || batch.bytes >= BATCH_BYTES {
                break;
            }
            std::thread::sleep(LOOK_AFTER);
            self.gather(batch);
        }
        self.group_commit.see_batch(batch.requests, self.clock.now());
    }

    fn take_arrivals(&mut self) {
        for arrival in self.effects.peers.cluster().inbox.take() {
            self.take_arrival(arrival.input);
        }
        // Writes that are taken next wait if the leader was lost just now; the replica would refuse them.
        self.led &= self.replica.status().leader != 0;
    }

    fn take_arrival(&mut self, input: Input) {
        let now = self.clock.now();
        if let Input::Message(message) = input {
            if message.get_msg_type() == MessageType::MsgPropose {
                if self.room.takes_upkeep() || self.replica.status().role != Role::Leader {
                    self.forwarded_writes.add(message, now);
                } else {
                    // What is left of the log is for what this member has promised to carry out.
                    tracing::debug!(
                        from = message.from,
                        "a forwarded write was dropped: the disk is full"
                    );
                }
            } else if self.cannot_store(&message) {
                tracing::debug!(from = message.from, "entries were dropped: the disk is full");
            } else {
                self.replica.queue(Input::Message(message), now);
            }
        } else if let Input::TransferLeader { to } = input {
            self.hands_over = Some(to);
        } else {
            self.replica.queue(input, now);
        }
    }

    fn take(&mut self, request: Request, batch: &mut Batch) {
        batch.requests += 1;
        let now = self.clock.now();
        let parks = !self.led && self.stage() == stage::SERVING && matches!(request, Request::Propose { .. });
        let request = if parks {
            self.pending_writes.add(request, now)
        } else {
            Some(request)
        };
        let Some(request) = request else { return };
        let input = match request {
            Request::Propose { command, answer } => {
                batch.bytes += value_bytes(&command);
                let id = self.new_id();
                self.effects.proposals.insert(id, answer);
                Some(Input::Propose { id, command })
            }
            Request::QuorumRead { question, answer } => {
                let id = self.new_id();
                self.effects.reads.insert(id, answer);
                Some(
                    question.map_or(Input::QuorumRead { id }, |question| Input::LeaseRead {
                        id,
                        question,
                    }),
                )
            }
            Request::Watch { request, answer } => self.effects.hub.open(request, answer),
            Request::Snapshot { answer } => {
                let status = self.replica.status();
                // Whoever asked may have gone.
                let _ = answer.send(StateSnapshot {
                    store: self.replica.store().clone(),
                    applied: status.applied,
                    term: status.term,
                });
                None
            }
            Request::Change { request, answer } => {
                self.change_members(request, answer, now);
                None
            }
            Request::SnapshotDone { index, saved: true } => Some(Input::SnapshotSaved { index }),
            Request::SnapshotDone { index, saved: false } => Some(Input::SnapshotFailed { index }),
            Request::Wake => {
                // Whoever woke the loop put something in before, maybe after the last look: nobody wakes it for that again.
                self.take_arrivals();
                None
            }
        };
        if let Some(input) = input {
            self.replica.queue(input, now);
        }
    }

    /// What open streams of v3 have to know.
    fn condition(&self, now: Millis) -> Condition {
        let cluster = self.effects.peers.cluster();
        let is_long =
            now.saturating_sub(cluster.led_since()) > LEADERLESS_ELECTIONS * cluster.timeouts.election_ms;
        if self.stage() > stage::SERVING || !cluster.serves_clients() || self.effects.is_removed {
            Condition::Ended
        } else if self.replica.status().leader == 0 && is_long {
            Condition::Leaderless
        } else {
            Condition::Serving
        }
    }

    fn new_id(&mut self) -> RequestId {
        self.next_id += 1;
        RequestId(self.next_id)
    }

    /// Lets the replica decide on what is queued, and does what it says.
    fn turn(&mut self) {
        let now = self.clock.now();
        if now >= self.next_tick {
            // Ticks that were missed during a long write stay missed: they would only hurry elections.
            self.next_tick = now + self.tick_ms;
            self.replica.queue(Input::Tick, now);
            self.watch_room(now);
            self.effects.shared.review_budget(self.replica.applied_bytes());
            self.effects.tick(self.replica.held_time(), now);
            if !self.effects.peers.cluster().serves_clients() {
                self.effects.hub.cut();
            }
            self.effects.hub.tell_progress(self.replica.store().index(), now);
            self.effects.shared.v3.set_condition(self.condition(now));
            self.tend(now);
        }
        if self.led {
            for request in self.pending_writes.take() {
                self.take(request, &mut Batch::default());
            }
        }
        for id in self.effects.hub.take_closed() {
            self.replica.queue(Input::Unwatch { id }, now);
        }
        if let Some(number) = self.written.take() {
            self.replica.queue(Input::Persisted { number }, now);
        }
        let status = self.replica.status();
        for input in self.forwarded_writes.route(&status, &self.effects.peers, now) {
            self.replica.queue(input, now);
        }
        let effects = self.replica.flush(now);
        self.effects.publish(&self.replica, now);
        self.effects.feed_watches(&effects, self.replica.store().v3());
        self.written = self.effects.carry_out(effects);
        for input in self.effects.take_inputs() {
            self.replica.queue(input, now);
        }
        if std::mem::take(&mut self.effects.roster_changed) {
            self.effects.peers.follow(self.replica.roster());
        }
        if let Some(to) = self.hands_over.take() {
            self.forwarded_writes.hand_over(now);
            self.replica.queue(Input::TransferLeader { to }, now);
        }
        let status = self.replica.status();
        let leads = status.leader == status.id;
        let reached = leads || self.effects.peers.reaches(status.leader);
        self.led = status.leader != 0 && reached && !self.forwarded_writes.is_handing_over(&status, now);
    }
}
