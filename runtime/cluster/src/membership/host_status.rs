//! Reports the containers, images and load of this host. Other hosts use the report while this one is down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_discovery::follow::time_until_aligned_tick;
use berth_scheduler::keys::document_key as key;
use berth_scheduler::volumes::hash_further_volumes;
use berth_scheduler::{HostMonitoring, StoredStatus};
use berth_sdk::{EtcdClient, SetOptions};
use berth_wire::cluster::{HostStatus, Inventory};
use tokio::time::{Instant, sleep, timeout_at};

use super::monitor::Monitor;
use crate::agent::AgentState;
use crate::agent::documents::{MAX_INVENTORY_ITEMS, OVERLAY_DRIVER, is_anonymous_volume, is_user_network};
use crate::error::ClusterError;
use crate::identity::machine::{load_average, meminfo_bytes, now};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Delay that coalesces a burst of changes into one write of the host's status.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// How often load and memory are sampled when nothing else changes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum absolute and relative change in load average that triggers a new status report. Limits traffic,
/// since every host receives every report.
const LOAD_CHANGE_THRESHOLD: f64 = 0.2;
/// Free memory is reported again once it has changed by 1/N of total memory, where N is this value.
const MEMORY_THRESHOLD_DIVISOR: u64 = 50;
/// Maximum size of a host's status document. The store's limit is 1.5 MB, including form encoding overhead.
const MAX_STATUS_BYTES: usize = 1 << 20;

/// Publishes the host's containers and inventory whenever they change.
pub(crate) async fn report_status(store: EtcdClient, agent: Arc<AgentState>, monitor: Arc<Monitor>) {
    let mut registered = agent.registered.subscribe();
    let mut self_registered = agent.self_registered.subscribe();
    let key = key("status", &agent.identity.id);
    let (mut reported, mut reported_monitoring, mut due) = (None, monitor.load().await, Instant::now());
    loop {
        if agent.events.status_may_be_stale.swap(false, Ordering::Relaxed) {
            due = Instant::now();
        }
        let is_due = due <= Instant::now();
        let reporting = async {
            // Collect the IDs of cluster-managed containers both before and after listing, to cover those
            // created or removed meanwhile. The agent records an ID before creating the container and deletes
            // it after removing the container.
            let mut placed: BTreeSet<String> = agent.records.ids().into_iter().collect();
            let mut containers = agent.engines.local().containers().await?;
            placed.extend(agent.records.ids());
            registered.mark_unchanged();
            let crashed = agent.engines.local().crashed_containers().await?;
            let mut monitoring = monitor.collect(&containers, &crashed, reported_monitoring.as_ref());
            let mut volumes = agent.engines.local().volume_names().await?;
            volumes.retain(|name| !is_anonymous_volume(name));
            monitoring.more_volumes = hash_further_volumes(&volumes);
            // Drop the status text (`Up 5 minutes`), which would make the report change constantly.
            containers.iter_mut().for_each(|container| container.status.clear());
            let status = HostStatus {
                containers,
                load: load_average(),
                memory_free: meminfo_bytes("MemAvailable:"),
                time: now(),
                inventory: collect_inventory(&agent, volumes).await?,
            };
            let is_reported = reported.as_ref().is_some_and(|reported: &HostStatus| {
                let is_same = reported.containers == status.containers && reported.inventory == status.inventory;
                // Check that the store still has the last reported status: after a backup restore it has an
                // older one, or none.
                let stored = agent.store.snapshot().status.get(&agent.identity.id).cloned();
                let is_stored = stored.is_some_and(|stored| stored.time == reported.time);
                is_same && (!is_due || is_stored && has_similar_load(reported, &status, meminfo_bytes("MemTotal:")))
            });
            if !is_reported || reported_monitoring.as_ref() != Some(&monitoring) {
                let written = store
                    .set(
                        &key,
                        &serialize_status(&status, &placed, &monitoring),
                        &SetOptions::default(),
                    )
                    .await;
                monitor
                    .rejected_since
                    .send_modify(|since| *since = written.is_err().then(|| since.unwrap_or_else(Instant::now)));
                reported = None;
                written.map_err(|error| ClusterError::unavailable(error.chain()))?;
                (reported, reported_monitoring) = (Some(status), Some(monitoring));
            }
            Ok::<_, ClusterError>(())
        };
        if let Err(error) = reporting.await {
            tracing::debug!(reason = %error, "the host's containers were not reported");
            sleep(RETRY_INTERVAL).await;
            continue;
        }
        if is_due {
            due = Instant::now() + time_until_aligned_tick(SAMPLE_INTERVAL);
        }
        tokio::select! {
            _ = timeout_at(due, agent.events.for_status.notified()) => {}
            _ = registered.changed() => {}
            _ = self_registered.changed() => {}
        }
        sleep(DEBOUNCE).await;
    }
}

/// Whether load and free memory are still close to the reported ones.
fn has_similar_load(reported: &HostStatus, now: &HostStatus, all_memory: u64) -> bool {
    (reported.load - now.load).abs() < LOAD_CHANGE_THRESHOLD * reported.load.max(1.0)
        && reported.memory_free.abs_diff(now.memory_free) < all_memory / MEMORY_THRESHOLD_DIVISOR
}

async fn collect_inventory(agent: &AgentState, volumes: Vec<String>) -> Result<Inventory, ClusterError> {
    let engine = agent.engines.local();
    let (mut images, networks) = (engine.images(false).await?, engine.networks().await?);
    // Include intermediate images, since a cluster container's image may exist here only as one. List them
    // last, so that they are dropped first if the list is truncated.
    let listed: BTreeSet<String> = images.iter().map(|image| image.id.clone()).collect();
    images.extend(
        engine
            .images(true)
            .await?
            .into_iter()
            .filter(|image| !listed.contains(&image.id)),
    );
    let networks = networks
        .into_iter()
        .filter(|network| is_user_network(&network.name) && network.driver != OVERLAY_DRIVER);
    Ok(Inventory {
        images: images
            .into_iter()
            .take(MAX_INVENTORY_ITEMS)
            .map(|image| (image.id, image.repo_tags))
            .collect(),
        volumes: volumes.into_iter().take(MAX_INVENTORY_ITEMS).collect(),
        networks: networks
            .take(MAX_INVENTORY_ITEMS)
            .map(|network| (network.id, network.name))
            .collect(),
        reserved: agent.reserved_resources(),
    })
}

/// Serializes the status. If it is too large, drops labels first, then stopped containers.
fn serialize_status(status: &HostStatus, placed: &BTreeSet<String>, monitoring: &HostMonitoring) -> String {
    let text = |status: &HostStatus| {
        let listed = status.containers.iter().filter(|one| placed.contains(&one.id));
        let mut stored = StoredStatus {
            monitoring: monitoring.clone(),
            placed: listed.map(|one| StoredStatus::short_id(&one.id).to_owned()).collect(),
            host: status.clone(),
        };
        let ids: BTreeSet<&str> = status
            .containers
            .iter()
            .map(|one| StoredStatus::short_id(&one.id))
            .collect();
        stored.monitoring.services.retain(|id, _| ids.contains(id.as_str()));
        serde_json::to_string(&stored).unwrap_or_default()
    };
    let whole = text(status);
    if whole.len() <= MAX_STATUS_BYTES {
        return whole;
    }
    let mut trimmed = status.clone();
    for container in &mut trimmed.containers {
        container.labels.clear();
        container.mounts.clear();
        container.network_settings.networks.clear();
    }
    if text(&trimmed).len() > MAX_STATUS_BYTES {
        trimmed.containers.retain(|container| container.state == "running");
    }
    while text(&trimmed).len() > MAX_STATUS_BYTES {
        if trimmed.containers.is_empty() {
            trimmed.inventory = Inventory::default();
        }
        trimmed.containers.truncate(trimmed.containers.len() / 2);
    }
    text(&trimmed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use berth_wire::docker::ContainerSummary;

    #[test]
    fn large_status_is_trimmed_to_the_size_limit() {
        let container = |number: usize| ContainerSummary {
            id: format!("{number:064}"),
            state: if number.is_multiple_of(2) { "running" } else { "exited" }.to_owned(),
            labels: [("label".to_owned(), "x".repeat(500))].into(),
            ..ContainerSummary::default()
        };
        let of = |count: usize| HostStatus {
            containers: (0..count).map(container).collect(),
            ..HostStatus::default()
        };
        for count in [0, 100, 2_000, 20_000] {
            let text = serialize_status(&of(count), &BTreeSet::new(), &HostMonitoring::default());
            assert!(text.len() <= MAX_STATUS_BYTES, "{count}: {}", text.len());
            let read: HostStatus = serde_json::from_str(&text).expect("a document");
            assert_eq!(read.containers.is_empty(), count == 0);
        }
    }

    #[test]
    fn small_changes_of_load_and_memory_are_not_reported() {
        let status = |(load, memory_free)| HostStatus {
            load,
            memory_free,
            ..HostStatus::default()
        };
        for (reported, now, is_change) in [
            ((0.0, 500), (0.15, 490), false),
            ((0.0, 500), (0.25, 500), true),
            ((8.0, 500), (9.0, 510), false),
            ((8.0, 500), (6.0, 500), true),
            ((0.0, 500), (0.0, 470), true),
        ] {
            assert_eq!(
                !has_similar_load(&status(reported), &status(now), 1_000),
                is_change,
                "{now:?}"
            );
        }
    }

    #[test]
    fn meminfo_is_parsed() {
        assert!(meminfo_bytes("MemTotal:") > meminfo_bytes("MemAvailable:"));
    }
}
