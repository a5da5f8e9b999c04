//! Connects the engine to the cluster network, and starts and ends that network with the host's membership.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_wire::data::Standing;
use berth_wire::docker::NetworkCreate;
use berth_wire::ids::{ContainerId, TaskId};
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::network::{
    ClaimRequest, ClusterNetwork, EngineNetwork, LocalAttachment, NEW_CLUSTER_MODE, NetworkFuture, NetworkSetting,
    SharedMap,
};
use tokio::time::timeout;

use super::init_join::not_joined_error;
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::membership::join::MEMBERSHIP_PATH;
use crate::network::NetworkAgent;
use crate::state::QUORUM_TIMEOUT;
use crate::transport::http::post_json;
use crate::transport::tls::{PeerService, PeerTransport};

/// A host that has not renewed its lease for this long asks whether it was removed.
const RENEWAL_TIMEOUT: Duration = LEASE_HEARTBEAT_INTERVAL.saturating_add(Duration::from_secs(1));

/// How long after a start containers wait for their first lookup. Without a quorum, they then get what is known.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Waits until this host has read the cluster's state, and knows which addresses its containers reach.
    pub fn wait_for_routes(&self) -> impl Future<Output = ()> + use<> {
        let joined = self.joined();
        async move {
            let Some(joined) = joined else { return };
            let known = async {
                joined.store.wait_for_initial_sync().await;
                joined.network.wait_until_connected().await;
            };
            drop(timeout(FIRST_LOOKUP_TIMEOUT, known).await);
        }
    }

    /// Lets the network's loops start. The engine must have reported all its attachments.
    pub fn set_engine_network(&self, engine: Arc<dyn EngineNetwork>) {
        self.local_network.engine.send_replace(Some(engine));
    }

    fn network_agent(&self) -> Result<Arc<NetworkAgent>, ClusterError> {
        let joined = self.joined().ok_or_else(not_joined_error)?;
        joined.identity.require_not_cloned()?;
        Ok(Arc::clone(&joined.network))
    }

    /// Gives a new cluster its network. The cluster also works without one, so only a `chosen` setting can fail.
    pub(super) async fn create_network(&self, chosen: Option<&NetworkSetting>) -> Result<(), ClusterError> {
        let setting = chosen.unwrap_or(&NetworkSetting {
            mode: NEW_CLUSTER_MODE,
            range: None,
        });
        if *setting == NetworkSetting::default() {
            return Ok(());
        }
        let created = async {
            let agent = self.network_agent()?;
            let routes = agent.local_report(false).await?.into_used_subnets().collect();
            agent.change_setting(setting, &routes).await?;
            agent.wait_until_connected().await;
            Ok(())
        };
        match created.await {
            Err(error) if chosen.is_none() => {
                let advice = message!(
                    "the cluster network stays off. Switch it on: {}",
                    Remedy::new("berth cluster set --network encrypted")
                );
                tracing::warn!(reason = %error, "{}", advice.text());
                Ok(())
            }
            result => result,
        }
    }

    /// Stops the loops, which would restore the network, and removes it from this host.
    pub(super) async fn leave_network(&self) {
        self.stop_agents().await;
        self.proxy.remove(&self.dir).await;
        if let Err(error) = self.local_network.switch_off().await {
            tracing::error!(%error, "cannot remove the cluster network from this host: restart berth");
        }
    }
}

/// Removes the tunnel and tasks of a host that `berth hosts rm` has removed. Its peers have dropped it already, but it
/// may have lost access to the store before it saw the change.
pub(super) async fn watch_removal(joined: Arc<JoinedHost>) {
    let transport = joined.transport.background();
    let mut renewals = joined.heartbeat.renewed.subscribe();
    loop {
        if joined.identity.standing() == Standing::Removed {
            let has_tasks = |_: &_| (!joined.agent.tasks.is_empty()).then_some(());
            tokio::select! {
                () = joined.network.wait_until_active() => {}
                _ = joined.store.wait_for_cached_state(Duration::MAX, has_tasks) => {}
            }
        }
        if timeout(RENEWAL_TIMEOUT, renewals.changed()).await.is_err() && is_removed(&joined, &transport).await {
            tracing::warn!("this host was removed from its cluster, and leaves the cluster network");
            joined.identity.mark_as_removed();
            joined.https.on_removed();
            // First, so that no overlay stays behind for them.
            if let Err(error) = crate::agent::tasks::remove_all(&joined.agent).await {
                tracing::warn!(%error, "cannot remove a task");
            }
            joined.network.on_removed().await;
        }
    }
}

/// Whether a member confirms, by a quorum read, that this host is not in the cluster.
pub(super) async fn is_removed(joined: &JoinedHost, transport: &PeerTransport) -> bool {
    for member in joined.identity.local_config().peers {
        if let Ok(stream) = transport.dial(&member, PeerService::Joining).await
            && let Ok(is_host) = post_json::<bool>(stream, MEMBERSHIP_PATH, &(), QUORUM_TIMEOUT).await
        {
            return !is_host;
        }
    }
    false
}

impl ClusterNetwork for Cluster {
    /// False on a cloned host, whose key would divert its original's traffic.
    fn is_joined(&self) -> bool {
        self.network_agent().is_ok()
    }

    fn create_overlay(&self, request: NetworkCreate) -> NetworkFuture<'_, String> {
        Box::pin(async move { Ok(self.network_agent()?.create_overlay(&request).await?) })
    }

    fn remove_overlay(&self, id: String) -> NetworkFuture<'_, ()> {
        Box::pin(async move { Ok(self.network_agent()?.remove_overlay(&id).await?) })
    }

    fn refresh(&self) -> NetworkFuture<'_, ()> {
        Box::pin(async move {
            self.network_agent()?.refresh().await;
            Ok(())
        })
    }

    fn claim(&self, request: ClaimRequest) -> NetworkFuture<'_, Ipv4Addr> {
        Box::pin(async move { Ok(self.network_agent()?.claim(&request).await?) })
    }

    fn held_addresses(&self) -> SharedMap<Ipv4Addr, TaskId> {
        self.joined()
            .map(|joined| joined.network.held_addresses())
            .unwrap_or_default()
    }

    fn set_attachments(&self, container: &str, attachments: Vec<LocalAttachment>) {
        self.local_network
            .set_attachments(&ContainerId::new(container), attachments);
    }

    fn settle(&self, container: String) -> NetworkFuture<'_, ()> {
        Box::pin(async move { Ok(self.network_agent()?.settle(&ContainerId::new(&container)).await?) })
    }
}
