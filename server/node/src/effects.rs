//! What the replica asks for, done: the log, the answers, the watches, the published view, the snapshots.

use crate::clock::TimeObserver;
use crate::disk::{Disk, DiskError};
use crate::freeing::{MANY_KEYS, free_slowly};
use crate::hub::Hub;
use crate::membership::Verdict;
use crate::metrics::Metrics;
use crate::peers::Peers;
use crate::requests::{PendingReply, Published, Request, Shared, WatchResponse};
use berth_replica::{
    ChangeError, ChangeReply, Effect, Input, Millis, Persist, Replica, Reply, ReplyError, RequestId, Role,
    SnapshotMark, Status,
};
use berth_store::{Keyspace, Store, View};
use berth_wire::failure::chain;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::oneshot;

/// Of the thread that writes a snapshot. It gets a tenth of what another thread gets that wants the same processor.
const SNAPSHOT_NICENESS: i32 = 10;

/// What readers can tell two states apart by. What is proposed but not applied does not count.
#[derive(PartialEq)]
struct Position {
    index: u64,
    applied: u64,
    term: u64,
    leader: u64,
    role: Role,
    ready: bool,
}

impl Position {
    fn new(index: u64, status: &Status) -> Position {
        Position {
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
    pub(crate) shared: Arc<Shared>,
    pub(crate) hub: Hub,
    /// Writes without an answer; the replica bounds them.
    pub(crate) proposals: HashMap<RequestId, PendingReply>,
    /// Quorum reads without an answer; the replica bounds them.
    pub(crate) reads: HashMap<RequestId, oneshot::Sender<Result<Millis, ReplyError>>>,
    times: TimeObserver,
    /// What was published last.
    published: Position,
    /// What the watches of v3 were given last.
    fed: Arc<Keyspace>,
    /// Where a snapshot's thread reports.
    requests: SyncSender<Request>,
    snapshot: Option<JoinHandle<()>>,
    /// Where a compacted history is freed.
    runtime: tokio::runtime::Handle,
    inputs: Vec<Input>,
    pub(crate) peers: Peers,
    /// The membership is another than the one that `peers` follows.
    pub(crate) roster_changed: bool,
    /// The member is the store of a host in a cluster of hosts.
    pub(crate) is_of_host: bool,
    /// The cluster has removed this member, whose replica takes no input any more.
    pub(crate) is_removed: bool,
    /// A change of the membership that this member makes by itself, without an answer.
    pub(crate) chore: Option<RequestId>,
    /// Changes of the membership without an answer; one at a time is made, and the others are refused.
    pub(crate) changes: HashMap<RequestId, oneshot::Sender<Verdict>>,
}

impl Effects {
    pub(crate) fn new(
        disk: Disk,
        shared: Arc<Shared>,
        requests: SyncSender<Request>,
        peers: Peers,
        runtime: tokio::runtime::Handle,
    ) -> Effects {
        let published = shared.published.load();
        let times = published.times;
        let position = Position::new(published.view.index(), &published.status);
        let fed = Arc::clone(published.view.v3());
        drop(published);
        Effects {
            disk,
            hub: Hub::new(Arc::clone(&shared)),
            shared,
            is_of_host: false,
            is_removed: false,
            proposals: HashMap::new(),
            reads: HashMap::new(),
            times: TimeObserver::new(times),
            published: position,
            fed,
            requests,
            snapshot: None,
            runtime,
            inputs: Vec::new(),
            peers,
            roster_changed: false,
            chore: None,
            changes: HashMap::new(),
        }
    }

    /// Whether renewals still fit into the log, which cannot grow.
    pub(crate) fn has_reserve(&self) -> bool {
        self.disk.has_reserve()
    }

    /// Lets readers see the state, before any answer tells of it.
    pub(crate) fn publish(&mut self, replica: &Replica, now: Millis) {
        let (budget, store) = (&self.shared.budget, replica.store());
        budget
            .requires_login
            .store(store.auth().is_enabled(), Ordering::Relaxed);
        budget
            .history_bytes
            .store(store.history_bytes(), Ordering::Relaxed);
        budget
            .snapshot_backlog
            .store(replica.snapshot_backlog(), Ordering::Relaxed);
        let status = replica.status();
        let position = Position::new(replica.store().index(), &status);
        if position == self.published {
            return;
        }
        self.times.observe(replica.store().cluster_ms(), now);
        self.published = position;
        let before = self.shared.published.swap(Arc::new(Published {
            view: replica.view(),
            status,
            level: replica.level(),
            times: self.times.offsets,
        }));
        free_removed(&before.view, &self.shared);
    }

    /// Hands the watches of v3 what is published, with the changes that a compaction of the same batch took.
    pub(crate) fn feed_watches(&mut self, effects: &[Effect], keyspace: &Arc<Keyspace>) {
        if Arc::ptr_eq(&self.fed, keyspace) {
            return;
        }
        for effect in effects {
            if let Effect::Retired(before) = effect {
                self.shared.v3.advance(before);
            }
        }
        self.shared.v3.advance(keyspace);
        self.fed = Arc::clone(keyspace);
    }

    /// Follows the wall clock, and cluster time where that stands still.
    pub(crate) fn tick(&mut self, held_time: Option<u64>, now: Millis) {
        let times = &mut self.times.offsets;
        let before = *times;
        times.follow_wall(now);
        if let Some(cluster_ms) = held_time {
            times.hold(cluster_ms, now);
        }
        if *times != before {
            let published = self.shared.published.load_full();
            self.shared.published.store(Arc::new(Published {
                view: published.view.clone(),
                status: published.status,
                level: published.level,
                times: *times,
            }));
        }
    }

    /// Carries out a batch. Answers go out before the writes, none of which they depend on; gives the number of the last
    /// write, all of which are on disk then.
    pub(crate) fn carry_out(&mut self, effects: Vec<Effect>) -> Option<u64> {
        let mut writes = Vec::new();
        for effect in effects {
            match effect {
                Effect::Persist(persist) => writes.push(persist),
                Effect::Reply(reply) => self.answer_write(reply),
                Effect::ReadReady { id } => self.answer_read(id, Ok(0)),
                Effect::LeaseReady { id, left_ms } => self.answer_read(id, Ok(left_ms)),
                Effect::Retired(keyspace) => self.free_compacted(keyspace),
                Effect::ReadFailed { id, error } => self.answer_read(id, Err(error)),
                Effect::WatchOpened {
                    watch,
                    index,
                    applied,
                    term,
                } => self.hub.opened(watch, |receiver| WatchResponse::Open {
                    index,
                    applied,
                    term,
                    receiver,
                }),
                Effect::Notify { watch, event, last } => self.hub.notify(watch, event, last),
                Effect::WatchCleared {
                    watch,
                    oldest,
                    asked,
                    index,
                } => self
                    .hub
                    .cleared(watch, WatchResponse::Cleared { oldest, asked, index }),
                Effect::TakeSnapshot { mark, store } => self.take_snapshot(mark, store),
                Effect::Compact { through } => {
                    if let Err(error) = self.disk.compact(through) {
                        end_process("the log could not be cut", &error);
                    }
                }
                Effect::Send(message) => self.peers.send(message),
                Effect::SendSnapshot {
                    message,
                    index,
                    store,
                } => self.peers.send_snapshot(message, index, store),
                Effect::LeaderChanged { leader, .. } => {
                    Metrics::add(&self.shared.metrics.leader_changes, 1);
                    self.peers.cluster().led(leader != 0);
                }
                Effect::ChangeReply(reply) => self.answer_change(reply),
                Effect::RosterChanged => self.roster_changed = true,
                Effect::NotifyRemoved { to } => self.peers.send_removed(to),
                Effect::Removed => self.end_removed(),
                Effect::Fatal(error) => end_process("the replica cannot go on", &error),
            }
        }
        let pending = self.proposals.len() as u64;
        self.shared.metrics.pending.store(pending, Ordering::Relaxed);
        writes.into_iter().map(|persist| self.write(persist)).last()
    }

    /// Inputs that carrying out the last batch led to.
    pub(crate) fn take_inputs(&mut self) -> Vec<Input> {
        std::mem::take(&mut self.inputs)
    }

    /// The last snapshot is waited for: its thread uses the data directory.
    pub(crate) fn finish(mut self) {
        self.hub.end();
        self.disk.snapshots().set_awaited(true);
        self.join_snapshot();
    }

    fn free_compacted(&self, before: Arc<Keyspace>) {
        if before.history_len() > self.fed.history_len() + MANY_KEYS {
            free_slowly(move || Arc::unwrap_or_clone(before).into_pieces());
        } else {
            drop(self.runtime.spawn_blocking(move || drop(before)));
        }
    }

    fn answer_write(&mut self, reply: Reply) {
        if matches!(&reply.outcome, Err(error) if !matches!(error, ReplyError::Store(_))) {
            Metrics::add(&self.shared.metrics.failed_writes, 1);
        }
        if let Some(answer) = self.proposals.remove(&reply.id) {
            answer.send(reply);
        }
    }

    fn answer_change(&mut self, reply: ChangeReply) {
        tracing::debug!(outcome = ?reply.outcome, "a change of the membership is answered");
        self.chore.take_if(|id| *id == reply.id);
        if let Some(answer) = self.changes.remove(&reply.id) {
            // Its client may have left.
            drop(answer.send(self.verdict(reply.outcome)));
        }
    }

    /// Whether the leader leads for less than an election's time: it may not have heard of all that are up.
    pub(crate) fn is_new_leader(&self) -> bool {
        let cluster = self.peers.cluster();
        let led = cluster.clock.now().saturating_sub(cluster.led_since());
        led < cluster.timeouts.election_ms
    }

    fn verdict(&self, outcome: Result<(), ChangeError>) -> Verdict {
        if matches!(outcome, Err(ChangeError::QuorumAtRisk { .. })) && self.is_new_leader() {
            Verdict::Again
        } else {
            Verdict::from(outcome)
        }
    }

    /// This member has no place in the cluster any more, and its directory is of no use to it. The process of a host goes on:
    /// it has an engine too, and exchanges the store by itself.
    fn end_removed(&mut self) {
        if let Err(error) = self.disk.note_removal() {
            tracing::error!(error = %chain(&error), "the removal was not noted in the data directory");
        }
        self.is_removed = true;
        if self.is_of_host {
            return;
        }
        tracing::error!(
            "this member was removed from the cluster for ever; ending. To take part again it is added anew, and starts \
             with an empty data directory"
        );
        std::process::exit(1)
    }

    fn write(&mut self, persist: Persist) -> u64 {
        Metrics::add(&self.shared.metrics.batches, 1);
        Metrics::add(&self.shared.metrics.entries, persist.entries.len() as u64);
        // After a failed write or sync nobody knows what is on disk: the only safe thing is to start over from it.
        self.shared
            .metrics
            .writing(Some(self.peers.cluster().clock.now()));
        if let Err(error) = self.disk.persist(&persist) {
            end_process("the log could not be written", &error);
        }
        self.shared.metrics.writing(None);
        for message in persist.after {
            self.peers.send(message);
        }
        persist.number
    }

    fn answer_read(&mut self, id: RequestId, outcome: Result<Millis, ReplyError>) {
        if let Some(answer) = self.reads.remove(&id) {
            drop(answer.send(outcome));
        }
    }

    fn take_snapshot(&mut self, mark: SnapshotMark, store: Box<Store>) {
        // The replica asks for one at a time, so the last one is done.
        self.join_snapshot();
        let snapshots = self.disk.snapshots();
        let requests = self.requests.clone();
        let index = mark.index;
        let shared = Arc::clone(&self.shared);
        let clock = self.peers.cluster().clock;
        let save = move || {
            if let Err(error) = rustix::process::nice(SNAPSHOT_NICENESS) {
                tracing::debug!(%error, "the snapshot is written at the priority of requests");
            }
            let began = clock.now();
            let result: Result<(), DiskError> = snapshots.save(&mark, &store);
            let took = Duration::from_millis(clock.now().saturating_sub(began));
            shared.metrics.snapshot(result.is_ok(), took);
            if let Err(error) = &result {
                tracing::error!(index, error = %chain(error), "snapshot not saved; the log is kept until one is");
            }
            free_removed(&store.view(), &shared);
            let saved = result.is_ok();
            // A loop that has ended needs no report.
            drop(requests.send(Request::SnapshotDone { index, saved }));
        };
        match std::thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn(save)
        {
            Ok(thread) => self.snapshot = Some(thread),
            Err(error) => {
                tracing::error!(index, %error, "snapshot not saved: no thread");
                self.inputs.push(Input::SnapshotFailed { index });
            }
        }
    }

    fn join_snapshot(&mut self) {
        if let Some(thread) = self.snapshot.take()
            && thread.join().is_err()
        {
            tracing::error!("the snapshot's thread panicked");
        }
    }
}

/// Frees what a state has beyond the published one, if that is much.
fn free_removed(before: &View, shared: &Shared) {
    if before.len() > shared.published.load().view.len() + MANY_KEYS {
        let before = before.clone();
        free_slowly(move || before.into_pieces());
    }
}

/// Says why, and ends. What was acknowledged is on disk; what was not must not be.
fn end_process(what: &str, error: &(dyn std::error::Error + 'static)) -> ! {
    tracing::error!(error = %chain(error), "{what}; ending");
    std::process::exit(1)
}
