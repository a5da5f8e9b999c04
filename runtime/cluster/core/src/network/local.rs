//! The engine's side of the network, which outlives a membership: its handle and its containers' overlay addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::network::Attachments;
use berth_services::network::set_reach;
use berth_wire::ids::ContainerId;
use berth_wire::network::{ClaimRequest, EngineNetwork, HostNetwork, LocalAttachment};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::error::ClusterError;

/// How long a claim is kept for an engine that has not recorded it. After that it is released as an orphan.
const PENDING_TIMEOUT: Duration = Duration::from_secs(60);

/// The overlay addresses that this host's containers have or are about to get.
#[derive(Debug, Default)]
pub(super) struct LocalClaims {
    pub(super) attachments: Arc<Attachments>,
    /// By container and overlay: when the claim expires, and its address once that is known.
    pending: BTreeMap<(ContainerId, String), (Instant, Option<Ipv4Addr>)>,
}

impl LocalClaims {
    pub(super) fn set_pending(&mut self, request: &ClaimRequest, address: Option<Ipv4Addr>, now: Instant) {
        self.pending.retain(|_, (expiry, _)| *expiry > now);
        let key = (ContainerId::new(&request.container), request.network.clone());
        self.pending.insert(key, (now + PENDING_TIMEOUT, address));
    }

    pub(super) fn cancel_pending(&mut self, request: &ClaimRequest) {
        self.pending
            .remove(&(ContainerId::new(&request.container), request.network.clone()));
    }

    /// The containers whose claims must not be released yet.
    pub(super) fn pending_containers(&self, now: Instant) -> BTreeSet<ContainerId> {
        let pending = self.pending.iter().filter(|(_, (expiry, _))| *expiry > now);
        pending.map(|((container, _), _)| container.clone()).collect()
    }

    /// Returns whether anything has changed.
    fn set_attachments(&mut self, container: &ContainerId, list: Vec<LocalAttachment>) -> bool {
        let count = self.pending.len();
        self.pending.retain(|(owner, _), (_, address)| {
            owner != container || !list.is_empty() && list.iter().all(|one| Some(one.address) != *address)
        });
        if self.attachments_of(container) == list {
            return self.pending.len() < count;
        }
        let attachments = Arc::make_mut(&mut self.attachments);
        if list.is_empty() {
            attachments.remove(container);
        } else {
            attachments.insert(container.clone(), list);
        }
        true
    }

    pub(super) fn attachments_of(&self, container: &ContainerId) -> &[LocalAttachment] {
        self.attachments.get(container).map_or(&[], Vec::as_slice)
    }
}

#[derive(Debug, Default)]
pub(crate) struct LocalNetwork {
    /// `None` until the engine has started.
    pub(crate) engine: watch::Sender<Option<Arc<dyn EngineNetwork>>>,
    pub(super) claims: watch::Sender<LocalClaims>,
    apply_lock: Arc<Mutex<()>>,
}

impl LocalNetwork {
    pub(super) async fn wait_for_engine(&self, limit: Duration) -> Result<Arc<dyn EngineNetwork>, ClusterError> {
        drop(timeout(limit, self.engine.subscribe().wait_for(Option::is_some)).await);
        let engine = self.engine.borrow().clone();
        engine.ok_or_else(|| ClusterError::unavailable("the engine has not started"))
    }

    /// The network that the engine has applied or read from disk.
    pub(crate) fn current(&self) -> Option<Arc<HostNetwork>> {
        self.engine.borrow().as_ref()?.current()
    }

    pub(crate) fn set_attachments(&self, container: &ContainerId, list: Vec<LocalAttachment>) {
        self.claims
            .send_if_modified(|claims| claims.set_attachments(container, list));
    }

    /// A cancelled call still ends before the next one starts, so it cannot restore the network after a leave.
    pub(super) async fn apply(&self, network: Option<Arc<HostNetwork>>) -> Result<(), ClusterError> {
        let engine = self.wait_for_engine(super::APPLY_TIMEOUT).await?;
        let guard = Arc::clone(&self.apply_lock).lock_owned().await;
        let task = berth_futures::spawn(async move {
            let _guard = guard;
            engine.apply(network).await
        });
        Ok(task
            .await
            .map_err(|error| ClusterError::internal("applying the network", &error))??)
    }

    /// Removes the tunnel and its routes. Containers keep running.
    pub(crate) async fn switch_off(&self) -> Result<(), ClusterError> {
        set_reach(None);
        self.apply(None).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_is_pending_until_it_is_recorded_given_up_or_expired() {
        let request = ClaimRequest {
            container: "web".to_owned(),
            ..ClaimRequest::default()
        };
        let attached = |last| LocalAttachment {
            network: String::new(),
            container: ContainerId::new("web"),
            address: Ipv4Addr::new(10, 0, 0, last),
            names: Vec::new(),
            running: false,
        };
        let now = Instant::now();
        for (list, pending) in [(vec![attached(2)], 0), (vec![attached(3)], 1), (Vec::new(), 0)] {
            let mut claims = LocalClaims::default();
            claims.set_pending(&request, Some(attached(2).address), now);
            assert!(!claims.set_attachments(&ContainerId::new("other"), Vec::new()));
            assert!(claims.set_attachments(&ContainerId::new("web"), list.clone()));
            assert!(!claims.set_attachments(&ContainerId::new("web"), list));
            assert_eq!(claims.pending_containers(now).len(), pending);
            assert!(claims.pending_containers(now + PENDING_TIMEOUT).is_empty());
        }
    }
}
