//! What has happened in the engine since the agent last looked.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_sdk::{EngineClient, EventsOptions};
use berth_wire::docker::EventMessage;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::AgentState;

/// Pause before the engine is asked for its events again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Events of containers that change nothing which the cluster knows of them.
const IDLE: [&str; 9] = [
    "exec_", "attach", "resize", "top", "archive", "extract", "export", "copy", "commit",
];

/// What has to be looked at again.
#[derive(Debug, Default)]
pub(super) struct Changed {
    /// Events may have been missed.
    pub(super) everything: bool,
    pub(super) images: bool,
    pub(super) containers: BTreeSet<String>,
}

/// The engine's changes, for the agent and for the task that writes the host's status.
#[derive(Debug, Default)]
pub(crate) struct EngineEvents {
    changed: Mutex<Changed>,
    for_agent: Notify,
    pub(crate) for_status: Notify,
    /// The store may have another status than the one that was reported last.
    pub(crate) is_status_in_doubt: AtomicBool,
}

impl EngineEvents {
    fn changed(&self) -> MutexGuard<'_, Changed> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn note(&self, change: impl FnOnce(&mut Changed)) {
        change(&mut self.changed());
        self.for_agent.notify_one();
        self.for_status.notify_one();
    }

    pub(crate) fn of_container(&self, id: &str) {
        self.note(|changed| changed.containers.extend([id.to_owned()]));
    }

    pub(super) fn take(&self) -> Changed {
        std::mem::take(&mut self.changed())
    }

    pub(super) async fn arrived(&self) {
        self.for_agent.notified().await;
    }

    fn handle(&self, event: &EventMessage) {
        match event.kind.as_str() {
            "container" if IDLE.iter().any(|idle| event.action.starts_with(idle)) => {}
            "container" => self.of_container(&event.actor.id),
            "image" => self.note(|changed| changed.images = true),
            _ => match event.actor.attributes.get("container") {
                Some(container) => self.of_container(container),
                None => self.for_status.notify_one(),
            },
        }
    }
}

/// Follows the engine's events.
pub(crate) async fn listen(agent: Arc<AgentState>) {
    let engine = EngineClient::unix(&agent.engines.socket);
    loop {
        if let Ok(mut events) = engine.events_of(&EventsOptions::default()).await {
            agent.events.note(|changed| changed.everything = true);
            while let Ok(Some(line)) = events.next_line().await {
                if let Ok(event) = serde_json::from_slice(line.as_ref()) {
                    agent.events.handle(&event);
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
