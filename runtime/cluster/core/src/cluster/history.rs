//! Records this host's history, and merges it with the other hosts'.
//!
//! Every host derives the cluster's entries from its own view, with IDs and times that follow from the state. So they
//! cost no write to the store, and recording one again changes nothing.

mod memory_kills;
mod operations;
mod own_problems;
mod proxy_errors;
mod services;
mod state;
mod timeline;

use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_cluster_model::problems::is_disk_full;
use berth_futures::pace::jittered;
use berth_history::{DAY_SECONDS, Days, Launch, Record};
use berth_wire::duration;
use berth_wire::history::{Entry, EntryKind};
use berth_wire::ids::HostId;
use berth_wire::problems::{Problem, Subject, SubjectKind};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Cluster, ClusterSettings, JoinedHost};
use crate::identity::machine::now;
use crate::membership::monitor::disk_space;

/// After two missed renewals of its lease, a host records the problems that it sees itself.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(7);
/// What the first view has of earlier times is caught up this far back, and with this many of the newest entries. So a
/// start opens few days, and leaves space in the queue.
const MAX_CATCH_UP_SECONDS: i64 = 7 * DAY_SECONDS;
const MAX_CAUGHT_UP_ENTRIES: usize = 500;
/// Every host records the cluster's entries, and each write starts processes. So beyond this many hosts, each further one
/// lets these entries wait a little longer for the disk. No power cut of a part of the cluster loses one.
const MAX_HOSTS_WITH_PROMPT_WRITES: u32 = 10;
const WRITE_DELAY_PER_HOST: Duration = Duration::from_millis(600);

/// Whether the cluster records this host's problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Contact {
    /// The host has no cluster, is a clone, or shuts down.
    NoAgents,
    Quorum,
    /// The host reaches no majority, or the store refuses its writes.
    Isolated,
}

#[derive(Debug)]
pub(crate) struct History {
    stored: Arc<berth_history::History>,
    contact: watch::Sender<Contact>,
    /// Bounds the memory that clients can make merges take.
    merges: tokio::sync::Semaphore,
}

impl History {
    pub(super) fn new(settings: &ClusterSettings) -> Self {
        let data_dir = settings.data_dir.clone();
        let days = Days::new(
            &settings.data_dir.join("history"),
            settings.run_dir.join("history-copy"),
            Launch::default(),
            Box::new(move || !disk_space(&data_dir).is_some_and(is_disk_full)),
        );
        Self {
            stored: Arc::new(berth_history::History::new(days)),
            contact: watch::Sender::new(Contact::NoAgents),
            merges: tokio::sync::Semaphore::new(timeline::MAX_MERGES),
        }
    }
}

impl Cluster {
    pub(super) async fn save_history(&self) {
        self.history.stored.flush().await;
    }

    fn record_history(&self, entry: Entry) {
        self.history.stored.record(Record::new(entry, self.host_id()));
    }

    pub(super) fn own_name(&self) -> String {
        let joined = self.joined();
        joined.map_or_else(|| self.settings.host_name.clone(), |joined| joined.identity.name())
    }
}

/// Records what only this host sees, with or without a cluster, and writes the history, until the daemon stops.
pub(super) async fn run(cluster: Weak<Cluster>) {
    let Some(stored) = cluster.upgrade().map(|cluster| Arc::clone(&cluster.history.stored)) else {
        return;
    };
    tokio::join!(stored.run(), own_problems::run(&cluster), memory_kills::run(&cluster));
}

/// Records what happens in the cluster, until the host leaves it.
pub(super) async fn follow(cluster: Weak<Cluster>, joined: Arc<JoinedHost>) {
    let parts = cluster
        .upgrade()
        .map(|cluster| (Arc::clone(&cluster.history.stored), cluster.history.contact.clone()));
    let Some((stored, contact)) = parts else {
        return;
    };

    let membership: &HostId = &joined.identity.id;
    let record = |entry| stored.record(Record::new(entry, Some(membership.clone())));
    let record_shared = |entry| {
        let further_hosts = joined.transport.hosts().saturating_sub(MAX_HOSTS_WITH_PROMPT_WRITES);
        let delay = jittered(WRITE_DELAY_PER_HOST * further_hosts);
        stored.record_within(Record::new(entry, Some(membership.clone())), delay);
    };
    tokio::join!(
        follow_state(&joined, &record_shared),
        proxy_errors::run(&joined, &record),
        ContactReporter(contact).run(&joined),
    );
}

async fn follow_state(joined: &JoinedHost, record: &(dyn Fn(Entry) + Sync)) {
    let mut views = joined.store.view.clone();
    let Ok(first) = views
        .wait_for(|view| view.is_synced)
        .await
        .map(|view| Arc::clone(&view))
    else {
        return;
    };

    let (mut observer, mut entries) = state::Observer::start(&first.state, now());
    drop(first);
    let oldest = now() - MAX_CATCH_UP_SECONDS;
    entries.retain(|entry| entry.time >= oldest);
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.time));
    entries.into_iter().take(MAX_CAUGHT_UP_ENTRIES).for_each(record);

    while views.changed().await.is_ok() {
        let view = Arc::clone(&views.borrow_and_update());
        if view.is_synced {
            observer.advance(&view.state, now()).into_iter().for_each(record);
        }
    }
}

/// Keeps [`History::contact`] current while the agents run.
struct ContactReporter(watch::Sender<Contact>);

impl ContactReporter {
    async fn run(self, joined: &JoinedHost) {
        let mut renewals = joined.heartbeat.renewed.subscribe();
        self.report(Contact::Quorum);
        loop {
            if timeout(ISOLATION_TIMEOUT, renewals.changed()).await.is_err() {
                self.report(Contact::Isolated);
                // This cannot fail, since `joined` has the sender.
                let _ = renewals.changed().await;
            }

            // A store with full disks renews leases, but records no problem.
            let can_write = joined.is_state_current() && !joined.store.refuses_writes();
            self.report(if can_write { Contact::Quorum } else { Contact::Isolated });
        }
    }

    fn report(&self, contact: Contact) {
        self.0
            .send_if_modified(|known| std::mem::replace(known, contact) != contact);
    }
}

impl Drop for ContactReporter {
    fn drop(&mut self) {
        self.report(Contact::NoAgents);
    }
}

/// An entry that is no bad news, and has no details.
fn new_entry(id: String, time: i64, kind: EntryKind, subject: Subject, text: impl Into<String>) -> Entry {
    Entry {
        id,
        time,
        kind,
        subject,
        text: text.into(),
        problem: None,
        release: None,
        severity: None,
        details: Vec::new(),
    }
}

fn host_subject(id: &HostId, name: &str) -> Subject {
    Subject {
        id: Some(id.to_string()),
        ..Subject::new(SubjectKind::Host, name)
    }
}

/// The beginning of a problem. `prefix` says who has observed which problem.
fn problem_began(prefix: &str, problem: &Problem, time: i64) -> Entry {
    let (id, mut subject) = (format!("{prefix}/began/{time}"), problem.subject.clone());
    // An entry lacks what is affected, and the usage of a route's project is marked with the route's problems.
    if subject.kind == SubjectKind::Route {
        subject.stack = problem.affected.first().and_then(|service| service.stack.clone());
    }
    Entry {
        problem: Some(problem.kind),
        severity: Some(problem.severity),
        details: problem.details.clone(),
        ..new_entry(id, time, EntryKind::ProblemBegan, subject, &problem.cause)
    }
}

/// The end that belongs to an entry of [`problem_began`]. It is never before that, whatever the clock did.
fn problem_ended(began: &Entry, time: i64) -> Entry {
    let (id, time) = (format!("{}/ended", began.id), time.max(began.time));
    let text = format!("ended after {}: {}", duration::rough(time - began.time), began.text);
    Entry {
        problem: began.problem,
        ..new_entry(id, time, EntryKind::ProblemEnded, began.subject.clone(), text)
    }
}

/// For the end of a problem, the ID of its beginning.
fn beginning_id(entry: &Entry) -> Option<&str> {
    entry.problem.and(entry.id.strip_suffix("/ended"))
}
