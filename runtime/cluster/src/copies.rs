//! The containers that this host runs for the cluster. [`berth_scheduler::Agent`] says what to do about each; this loop looks at the
//! engine for it, and carries the steps out, one for a container at a time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_discovery::announce::SHORT_ID;
use berth_scheduler::{Agent, Failure, Step, bound_on};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cluster::Active;
use crate::refusal::Refusal;
use crate::schedule::Fate;
pub(crate) use images::Fetching;
use look::Look;

pub(crate) mod documents;
pub(crate) mod facts;
mod images;
mod look;
pub(crate) mod news;
mod recipe;
pub(crate) mod records;
pub(crate) mod steps;

/// Pause after the engine or the store has failed.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest pause after the store has refused a write: the change that caused it is on its way.
const AFTER_REFUSAL: Duration = Duration::from_millis(100);
/// Pause after an image could not be fetched in advance.
const AFTER_PREFETCH: Duration = Duration::from_secs(10);
/// Containers that are worked on at a time; the others wait.
const AT_ONCE: usize = 256;

/// How a step has ended.
#[derive(Debug, Default)]
struct Outcome {
    /// The engine may have changed the container.
    is_touched: bool,
    failure: Option<Failure>,
    warnings: Vec<String>,
}

/// Keeps the engine as the cluster wants it, until the host leaves or its process ends.
pub(crate) async fn run(host: Arc<Active>) {
    let mut views = host.view.clone();
    let mut look = Look::default();
    let mut working: JoinSet<Outcome> = JoinSet::new();
    // By task: the container, or the image that is fetched in advance.
    let mut busy: HashMap<tokio::task::Id, String> = HashMap::new();
    let mut version = None;
    loop {
        let is_new = match look.refresh(&host).await {
            Ok(is_new) => is_new,
            Err(refusal) => {
                tracing::debug!(reason = refusal.message, "the engine does not answer yet");
                sleep(PAUSE).await;
                continue;
            }
        };
        let view = Arc::clone(&views.borrow_and_update());
        if version.replace(view.version) != Some(view.version) || is_new {
            host.records.publish(&view);
            if host.agent().is_current(&view) {
                host.records.note_bound(&view, &bound_on(&view, &host.id));
            }
            look.local
                .failures
                .retain(|id, _| view.containers.contains_key(id));
            let mut taken: BTreeSet<String> = busy.values().cloned().collect();
            for (id, step) in host.agent().reconcile(&view, &look.local) {
                let name = if let Step::Prefetch(image) = &step {
                    image.id.clone()
                } else {
                    id.clone()
                };
                if busy.len() < AT_ONCE && taken.insert(name.clone()) {
                    let container = view.containers.get(&id).cloned().unwrap_or_default();
                    let task = working.spawn(carry_out(Arc::clone(&host), id, container, step));
                    busy.insert(task.id(), name);
                }
            }
        }
        drop(view);
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = host.news.arrived() => {}
            Some(ended) = working.join_next_with_id() => {
                let (task, outcome) = ended.unwrap_or_else(|error| (error.id(), Outcome::default()));
                look.learn(&host, &busy.remove(&task).unwrap_or_default(), outcome);
                version = None;
            }
        }
    }
}

impl Active {
    pub(crate) fn agent(&self) -> Agent<'_> {
        Agent {
            host: &self.id,
            lease: &self.lease,
        }
    }
}

async fn carry_out(
    host: Arc<Active>,
    id: String,
    container: berth_scheduler::Container,
    step: Step,
) -> Outcome {
    let done: Result<Vec<String>, Refusal> = match step {
        Step::Write(_) if !is_released(&host, &id).await => return Outcome::default(),
        Step::Write(transaction) => {
            let mut views = host.view.clone();
            views.mark_unchanged();
            match host.write(&transaction).await {
                Fate::Seen => {}
                Fate::Refused => drop(timeout(AFTER_REFUSAL, views.changed()).await),
                Fate::Unknown => sleep(PAUSE).await,
            }
            return Outcome::default();
        }
        Step::Prefetch(image) => {
            if let Err(refusal) = images::fetch(&host, &image, &container).await {
                tracing::debug!(
                    image = image.name,
                    reason = refusal.message,
                    "the image is not kept ready yet"
                );
                sleep(AFTER_PREFETCH).await;
            }
            return Outcome::default();
        }
        Step::Remove => {
            if let Err(refusal) = steps::remove(&host, &id).await {
                tracing::warn!(
                    container = id,
                    reason = refusal.message,
                    "a replaced container is still here"
                );
                sleep(PAUSE).await;
            }
            Ok(Vec::new())
        }
        Step::Fetch => steps::fetch(&host, &container).await.map(|()| Vec::new()),
        Step::Make => steps::make(&host, &id, &container).await,
        Step::Start => steps::start(&host, &id, &container).await.map(|()| Vec::new()),
    };
    let failure = done.as_ref().err().map(|refusal| Failure {
        place: container.place.as_ref().map_or(0, |place| place.index),
        status: refusal.status,
        message: refusal.message.clone(),
    });
    Outcome {
        is_touched: true,
        failure,
        warnings: done.unwrap_or_default(),
    }
}

/// False while an evicted container may still be registered here: the next host would register it too.
async fn is_released(host: &Active, id: &str) -> bool {
    let is_evicted = host.view.borrow().eviction(&host.id, id).is_some();
    // A later copy on this host has the same keys.
    if !is_evicted || host.records.get(id).is_some() {
        return true;
    }
    let mut registered = host.registered.subscribe();
    let short = id.get(..SHORT_ID).unwrap_or(id);
    let gone = registered.wait_for(|all| all.as_ref().is_some_and(|all| !all.contains(short)));
    timeout(PAUSE, gone).await.is_ok()
}

/// Warnings of the engine, by container.
type Warnings = BTreeMap<String, Vec<String>>;
