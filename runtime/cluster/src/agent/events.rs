//! Tracks engine changes since the agent's last refresh.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_sdk::{EngineClient, EventsOptions};
use berth_wire::docker::EventMessage;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::AgentState;

/// Delay before reconnecting to the engine's event stream.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Container events that do not affect cluster state.
const IGNORED_ACTIONS: [&str; 9] = [
    "exec_", "attach", "resize", "top", "archive", "extract", "export", "copy", "commit",
];

/// Engine objects that must be inspected again.
#[derive(Debug, Default)]
pub(super) struct PendingChanges {
    /// Inspect all engine objects again, because events may have been missed.
    pub(super) everything: bool,
    pub(super) images: bool,
    pub(super) containers: BTreeSet<String>,
}

/// The engine's changes, for the agent and for the task that writes the host's status.
#[derive(Debug, Default)]
pub(crate) struct EngineEvents {
    changed: Mutex<PendingChanges>,
    for_agent: Notify,
    pub(crate) for_status: Notify,
    /// The stored host status may differ from the last one written.
    pub(crate) status_may_be_stale: AtomicBool,
}

impl EngineEvents {
    fn lock_pending_changes(&self) -> MutexGuard<'_, PendingChanges> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record_change(&self, change: impl FnOnce(&mut PendingChanges)) {
        change(&mut self.lock_pending_changes());
        self.for_agent.notify_one();
        self.for_status.notify_one();
    }

    pub(crate) fn mark_container_changed(&self, id: &str) {
        self.record_change(|changed| changed.containers.extend([id.to_owned()]));
    }

    pub(super) fn take(&self) -> PendingChanges {
        std::mem::take(&mut self.lock_pending_changes())
    }

    pub(super) async fn wait_for_change(&self) {
        self.for_agent.notified().await;
    }

    fn handle(&self, event: &EventMessage) {
        match event.kind.as_str() {
            "container" if IGNORED_ACTIONS.iter().any(|idle| event.action.starts_with(idle)) => {}
            "container" => self.mark_container_changed(&event.actor.id),
            "image" => self.record_change(|changed| changed.images = true),
            _ => match event.actor.attributes.get("container") {
                Some(container) => self.mark_container_changed(container),
                None => self.for_status.notify_one(),
            },
        }
    }
}

/// Follows the engine's events.
pub(crate) async fn watch_engine_events(agent: Arc<AgentState>) {
    let engine = EngineClient::unix(&agent.engines.socket);
    loop {
        if let Ok(mut events) = engine.events_of(&EventsOptions::default()).await {
            agent.events.record_change(|changed| changed.everything = true);
            while let Ok(Some(line)) = events.next_line().await {
                if let Ok(event) = serde_json::from_slice(line.as_ref()) {
                    agent.events.handle(&event);
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
