//! A container joins networks of its own host. A network that nothing uses yet follows the container there.

use std::sync::Arc;

use serde_json::Value;

use super::head::Head;
use super::{Door, LONGEST_ANSWER, Plan};
use crate::copies::documents::{is_made_network, network_body};
use crate::copies::steps::{ensure_network, remove_if_unused};
use crate::exchange::encode;
use crate::refusal::Refusal;

impl Door {
    /// `network connect` and `disconnect`.
    pub(super) async fn of_network_change(
        self: &Arc<Self>,
        head: &Head,
        network: &str,
        body: &[u8],
    ) -> Result<Plan, Refusal> {
        let request: Value = serde_json::from_slice(body).unwrap_or_default();
        let Some(reference) = request["Container"].as_str() else {
            return Ok(Plan::Of(self.host.id.clone(), head.target.clone()));
        };
        let (host, id) = self.find_container(reference).await?;
        if host == self.host.id {
            return Ok(Plan::Of(host, head.target.clone()));
        }
        let has = async |target: String| {
            Ok::<_, Refusal>(
                self.host
                    .ask(&host, &target, LONGEST_ANSWER)
                    .await?
                    .status
                    .is_success(),
            )
        };
        if id != reference && !has(format!("/containers/{}/json", encode(reference))).await? {
            // The other engine does not know the container by a name that only the cluster has.
            return Err(Refusal::wrong(format!("name the container by its id here: {id}")));
        }
        let path = format!("/networks/{}", encode(network));
        if is_made_network(network)
            && !has(path.clone()).await?
            && let Some(here) = self.host.look_up::<Value>(&path).await?
        {
            let network_id = here["Id"].as_str().unwrap_or_default();
            if !self.is_unused(&self.host.id, "network", network_id).await? {
                return Err(Refusal::wrong(format!(
                    "network {network} has containers on {}, and {reference} is on {}: a bridge network is on one host",
                    self.host.name(),
                    self.host.view.borrow().host_name(&host)
                )));
            }
            ensure_network(&self.host, &host, network_id, &network_body(&here)).await?;
            remove_if_unused(&self.host, network_id).await;
        }
        Ok(Plan::Of(host, head.target.clone()))
    }
}
