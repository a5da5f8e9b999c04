//! The layouts `skydns` and `traefik` in the keyspace of v3, where CoreDNS and traefik 2 and 3 read.
//!
//! A task of its own writes them, so a store that lacks v3, refuses or hangs holds up neither v2 nor a container. It gets the list
//! of containers after each round of v2 that went well. v3 cannot check the fences of a cluster, which are keys of v2; this way a
//! host that was cut off or paused learns what it has lost before it writes here again.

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
use super::{Announcer, INITIAL_BACKOFF, SHORT_ID};
use crate::layout::RegistryLayout;
use leased::LeasedKeys;

/// What is to be in v3.
#[derive(Debug, Clone, Default)]
struct DesiredV3State {
    /// The id of the lease; none while the engine has never registered anything.
    lease: Option<i64>,
    containers: Registrations,
}

/// The announcer's end of the task, which ends with it.
#[derive(Debug)]
pub(super) struct V3Writer {
    updates: watch::Sender<DesiredV3State>,
    /// Empty if no layout has keys in v3.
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

    /// Has the task write the keys of these containers, and renew them when it is time.
    pub(super) fn update(&self, announcer: &Announcer, mut containers: Registrations) {
        if self.task.is_empty() {
            return;
        }
        if announcer.fencing.is_some() {
            // The store may have refused a container whose fence this host has not heard of yet.
            let ours = announcer.known.ours.values();
            let registered: BTreeSet<&str> = ours.map(|key| key.container.as_str()).collect();
            let is_registered = |one: &&Arc<Registration>| {
                let id = one.container_id.get(..SHORT_ID);
                id.is_some_and(|id| registered.contains(id))
            };
            containers = Arc::new(containers.iter().filter(is_registered).cloned().collect());
        }
        let lease = announcer.registered.lease.v3_id();
        self.updates.send_replace(DesiredV3State { lease, containers });
    }

    /// Waits until the last list is carried out, and its keys have their whole time once more.
    pub(super) async fn shutdown(mut self) {
        drop(self.updates);
        self.task.join_next().await;
    }
}

#[derive(Debug)]
struct V3Reconciler {
    keys: LeasedKeys,
    /// The longest time between two lists while the store is there.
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
            // Half a period, so that a list that comes a little early does not put the renewal off.
            while let Err(error) = self.reconcile(&desired, self.period / 2).await
                && error.may_pass()
            {
                sleep(backoff).await;
                backoff *= 2;
                if received_at.elapsed() + backoff > self.period
                    || !matches!(updates.has_changed(), Ok(false))
                {
                    break;
                }
            }
        }
        let last = updates.borrow().clone();
        // What stays goes with the lease.
        drop(self.reconcile(&last, Duration::ZERO).await);
    }

    /// Brings the keys up to date, and renews them if that was last done at least `renew_after` ago. Logs what goes wrong.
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
                "the store does not take the keys for CoreDNS and traefik 2 and 3 in v3, trying again; v2 is not affected"
            ),
            (Ok(()), true) => tracing::info!("the keys in v3 are up to date"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        result
    }
}
