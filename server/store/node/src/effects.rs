//! Performs the actions (effects) that the Raft replica requests: WAL writes, replies, watch events,
//! snapshots, and making new state visible to readers.

mod received_snapshot;
mod snapshot_thread;

use self::snapshot_thread::SnapshotThread;
use crate::background_drop::{MAX_INLINE_DROP_KEYS, drop_in_background};
use crate::clock::ClockOffsetEstimator;
use crate::disk::{Disk, DiskError};
use crate::membership::ChangeOutcome;
use crate::metrics::Metrics;
use crate::peers::{Peers, ReceivedSnapshot};
use crate::published::PublishedState;
use crate::requests::{PendingReply, Request, SharedNodeState, WatchResponse};
use crate::watch_hub::WatchHub;
use berth_futures::boxed_fn;
use berth_replica::{
    ChangeError, ChangeReply, Effect, Input, Millis, Persist, Replica, Reply, ReplyError, RequestId, Role,
    SnapshotMeta, Status,
};
use berth_store::{Keyspace, Store, View};
use berth_wire::failure::chain;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;
use tokio::sync::oneshot;

/// The store index and Raft status visible to request handlers. When they change, the event loop publishes a
/// new read-only copy of the state. Unapplied proposals do not change them.
#[derive(PartialEq)]
struct PublishedStateVersion {
    index: u64,
    applied: u64,
    term: u64,
    leader: u64,
    role: Role,
    ready: bool,
}

impl PublishedStateVersion {
    fn new(index: u64, status: &Status) -> PublishedStateVersion {
        PublishedStateVersion {
            index,
            applied: status.applied,
            term: status.term,
            leader: status.leader,
            role: status.role,
            ready: status.ready,
        }
    }
}

pub(crate) struct Effects {
    disk: Disk,
    /// When the last WAL write ended.
    last_write_at: Millis,
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) hub: WatchHub,
    /// Writes awaiting a reply. The replica limits their number.
    pub(crate) proposals: HashMap<RequestId, PendingReply>,
    /// Quorum reads awaiting a reply. The replica limits their number.
    pub(crate) reads: HashMap<RequestId, oneshot::Sender<Result<Millis, ReplyError>>>,
    times: ClockOffsetEstimator,
    /// The store index and Raft status last made visible to request handlers; `None` after the state was replaced.
    published: Option<PublishedStateVersion>,
    /// The keyspace last passed to the v3 watches.
    watched_keyspace: Arc<Keyspace>,
    /// Channel on which the snapshot thread reports completion.
    requests: SyncSender<Request>,
    snapshot: SnapshotThread,
    /// Disconnects once the snapshot thread has let go of the state that it saves.
    saved_state_released: Option<Receiver<()>>,
    /// The data of the snapshots that the replica has been offered since its last flush.
    pub(crate) received_snapshots: Vec<ReceivedSnapshot>,
    /// Runtime used to drop compacted history off the event loop.
    runtime: tokio::runtime::Handle,
    inputs: Vec<Input>,
    pub(crate) peers: Peers,
    /// The membership changed, and `peers` has not been updated yet.
    pub(crate) membership_changed: bool,
    /// Whether this member is the store of a container host in a cluster.
    pub(crate) is_host_store: bool,
    /// This member was removed from the cluster; its replica accepts no more input.
    pub(crate) is_removed: bool,
    /// The pending membership change that this member initiated itself, if any.
    pub(crate) internal_change: Option<RequestId>,
    /// Membership changes awaiting a reply. Only one runs at a time; the others are rejected.
    pub(crate) changes: HashMap<RequestId, oneshot::Sender<ChangeOutcome>>,
}

impl Effects {
    pub(crate) fn new(
        disk: Disk,
        shared: Arc<SharedNodeState>,
        requests: SyncSender<Request>,
        peers: Peers,
        runtime: tokio::runtime::Handle,
    ) -> Effects {
        let published = shared.published.load();
        let times = published.times;
        let version = PublishedStateVersion::new(published.view.index(), &published.status);
        let watched_keyspace = Arc::clone(published.view.v3());
        drop(published);

        Effects {
            disk,
            last_write_at: 0,
            hub: WatchHub::new(Arc::clone(&shared)),
            shared,
            is_host_store: false,
            is_removed: false,
            proposals: HashMap::new(),
            reads: HashMap::new(),
            times: ClockOffsetEstimator::new(times),
            published: Some(version),
            watched_keyspace,
            requests,
            snapshot: SnapshotThread::default(),
            saved_state_released: None,
            received_snapshots: Vec::new(),
            runtime,
            inputs: Vec::new(),
            peers,
            membership_changed: false,
            internal_change: None,
            changes: HashMap::new(),
        }
    }

    pub(crate) fn disk(&self) -> &Disk {
        &self.disk
    }

    /// See [`Disk::compact`].
    pub(crate) fn compact_log(&mut self, through: u64) {
        if let Err(error) = self.disk.compact(through) {
            exit_with_error("cannot compact the log", &error);
        }
    }

    /// See [`Disk::confirm_if_idle`].
    pub(crate) fn confirm_idle_log(&mut self, now: Millis) {
        self.shared.metrics.set_write_started(Some(now));
        if let Err(error) = self.disk.confirm_if_idle(now.saturating_sub(self.last_write_at)) {
            exit_with_error("cannot write the log", &error);
        }
        self.shared.metrics.set_write_started(None);
    }

    /// Deletes the older snapshot in the background. The receiver gets whether that has succeeded.
    pub(crate) fn give_up_fallback(&mut self) -> Receiver<bool> {
        let snapshots = self.disk.snapshots();
        let requests = self.requests.clone();
        let (outcome_tx, outcome) = sync_channel(1);
        let delete = move || {
            if outcome_tx.send(snapshots.give_up_fallback()).is_ok() {
                drop(requests.try_send(Request::Wake));
            }
        };
        if let Err(error) = self.snapshot.run(Box::new(delete)) {
            tracing::error!(%error, "older snapshot not deleted: cannot spawn a thread");
        }
        outcome
    }

    /// Has the next step run without waiting for a request.
    pub(crate) fn wake_event_loop(&self) {
        // If the queue is full, the loop does not wait anyway.
        drop(self.requests.try_send(Request::Wake));
    }

    /// Whether the WAL still has space for TTL renewals even if the disk is full.
    pub(crate) fn has_reserved_wal_space(&self) -> bool {
        self.disk.has_reserved_wal_space()
    }

    /// Makes the current store and Raft status visible to request handlers. Must run before replying to
    /// writes, so that clients can read their own writes.
    pub(crate) fn publish(&mut self, replica: &Replica, now: Millis) {
        let budget = &self.shared.budget;
        let store = replica.store();
        budget
            .requires_login
            .store(store.auth().is_enabled(), Ordering::Relaxed);
        budget.history_bytes.store(store.history_bytes(), Ordering::Relaxed);
        budget
            .snapshot_backlog
            .store(replica.bytes_applied_during_snapshot(), Ordering::Relaxed);

        self.hub.position = store.position();
        let status = replica.status();
        let version = Some(PublishedStateVersion::new(replica.store().index(), &status));
        if version == self.published {
            return;
        }

        self.times.observe(replica.store().cluster_ms(), now);
        self.published = version;
        let before = self.shared.published.swap(Arc::new(PublishedState {
            view: replica.view(),
            status,
            times: self.times.offsets,
        }));
        free_store_after_mass_delete(&before.view, &self.shared);
    }

    /// Passes the new changes in `keyspace` to the v3 watches, including changes that a compaction in
    /// `effects` has already removed from it.
    pub(crate) fn notify_v3_watches(&mut self, effects: &[Effect], keyspace: &Arc<Keyspace>) {
        if Arc::ptr_eq(&self.watched_keyspace, keyspace) {
            return;
        }
        for effect in effects {
            if let Effect::PreCompactionKeyspace(before) = effect {
                self.shared.v3.notify_watches(before);
            }
        }
        self.shared.v3.notify_watches(keyspace);
        self.watched_keyspace = Arc::clone(keyspace);
    }

    /// Updates the clock offsets used to show key expiration times, after a wall clock jump or if the leader's
    /// cluster time has stood still.
    pub(crate) fn tick(&mut self, leader_time: Option<u64>, now: Millis) {
        let times = &mut self.times.offsets;
        let before = *times;
        times.sync_wall_clock(now);
        if let Some(cluster_ms) = leader_time {
            times.observe_leader_time(cluster_ms, now);
        }
        if *times != before {
            let published = self.shared.published.load_full();
            self.shared.published.swap(Arc::new(PublishedState {
                view: published.view.clone(),
                status: published.status,
                times: *times,
            }));
        }
    }

    /// Executes a batch of effects. Replies are sent before the WAL writes, on which they never depend.
    /// Returns the sequence number of the last write, after all are on disk.
    pub(crate) fn execute(&mut self, effects: Vec<Effect>) -> Option<u64> {
        let mut writes = Vec::new();
        for effect in effects {
            match effect {
                Effect::Persist(persist) => writes.push(persist),
                Effect::Reply(reply) => self.reply_to_write(reply),
                // Only a lease read has a remaining time to report.
                Effect::ReadReady { id } => self.reply_to_read(id, Ok(0)),
                Effect::LeaseReady { id, left_ms } => self.reply_to_read(id, Ok(left_ms)),
                Effect::PreCompactionKeyspace(keyspace) => self.free_compacted_history(keyspace),

                Effect::Free(nodes) if nodes.count() > MAX_INLINE_DROP_KEYS => {
                    drop_in_background(|| nodes.into_chunks())
                }
                Effect::Free(nodes) => drop(nodes),
                Effect::ReadFailed { id, error } => self.reply_to_read(id, Err(error)),

                Effect::WatchOpened {
                    watch,
                    index,
                    applied,
                    term,
                } => self.hub.confirm_open(watch, |receiver| WatchResponse::Open {
                    index,
                    applied,
                    term,
                    receiver,
                }),
                Effect::Notify { watches, events, last } => self.hub.notify(&watches, &events, last),
                Effect::WatchCleared {
                    watch,
                    oldest,
                    requested,
                    index,
                } => self.hub.remove_watch(
                    watch,
                    WatchResponse::Cleared {
                        oldest,
                        requested,
                        index,
                    },
                ),

                Effect::TakeSnapshot { meta: mark, store } => self.take_snapshot(mark, store),
                Effect::Compact { through } => self.compact_log(through),

                Effect::Send(message) => self.peers.send(message),
                Effect::SendSnapshot { message, index, store } => self.peers.send_snapshot(message, index, store),

                Effect::LeaderChanged { leader, .. } => {
                    Metrics::add(&self.shared.metrics.leader_changes, 1);
                    self.peers.cluster().on_leader_change(leader != 0);
                }
                Effect::ChangeReply(reply) => self.reply_to_change(reply),
                Effect::MembershipChanged => self.membership_changed = true,
                Effect::NotifyRemoved { to } => self.peers.send_removal_notice(to),
                Effect::Removed => self.handle_removal(),

                Effect::Fatal(error) => exit_with_error("fatal replica error", &error),
            }
        }

        self.hub.send_positions();
        let pending = self.proposals.len() as u64;
        self.shared.metrics.pending.store(pending, Ordering::Relaxed);
        writes.into_iter().map(|persist| self.write_to_wal(persist)).last()
    }

    /// Takes the replica inputs produced while executing the last batch.
    pub(crate) fn take_inputs(&mut self) -> Vec<Input> {
        std::mem::take(&mut self.inputs)
    }

    /// Shuts down, waiting for the snapshot thread because it uses the data directory.
    pub(crate) fn finish(mut self) {
        self.hub.shutdown();
        self.disk.snapshots().set_throttle_disabled(true);
        self.snapshot.join();

        // Every acknowledged write is on disk already, so this failure loses nothing.
        if let Err(error) = self.disk.confirm_last_write() {
            tracing::warn!(error = %chain(&error), "cannot record the clean stop in the log");
        }
    }

    fn free_compacted_history(&self, before: Arc<Keyspace>) {
        if before.history_len() > self.watched_keyspace.history_len() + MAX_INLINE_DROP_KEYS {
            drop_in_background(move || Arc::unwrap_or_clone(before).into_chunks());
        } else {
            drop(self.runtime.spawn_blocking(boxed_fn(move || drop(before))));
        }
    }

    fn reply_to_write(&mut self, reply: Reply) {
        if matches!(&reply.outcome, Err(error) if !matches!(error, ReplyError::Store(_))) {
            Metrics::add(&self.shared.metrics.failed_writes, 1);
        }
        if let Some(reply_tx) = self.proposals.remove(&reply.id) {
            reply_tx.send(reply);
        }
    }

    fn reply_to_change(&mut self, reply: ChangeReply) {
        tracing::debug!(outcome = ?reply.outcome, "membership change finished");
        self.internal_change.take_if(|id| *id == reply.id);
        if let Some(reply_tx) = self.changes.remove(&reply.id) {
            // Ignore a send error: the client may have disconnected.
            drop(reply_tx.send(self.membership_change_outcome(reply.outcome)));
        }
    }

    /// Whether the leader was elected less than an election timeout ago, and so may not have heard from all
    /// live members.
    pub(crate) fn is_new_leader(&self) -> bool {
        let cluster = self.peers.cluster();
        let elapsed = cluster.clock.now().saturating_sub(cluster.leader_changed_at());
        elapsed < cluster.timeouts.election_ms
    }

    fn membership_change_outcome(&self, outcome: Result<(), ChangeError>) -> ChangeOutcome {
        if matches!(outcome, Err(ChangeError::QuorumAtRisk { .. })) && self.is_new_leader() {
            ChangeOutcome::Again
        } else {
            ChangeOutcome::from(outcome)
        }
    }

    /// Records in the data directory that this member was removed from the cluster, then exits the process.
    /// On a container host the process keeps running, because it also runs the container engine, and replaces
    /// the store itself.
    fn handle_removal(&mut self) {
        if let Err(error) = self.disk.mark_removed() {
            tracing::error!(error = %chain(&error), "cannot record the removal in the data directory");
        }
        self.is_removed = true;
        if self.is_host_store {
            return;
        }
        tracing::error!(
            "this member was removed from the cluster permanently; exiting. To rejoin, add it again and \
             start it with an empty data directory"
        );
        std::process::exit(1)
    }

    fn write_to_wal(&mut self, persist: Persist) -> u64 {
        Metrics::add(&self.shared.metrics.batches, 1);
        Metrics::add(&self.shared.metrics.entries, persist.entries.len() as u64);
        // After a failed write or fsync the on-disk state is unknown, so the only safe option is to exit and recover.
        self.shared
            .metrics
            .set_write_started(Some(self.peers.cluster().clock.now()));
        if let Err(error) = self.disk.persist(&persist) {
            exit_with_error("cannot write the log", &error);
        }
        self.shared.metrics.set_write_started(None);
        self.last_write_at = self.peers.cluster().clock.now();
        for message in persist.send_after {
            self.peers.send(message);
        }
        persist.number
    }

    fn reply_to_read(&mut self, id: RequestId, outcome: Result<Millis, ReplyError>) {
        if let Some(reply_tx) = self.reads.remove(&id) {
            drop(reply_tx.send(outcome));
        }
    }

    fn take_snapshot(&mut self, mark: SnapshotMeta, store: Box<Store>) {
        let snapshots = self.disk.snapshots();
        let requests = self.requests.clone();
        let index = mark.index;
        let shared = Arc::clone(&self.shared);
        let clock = self.peers.cluster().clock;
        let (state_in_use, released) = sync_channel::<()>(0);
        self.saved_state_released = Some(released);
        let save = move || {
            let started = clock.now();
            let result: Result<(), DiskError> = snapshots.save(&mark, &store);
            let took = Duration::from_millis(clock.now().saturating_sub(started));
            shared.metrics.record_snapshot(result.is_ok(), took);
            if let Err(error) = &result {
                tracing::error!(index, error = %chain(error), "snapshot not saved; keeping the log until a snapshot succeeds");
            }
            free_store_after_mass_delete(&store.view(), &shared);
            drop((store, state_in_use));
            let saved = result.is_ok();
            // Ignore a send error: the event loop may already have stopped.
            drop(requests.send(Request::SnapshotDone { index, saved }));
        };
        if let Err(error) = self.snapshot.run(Box::new(save)) {
            tracing::error!(index, %error, "snapshot not saved: cannot spawn a thread");
            self.inputs.push(Input::SnapshotFailed { index });
        }
    }
}

/// After a mass delete, frees the old store version `before` on a background thread. Does nothing unless
/// `before` has many more keys than the current version.
fn free_store_after_mass_delete(before: &View, shared: &SharedNodeState) {
    if before.len() > shared.published.load().view.len() + MAX_INLINE_DROP_KEYS {
        let before = before.clone();
        drop_in_background(move || before.into_chunks());
    }
}

/// Logs the error and exits. Acknowledged writes are on disk, and nothing more may be acknowledged.
fn exit_with_error(context: &str, error: &(dyn std::error::Error + 'static)) -> ! {
    tracing::error!(error = %chain(error), "{context}; exiting");
    std::process::exit(1)
}
