//! Writes the `skydns` and `traefik` layouts to the v3 keyspace, for CoreDNS and traefik 2 and 3.
//!
//! A separate task writes the keys, so missing, failing or hanging v3 calls block neither v2 nor containers.
//! It receives the container list after each successful v2 sync. v3 cannot check the cluster's fencing keys,
//! which live in v2; this order ensures that a partitioned or paused host learns which containers it lost
//! before writing to v3 again.

mod leased;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_sdk::V3Error;
use berth_wire::registration::{Registration, Registrations};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::key_cache::{ContainerKeys, DesiredKeyCache};
use super::layouts::v3_keys;
use super::{Announcer, INITIAL_BACKOFF, SHORT_ID_LEN};
use crate::layout::RegistryLayout;
use leased::LeasedKeys;

/// The desired state of the v3 keys.
#[derive(Debug, Clone, Default)]
struct DesiredV3State {
    /// The lease ID; `None` until the engine first registers a container.
    lease: Option<i64>,
    containers: Registrations,
}

/// Handle to the v3 writer task. Dropping it aborts the task.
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
        let has_keys = |layout: &_| matches!(layout, RegistryLayout::Skydns | RegistryLayout::Traefik);
        if announcer.layouts.iter().any(has_keys) {
            let reconciler = V3Reconciler {
                keys: LeasedKeys::new(announcer.store.clone(), announcer.ttl),
                period: announcer.refresh_interval(),
                layouts: announcer.layouts.clone(),
                advertised: announcer.advertised.clone(),
                key_cache: DesiredKeyCache::default(),
                is_failing: false,
            };
            task.spawn(reconciler.run(receiver));
        }
        Self { updates, task }
    }

    /// Asks the task to write these containers' keys and renew them when due.
    pub(super) fn update(&self, announcer: &Announcer, mut containers: Registrations) {
        if self.task.is_empty() {
            return;
        }
        if announcer.fencing.is_some() {
            // Write only containers that are registered in v2: the store may have rejected one that moved to
            // another host without this host knowing yet.
            let ours = announcer.known.ours.values();
            let registered: BTreeSet<&str> = ours.map(|key| key.container.as_str()).collect();
            let is_registered = |one: &&Arc<Registration>| {
                let id = one.container_id.get(..SHORT_ID_LEN);
                id.is_some_and(|id| registered.contains(id))
            };
            containers = Arc::new(containers.iter().filter(is_registered).cloned().collect());
        }
        let lease = announcer.registered.lease.v3_id();
        self.updates.send_replace(DesiredV3State { lease, containers });
    }

    /// Waits until the last container list is written and the lease is renewed a final time.
    pub(super) async fn shutdown(mut self) {
        drop(self.updates);
        self.task.join_next().await;
    }
}

#[derive(Debug)]
struct V3Reconciler {
    keys: LeasedKeys,
    /// Maximum interval between container list updates while the store is reachable.
    period: Duration,
    layouts: Vec<RegistryLayout>,
    advertised: Option<String>,
    key_cache: DesiredKeyCache,
    is_failing: bool,
}

impl V3Reconciler {
    async fn run(mut self, mut updates: watch::Receiver<DesiredV3State>) {
        while updates.changed().await.is_ok() {
            let desired = updates.borrow_and_update().clone();
            let received_at = Instant::now();
            let mut backoff = INITIAL_BACKOFF;
            // Renew the lease once half the renewal period has passed, so that an update that arrives
            // slightly early still renews it.
            while let Err(error) = self.reconcile(&desired, self.period / 2).await
                && error.may_pass()
            {
                sleep(backoff).await;
                backoff *= 2;
                if received_at.elapsed() + backoff > self.period || !matches!(updates.has_changed(), Ok(false)) {
                    break;
                }
            }
        }
        let last = updates.borrow().clone();
        // Ignore errors: leftover keys expire with the lease.
        drop(self.reconcile(&last, Duration::ZERO).await);
    }

    /// Syncs the keys, and renews the lease if the last renewal is at least `renew_after` old. Logs errors.
    async fn reconcile(&mut self, desired: &DesiredV3State, renew_after: Duration) -> Result<(), V3Error> {
        let Some(lease) = desired.lease else {
            return Ok(());
        };
        let build_keys = |container: &Registration| {
            let container = std::slice::from_ref(container);
            let own = v3_keys(container, &self.layouts, self.advertised.as_deref());
            let instances = Vec::new();
            ContainerKeys { instances, own }
        };
        self.key_cache.update(&desired.containers, true, build_keys);
        let own = self.key_cache.all().iter().flat_map(|keys| &keys.own);
        let wanted = own.map(|own| (own.key.as_str(), own.value.as_str())).collect();
        let result = self.keys.sync(lease, &wanted, renew_after).await;
        match (&result, std::mem::replace(&mut self.is_failing, result.is_err())) {
            (Err(error), false) => tracing::warn!(
                error = error.chain(),
                "cannot write the v3 keys for CoreDNS and traefik 2 and 3, retrying; v2 is not affected"
            ),
            (Ok(()), true) => tracing::info!("the keys in v3 are up to date"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        result
    }
}
