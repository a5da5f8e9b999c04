//! Delays container restarts at engine startup, because the containers may have moved to another host in the meantime.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_cluster_model::{ReschedulePolicy, may_run_on_host, recorded_generation};
use berth_wire::ids::ContainerId;

use super::AgentState;
use super::records::ContainerRecord;
use crate::identity::local_host::ClusterDir;

/// File listing the IDs of containers stopped by an outage and not restarted since, one per line.
const INTERRUPTED_CONTAINERS_FILE: &str = "interrupted";

/// Containers that an outage stopped and that have not restarted yet. Saved to disk in case a second outage
/// occurs while they wait for the cluster.
#[derive(Debug)]
pub(super) struct InterruptedContainers {
    dir: ClusterDir,
    ids: Mutex<BTreeSet<ContainerId>>,
    is_shutting_down: AtomicBool,
}

impl InterruptedContainers {
    pub(super) fn open(dir: &ClusterDir, is_placed: impl Fn(&ContainerId) -> bool) -> Self {
        let text = dir.read(INTERRUPTED_CONTAINERS_FILE).unwrap_or_default();
        let listed = || text.lines().map(ContainerId::new);
        let ids = listed().filter(&is_placed).collect();
        let interrupted = Self {
            dir: dir.clone(),
            ids: Mutex::new(ids),
            is_shutting_down: AtomicBool::new(false),
        };
        // Forget containers without a record for good, so that a recovered record does not restart them later.
        if !listed().all(|id| is_placed(&id)) {
            interrupted.save([]);
        }
        interrupted
    }

    fn ids(&self) -> MutexGuard<'_, BTreeSet<ContainerId>> {
        self.ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds IDs to the set of containers stopped by an outage, and writes the set to disk.
    fn save(&self, more: impl IntoIterator<Item = ContainerId>) {
        let mut ids = self.ids();
        ids.extend(more);
        if let Err(error) = self.dir.write(
            INTERRUPTED_CONTAINERS_FILE,
            &ids.iter().map(|id| format!("{id}\n")).collect::<String>(),
        ) {
            tracing::warn!(reason = %error, "cannot save interrupted containers; only restart policies will apply");
        }
    }

    /// Adds the containers that a shutdown will stop. It also stops those whose start ends from now on, so they stay.
    async fn save_for_shutdown(&self, running: impl Future<Output = Vec<ContainerId>>) {
        self.is_shutting_down.store(true, Ordering::SeqCst);
        self.save(running.await);
    }

    fn remove(&self, id: &ContainerId) {
        let mut ids = self.ids();
        if !self.is_shutting_down.load(Ordering::SeqCst) && ids.remove(id) {
            drop(ids);
            self.save([]);
        }
    }
}

impl AgentState {
    /// Records the running containers before the engine stops them at shutdown.
    pub(crate) async fn record_shutdown(&self) {
        let running = async {
            let containers = self.engines.local().containers().await.unwrap_or_default();
            containers
                .into_iter()
                .filter(|entry| matches!(entry.state.as_str(), "running" | "restarting" | "paused"))
                .map(|entry| ContainerId::new(&entry.id))
                .collect()
        };
        self.interrupted.save_for_shutdown(running).await;
    }

    /// Whether to restart an interrupted container on this host: one that would have failed over had this
    /// host not come back first, or that was killed because the host could not renew its lease in time.
    pub(crate) fn should_resume(&self, id: &ContainerId, was_interrupted: bool, has_policy: bool) -> bool {
        let Some(ContainerRecord {
            request, is_dependency, ..
        }) = self.records.get(id)
        else {
            return false;
        };

        let is_resumable = has_policy
            || is_dependency
            || request.reschedule == ReschedulePolicy::Always
            || request.is_single_instance();
        if !is_resumable {
            self.interrupted.remove(id);
        } else if was_interrupted {
            self.interrupted.save([id.clone()]);
        }
        self.interrupted.ids().contains(id)
    }

    /// Delays a container's restart until the cluster confirms that it still belongs to this host. Returns
    /// `None` if no check is needed, or else a future that resolves to whether it may start.
    pub(crate) fn delay_start(self: &Arc<Self>, id: &ContainerId) -> Option<impl Future<Output = bool> + Send + use<>> {
        let agent = Arc::clone(self);
        let record = agent.records.get(id)?;
        agent.records.lock_starting_ids().insert(id.clone());

        // A pinned container cannot have moved. One that must never run twice still waits for this host's lease.
        if record.is_bound && !record.request.is_single_instance() {
            return None;
        }

        let id = id.clone();
        Some(async move {
            tracing::info!(
                container = id.as_str(),
                "delaying container start until the cluster confirms that it has not moved"
            );

            // Each container with a record has an entry there, so the entry goes when the agent removes the container.
            let mut fences = agent.records.watch_fencing_conditions();
            tokio::select! {
                // If this machine was cloned from another host's disk, do not start the container: it belongs
                // to the original host.
                () = agent.wait_until_confirmed(&id, record.generation) => !agent.identity.is_cloned_host(),
                _ = fences.wait_for(|fences| !fences.contains_key(id.as_str())) => false,
            }
        })
    }

    /// Waits until the cluster confirms that a container may run here. `generation` is that of its record.
    async fn wait_until_confirmed(&self, id: &ContainerId, generation: u64) {
        let placed = self.store.wait_for_cached_state(Duration::MAX, |view| {
            // The record on disk may be an outdated copy that the agent is about to replace.
            let stored = recorded_generation(view, &self.identity.id, id).unwrap_or(0);
            may_run_on_host(view, self.identity.as_agent(), id, generation.max(stored)).then_some(())
        });

        // `None` means that this host has left the cluster. It keeps its containers, so start without
        // waiting for a lease.
        if placed.await.is_some() {
            self.wait_for_aborted_moves().await;
            self.wait_until_unfenced(id).await;
        }
    }

    /// Whether a cluster container might be stopped only temporarily, because it is moving or waiting to start.
    /// A task counts until its end is reported.
    pub(crate) fn is_moving_or_starting(&self, id: &ContainerId) -> bool {
        let view = self.store.snapshot();
        let placed = view.containers.get(id);
        let is_underway = placed.is_some_and(|entry| entry.is_moving() || entry.current_failure().is_some());
        let may_run_again = is_underway || !view.is_synced || self.records.is_starting(id);
        (self.records.get(id).is_some() && may_run_again) || self.tasks.is_unreleased(id)
    }

    /// Whether the container is being stopped in order to move to another host. This becomes true before the
    /// stop begins, so a concurrent start always sees it.
    pub(crate) fn is_stopping_for_move(&self, id: &ContainerId) -> bool {
        let stopped_for = self.records.get(id).and_then(|record| record.stopped_for);
        let view = self.store.snapshot();
        let placement = view.containers.get(id).and_then(|entry| entry.placement.as_ref());
        placement.is_some_and(|placement| placement.host != self.identity.id && Some(placement.index) == stopped_for)
    }

    /// Clears a container's waiting state from `delay_start`, once the engine has started it or decided not to.
    pub(crate) fn on_start_decided(&self, id: &ContainerId) {
        self.interrupted.remove(id);
        if self.records.lock_starting_ids().remove(id) {
            self.events.mark_container_changed(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_start_that_ends_during_a_shutdown_is_repeated() {
        let data = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(data.path().join("cluster")).expect("a directory");
        let open = || InterruptedContainers::open(&ClusterDir::in_data_dir(data.path()), |_| true);
        let interrupted = open();
        interrupted.save(["exited", "listed", "unlisted"].map(ContainerId::new));
        interrupted.remove(&ContainerId::new("exited"));
        let running = async {
            interrupted.remove(&ContainerId::new("unlisted"));
            vec![ContainerId::new("listed")]
        };
        interrupted.save_for_shutdown(running).await;
        interrupted.remove(&ContainerId::new("listed"));
        assert_eq!(*open().ids(), ["listed", "unlisted"].map(ContainerId::new).into());
    }
}
