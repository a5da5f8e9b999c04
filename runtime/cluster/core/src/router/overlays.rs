//! Creates the networks of Compose projects as overlays, so that a project can spread over the hosts.

use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::network::check_overlays_allowed;
use berth_wire::docker::{ErrorBody, NetworkCreate, NetworkResource};
use berth_wire::message;
use http::{Method, StatusCode};
use serde_json::json;

use super::networks::{network_check_advice, network_id_in};
use super::request_head::RequestHead;
use super::{LOCAL_TIMEOUT, Route, Router};
use crate::agent::documents::{COMPOSE_PROJECT_LABEL, OVERLAY_DRIVER, is_overlay};
use crate::error::ClusterError;
use crate::transport::http::url_encode;

/// How long a host that has just joined may take to enter the network. After that it counts as staying out.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether Compose asks for a network and leaves its kind open.
fn may_be_overlay(request: &NetworkCreate) -> bool {
    request.labels.contains_key(COMPOSE_PROJECT_LABEL)
        && request.driver.is_empty()
        // Compose creates a replacement while the old container still has its `ipv4_address`, which an overlay rejects.
        && request.ipam.as_ref().is_none_or(|ipam| ipam.config.is_empty())
        && request.enable_ipv6 != Some(true)
        && !request
            .options
            .keys()
            .any(|name| name.starts_with("com.docker.network.bridge."))
}

/// Whether the network works on all live hosts; `None` while one of them has not entered it.
fn works_on_all_hosts(state: &State) -> Option<bool> {
    let mut live = state.hosts.keys().filter(|host| !state.is_host_lost(host));
    live.try_fold(true, |works, host| {
        let tunnel = state.network.tunnels.get(&state.network.number_of(host)?)?;
        Some(works && tunnel.problem.is_none())
    })
}

/// Whether a network that no host has yet would span the hosts.
pub(super) fn would_be_overlay(state: &State, request: &NetworkCreate) -> bool {
    if request.driver == OVERLAY_DRIVER {
        return true;
    }
    may_be_overlay(request) && check_overlays_allowed(state).is_ok() && works_on_all_hosts(state) != Some(false)
}

impl Router {
    pub(super) fn allows_overlays(&self) -> bool {
        check_overlays_allowed(&self.store.snapshot()).is_ok()
    }

    /// Handles `network create`. A Compose network whose file asks for no particular driver becomes an overlay, which
    /// spans all hosts, if they can all use one. Any other request goes to the local engine unchanged.
    pub(super) async fn create_network(
        self: &Arc<Self>,
        head: &RequestHead,
        body: &[u8],
    ) -> Result<Route, ClusterError> {
        let unchanged = Ok(self.forward_locally(head));
        let Some(mut request) = serde_json::from_slice(body).ok().filter(may_be_overlay) else {
            return unchanged;
        };

        // Create no overlay if a host has a bridge of this name already. A network on a host that does not respond
        // counts as a bridge.
        let target = format!("/networks/{}", url_encode(&request.name));
        let holders = self
            .locate_object::<NetworkResource>(&target, |inventory| network_id_in(inventory, &request.name).is_some())
            .await?;
        let has_only_overlays = holders
            .iter()
            .all(|holder| holder.object.as_deref().is_some_and(is_overlay));
        if !has_only_overlays {
            return unchanged;
        }

        // The cluster network must work on every host, since the project's containers may be constrained to any.
        // A host that has just joined gets `ENTRY_TIMEOUT` to enter that network. `None` means that it has not.
        let works_everywhere = self
            .store
            .wait_for_cached_state(ENTRY_TIMEOUT, |view| works_on_all_hosts(view));
        if works_everywhere.await != Some(true) {
            let reason = message!("a host cannot use the cluster network. {}", network_check_advice());
            tracing::warn!(
                network = request.name,
                reason = reason.text(),
                "a Compose network stays on one host"
            );
            return unchanged;
        }

        OVERLAY_DRIVER.clone_into(&mut request.driver);
        let response = self
            .engines
            .send(
                &self.identity.id,
                Method::POST,
                &head.target,
                Some(&json!(request)),
                LOCAL_TIMEOUT,
            )
            .await?;

        // If the engine rejects the subnet or options for an overlay, fall back to a bridge: the Compose file did not
        // ask for an overlay, so it must still work.
        if matches!(
            response.status,
            StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::NOT_IMPLEMENTED
        ) {
            let reason = response.json::<ErrorBody>().ok().map(|body| body.message);
            tracing::warn!(network = request.name, reason, "a Compose network stays on one host");
            return unchanged;
        }
        Ok(Route::pass_through(&response))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_compose_networks_without_bridge_settings_become_overlays() {
        for (field, value, wanted) in [
            ("Internal", json!(true), true),
            ("Labels", json!({}), false),
            ("Driver", json!("bridge"), false),
            ("EnableIPv6", json!(true), false),
            ("IPAM", json!({ "Config": [{ "Subnet": "172.30.0.0/24" }] }), false),
            ("Options", json!({ "com.docker.network.bridge.name": "br0" }), false),
        ] {
            let mut body = json!({ "Name": "shop_default", "Labels": { COMPOSE_PROJECT_LABEL: "shop" } });
            body[field] = value;
            assert_eq!(
                may_be_overlay(&serde_json::from_value(body).expect("a request")),
                wanted,
                "{field}"
            );
        }
    }
}
