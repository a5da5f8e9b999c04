//! The loop that gives the engine and discovery the desired network.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use berth_cluster_model::Scope;
use berth_cluster_model::network::{AddressTables, keep_used_overlays};
use berth_futures::spawn_blocking;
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
    /// Applies the cluster network to this host whenever one of the inputs changes or a flush asks for it, and repeats
    /// a pass that has failed.
    pub(super) async fn apply_changes(&self) {
        let mut views = self.store.view.clone();
        let mut claims = self.local.claims.subscribe();
        let mut health = self.health.subscribe();
        let mut requests = self.requests.subscribe();
        let mut endpoints = self.endpoints.clone();
        let mut withdrawals = self.withdrawals.subscribe();
        let mut last = LastPass::default();

        loop {
            // `request` is the number of the latest flush. Read it before the inputs, so that the flush waits for a
            // pass that has seen its changes.
            let request = *requests.borrow_and_update();
            let view = Arc::clone(&views.borrow_and_update());
            let seen = Arc::clone(&view);
            claims.mark_unchanged();
            health.mark_unchanged();
            endpoints.mark_unchanged();
            withdrawals.mark_unchanged();

            let error = self.apply_view(view, &mut last).await.err();
            if error != last.error
                && let Some(reason) = &error
            {
                tracing::warn!(%reason, "cannot apply the cluster network; will retry");
            }
            last.error = error;
            let network = self.local.current();
            self.applied.send_replace(Applied { request, network });

            let has_failed = last.error.is_some();
            let relevant = wait_for_change(&mut views, seen, |old, view| {
                old.unreadable != view.unreadable || !last.tables.skip(view)
            });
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

    /// Gives the engine the network that a view asks for. Switches it off only on a removed host, or once a quorum read
    /// confirms that it is off.
    async fn apply_view(&self, view: Arc<View>, last: &mut LastPass) -> Result<(), ClusterError> {
        let is_reported_removed = *self.removed_at.borrow() == Some(view.reloads);
        let is_unlisted = view.is_synced && !view.hosts.contains_key(&self.identity.id);
        let is_removed = is_reported_removed || is_unlisted;
        if !is_removed && view.is_held(Scope::NetworkTables) {
            return self.apply_saved(&view, last).await;
        }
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
            let confirmed = confirmed.map_err(|error| ClusterError::unavailable(error.chain()))?;
            if confirmed.network.mode() != Mode::Off {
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

    /// Without a whole view, the saved network follows this host's own probes and containers, and peers' reports.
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

    /// Computes this host's network from a view in which the cluster network is on. Gives it to the engine if it has
    /// changed, and gives service discovery the addresses that this host reaches (the `Reach`).
    async fn apply_desired(&self, view: Arc<View>, last: &mut LastPass) -> Result<(), ClusterError> {
        let config = self.identity.local_config();
        let health = self.peer_health(&view);
        let attachments = Arc::clone(&self.local.claims.borrow().attachments);
        let current = self.local.current();
        // What discovery gets while this host is not in the network.
        let outside = view.network.active_range().map(Reach::outside);
        // The addresses of tasks that do not run or are unhealthy: this host's, and those that peers have reported.
        let own_withdrawn = self.withdrawn_endpoints();
        let peers_withdrawn = self.withdrawals.borrow().clone();

        let compute = move |tables: &mut AddressTables| {
            let mut network = tables.desired(&view, &config.id, &attachments, &health.down, health.device_mtu)?;
            let mut reach = tables.reach(&health.reachable, &health.down)?;
            add_observations(&mut network, health.silent, own_withdrawn.clone(), peers_withdrawn);
            reach.withdrawn = &network.liveness.withdrawn - &own_withdrawn;

            // Listen on the local port, which differs from the advertised one if a NAT forwards that.
            network.endpoint.set_port(config.listen.port());
            if let Some(current) = &current {
                keep_used_overlays(&mut network, current, &attachments);
            }
            let is_changed = current.as_deref() != Some(&network);
            Some((network, is_changed, reach))
        };

        // Compute on another thread: a change of thousands of addresses would delay the store's requests.
        let mut tables = std::mem::take(&mut last.tables);
        let (computed, tables) = spawn_blocking(move || (compute(&mut tables), tables))
            .await
            .map_err(|error| ClusterError::internal("computing the network", &error))?;
        last.tables = tables;

        // `None` means that the view does not have this host in the network. The engine keeps what it has.
        let Some((network, is_changed, reach)) = computed else {
            if self.local.current().is_none() {
                last.set_reach(outside);
            }
            return Ok(());
        };

        let mut result = Ok(());
        // The first pass replaces even an equal network. The one loaded from disk shares no memory with the computed
        // tables, so every later comparison with it would be slow.
        let is_first_pass = last.reach.is_none();
        if is_changed || is_first_pass || last.error.is_some() {
            result = self.local.apply(Some(Arc::new(network))).await;
        }

        let is_in_network = self.local.current().is_some();
        last.set_reach(if is_in_network { Some(reach) } else { outside });
        result
    }
}
