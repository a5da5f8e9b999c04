//! Reports the containers, images and load of this host. Other hosts use the report while this one is down.

mod closed_ports;
mod listing;
mod size;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_cluster_model::keys::document_key as key;
use berth_cluster_model::{HostMonitoring, StoredStatus, budget};
use berth_futures::pace::{Backoff, jittered};
use berth_sdk::{EtcdClient, SdkError};
use berth_services::follow::time_until_aligned_tick;
use berth_wire::cluster::HostStatus;
use tokio::time::{Instant, sleep, timeout};

use self::listing::Listing;
use super::monitor::Monitor;
use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::identity::machine::{load_average, meminfo_bytes, now};
use crate::state::MAX_HOSTS_OF_SMALL_CLUSTER;
use crate::state::commit::send_transaction;
use crate::state::view::View;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(2));
/// How long a write waits for the view to show it. Then the reporter remembers it by itself.
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay that coalesces a burst of changes into one write of the host's status.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// How often load and memory are sampled when nothing else changes, and the engine is listed for changes without
/// an event.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// All hosts sample together, so that their reports arrive in one batch. That is between two renewals of the leases.
const SAMPLE_OFFSET: Duration = Duration::from_secs(1);
/// No event reports that the missing disk of a volume has arrived.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum absolute and relative change in load average that triggers a new status report. Limits traffic,
/// since every host receives every report.
const LOAD_CHANGE_THRESHOLD: f64 = 0.2;
/// Free memory is reported again once it has changed by 1/N of total memory, where N is this value.
const MEMORY_THRESHOLD_DIVISOR: u64 = 50;
/// Times the number of hosts: how long a reported load may stand. All hosts receive each report, and on a shared machine
/// all loads change together.
const LOAD_LIFETIME_PER_HOST: Duration = Duration::from_secs(3);

struct Reporter {
    store: EtcdClient,
    agent: Arc<AgentState>,
    monitor: Arc<Monitor>,
    listing: Listing,
    /// What was last collected or, after a restart, stored.
    monitoring: Option<HostMonitoring>,
    /// When to list everything again.
    full_listing_due: Instant,
    /// Until then a changed load is not reported.
    load_stands_until: Instant,
    /// A view with the reporter's own writes, for as long as the host's is behind them.
    view_with_own_writes: Option<Arc<View>>,
}

/// Publishes the host's containers and inventory whenever they change, for as long as the host is in its cluster.
pub(crate) async fn report_status(store: EtcdClient, agent: Arc<AgentState>, monitor: Arc<Monitor>) {
    let mut registered = agent.registered.subscribe();
    let mut self_registered = agent.self_registered.subscribe();

    // This reads the stored status, so it must precede the first report.
    let monitoring = monitor.load().await;
    let mut reporter = Reporter {
        store,
        agent: Arc::clone(&agent),
        monitor,
        listing: Listing::default(),
        monitoring,
        full_listing_due: Instant::now(),
        load_stands_until: Instant::now(),
        view_with_own_writes: None,
    };

    let mut backoff = RETRY_BACKOFF;
    loop {
        registered.mark_unchanged();
        let reloads = agent.store.snapshot().reloads;
        if let Err(error) = reporter.report().await {
            tracing::debug!(reason = %error, "the host's containers were not reported");
            backoff.wait().await;
            continue;
        }
        backoff.reset();

        // Report again if the view is reloaded, since it may then lack the status, as after a restore.
        let is_outdated = |view: &View| (view.reloads != reloads).then_some(());
        let remaining = reporter.next_report().saturating_duration_since(Instant::now());
        tokio::select! {
            _ = agent.store.wait_for_cached_state(remaining, is_outdated) => {}
            () = agent.events.wait_for_status_change() => {}
            // Waiting consumes the notification, so put it back for the next report.
            () = agent.events.for_status.notified() => agent.events.for_status.notify_one(),
            _ = registered.changed() => {}
            _ = self_registered.changed() => {}
        }

        sleep(DEBOUNCE).await;
    }
}

impl Reporter {
    /// When a report is due even without an event.
    fn next_report(&self) -> Instant {
        let port_check = self.listing.closed_ports.next_check();
        port_check.map_or(self.full_listing_due, |due| due.min(self.full_listing_due))
    }

    /// Lists what has changed, and writes the status if it differs from the stored one.
    async fn report(&mut self) -> Result<(), ClusterError> {
        self.refresh_listing().await?;
        let share = budget::status_share(&self.agent.store.snapshot());
        let status = self.listing.status(&self.monitor, self.monitoring.as_ref(), share);
        self.monitoring = Some(status.monitoring.clone());

        let written = self.write(status).await;
        // A healthy store's refusal is a fault of the status itself, and says nothing about the store.
        let is_rejected = written.as_ref().is_err_and(|error| !error.is_store_refusal());
        self.monitor.rejected_since.send_modify(|since| {
            if is_rejected {
                since.get_or_insert_with(Instant::now);
            } else {
                *since = None;
            }
        });

        written.map_err(|error| {
            self.agent
                .store
                .write_errors
                .record(&key("status", &self.agent.identity.id), &error);
            ClusterError::unavailable(error.chain())
        })
    }

    /// Lists again what the pending events name, or everything if that is due, and sets when it is due next.
    async fn refresh_listing(&mut self) -> Result<(), ClusterError> {
        let events = &self.agent.events;
        let mut changes = events.take_status_changes();
        // `enable` takes a pending notification without waiting.
        let has_other_changes = pin!(events.for_status.notified()).enable();
        changes.everything |=
            events.status_may_be_stale.swap(false, Ordering::Relaxed) || self.full_listing_due <= Instant::now();

        let result = self.listing.refresh(&self.agent, &changes, has_other_changes).await;
        if result.is_err() {
            self.full_listing_due = Instant::now();
        } else if changes.everything {
            self.full_listing_due = Instant::now() + time_until_aligned_tick(SAMPLE_INTERVAL) + SAMPLE_OFFSET;
        }
        if !self.listing.unmounted.is_empty() {
            self.full_listing_due = self.full_listing_due.min(Instant::now() + DISK_POLL_INTERVAL);
        }
        result
    }

    /// Writes what differs from the view, which also corrects a status that a restore has brought back. A large status
    /// takes several transactions.
    async fn write(&mut self, mut status: StoredStatus) -> Result<(), SdkError> {
        let cache = &self.agent.store;
        let id = &self.agent.identity.id;

        // Keep the stored sample while the new one is close to it, so that it causes no write.
        let host = &mut status.host;
        host.load = load_average();
        host.memory_free = meminfo_bytes("MemAvailable:");
        host.time = now();
        let view = cache.snapshot();
        if let Some(stored) = view.status.get(id)
            && (Instant::now() < self.load_stands_until
                || has_similar_load(&stored.host, host, meminfo_bytes("MemTotal:")))
        {
            host.load = stored.load;
            host.memory_free = stored.memory_free;
            host.time = stored.time;
        } else if view.hosts.len() > MAX_HOSTS_OF_SMALL_CLUSTER as usize {
            let lifetime = LOAD_LIFETIME_PER_HOST * u32::try_from(view.hosts.len()).unwrap_or_default();
            self.load_stands_until = Instant::now() + jittered(lifetime);
        }
        drop(view);

        loop {
            // Compare with this reporter's own earlier writes, until the host's view has caught up or was reloaded.
            let view = cache.snapshot();
            self.view_with_own_writes
                .take_if(|ahead| ahead.index <= view.index || ahead.reloads != view.reloads);
            let view = self.view_with_own_writes.clone().unwrap_or(view);

            let Some(transaction) = view.status_update(id, status.clone()) else {
                return Ok(());
            };

            let response = send_transaction(&self.store, &transaction).await?;
            let is_view_late = timeout(VIEW_TIMEOUT, cache.wait_for_index(response.index))
                .await
                .is_err();
            if is_view_late {
                self.view_with_own_writes = Some(Arc::new(view.with_commit(&transaction, &response)));
            }
        }
    }
}

/// Whether load and free memory are still close to the reported ones.
fn has_similar_load(reported: &HostStatus, now: &HostStatus, all_memory: u64) -> bool {
    (reported.load - now.load).abs() < LOAD_CHANGE_THRESHOLD * reported.load.max(1.0)
        && reported.memory_free.abs_diff(now.memory_free) < all_memory / MEMORY_THRESHOLD_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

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
