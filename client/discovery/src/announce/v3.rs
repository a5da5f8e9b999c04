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

use super::layouts::v3_keys;
use super::made::{ContainerKeys, Made};
use super::{Announcer, FIRST_PAUSE, SHORT_ID};
use crate::layout::RegistryLayout;
use leased::LeasedKeys;

/// What is to be in v3.
#[derive(Debug, Clone, Default)]
struct Order {
    /// The id of the lease; none while the engine has never registered anything.
    lease: Option<i64>,
    containers: Registrations,
}

/// The announcer's end of the task, which ends with it.
#[derive(Debug)]
pub(super) struct V3Writer {
    orders: watch::Sender<Order>,
    /// Empty if no layout has keys in v3.
    task: JoinSet<()>,
}

impl V3Writer {
    pub(super) fn start(announcer: &Announcer) -> Self {
        let (orders, ordered) = watch::channel(Order::default());
        let mut task = JoinSet::new();
        let has_keys = |layout: &_| matches!(layout, RegistryLayout::Skydns | RegistryLayout::Traefik);
        if announcer.layouts.iter().any(has_keys) {
            let rounds = Rounds {
                keys: LeasedKeys::new(announcer.store.clone(), announcer.ttl),
                period: announcer.period(),
                layouts: announcer.layouts.clone(),
                advertised: announcer.advertised.clone(),
                made: Made::default(),
                is_failing: false,
            };
            task.spawn(rounds.run(ordered));
        }
        Self { orders, task }
    }

    /// Has the task write the keys of these containers, and renew them when it is time.
    pub(super) fn follow(&self, announcer: &Announcer, mut containers: Registrations) {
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
        self.orders.send_replace(Order { lease, containers });
    }

    /// Waits until the last list is carried out, and its keys have their whole time once more.
    pub(super) async fn end(mut self) {
        drop(self.orders);
        self.task.join_next().await;
    }
}

#[derive(Debug)]
struct Rounds {
    keys: LeasedKeys,
    /// The longest time between two lists while the store is there.
    period: Duration,
    layouts: Vec<RegistryLayout>,
    advertised: Option<String>,
    made: Made,
    is_failing: bool,
}

impl Rounds {
    async fn run(mut self, mut orders: watch::Receiver<Order>) {
        while orders.changed().await.is_ok() {
            let order = orders.borrow_and_update().clone();
            let given = Instant::now();
            let mut pause = FIRST_PAUSE;
            // Half a period, so that a list that comes a little early does not put the renewal off.
            while let Err(error) = self.round(&order, self.period / 2).await
                && error.may_pass()
            {
                sleep(pause).await;
                pause *= 2;
                if given.elapsed() + pause > self.period || !matches!(orders.has_changed(), Ok(false)) {
                    break;
                }
            }
        }
        let last = orders.borrow().clone();
        // What stays goes with the lease.
        drop(self.round(&last, Duration::ZERO).await);
    }

    /// Brings the keys up to date, and renews them if that was last done at least `renew_after` ago. Logs what goes wrong.
    async fn round(&mut self, order: &Order, renew_after: Duration) -> Result<(), V3Error> {
        let Some(lease) = order.lease else {
            return Ok(());
        };
        let make = |container: &Registration| {
            let container = std::slice::from_ref(container);
            let own = v3_keys(container, &self.layouts, self.advertised.as_deref());
            let instances = Vec::new();
            ContainerKeys { instances, own }
        };
        self.made.update(&order.containers, true, make);
        let own = self.made.all().iter().flat_map(|keys| &keys.own);
        let wanted = own.map(|own| (own.key.as_str(), own.value.as_str())).collect();
        let kept = self.keys.keep(lease, &wanted, renew_after).await;
        match (&kept, std::mem::replace(&mut self.is_failing, kept.is_err())) {
            (Err(error), false) => tracing::warn!(
                error = error.chain(),
                "the store does not take the keys for CoreDNS and traefik 2 and 3 in v3, trying again; v2 is not affected"
            ),
            (Ok(()), true) => tracing::info!("the keys in v3 are up to date"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        kept
    }
}
