//! Compares this host's clock with those of a few others. [`berth_cluster_model::problems::clocks`] judges them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::problems::OwnHost;
use berth_cluster_model::problems::clocks::{ClockReading, cause_of_cut_off, find_wrong};
use berth_futures::boxed;
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_services::follow::time_until_aligned_tick;
use berth_wire::message::Message;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::JoinedHost;
use crate::membership::clock;
use crate::state::view::{View, host_port};
use crate::transport::tls::PeerTransport;

/// How often the clocks are compared while all is well. That finds a drift, since a step is noticed at once.
const DRIFT_INTERVAL: Duration = Duration::from_secs(600);
/// How often they are compared while a clock is wrong, or may be why a host is absent.
const DOUBT_INTERVAL: Duration = Duration::from_secs(10);
/// So many ready hosts are asked. With this host, they outvote two wrong clocks.
const MAX_READY_HOSTS: usize = 4;
/// A member also asks so many absent hosts. Any further one lists its wrong clock only itself.
const MAX_ABSENT_HOSTS: usize = 16;

/// The hosts to ask, as `HOST:PORT`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Sample {
    ready: BTreeSet<String>,
    absent: BTreeSet<String>,
}

impl JoinedHost {
    /// Compares the clocks now, and names one that may be why this host has no quorum.
    pub(super) async fn clock_advice(&self, transport: &Arc<PeerTransport>) -> Option<Message> {
        if self.is_state_current() {
            return None;
        }

        let view = self.last_known_view_for(transport).await.unwrap_or_default();
        self.compare_clocks(transport, &self.clock_sample(&view)).await;
        let own = OwnHost {
            id: Some(self.identity.id.clone()),
            name: self.identity.name(),
            ..OwnHost::default()
        };
        cause_of_cut_off(&view, &own, &self.wrong_clocks.borrow())
    }

    fn clock_sample(&self, view: &View) -> Sample {
        let mut others = Vec::from_iter(view.hosts.iter().filter(|(id, _)| **id != self.identity.id));
        others.sort_by_key(|(_, host)| !host.is_member);
        let endpoints = |is_ready: bool, limit: usize| -> BTreeSet<String> {
            let hosts = others.iter().filter(|(id, _)| view.is_host_ready(id) == is_ready);
            let endpoints = hosts.map(|(_, host)| host_port(&host.address, host.port));
            endpoints.take(limit).collect()
        };

        let mut sample = Sample {
            ready: endpoints(true, MAX_READY_HOSTS),
            ..Sample::default()
        };
        if view.hosts.get(&self.identity.id).is_some_and(|own| own.is_member) {
            sample.absent = endpoints(false, MAX_ABSENT_HOSTS);
        }
        // Without quorum the view may be empty, or wrong about who is ready.
        if !self.is_state_current() {
            sample.absent.extend(self.identity.local_config().peers);
        }
        sample
    }

    async fn compare_clocks(&self, transport: &Arc<PeerTransport>, sample: &Sample) {
        // This comes first, so that of two equally steady clocks, not each one takes itself for the steadier.
        let own = ClockReading {
            ahead: 0,
            steady_secs: clock::steady_since().elapsed().as_secs(),
        };

        let mut requests = JoinSet::new();
        for endpoint in sample.ready.union(&sample.absent) {
            requests.spawn(boxed(clock::read(Arc::clone(transport), endpoint.clone())));
        }
        let mut readings = BTreeMap::new();
        readings.extend(requests.join_all().await.into_iter().flatten());
        readings.insert(self.identity.id.clone(), own);

        self.wrong_clocks.send_if_modified(|known| {
            let wrong = find_wrong(&readings, known);
            std::mem::replace(known, wrong) != *known
        });
    }
}

/// Keeps the wrong clocks current, until the host leaves the cluster.
pub(super) async fn watch(joined: Arc<JoinedHost>) {
    let mut last_inputs = None;
    let mut compared = Instant::now();
    loop {
        let sample = joined.clock_sample(&joined.store.snapshot());
        let is_in_doubt = !sample.absent.is_empty() || !joined.wrong_clocks.borrow().is_empty();
        let interval = if is_in_doubt { DOUBT_INTERVAL } else { DRIFT_INTERVAL };

        // Other hosts to ask, or a step of this host's clock, are a reason to compare at once.
        let inputs = (sample, clock::steady_since());
        if last_inputs.as_ref() != Some(&inputs) || compared.elapsed() >= interval {
            joined.compare_clocks(&joined.transport.background(), &inputs.0).await;
            compared = Instant::now();
        }
        last_inputs = Some(inputs);

        // This shares the wakeups of the lease's renewals.
        sleep(time_until_aligned_tick(LEASE_HEARTBEAT_INTERVAL)).await;
    }
}
