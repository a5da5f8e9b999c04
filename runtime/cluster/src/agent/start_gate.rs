//! Holds back the containers that the engine wants to start after its own start: they may have moved meanwhile.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_scheduler::{ReschedulePolicy, may_run};

use super::AgentState;
use super::records::Record;
use crate::identity::local_host::ClusterDir;

/// The ids of the containers that an outage has ended and that have not started since, one on each line.
const INTERRUPTED_FILE: &str = "interrupted";

/// That file, which outlasts a second outage during the wait for the cluster.
#[derive(Debug)]
pub(super) struct InterruptedContainers {
    dir: ClusterDir,
    ids: Mutex<BTreeSet<String>>,
}

impl InterruptedContainers {
    pub(super) fn open(dir: &ClusterDir, is_placed: impl Fn(&str) -> bool) -> Self {
        let text = dir.read(INTERRUPTED_FILE).unwrap_or_default();
        let ids = text
            .lines()
            .filter(|id| is_placed(id))
            .map(str::to_owned)
            .collect();
        Self {
            dir: dir.clone(),
            ids: Mutex::new(ids),
        }
    }

    fn ids(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds ids, and writes the file.
    fn save(&self, more: impl IntoIterator<Item = String>) {
        let mut ids = self.ids();
        ids.extend(more);
        if let Err(error) = self.dir.write(
            INTERRUPTED_FILE,
            &ids.iter().map(|id| format!("{id}\n")).collect::<String>(),
        ) {
            tracing::warn!(reason = %error, "only the restart policy decides which containers start again");
        }
    }

    fn remove(&self, id: &str) {
        let was_listed = self.ids().remove(id);
        if was_listed {
            self.save([]);
        }
    }
}

impl AgentState {
    /// The engine is about to stop its containers.
    pub(crate) async fn record_shutdown(&self) {
        let containers = self.engines.local().containers().await.unwrap_or_default();
        let running = containers
            .into_iter()
            .filter(|entry| matches!(entry.state.as_str(), "running" | "restarting" | "paused"));
        self.interrupted.save(running.map(|entry| entry.id));
    }

    /// A container that would have failed over starts here again, if its host was back first. So does one that its deadline ended.
    pub(crate) fn should_resume(&self, id: &str, was_interrupted: bool, has_policy: bool) -> bool {
        let Some(Record {
            request,
            is_dependency,
            ..
        }) = self.records.get(id)
        else {
            return false;
        };
        if !(has_policy
            || is_dependency
            || request.reschedule == ReschedulePolicy::Always
            || request.is_single())
        {
            self.interrupted.remove(id);
        } else if was_interrupted {
            self.interrupted.save([id.to_owned()]);
        }
        self.interrupted.ids().contains(id)
    }

    /// None lets the container start at once. Otherwise the result says whether it still belongs to this host.
    pub(crate) fn delay_start(
        self: &Arc<Self>,
        id: &str,
    ) -> Option<impl Future<Output = bool> + Send + use<>> {
        let agent = Arc::clone(self);
        let record = agent.records.get(id)?;
        agent.records.starting().insert(id.to_owned());
        let id = id.to_owned();
        (!record.is_bound || record.request.is_single()).then_some(async move {
            tracing::info!(
                container = id,
                "the container starts when the cluster has said that it has not moved"
            );
            let mut fences = agent.records.fences();
            let allowed = async {
                let placed = agent.store.wait_for_view(Duration::MAX, |view| {
                    may_run(view, agent.identity.as_agent(), &id, record.generation).then_some(())
                });
                // A host that has left its cluster keeps its containers.
                if placed.await.is_some() {
                    agent.wait_until_unfenced(&id).await;
                }
            };
            tokio::select! {
                // The original runs it.
                () = allowed => !agent.identity.is_duplicate(),
                _ = fences.wait_for(|fences| !fences.contains_key(&id)) => false,
            }
        })
    }

    /// Whether a placed container may be stopped only because it moves, or waits for its start.
    pub(crate) fn is_needed(&self, id: &str) -> bool {
        let view = self.store.snapshot();
        let placed = view.containers.get(id);
        let is_underway = placed.is_some_and(|entry| entry.is_moving() || entry.failed().is_some());
        self.records.get(id).is_some() && (is_underway || !view.is_synced || self.records.is_starting(id))
    }

    /// Whether a move has begun to stop a container, and was not aborted. The record is marked before the stop, so no start can
    /// follow that.
    pub(crate) fn is_leaving(&self, id: &str) -> bool {
        let stopped_for = self.records.get(id).and_then(|record| record.stopped_for);
        let view = self.store.snapshot();
        let placement = view.containers.get(id).and_then(|entry| entry.placement.as_ref());
        placement.is_some_and(|placement| {
            placement.host != self.identity.id && Some(placement.index) == stopped_for
        })
    }

    /// The engine has started that container, or will not.
    pub(crate) fn finish_delayed_start(&self, id: &str) {
        self.interrupted.remove(id);
        if self.records.starting().remove(id) {
            self.events.mark_container_changed(id);
        }
    }
}
