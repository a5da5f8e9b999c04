//! The thread that owns the replica: it batches requests, feeds them to the replica, and executes the
//! resulting effects.
//!
//! ```text
//!   connections ──► channel ──► batch ──► replica ──► effects: write the log, fsync, then reply
//!                                 ▲                                    │
//!                                 └── requests queued during fsync ◄───┘
//! ```
//!
//! This thread writes the WAL itself. While it waits for the disk, the next batch accumulates in the channel
//! and shares one fsync. A write costs two wakeups (this thread and the connection); a separate disk thread
//! would need four.
//!
//! Requests that arrive during a WAL write are passed to the replica before it is told that the write
//! finished. The replica's next output then contains both the replies for the finished batch and the WAL
//! write for the next one, and the replies are sent first. Non-quorum reads bypass the loop and read the last
//! published state.
//!
//! When many clients write, the loop sends the pending replies and then
//! waits briefly so that more requests share the next fsync ([`group_commit`]). So do [`renewals`].

mod disk_space;
mod group_commit;
mod members;
mod queue;
mod renewals;

use crate::bootstrap::{self, INITIAL_STORE_INDEX};
use crate::clock::{Clock, ClockOffsets};
use crate::config::ClientLimits;
use crate::disk::{Disk, FreeSpace, NewMember, OpenedDisk};
use crate::effects::Effects;
use crate::error::NodeError;
use crate::forwarded_writes::{ForwardedWrites, is_refusal};
use crate::handle::{Handle, MAX_QUEUED_REQUESTS};
use crate::peers::{Cluster, Peers, Timeouts};
use crate::pending_writes::PendingWrites;
use crate::published::PublishedState;
use crate::requests::{Request, SharedNodeState, StateSnapshot, stage, value_bytes};
use crate::tls::Tls;
use crate::v3_shared::ServingState;
use berth_replica::{Input, Limits, Member, MessageType, Millis, Replica, RequestId};
use berth_store::Command;
use disk_space::Reclaimer;
use group_commit::{GroupCommit, MAX_CLIENTS, MAX_POLLS, MAX_WAIT, POLL_INTERVAL};
use queue::Queue;
use renewals::Renewals;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Maximum requests per batch; the rest wait for the next batch.
const MAX_BATCH_REQUESTS: usize = 256;
/// Soft limit on value bytes per batch; the last request may exceed it.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Loop iterations allowed for a single member to elect itself and write its initial entries.
const MAX_BOOTSTRAP_ITERATIONS: usize = 64;

/// A member is considered partitioned after this many election timeouts without a leader. An election
/// finishes within two.
const MAX_LEADERLESS_ELECTION_TIMEOUTS: u64 = 2;

/// Parameters for starting the event loop thread.
pub(crate) struct EventLoopConfig {
    pub(crate) data_dir: PathBuf,
    pub(crate) limits: Limits,
    pub(crate) clients: ClientLimits,
    pub(crate) clock: Clock,
    /// The identity and initial cluster to write to the data directory on first start.
    pub(crate) new_member: NewMember,
    /// This member's name and URLs, as published in the member list.
    pub(crate) local_member: Member,
    /// TLS settings for peers with HTTPS URLs.
    pub(crate) tls: Option<Arc<Tls>>,
    /// The runtime for peer connections.
    pub(crate) runtime: tokio::runtime::Handle,
    /// While this flag is true, learners are promoted only if the number of voters ends up odd.
    pub(crate) odd_voters: Option<Arc<AtomicBool>>,
}

/// A running event loop.
pub(crate) struct RunningEventLoop {
    pub(crate) handle: Handle,
    /// Resolves when the thread has released the data directory.
    pub(crate) stopped: oneshot::Receiver<()>,
}

/// Starts the thread and waits until the member is serving. The thread opens the data directory, which may be slow.
pub(crate) async fn start(setup: EventLoopConfig) -> Result<RunningEventLoop, NodeError> {
    let (ready, started) = oneshot::channel();
    let (stopped_tx, stopped) = oneshot::channel();
    let run = move || {
        match EventLoop::open(setup) {
            Ok((mut event_loop, handle)) => {
                // Run the event loop only if the caller received its handle; without one, nothing could stop the loop.
                if ready.send(Ok(handle)).is_ok() {
                    event_loop.run();
                }
                event_loop.finish();
            }
            Err(error) => drop(ready.send(Err(error))),
        }
        // Signal that the event loop has stopped. Ignore a send error: the receiver may have been dropped.
        let _ = stopped_tx.send(());
    };
    std::thread::Builder::new()
        .name("store".to_owned())
        .spawn(run)
        .map_err(NodeError::Thread)?;
    let handle = started.await.map_err(|_| NodeError::EventLoopExited)??;
    Ok(RunningEventLoop { handle, stopped })
}

struct EventLoop {
    replica: Replica,
    requests: Queue,
    effects: Effects,
    clock: Clock,
    next_tick: Millis,
    tick_ms: Millis,
    /// The last completed WAL write that has not been reported to the replica yet.
    unreported_write: Option<u64>,
    group_commit: GroupCommit,
    renewals: Renewals<Request>,
    next_id: u64,
    pending_writes: PendingWrites,
    forwarded_writes: ForwardedWrites,
    /// A requested leadership transfer, started once the queued writes are proposed. `Some(None)` means any
    /// member may take over.
    pending_transfer: Option<Option<u64>>,
    /// Whether there is a reachable leader that accepts proposals.
    has_leader: bool,
    /// The last term in which this member, as leader, ensured that the log entries that initialize a new
    /// cluster were proposed.
    initialized_term: u64,
    /// The learner whose promotion was last proposed.
    last_promoted: u64,
    /// While this flag is true, learners are promoted only if the number of voters ends up odd.
    odd_voters: Option<Arc<AtomicBool>>,
    /// Whether the WAL has disk space to grow.
    free_space: FreeSpace,
    reclaimer: Reclaimer,
    /// When this member last tried to transfer leadership because its disk was full.
    last_transfer_at: Millis,
    /// The member to which this one last tried to transfer leadership because its own disk was full.
    last_transfer_target: u64,
    /// This member remains leader despite a full disk, because no other member has space.
    leads_with_full_disk: bool,
    /// Whether keys may expire, as last sent to the replica in [`Input::Renewals`]. Expiry is paused while
    /// the disk is too full for TTL renewals.
    expiry_enabled: bool,
}

/// The number and total size of the requests collected in one event loop iteration.
#[derive(Default)]
struct Batch {
    requests: usize,
    bytes: usize,
}

impl EventLoop {
    /// Opens the data directory, and builds the replica and the state shared with clients and peers. A sole voter is
    /// elected before this returns.
    fn open(setup: EventLoopConfig) -> Result<(EventLoop, Handle), NodeError> {
        let OpenedDisk {
            disk,
            origin,
            known_peers,
            claim_marker,
            recovered,
        } = Disk::open(&setup.data_dir, &setup.new_member)?;

        let tick_ms = setup.limits.tick_ms;
        let request_timeout = setup.limits.request_timeout_ms;
        let election_ms = tick_ms.saturating_mul(setup.limits.election_ticks as u64);
        let config = bootstrap::replica_config(&origin, setup.limits)?;
        let replica = Replica::new(config, recovered)?;

        let clock = setup.clock;
        let published = PublishedState {
            view: replica.view(),
            status: replica.status(),
            times: ClockOffsets::new(replica.store().cluster_ms(), clock.now()),
        };
        let shared = Arc::new(SharedNodeState::new(published, setup.clients));
        let (free_space, metrics) = (disk.free_space(), disk.metrics());

        let (sender, requests) = sync_channel(MAX_QUEUED_REQUESTS);
        let timeouts = Timeouts {
            change: Duration::from_millis(request_timeout),
            election_ms,
        };
        let cluster = Cluster::new(
            origin,
            setup.local_member,
            known_peers,
            claim_marker,
            sender.clone(),
            clock,
            timeouts,
        );
        let cluster = cluster.with_tls(setup.tls).with_data_dir(setup.data_dir);
        let cluster = Arc::new(cluster.with_dynamic_addresses(setup.odd_voters.is_some()));
        let mut peers = Peers::new(Arc::clone(&cluster), setup.runtime.clone());
        peers.sync_membership(replica.membership());

        let effects = Effects::new(disk, Arc::clone(&shared), sender.clone(), peers, setup.runtime);
        let handle = Handle::new(sender, shared, cluster, clock, free_space.clone(), metrics);
        let mut event_loop = EventLoop {
            replica,
            requests: Queue::new(requests),
            effects,
            clock,
            next_tick: 0,
            tick_ms,
            unreported_write: None,
            group_commit: GroupCommit::default(),
            renewals: Renewals::new(),
            next_id: 0,
            pending_writes: PendingWrites::new(request_timeout),
            forwarded_writes: ForwardedWrites::new(request_timeout),
            pending_transfer: None,
            has_leader: false,
            initialized_term: 0,
            last_promoted: 0,
            odd_voters: setup.odd_voters,
            free_space,
            reclaimer: Reclaimer::default(),
            last_transfer_at: 0,
            last_transfer_target: 0,
            leads_with_full_disk: false,
            expiry_enabled: true,
        };

        if event_loop.replica.status().sole_voter {
            event_loop.bootstrap()?;
        }
        Ok((event_loop, handle))
    }

    /// Starts a single-member cluster: elects this member and, if the store is empty, writes no-op entries so
    /// that the store index starts where etcd's does.
    fn bootstrap(&mut self) -> Result<(), NodeError> {
        for _ in 0..MAX_BOOTSTRAP_ITERATIONS {
            self.step();
            let status = self.replica.status();
            if !status.sole_voter {
                // Replaying the log added other voters, so this is no longer a single-member cluster and
                // there is nothing to bootstrap.
                return Ok(());
            }
            let index = self.replica.store().index();
            if self.unreported_write.is_some() || !status.ready {
                continue;
            }
            if index >= INITIAL_STORE_INDEX {
                return Ok(());
            }
            self.advance_store_index(index, INITIAL_STORE_INDEX);
        }
        Err(NodeError::NoLeader)
    }

    /// Proposes no-op commands to raise the v2 store index from `from` to `to`.
    fn advance_store_index(&mut self, from: u64, to: u64) {
        for _ in from..to {
            let id = self.next_request_id();
            let command = Command::bump_index();
            self.replica.queue(Input::Propose { id, command }, self.clock.now());
        }
    }

    /// Collects a batch of requests and runs a step, until shutdown has drained the queue.
    fn run(&mut self) {
        self.effects.is_host_store = self.odd_voters.is_some();
        loop {
            let mut batch = Batch::default();
            let is_sole_voter = self.replica.status().sole_voter;
            if is_sole_voter && self.unreported_write.is_some() && self.should_wait_to_fill_batch() {
                // Send the last batch's replies before waiting for the next batch.
                self.step();
            }

            if self.unreported_write.is_none() {
                if self.shutdown_stage() == stage::STOPPING && self.is_drained(&mut batch) {
                    break;
                }
                self.wait_for_request(&batch);
            }

            if is_sole_voter {
                self.collect_queued_requests(&mut batch);
                self.wait_to_fill_batch(&mut batch);
            } else {
                self.fill_batch_while_replicating(&mut batch);
            }

            if self.shutdown_stage() >= stage::CLOSING_WATCHES {
                self.effects.hub.shutdown();
                self.effects.shared.v3.set_serving_state(ServingState::Stopped);
                // Dropping the pending writes closes their reply channels, which their clients see as a shutdown error.
                drop(self.pending_writes.take());
            }
            self.step();
        }

        // Other voters would keep counting, but a sole one continues from the time in its log.
        if self.replica.status().sole_voter {
            self.replica.queue(Input::RecordTime, self.clock.now());
            self.step();
        }
    }

    /// Closes the data directory. The request channel is dropped first, because the snapshot thread may be
    /// blocked sending on it.
    fn finish(self) {
        let EventLoop {
            replica,
            requests,
            effects,
            ..
        } = self;
        drop(requests);
        effects.finish();
        tracing::debug!(status = ?replica.status(), "event loop stopped");
    }

    fn shutdown_stage(&self) -> u8 {
        self.effects.shared.stage.load(Ordering::Relaxed)
    }

    /// Moves queued requests into the batch and returns whether there were none.
    fn is_drained(&mut self, batch: &mut Batch) -> bool {
        self.collect_queued_requests(batch);
        batch.requests == 0
    }

    /// Waits for a request, at most until the next tick or a renewal is due.
    fn wait_for_request(&mut self, batch: &Batch) {
        if batch.requests > 0 {
            return;
        }
        let due = self
            .replica
            .next_wakeup()
            .filter(|_| !self.effects.is_removed)
            .unwrap_or(self.next_tick)
            .min(self.next_tick);
        let mut left = Duration::from_millis(due.saturating_sub(self.clock.now()));
        if let Some(deadline) = self.renewals.deadline() {
            left = left.min(deadline.saturating_duration_since(Instant::now()));
        }
        self.requests.wait(left);
    }

    /// Collects queued input without waiting. Peer messages come first, so that client requests cannot delay them.
    fn collect_queued_requests(&mut self, batch: &mut Batch) {
        self.drain_peer_inbox();
        while batch.requests < MAX_BATCH_REQUESTS && batch.bytes < MAX_BATCH_BYTES {
            let Some(request) = self.requests.pop() else {
                break;
            };
            self.collect_request(request, batch);
        }

        if self.renewals.deadline().is_some() {
            let due = match self.shutdown_stage() {
                stage::SERVING => self.renewals.take_due(Instant::now()),
                _ => self.renewals.take(),
            };
            self.handle_requests(due, batch);
        }
    }

    /// Lets a renewal wait. Any other write takes the waiting ones along, since it needs an fsync anyway.
    fn collect_request(&mut self, request: Request, batch: &mut Batch) {
        let Request::Propose { command, .. } = &request else {
            return self.handle_request(request, batch);
        };
        if command.kind.single_put().is_some_and(|put| put.refresh) {
            let due = self.renewals.add(request, Instant::now());
            return self.handle_requests(due, batch);
        }

        let renewals = self.renewals.take();
        self.handle_requests(renewals, batch);
        self.handle_request(request, batch);
    }

    fn handle_requests(&mut self, requests: impl IntoIterator<Item = Request>, batch: &mut Batch) {
        for request in requests {
            self.handle_request(request, batch);
        }
    }

    /// Whether a sole voter's group commit will wait for more requests.
    fn should_wait_to_fill_batch(&mut self) -> bool {
        let waiting = self.requests.count(MAX_CLIENTS);
        self.group_commit.record_queued(waiting);
        waiting < self.group_commit.target_batch_size(self.clock.now())
    }

    /// Waits briefly for more requests to join the batch when many clients are writing.
    fn wait_to_fill_batch(&mut self, batch: &mut Batch) {
        if batch.requests == 0 {
            return;
        }
        let goal = self.group_commit.target_batch_size(self.clock.now());
        for _ in 0..MAX_POLLS {
            if batch.requests >= goal || batch.bytes >= MAX_BATCH_BYTES {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
            self.collect_queued_requests(batch);
        }
        self.group_commit.record_batch(batch.requests, self.clock.now());
    }

    /// Group commit with several voters: requests stay queued, so that earlier writes can commit meanwhile.
    fn fill_batch_while_replicating(&mut self, batch: &mut Batch) {
        let queued = self.requests.count(MAX_CLIENTS);
        self.group_commit
            .record_replicating(self.effects.proposals.len(), queued);
        let started = Instant::now();
        for _ in 0..MAX_POLLS {
            let is_full = self.requests.count(MAX_CLIENTS) >= self.group_commit.target_batch_size(self.clock.now());
            if is_full || started.elapsed() >= MAX_WAIT {
                break;
            }
            self.drain_peer_inbox();
            self.step();
            if self.unreported_write.is_none() {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.collect_queued_requests(batch);
        self.group_commit.record_batch(batch.requests, self.clock.now());
    }

    fn drain_peer_inbox(&mut self) {
        for arrival in self.effects.peers.cluster().inbox.take() {
            self.effects.received_snapshots.extend(arrival.snapshot);
            self.handle_peer_input(arrival.input);
        }
        // If the leader was just lost, hold new writes back; the replica would reject them.
        self.has_leader &= self.replica.status().leader != 0;
    }

    fn handle_peer_input(&mut self, input: Input) {
        let now = self.clock.now();
        let Input::Message(message) = input else {
            if let Input::TransferLeader { to } = input {
                self.pending_transfer = Some(to);
            } else {
                self.replica.queue(input, now);
            }
            return;
        };

        if message.get_msg_type() == MessageType::MsgPropose {
            self.forwarded_writes.add(message, now);
        } else if is_refusal(&message) {
            let entries = message.entries;
            self.replica.queue(Input::Refused { entries }, now);
        } else if self.lacks_wal_space_for(&message) || !self.claim_wal_space(&message) {
            tracing::debug!(from = message.from, "entries were dropped: the disk is full");
        } else {
            self.replica.queue(Input::Message(message), now);
        }
    }

    /// Counts a request towards the batch and queues its input for the replica. While there is no leader, writes are
    /// held back instead.
    fn handle_request(&mut self, request: Request, batch: &mut Batch) {
        batch.requests += 1;
        let now = self.clock.now();

        let must_wait =
            !self.has_leader && self.shutdown_stage() == stage::SERVING && matches!(request, Request::Propose { .. });
        // The buffer hands the request back if it is full.
        let request = if must_wait {
            self.pending_writes.add(request, now)
        } else {
            Some(request)
        };
        let Some(request) = request else { return };

        let input = match request {
            Request::Propose { command, reply_tx } => {
                batch.bytes += value_bytes(&command);
                let id = self.next_request_id();
                self.effects.proposals.insert(id, reply_tx);
                Some(Input::Propose { id, command })
            }
            Request::QuorumRead { query, reply_tx } => {
                let id = self.next_request_id();
                self.effects.reads.insert(id, reply_tx);
                Some(query.map_or(Input::QuorumRead { id }, |query| Input::LeaseRead { id, query }))
            }
            Request::Watch { request, reply_tx } => {
                if request.stream && request.since.is_some() {
                    // It may replay the whole history, as one effect per event.
                    batch.bytes += berth_store::MAX_HISTORY_EVENTS * size_of::<berth_replica::Effect>();
                }
                self.effects.hub.open(request, reply_tx)
            }
            Request::Snapshot { reply_tx } => {
                let status = self.replica.status();
                // Ignore a send error: the task that asked for the snapshot may have been cancelled.
                let _ = reply_tx.send(StateSnapshot {
                    store: self.replica.store().clone(),
                    applied: status.applied,
                    term: status.term,
                });
                None
            }
            Request::Change { request, reply_tx } => {
                self.change_members(request, reply_tx, now);
                None
            }
            Request::SnapshotDone { index, saved } => {
                self.reclaimer.on_snapshot_done(saved, now);
                Some(if saved {
                    Input::SnapshotSaved { index }
                } else {
                    Input::SnapshotFailed { index }
                })
            }
            Request::Wake => {
                // Drain the peer inbox again: more messages may have arrived since it was last drained, and
                // they will not trigger another wakeup.
                self.drain_peer_inbox();
                None
            }
        };

        if let Some(input) = input {
            self.replica.queue(input, now);
        }
    }

    /// Whether this member is serving, leaderless or stopped. Open v3 streams use this to decide when to end.
    fn serving_state(&self, now: Millis) -> ServingState {
        let cluster = self.effects.peers.cluster();
        let timed_out = now.saturating_sub(cluster.leader_changed_at())
            > MAX_LEADERLESS_ELECTION_TIMEOUTS * cluster.timeouts.election_ms;
        if self.shutdown_stage() > stage::SERVING || !cluster.serves_clients() || self.effects.is_removed {
            ServingState::Stopped
        } else if self.replica.status().leader == 0 && timed_out {
            ServingState::Leaderless
        } else {
            ServingState::Serving
        }
    }

    fn next_request_id(&mut self) -> RequestId {
        self.next_id += 1;
        RequestId(self.next_id)
    }

    /// The periodic work of a step.
    fn tick(&mut self, now: Millis) {
        // Ticks missed during a slow write are skipped, since catching up would only trigger early elections.
        self.next_tick = now + self.tick_ms;
        self.replica.queue(Input::Tick, now);

        self.check_disk_space(now);
        self.effects.shared.enforce_memory_budget(self.replica.applied_bytes());
        self.effects.tick(self.replica.leader_cluster_time(), now);

        if !self.effects.peers.cluster().serves_clients() {
            self.effects.hub.close_all();
        }
        self.effects.hub.send_progress(self.replica.store().index(), now);
        self.effects.shared.v3.set_serving_state(self.serving_state(now));
        self.maintain_membership(now);
    }

    /// Runs one iteration: the replica processes the queued input, and its effects are executed.
    fn step(&mut self) {
        let now = self.clock.now();
        let is_tick = now >= self.next_tick;
        if is_tick {
            self.tick(now);
        }

        if self.has_leader {
            let writes = self.pending_writes.take();
            self.handle_requests(writes, &mut Batch::default());
        }
        // A renewal that came in time must not wait past its key's expiry.
        if self.renewals.deadline().is_some() && self.replica.is_expiry_due(now) {
            let renewals = self.renewals.take();
            self.handle_requests(renewals, &mut Batch::default());
        }
        for id in self.effects.hub.take_closed() {
            self.replica.queue(Input::Unwatch { id }, now);
        }
        if let Some(number) = self.unreported_write.take() {
            self.replica.queue(Input::Persisted { number }, now);
        }

        self.admit_forwarded_writes(now);
        let status = self.replica.status();
        let max_bytes = self.max_forwarded_bytes(now);
        for input in self
            .forwarded_writes
            .route(&status, &self.effects.peers, max_bytes, now)
        {
            self.replica.queue(input, now);
        }

        let mut effects = self.replica.flush(now);
        let has_new_state = self
            .effects
            .load_accepted_snapshot(&mut self.replica, &mut effects, now);
        // Publish before the replies are sent, so that clients can read their own writes.
        self.effects.publish(&self.replica, now);
        self.effects.notify_v3_watches(&effects, self.replica.store().v3());
        self.unreported_write = self.effects.execute(effects);
        if has_new_state && let Some(number) = self.unreported_write {
            // No request may find the new state with the old log position.
            self.replica.queue(Input::Persisted { number }, now);
        }

        for input in self.effects.take_inputs() {
            if matches!(input, Input::SnapshotFailed { .. }) {
                let is_saved = false;
                self.reclaimer.on_snapshot_done(is_saved, now);
            }
            self.replica.queue(input, now);
        }

        if is_tick {
            self.effects.confirm_idle_log(now);
        }
        self.reclaim_disk_space(is_tick, now);
        if std::mem::take(&mut self.effects.membership_changed) {
            self.effects.peers.sync_membership(self.replica.membership());
        }
        if let Some(to) = self.pending_transfer.take() {
            self.forwarded_writes.start_transfer(now);
            self.replica.queue(Input::TransferLeader { to }, now);
        }

        let status = self.replica.status();
        let leads = status.leader == status.id;
        let is_leader_reachable = leads || self.effects.peers.is_reachable(status.leader);
        self.has_leader =
            status.leader != 0 && is_leader_reachable && !self.forwarded_writes.is_transferring(&status, now);
    }
}
