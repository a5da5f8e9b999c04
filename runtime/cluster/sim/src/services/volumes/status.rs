//! A host's full status, from which the scheduler learns who uses which volume. It lags behind the engine.

use berth_cluster_model::services::swarm_id;
use berth_cluster_model::{StoredStatus, keys};
use berth_wire::data::is_bind;
use berth_wire::docker::{ContainerSummary, MountPoint};
use berth_wire::ids::{ContainerId, ShortContainerId};
use berth_wire::transaction::Write;
use serde_json::json;

use super::disk::Mounts;
use crate::services::engine::Engine;
use crate::services::world::World;

/// The usual time from a change to the status that shows it is below this.
const MAX_STATUS_LAG_MS: u64 = 600;

fn summary(engine: &Engine, id: &ContainerId, mounts: &Mounts) -> ContainerSummary {
    let mounts = mounts.iter().map(|(destination, name)| MountPoint {
        kind: "volume".to_owned(),
        name: name.clone(),
        destination: destination.clone(),
        driver: "local".to_owned(),
        rw: true,
        ..MountPoint::default()
    });
    let label = ("com.docker.swarm.task.id".to_owned(), swarm_id(id).to_owned());
    ContainerSummary {
        id: id.to_string(),
        names: vec![format!("/{}", id.short())],
        labels: engine
            .tasks
            .contains_key(id.as_str())
            .then_some(label)
            .into_iter()
            .collect(),
        state: if engine.has_process(id) { "running" } else { "exited" }.to_owned(),
        mounts: mounts.collect(),
        ..ContainerSummary::default()
    }
}

impl World {
    /// Makes the store show the engine's state, and returns whether it did so already.
    pub(in crate::services) fn write_status(&mut self, host: usize) -> bool {
        let (id, engine) = (&self.hosts[host].id, &self.hosts[host].engine);
        let (mut status, local) = (StoredStatus::default(), &engine.placed.local);
        status.placed = local
            .instances
            .keys()
            .map(|id| ShortContainerId::new(id.short()))
            .collect();
        status.host.containers = engine
            .disk
            .mounts
            .iter()
            .map(|(id, mounts)| summary(engine, id, mounts))
            .collect();
        status.host.inventory.images = local.images.iter().map(|id| (id.clone(), Vec::new())).collect();
        status.host.inventory.volumes = engine.disk.inventory();
        let unmounted = engine.disk.unmounted.keys().filter(|source| !is_bind(source));
        status.monitoring.unmounted = unmounted.map(|name| (name.clone(), "/disk".to_owned())).collect();
        let is_current = self
            .keyspace
            .head
            .status
            .get(id)
            .is_some_and(|stored| **stored == status);
        if !is_current {
            self.write_now(Write::set(keys::document_key("status", id), json!(status).to_string()));
            self.log("statuses", format_args!("h{host} {:?}", status.inventory.volumes));
        }
        is_current
    }

    pub(in crate::services) fn publish_lagging_status(&mut self, host: usize) {
        let daemon = &self.hosts[host].daemon;
        match daemon.status_due {
            None if daemon.is_notified => {
                let due = if self.has_message_fault() {
                    self.fault_end(1..4_000)
                } else {
                    self.now + self.rng.u64(..MAX_STATUS_LAG_MS)
                };
                self.hosts[host].daemon.status_due = Some(due);
            }
            Some(due) if due <= self.now && self.reaches_store(host) => {
                self.hosts[host].daemon.status_due = None;
                self.write_status(host);
            }
            Some(_) | None => {}
        }
    }
}
