//! The loop that gives the engine and discovery the desired network.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use berth_futures::spawn_blocking;
use berth_scheduler::network::{AddressTables, keep_used_overlays};
use berth_services::network::set_reach;
use berth_wire::network::{HostNetwork, Mode, Reach};
use tokio::time::sleep;

use super::peer_endpoints::Withdrawals;
use super::{Applied, NetworkAgent, RETRY_INTERVAL, wait_for_change};
use crate::error::ClusterError;
use crate::state::view::View;

/// What one pass leaves for the next.
#[derive(Default)]
struct LastPass {
    tables: AddressTables,
    reach: Option<Arc<Reach>>,
    error: Option<ClusterError>,
}

impl LastPass {
    fn set_reach(&mut self, reach: Option<Reach>) {
        if reach.as_ref() != self.reach.as_deref() {
            self.reach = reach.map(Arc::new);
            set_reach(self.reach.clone());
        }
    }
}

/// Adds what a host knows without the store.
fn add_observations(network: &mut HostNetwork, silent: BTreeSet<u8>, own: BTreeSet<Ipv4Addr>, mut all: Withdrawals) {
    all.insert(network.number, own);
    network.liveness.silent = silent;
    network.liveness.withdrawn.clear();
    for (host, mut withdrawn) in all {
        // A task of another host may have such an overlay address by now.
        withdrawn.retain(|address| network.task_hosts.get(address) == Some(&host));
        network.liveness.withdrawn.extend(withdrawn);
    }
}

impl NetworkAgent {
    pub(super) async fn apply_changes(&self) {
        let (mut views, mut claims) = (self.store.view.clone(), self.local.claims.subscribe());
        let (mut health, mut requests) = (self.health.subscribe(), self.requests.subscribe());
        let (mut last, mut endpoints) = (LastPass::default(), self.endpoints.clone());
        let mut withdrawals = self.withdrawals.subscribe();
        loop {
            let request = *requests.borrow_and_update();
            let view = Arc::clone(&views.borrow_and_update());
            let seen = Arc::clone(&view);
            claims.mark_unchanged();
            health.mark_unchanged();
            endpoints.mark_unchanged();
            withdrawals.mark_unchanged();
            let error = self.apply_view(view, &mut last).await.err();
            if let Some(reason) = error.as_ref().filter(|_| error != last.error) {
                tracing::warn!(%reason, "cannot apply the cluster network; will retry");
            }
            last.error = error;
            let network = self.local.current();
            self.applied.send_replace(Applied { request, network });
            let has_failed = last.error.is_some();
            let relevant = wait_for_change(&mut views, seen, |_, view| !last.tables.skip(view));
            tokio::select! {
                changed = relevant => if changed.is_err() { return },
                _ = claims.changed() => {}
                _ = health.changed() => {}
                Ok(()) = endpoints.changed() => {}
                _ = withdrawals.changed() => {}
                _ = requests.changed() => {}
                () = sleep(RETRY_INTERVAL), if has_failed => {}
            }
        }
    }

    async fn apply_view(&self, view: Arc<View>, last: &mut LastPass) -> Result<(), ClusterError> {
        let is_removed = *self.removed_at.borrow() == Some(view.reloads)
            || view.is_synced && !view.hosts.contains_key(&self.identity.id);
        if !is_removed && view.network.mode() != Mode::Off {
            return self.apply_desired(view, last).await;
        }
        if self.local.current().is_none() && last.error.is_none() {
            last.set_reach(None);
            return Ok(());
        }
        // A removed host can no longer read the store.
        if !is_removed {
            if !view.is_synced {
                return self.apply_saved(&view, last).await;
            }
            let confirmed = self.store.prompt_quorum_view().await;
            if confirmed
                .map_err(|error| ClusterError::unavailable(error.chain()))?
                .network
                .mode()
                != Mode::Off
            {
                return Ok(());
            }
        }
        (last.tables, last.reach) = Default::default();
        self.local.switch_off().await
    }

    /// This host's withdrawn endpoints. Until its tasks are observed, those from before the restart.
    fn withdrawn_endpoints(&self) -> BTreeSet<Ipv4Addr> {
        let observed = self.endpoints.borrow().withdrawn.clone();
        observed
            .or_else(|| Some(self.local.current()?.liveness.withdrawn.clone()))
            .unwrap_or_default()
    }

    /// Before the first view, the saved network follows this host's own probes and containers, and peers' reports.
    async fn apply_saved(&self, view: &View, last: &LastPass) -> Result<(), ClusterError> {
        let Some(current) = self.local.current() else {
            return Ok(());
        };
        let (mut network, health) = (HostNetwork::clone(&current), self.peer_health(view));
        network.liveness.down = health.down;
        let of_peers = self.withdrawals.borrow().clone();
        add_observations(&mut network, health.silent, self.withdrawn_endpoints(), of_peers);
        if network.liveness == current.liveness && last.error.is_none() {
            return Ok(());
        }
        self.local.apply(Some(Arc::new(network))).await
    }

    async fn apply_desired(&self, view: Arc<View>, last: &mut LastPass) -> Result<(), ClusterError> {
        let (own, health) = (self.identity.local_config(), self.peer_health(&view));
        let (attachments, current) = (
            Arc::clone(&self.local.claims.borrow().attachments),
            self.local.current(),
        );
        let outside = view.network.active_range().map(Reach::outside);
        let (withdrawn, of_peers) = (self.withdrawn_endpoints(), self.withdrawals.borrow().clone());
        let compute = move |tables: &mut AddressTables| {
            let mut network = tables.desired(&view, &own.id, &attachments, &health.down, health.device_mtu)?;
            let mut reach = tables.reach(&health.reachable, &health.down)?;
            add_observations(&mut network, health.silent, withdrawn.clone(), of_peers);
            reach.withdrawn = &network.liveness.withdrawn - &withdrawn;
            // A NAT may forward the advertised port to another one.
            network.endpoint.set_port(own.listen.port());
            if let Some(current) = &current {
                keep_used_overlays(&mut network, current, &attachments);
            }
            let is_changed = current.as_deref() != Some(&network);
            Some((network, is_changed, reach))
        };
        // A change that concerns thousands of addresses takes long enough to delay the store's requests.
        let mut tables = std::mem::take(&mut last.tables);
        let (computed, tables) = spawn_blocking(move || (compute(&mut tables), tables))
            .await
            .map_err(|error| ClusterError::internal("computing the network", &error))?;
        last.tables = tables;
        let Some((network, is_changed, reach)) = computed else {
            if self.local.current().is_none() {
                last.set_reach(outside);
            }
            return Ok(());
        };
        let mut result = Ok(());
        // The first pass replaces even an equal network: one from disk shares no nodes, so it is slow to compare.
        if is_changed || last.reach.is_none() || last.error.is_some() {
            result = self.local.apply(Some(Arc::new(network))).await;
        }
        last.set_reach(Some(reach).filter(|_| self.local.current().is_some()).or(outside));
        result
    }
}
