//! The containers that this host runs for the cluster. [`berth_scheduler::Agent`] says what to do about each; this loop looks at the
//! engine for it, and carries the steps out, one for a container at a time.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_discovery::announce::SHORT_ID;
use berth_scheduler::{Failure, Step, bound_on};
use berth_wire::cluster::Reserved;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::error::ClusterError;
use crate::identity::Identity;
use crate::state::ClusterStore;
use crate::state::commit::CommitOutcome;
use crate::transport::engines::Engines;
use events::EngineEvents;
use fencing::{Deadlines, Fencing};
use images::Fetching;
use observer::Observer;
use records::Records;

pub(crate) mod documents;
pub(crate) mod events;
pub(crate) mod fencing;
mod gate;
mod images;
mod observer;
mod recipe;
pub(crate) mod records;
pub(crate) mod status;
pub(crate) mod steps;

/// Pause after the engine or the store has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Longest pause after the store has refused a write: the change that caused it is on its way.
const CONFLICT_TIMEOUT: Duration = Duration::from_millis(100);
/// Pause after an image could not be fetched in advance.
const AFTER_PREFETCH: Duration = Duration::from_secs(10);
/// Containers that are worked on at a time; the others wait.
const AT_ONCE: usize = 256;

/// The agent's state, which the router and the heartbeat read too.
#[derive(Debug)]
pub(crate) struct AgentState {
    pub(crate) identity: Arc<Identity>,
    pub(crate) store: Arc<ClusterStore>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) records: Records,
    pub(crate) fencing: Fencing,
    pub(crate) events: EngineEvents,
    /// The short ids of the containers that are registered in the store; none until that is known.
    pub(crate) registered: watch::Sender<Option<BTreeSet<String>>>,
    fetching: Fetching,
    /// Containers of one group need the same network at the same moment.
    network_lock: tokio::sync::Mutex<()>,
    /// The reservations of the containers of the host's own socket.
    reserved: Mutex<Reserved>,
}

impl AgentState {
    pub(crate) fn new(
        identity: Arc<Identity>,
        store: Arc<ClusterStore>,
        engines: Arc<Engines>,
        deadlines: watch::Sender<Deadlines>,
    ) -> Result<Self, ClusterError> {
        Ok(Self {
            records: Records::open(&identity.folder, &identity.id)?,
            identity,
            store,
            engines,
            fencing: Fencing::new(deadlines),
            events: EngineEvents::default(),
            registered: watch::Sender::default(),
            fetching: Fetching::default(),
            network_lock: tokio::sync::Mutex::default(),
            reserved: Mutex::default(),
        })
    }

    pub(crate) fn reserved(&self) -> Reserved {
        self.reserved
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn set_reserved(&self, reserved: Reserved) {
        *self.reserved.lock().unwrap_or_else(PoisonError::into_inner) = reserved;
        self.events.for_status.notify_one();
    }
}

/// How a step has ended.
#[derive(Debug, Default)]
struct Outcome {
    /// The engine may have changed the container.
    is_touched: bool,
    failure: Option<Failure>,
    warnings: Vec<String>,
}

/// Keeps the engine as the cluster wants it, until the host leaves or its process ends.
pub(crate) async fn run(agent: Arc<AgentState>) {
    let mut views = agent.store.view.clone();
    let mut observer = Observer::default();
    let mut working: JoinSet<Outcome> = JoinSet::new();
    // By task: the container, or the image that is fetched in advance.
    let mut busy: HashMap<tokio::task::Id, String> = HashMap::new();
    let mut version = None;
    loop {
        let is_new = match observer.refresh(&agent).await {
            Ok(is_new) => is_new,
            Err(error) => {
                tracing::debug!(reason = %error, "the engine does not answer yet");
                sleep(RETRY_INTERVAL).await;
                continue;
            }
        };
        let view = Arc::clone(&views.borrow_and_update());
        if version.replace(view.version) != Some(view.version) || is_new {
            agent.records.publish(&view);
            if agent.identity.as_agent().is_current(&view) {
                agent
                    .records
                    .note_bound(&view, &bound_on(&view, &agent.identity.id));
            }
            observer
                .local
                .failures
                .retain(|id, _| view.containers.contains_key(id));
            let mut taken: BTreeSet<String> = busy.values().cloned().collect();
            for (id, step) in agent.identity.as_agent().reconcile(&view, &observer.local) {
                let name = if let Step::Prefetch(image) = &step {
                    image.id.clone()
                } else {
                    id.clone()
                };
                if busy.len() < AT_ONCE && taken.insert(name.clone()) {
                    let container = view.containers.get(&id).cloned().unwrap_or_default();
                    let task = working.spawn(carry_out(Arc::clone(&agent), id, container, step));
                    busy.insert(task.id(), name);
                }
            }
        }
        drop(view);
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            () = agent.events.arrived() => {}
            Some(ended) = working.join_next_with_id() => {
                let (task, outcome) = ended.unwrap_or_else(|error| (error.id(), Outcome::default()));
                observer.learn(&agent, &busy.remove(&task).unwrap_or_default(), outcome);
                version = None;
            }
        }
    }
}

async fn carry_out(
    agent: Arc<AgentState>,
    id: String,
    container: berth_scheduler::Container,
    step: Step,
) -> Outcome {
    let done: Result<Vec<String>, ClusterError> = match step {
        Step::Write(_) if !is_released(&agent, &id).await => return Outcome::default(),
        Step::Write(transaction) => {
            let mut views = agent.store.view.clone();
            views.mark_unchanged();
            match agent.store.write(&transaction).await {
                CommitOutcome::Applied => {}
                CommitOutcome::Rejected => drop(timeout(CONFLICT_TIMEOUT, views.changed()).await),
                CommitOutcome::Unknown => sleep(RETRY_INTERVAL).await,
            }
            return Outcome::default();
        }
        Step::Prefetch(image) => {
            if let Err(error) = images::fetch(&agent, &image, &container).await {
                tracing::debug!(
                    image = image.name,
                    reason = %error,
                    "the image is not kept ready yet"
                );
                sleep(AFTER_PREFETCH).await;
            }
            return Outcome::default();
        }
        Step::Remove => {
            if let Err(error) = steps::remove(&agent, &id).await {
                tracing::warn!(
                    container = id,
                    reason = %error,
                    "a replaced container is still here"
                );
                sleep(RETRY_INTERVAL).await;
            }
            Ok(Vec::new())
        }
        Step::Fetch => steps::fetch(&agent, &container).await.map(|()| Vec::new()),
        Step::Create => steps::create(&agent, &id, &container).await,
        Step::Start => steps::start(&agent, &id, &container).await.map(|()| Vec::new()),
    };
    let failure = done.as_ref().err().map(|error| Failure {
        placement: container
            .placement
            .as_ref()
            .map_or(0, |placement| placement.index),
        status: error.status().as_u16(),
        message: error.to_string(),
    });
    Outcome {
        is_touched: true,
        failure,
        warnings: done.unwrap_or_default(),
    }
}

/// False while an evicted container may still be registered here: the next host would register it too.
async fn is_released(agent: &AgentState, id: &str) -> bool {
    let is_evicted = agent
        .store
        .view
        .borrow()
        .eviction(&agent.identity.id, id)
        .is_some();
    // A later copy on this host has the same keys.
    if !is_evicted || agent.records.get(id).is_some() {
        return true;
    }
    let mut registered = agent.registered.subscribe();
    let short = id.get(..SHORT_ID).unwrap_or(id);
    let gone = registered.wait_for(|all| all.as_ref().is_some_and(|all| !all.contains(short)));
    timeout(RETRY_INTERVAL, gone).await.is_ok()
}

/// Warnings of the engine, by container.
type Warnings = BTreeMap<String, Vec<String>>;
