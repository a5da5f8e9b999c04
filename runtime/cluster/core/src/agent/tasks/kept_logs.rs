//! The cluster's part in the logs that the engine keeps of ended tasks: they go with their service, and a client that
//! reads them can still inspect their tasks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_cluster_model::State;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::agent::ownership::complete_view;
use crate::agent::{AgentState, RETRY_INTERVAL};
use crate::local_engine::LocalEngine;
use crate::state::view::View;

/// More tasks than the buffers on the way to a client hold lines. Beyond it, the first is forgotten.
const MAX_LOGGED_TASKS: usize = 20_000;
/// How long a read waits for the removal of containers. After that it lacks their lines.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The tasks whose lines this host has lately sent. Docker's client inspects the task of each line, and aborts if that
/// is not found.
#[derive(Debug, Default)]
pub(crate) struct LoggedTasks(Mutex<TasksInOrder>);

#[derive(Debug, Default)]
struct TasksInOrder {
    tasks: BTreeMap<Arc<str>, LoggedTask>,
    order: VecDeque<Arc<str>>,
}

#[derive(Debug)]
struct LoggedTask {
    service: Box<str>,
    host: Box<str>,
    slot: u64,
}

impl LoggedTasks {
    /// `id` and `slot` are those of Docker's API.
    pub(crate) fn add(&self, id: &str, service: &str, host: &str, slot: u64) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.tasks.contains_key(id) {
            return;
        }
        if known.order.len() >= MAX_LOGGED_TASKS
            && let Some(first) = known.order.pop_front()
        {
            known.tasks.remove(&first);
        }

        let (id, service, host) = (Arc::<str>::from(id), service.into(), host.into());
        known.order.push_back(Arc::clone(&id));
        known.tasks.insert(id, LoggedTask { service, host, slot });
    }

    /// The response to `GET /tasks/ID` for a task that the store no longer has.
    pub(crate) fn document(&self, id: &str) -> Option<Value> {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let task = known.tasks.get(id)?;
        Some(json!({
            "ID": id,
            "Spec": { "ContainerSpec": {} },
            "ServiceID": task.service,
            "Slot": task.slot,
            "NodeID": task.host,
            "Status": { "State": "remove", "Message": "only its log is kept" },
            "DesiredState": "remove",
        }))
    }
}

/// Waits for the containers of a service whose tasks have left the store, since a reader finds their logs neither
/// there nor among the kept ones.
pub(crate) async fn wait_for_removals(agent: &AgentState, service: &str) {
    let is_any_pending = || {
        let (view, local) = (agent.store.snapshot(), agent.tasks.records.lock());
        let mut records = local.values().map(|task| &task.record);
        records.any(|task| task.service.as_str() == service && !view.services.tasks.contains_key(&task.id))
    };
    let wait = async {
        while is_any_pending() {
            sleep(REMOVAL_POLL_INTERVAL).await;
        }
    };
    drop(timeout(REMOVAL_TIMEOUT, wait).await);
}

/// Deletes the logs of services that no longer exist, until the host leaves or the daemon exits.
pub(super) async fn discard_with_services(agent: Arc<AgentState>) {
    let engine = agent.local_engine().await;
    let mut changes = engine.services_with_kept_logs();
    loop {
        let kept = changes.borrow_and_update().clone();
        let has_orphan = |view: &View| (view.knows_owners() && kept.iter().any(|id| is_gone(view, id))).then_some(());
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return } else { continue },
            _ = agent.store.wait_for_cached_state(Duration::MAX, has_orphan), if !kept.is_empty() => {}
        }

        // Unknown is not empty: the view may be behind, or that of a store which is being restored.
        if let Some(view) = complete_view(&agent.store, &agent.identity.id).await {
            discard(
                Arc::clone(&engine),
                kept.into_iter().filter(|id| is_gone(&view, id)).collect(),
            )
            .await;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn is_gone(state: &State, service: &str) -> bool {
    state
        .services
        .all
        .get(service)
        .is_none_or(|service| service.is_removed())
}

/// Deletes all kept logs of a host that leaves its cluster.
pub(crate) async fn discard_all(agent: &AgentState) {
    if let Some(engine) = agent.engine_slot.get() {
        let services = Vec::from_iter(engine.services_with_kept_logs().borrow().clone());
        discard(engine, services).await;
    }
}

async fn discard(engine: Arc<dyn LocalEngine>, services: Vec<String>) {
    let work = move || {
        for service in services {
            if let Err(error) = engine.discard_kept_logs(&service) {
                tracing::warn!(service, %error, "cannot delete the logs of a service's ended tasks");
            }
        }
    };
    drop(berth_futures::spawn_blocking(work).await);
}
