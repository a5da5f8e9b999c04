//! Network routing. A bridge network is on one host, so an unused one is moved to the container that joins it.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_cluster_model::endpoint_has_static_ip;
use berth_wire::cluster::{Availability, Inventory};
use berth_wire::docker::NetworkResource;
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::verbatim::Verbatim;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::request_head::RequestHead;
use super::{RESPONSE_TIMEOUT, Route, Router};
use crate::agent::documents::{COMPOSE_PROJECT_LABEL, is_overlay, is_user_network, network_create_body};
use crate::agent::steps::{ensure_network, remove_network_if_unused};
use crate::error::ClusterError;
use crate::state::view::View;
use crate::transport::http::url_encode;

/// The body of `network connect` and `network disconnect`. All fields but the container pass through.
#[derive(Serialize, Deserialize)]
struct MembershipChange {
    #[serde(rename = "Container")]
    container: String,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// The sentence that ends a message about a host outside the cluster network.
pub(super) fn network_check_advice() -> Message {
    message!("See why: {}", Remedy::new("berth network check"))
}

/// Looks up a network ID by name or ID in a host's inventory.
pub(super) fn network_id_in<'a>(inventory: &'a Inventory, name: &str) -> Option<&'a str> {
    let mut networks = inventory.networks.iter();
    networks
        .find(|(id, known)| *known == name || *id == name)
        .map(|(id, _)| id.as_str())
}

impl Router {
    /// Handles `docker network connect` and `docker network disconnect`, on the container's host.
    pub(super) async fn change_network_membership(
        self: &Arc<Self>,
        head: &RequestHead,
        network: &str,
        body: &[u8],
    ) -> Result<Route, ClusterError> {
        // Let the local engine produce the error for a body that names no container.
        let Ok(change) = serde_json::from_slice::<MembershipChange>(body) else {
            return Ok(self.forward_locally(head));
        };

        let reference = &change.container;
        self.require_unambiguous_id(reference).await?;
        let (host, id) = self.find_container(reference).await?;
        let network = &self.disambiguate_network(&host, network).await?;

        let is_connect = head.segments().last().is_some_and(|action| action == "connect");
        if is_connect {
            self.check_network_host(network, &host, reference).await?;
        }

        // A bridge network exists on one host only. If that is this one, it must follow the container.
        self.move_local_bridge(network, &host, &change).await?;

        // The engine cannot resolve cluster-level names such as `NAME.HOST`.
        let body = json!(MembershipChange {
            container: id.to_string(),
            rest: change.rest,
        });
        let target = head.with_segment(1, network);
        let action = if is_connect { "connected" } else { "disconnected" };
        self.send_container_change(reference, &host, &id, &target, &body, action)
            .await
    }

    /// Moves a bridge network from this host to `host`, which has the container of `change`, unless that host has
    /// the network already. Fails if containers here use it.
    async fn move_local_bridge(
        &self,
        network: &str,
        host: &HostId,
        change: &MembershipChange,
    ) -> Result<(), ClusterError> {
        if *host == self.identity.id || !is_user_network(network) {
            return Ok(());
        }
        let has_network_already = self.engines.for_host(host).network(network).await?.is_some();
        if has_network_already {
            return Ok(());
        }
        let local = self.engines.local().network(network).await?;
        let Some(bridge) = local.filter(|local| !is_overlay(local)) else {
            return Ok(());
        };

        if !self.engines.local().is_unused("network", &bridge.id).await? {
            return Err(ClusterError::bad_request(format!(
                "network {network} has containers on {}, and {} is on {}: a bridge network is on one host",
                self.identity.name(),
                change.container,
                self.store.view.borrow().host_name(host)
            )));
        }

        // A static address is valid only in the subnet that the network has now.
        let keeps_subnet = change.rest.get("EndpointConfig").is_some_and(endpoint_has_static_ip);
        let create_body = network_create_body(&bridge.json());
        ensure_network(&self.agent, host, &bridge.id, &create_body, keeps_subnet).await?;
        remove_network_if_unused(&self.agent, &bridge.id).await;
        Ok(())
    }

    /// Rejects a network that `docker network ls` lists but that is neither on this host nor on the container's host.
    async fn check_network_host(
        self: &Arc<Self>,
        network: &str,
        host: &HostId,
        reference: &str,
    ) -> Result<(), ClusterError> {
        if !is_user_network(network) || self.engines.for_host(host).network(network).await?.is_some() {
            return Ok(());
        }
        let view = self.store.snapshot();

        if view.network.find_overlay(network).is_some() {
            return Err(ClusterError::unavailable(message!(
                "{reference} is on {}, which is not in the cluster network. {}",
                view.host_name(host),
                network_check_advice()
            )));
        }

        let holder = self.find_network(network).await;
        if holder == self.identity.id {
            return Ok(());
        }
        Err(ClusterError::bad_request(format!(
            "network {network} is on {}, and {reference} is on {}: a bridge network is on one host",
            view.host_name(&holder),
            view.host_name(host)
        )))
    }

    /// Given an empty Compose network on `host`, finds the network of the same name on another host that has the
    /// project's containers. `compose up` creates such an empty duplicate while that host is unreachable.
    pub(super) async fn find_used_compose_network(
        self: &Arc<Self>,
        host: &HostId,
        network: &NetworkResource,
    ) -> Option<(HostId, Verbatim<NetworkResource>)> {
        let project = network.labels.get(COMPOSE_PROJECT_LABEL)?;
        let name = &network.name;

        // Check the hosts' status reports first. Usually no other host has the name, and no request is needed.
        let view = self.store.snapshot();
        let is_candidate = |other: &HostId| {
            let Some(status) = view.status.get(other) else {
                return false;
            };
            let is_active = view.is_host_ready(other) && view.availability(other) == Availability::Active;
            other != host && is_active && status.inventory.networks.values().any(|known| known == name)
        };
        if !view.hosts.keys().any(is_candidate) {
            return None;
        }

        let engine = self.engines.for_host(host);
        let is_known_unused = engine.is_unused("network", name).await == Ok(true);
        if !is_known_unused {
            return None;
        }
        // A host that has volumes of this Compose project runs its own project of that name, so its network
        // is not a duplicate.
        let label = format!("{COMPOSE_PROJECT_LABEL}={project}");
        let may_have_project_volumes = engine.has_volume_with_label(&label).await != Ok(false);
        if may_have_project_volumes {
            return None;
        }

        for other in view.hosts.keys().filter(|other| is_candidate(other)) {
            let engine = self.engines.for_host(other);
            if let Ok(Some(same_named)) = engine.network(name).await
                && same_named.labels.get(COMPOSE_PROJECT_LABEL) == Some(project)
                && engine.is_unused("network", name).await == Ok(false)
            {
                return Some((other.clone(), same_named));
            }
        }
        None
    }

    /// Handles `network rm`. A network that exists only on an unreachable host is reported as unavailable,
    /// not as missing.
    pub(super) async fn remove_network(
        self: &Arc<Self>,
        head: &RequestHead,
        name: &str,
    ) -> Result<Route, ClusterError> {
        let name = &self.disambiguate_network(&self.identity.id, name).await?;
        // Without a majority, this host cannot tell which other host has the network.
        let is_local = self.engines.local().network(name).await?.is_some();
        if !is_local {
            self.store.require_majority("network", name).await?;
        }

        let target = format!("/networks/{}", url_encode(name));
        let is_in_report = |inventory: &Inventory| network_id_in(inventory, name).is_some();
        let holders = self.locate_object::<NetworkResource>(&target, is_in_report).await?;
        let Some(chosen) = holders.first() else {
            // Let the local engine produce the not-found error.
            return Ok(Route::Forward(self.identity.id.clone(), head.with_segment(1, name)));
        };

        // Count distinct network IDs rather than hosts: a network that moved keeps its ID, and its old host
        // may still have a copy.
        let view = self.store.snapshot();
        let ids = holders.iter().filter_map(|holder| match &holder.object {
            Some(network) if !network.id.is_empty() => Some(network.id.as_str()),
            // The host has not supplied the ID, so take it from its last report.
            Some(_) | None => network_id_in(&view.status.get(&holder.host)?.inventory, name),
        });
        let ids: BTreeSet<&str> = ids.collect();
        if ids.len() > 1 {
            let hosts: Vec<&str> = holders.iter().map(|holder| view.host_name(&holder.host)).collect();
            return Err(ClusterError::conflict(format!(
                "each of {} has a network {name}: remove it by its id, or on the host that you mean",
                hosts.join(", ")
            )));
        }
        if chosen.is_unreachable() {
            return Err(ClusterError::unavailable(format!(
                "network {name} is on {}, which does not respond",
                view.host_name(&chosen.host)
            )));
        }

        // Remove the copies that moves have left on other hosts only if the network is unused. Otherwise its engine
        // is about to refuse the removal.
        if let Some(id) = ids.first()
            && self.engines.for_host(&chosen.host).is_unused("network", id).await == Ok(true)
        {
            self.remove_other_network_copies(&view, &chosen.host, id, name).await;
        }
        Ok(Route::Forward(chosen.host.clone(), head.target.clone()))
    }

    /// Removes the unused copies of network `id` from all hosts but `except`, as long as the store has a majority.
    async fn remove_other_network_copies(&self, view: &View, except: &HostId, id: &str, name: &str) {
        for (host, status) in view.status.iter() {
            if host == except || network_id_in(&status.inventory, id).is_none() {
                continue;
            }
            if self.store.require_majority("network", name).await.is_err() {
                return;
            }

            // Ignore errors: a copy of the network that is left behind stays listed, and the next
            // `network rm` finds it.
            let engine = self.engines.for_host(host);
            if tokio::time::timeout(RESPONSE_TIMEOUT, engine.is_unused("network", id)).await == Ok(Ok(true)) {
                let _ = engine.remove_network(id).await;
            }
        }
    }
}
