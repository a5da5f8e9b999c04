//! This host's list of problems. [`berth_cluster_model::problems`] decides, and this module gathers what that needs.
//!
//! A request gets a list that is made for it. Subscribers share one that follows the changes, and that costs nothing
//! while there is none.

mod local;
pub(crate) mod logs;
mod observer;

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use berth_cluster_model::MemoryKill;
use berth_cluster_model::deployers::narrow_problems;
use berth_cluster_model::problems::Tracker;
use berth_futures::boxed;
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_services::follow::time_until_aligned_tick;
use berth_services::registrations::SharedServiceCache;
use berth_wire::grants::Projects;
use berth_wire::problems::{Problem, ProblemList};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::{Cluster, JoinedHost};
use crate::identity::machine::now;
use crate::state::view::View;
use local::ContainerEvents;
pub use local::{problems_of_engine, problems_of_store};
use observer::{Observer, Probes};

/// How often the disk, the member and, without quorum, the other hosts are checked, since no event reports those. It
/// is a multiple of the leases' interval, so that both share their wakeups.
const POLL_INTERVAL: Duration = LEASE_HEARTBEAT_INTERVAL.saturating_mul(2);
/// The pause after an update, in which further changes add up to one.
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// The pause is this many times as long as the update's work, so that a flood of changes takes a small part of a core.
const PAUSE_FACTOR: u32 = 10;
/// No pause is longer, so that alerts stay in time.
const MAX_PAUSE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Problems {
    list: watch::Sender<Option<Arc<ProblemList>>>,
    subscribed: Notify,
    /// Changes when the list no longer speaks of this host's cluster.
    voided: watch::Sender<()>,
    is_stopped: AtomicBool,
    pub(super) registrations: Arc<OnceLock<SharedServiceCache>>,
}

impl Problems {
    /// The list, with details but without logs. It is kept current only while a receiver exists, and is `None` until
    /// it is known.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<ProblemList>>> {
        let receiver = self.list.subscribe();
        self.subscribed.notify_one();
        receiver
    }

    /// Withdraws the list, and any that is being made. Otherwise a host's own would pass for its new cluster's.
    pub(super) fn void(&self) {
        self.voided.send_replace(());
        self.list.send_replace(None);
    }

    /// Withdraws the list for good, since what a shutdown does to the containers neither begins nor ends a problem.
    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.void();
    }

    /// `voided` was subscribed to before the list was begun.
    fn publish(&self, list: ProblemList, voided: &watch::Receiver<()>) {
        self.list.send_if_modified(|published| {
            let is_news = !voided.has_changed().unwrap_or(true) && published.as_deref() != Some(&list);
            if is_news {
                *published = Some(Arc::new(list));
            }
            is_news
        });
    }
}

impl Cluster {
    /// Lets the list have the registrations without a healthy instance. The caller keeps `cache` current.
    pub fn set_registrations(&self, cache: SharedServiceCache) {
        drop(self.problems.registrations.set(cache));
    }

    /// The problems now, with their details and the ends of their logs if the caller may see those. With
    /// `projects`, only theirs.
    pub async fn problem_list(&self, shows_details: bool, projects: Option<&Projects>) -> ProblemList {
        let mut list = self.list_once(Probes::Sent).await;
        if let Some(projects) = projects {
            narrow_problems(projects, &mut list);
        }
        if !shows_details {
            return without_details(list);
        }
        self.add_logs(&mut list.problems).await;
        list
    }

    /// The problems now, without waiting for another host. Without quorum, those are only this host's own.
    pub(crate) async fn prompt_problem_list(&self) -> ProblemList {
        self.list_once(Probes::Skipped).await
    }

    /// Appends the last lines of their logs to the details of the first few problems that have one. It takes a second
    /// at most, and leaves out a log that cannot be read in that time.
    pub(crate) async fn add_logs(&self, problems: &mut [Problem]) {
        let engines = self.joined().map(|joined| Arc::clone(&joined.engines));
        boxed(logs::add(problems, &self.settings.engine, engines)).await;
    }

    async fn list_once(&self, probes: Probes) -> ProblemList {
        let mut observer = Observer::default();
        boxed(observer.refresh(self, self.joined().as_deref(), probes)).await;
        observer.list()
    }
}

fn without_details(list: ProblemList) -> ProblemList {
    ProblemList {
        problems: list.problems.into_iter().map(Problem::without_details).collect(),
        ..list
    }
}

/// Keeps the list current for its subscribers, with or without a cluster, until the daemon stops.
pub(super) async fn run(cluster: Weak<Cluster>) {
    let Some(cluster) = cluster.upgrade() else { return };
    let problems = &cluster.problems;
    loop {
        while problems.list.is_closed() {
            problems.subscribed.notified().await;
        }

        let mut voided = problems.voided.subscribe();
        if problems.is_stopped.load(Ordering::SeqCst) {
            return;
        }
        tokio::select! {
            () = boxed(follow(&cluster, voided.clone())) => {}
            _ = voided.changed() => {}
            () = problems.list.closed() => {}
        }
        problems.list.send_replace(None);
    }
}

/// Publishes each change of the list, until the host leaves its cluster.
async fn follow(cluster: &Cluster, voided: watch::Receiver<()>) {
    let joined = cluster.joined();
    let mut triggers = Triggers::new(cluster, joined.as_deref());
    let mut observer = Observer::default();
    let mut tracker = Tracker::default();
    let mut is_published = false;

    while cluster.joined().as_ref().map(Arc::as_ptr) == joined.as_ref().map(Arc::as_ptr) {
        if triggers.take() {
            observer.containers.mark_outdated();
        }
        let had_all_containers = observer.containers.is_complete();
        boxed(observer.refresh(cluster, joined.as_deref(), Probes::InBackground)).await;
        triggers.follow_containers(cluster, observer.needs_containers());

        let started = Instant::now();
        let has_changed = tracker.update(&observer.view, &observer.observations, now());
        if has_changed || !is_published || had_all_containers != observer.containers.is_complete() {
            let list = observer.containers.qualify(tracker.list().clone());
            cluster.problems.publish(list, &voided);
            is_published = true;
        }

        let work = started.elapsed() + observer.containers.take_listing_time();
        sleep((work * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        triggers.wait(time_until_due(&tracker, joined.as_deref())).await;
    }
}

/// How long the list stays right if no event arrives.
fn time_until_due(tracker: &Tracker, joined: Option<&JoinedHost>) -> Duration {
    let seconds_until = |time: i64| Duration::from_secs(u64::try_from(time - now()).unwrap_or(0));
    let until_change = tracker.next_change().map(seconds_until);
    let until_stale = joined.and_then(JoinedHost::time_until_stale);

    let times = until_change.into_iter().chain(until_stale);
    times.fold(time_until_aligned_tick(POLL_INTERVAL), Duration::min)
}

/// The events after which the list may differ.
struct Triggers {
    views: Option<watch::Receiver<Arc<View>>>,
    /// Each renewal of the lease, which after an outage is the first sign of quorum.
    renewals: Option<watch::Receiver<Instant>>,
    memory_kills: Option<watch::Receiver<Vec<MemoryKill>>>,
    registrations: Option<watch::Receiver<()>>,
    /// Only while the state does not speak for this host's containers.
    containers: Option<ContainerEvents>,
}

impl Triggers {
    fn new(cluster: &Cluster, joined: Option<&JoinedHost>) -> Self {
        Self {
            views: joined.map(|joined| joined.store.view.clone()),
            renewals: joined.map(|joined| joined.heartbeat.renewed.subscribe()),
            memory_kills: cluster.engine_slot.get().map(|engine| engine.memory_kills()),
            registrations: cluster.problems.registrations.get().map(SharedServiceCache::updates),
            containers: None,
        }
    }

    /// Forgets the events so far. Returns whether one was about this host's containers.
    fn take(&mut self) -> bool {
        mark_seen(self.views.as_mut());
        mark_seen(self.renewals.as_mut());
        mark_seen(self.memory_kills.as_mut());
        mark_seen(self.registrations.as_mut());
        self.containers.as_mut().is_some_and(ContainerEvents::take)
    }

    fn follow_containers(&mut self, cluster: &Cluster, is_needed: bool) {
        if !is_needed {
            self.containers = None;
        } else if self.containers.is_none() {
            self.containers = Some(ContainerEvents::follow(&cluster.settings.engine));
        }
    }

    async fn wait(&mut self, limit: Duration) {
        // The copy leaves the event for `take`.
        let mut containers = self.containers.as_ref().map(|events| events.changes.clone());
        let lacks_state = containers.is_some();
        tokio::select! {
            () = sleep(limit) => {}
            () = changed(self.views.as_mut()) => {}
            () = changed(self.renewals.as_mut()), if lacks_state => {}
            () = changed(self.memory_kills.as_mut()) => {}
            () = changed(self.registrations.as_mut()) => {}
            () = changed(containers.as_mut()) => {}
        }
    }
}

fn mark_seen<T>(receiver: Option<&mut watch::Receiver<T>>) {
    if let Some(receiver) = receiver {
        receiver.mark_unchanged();
    }
}

/// Waits for a change, or for the sender's end. Without a receiver it waits for ever.
async fn changed<T>(receiver: Option<&mut watch::Receiver<T>>) {
    match receiver {
        Some(receiver) => drop(receiver.changed().await),
        None => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_was_begun_before_a_join_is_not_published() {
        let problems = Problems::default();
        let lists = problems.subscribe();
        let before = problems.voided.subscribe();
        problems.publish(ProblemList::default(), &before);
        assert!(lists.borrow().is_some());

        problems.void();
        problems.publish(ProblemList::default(), &before);
        assert!(lists.borrow().is_none());

        problems.publish(ProblemList::default(), &problems.voided.subscribe());
        assert!(lists.borrow().is_some());
    }
}
