//! Writes the layouts `v3`, `skydns` and `traefik` to the v3 keyspace.
//!
//! A separate task writes the keys, so missing, failing or hanging v3 calls block neither v2 nor containers.
//! v3 writes cannot check that a container still belongs to this host, because that is recorded in v2 keys.
//! The task therefore gets the container list only after a successful v2 sync, by which time a partitioned or
//! paused host knows which containers have moved away.

mod leased;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_futures::boxed;
use berth_futures::pace::Backoff;
use berth_sdk::V3Error;
use berth_wire::maps::CollectMap as _;
use berth_wire::registration::{Registration, Registrations};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::key_cache::{ContainerKeys, DesiredKeyCache};
use super::layouts::v3_keys;
use super::self_registration::layout_keys;
use super::{Announcer, INITIAL_BACKOFF, SHORT_ID_LEN};
use crate::layout::RegistryLayout;
use leased::LeasedKeys;

/// The desired state of the v3 keys.
#[derive(Debug, Clone, Default)]
struct DesiredV3State {
    /// The ID of the v3 lease to attach the service keys to; `None` until the engine first registers a container.
    lease: Option<i64>,
    containers: Registrations,
}

/// Handle to the task that writes service keys to the v3 keyspace. Dropping it aborts the task.
#[derive(Debug)]
pub(super) struct V3Writer {
    updates: watch::Sender<DesiredV3State>,
    /// The task that writes the v3 keys; the set is empty if no configured key layout uses v3.
    task: JoinSet<()>,
}

impl V3Writer {
    pub(super) fn start(announcer: &Announcer) -> Self {
        let (updates, receiver) = watch::channel(DesiredV3State::default());
        let mut task = JoinSet::new();
        let has_keys = |layout: &_| {
            matches!(
                layout,
                RegistryLayout::Skydns | RegistryLayout::Traefik | RegistryLayout::V3
            )
        };
        if announcer.layouts.iter().any(has_keys) {
            let reconciler = V3Reconciler {
                keys: LeasedKeys::new(announcer.store.clone(), announcer.ttl),
                period: announcer.refresh_interval(),
                layouts: announcer.layouts.clone(),
                prefix: announcer.prefix.clone(),
                advertised: announcer.advertised.clone(),
                key_cache: DesiredKeyCache::default(),
                is_failing: false,
            };
            task.spawn(boxed(reconciler.run(receiver)));
        }
        Self { updates, task }
    }

    /// Asks the background task to write these containers' v3 service keys and renew their lease when due.
    pub(super) fn update(&self, announcer: &Announcer, mut containers: Registrations) {
        if self.task.is_empty() {
            return;
        }
        if announcer.fencing.is_some() {
            // Write v3 keys only for containers whose v2 registration succeeded. The store rejects that for a
            // container that has moved away, even before this host learns of the move.
            let ours = announcer.known_keys.ours.values();
            let registered: BTreeSet<&str> = ours.map(|key| key.container.as_str()).collect();
            let is_registered = |one: &&Arc<Registration>| {
                let id = one.container_id.get(..SHORT_ID_LEN);
                id.is_some_and(|id| registered.contains(id))
            };
            containers = Arc::new(containers.iter().filter(is_registered).cloned().collect());
        }
        let lease = announcer.state_file.lease.v3_id();
        self.updates.send_replace(DesiredV3State { lease, containers });
    }

    /// Stops the v3 writer task, waiting until it has written the latest service keys and renewed their lease
    /// one last time.
    pub(super) async fn shutdown(mut self) {
        drop(self.updates);
        self.task.join_next().await;
    }
}

#[derive(Debug)]
struct V3Reconciler {
    keys: LeasedKeys,
    /// The longest this task should have to wait for the next container list while the store is reachable.
    period: Duration,
    layouts: Vec<RegistryLayout>,
    prefix: String,
    advertised: Option<String>,
    key_cache: DesiredKeyCache,
    is_failing: bool,
}

impl V3Reconciler {
    async fn run(mut self, mut updates: watch::Receiver<DesiredV3State>) {
        while updates.changed().await.is_ok() {
            let desired = updates.borrow_and_update().clone();
            let received_at = Instant::now();
            let mut backoff = Backoff::new(INITIAL_BACKOFF, self.period);
            // Lease renewals are triggered by periodic updates. Treat a renewal as due after half the period,
            // so that a slightly early update does not skip it.
            while let Err(error) = self.reconcile(&desired, self.period / 2).await
                && error.may_pass()
            {
                let delay = backoff.next_delay();
                sleep(delay).await;
                if received_at.elapsed() + 2 * delay > self.period || !matches!(updates.has_changed(), Ok(false)) {
                    break;
                }
            }
        }
        let last = updates.borrow().clone();
        // Ignore errors: leftover keys expire with the lease.
        drop(self.reconcile(&last, Duration::ZERO).await);
    }

    /// Brings the v3 service keys to the `desired` state, and renews their lease if the last renewal is at
    /// least `renew_after` old. Logs errors.
    async fn reconcile(&mut self, desired: &DesiredV3State, renew_after: Duration) -> Result<(), V3Error> {
        let Some(lease) = desired.lease else {
            return Ok(());
        };
        let build_keys = |container: &Registration| {
            let own = layout_keys(container, |one| {
                v3_keys(one, &self.layouts, &self.prefix, self.advertised.as_deref())
            });
            let instances = Vec::new();
            ContainerKeys { instances, own }
        };
        self.key_cache.update(&desired.containers, true, build_keys);
        let own = self.key_cache.all().iter().flat_map(|keys| &keys.own);
        let wanted = own.map(|own| (own.key.as_str(), own.value.as_str())).collect_map();
        let result = self.keys.sync(lease, &wanted, renew_after).await;
        match (&result, std::mem::replace(&mut self.is_failing, result.is_err())) {
            (Err(error), false) => tracing::warn!(
                error = error.chain(),
                "cannot write the v3 keys, retrying; v2 is not affected"
            ),
            (Ok(()), true) => tracing::info!("the keys in v3 are up to date"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        result
    }
}
