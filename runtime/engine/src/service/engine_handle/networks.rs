//! What is asked about networks.

use std::sync::Arc;

use berth_wire::docker::{EndpointSettings, NetworkCreate};

use super::EngineHandle;
use crate::model::error::Failure;
use crate::model::inputs::NetworkView;
use crate::model::networks::{Network, NetworkSpec};

/// The networks of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Networks<'a>(pub(super) &'a EngineHandle);

impl Networks<'_> {
    /// All of them by name, with the running containers that are in them.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn list(self) -> Result<Vec<NetworkView>, Failure> {
        self.0.handle.networks().await
    }

    /// One by its name, its id or the beginning of its id.
    ///
    /// # Errors
    /// When it means none, or several.
    pub async fn find(self, reference: &str) -> Result<NetworkView, Failure> {
        self.0.handle.network(reference).await
    }

    /// Makes one; returns its id.
    ///
    /// # Errors
    /// When its name or its addresses are somebody else's, or what is asked for cannot be.
    pub async fn create(self, request: NetworkCreate) -> Result<String, Failure> {
        self.create_as(None, request).await
    }

    /// The same with the id that the network has had on another host, 64 hexadecimal digits.
    ///
    /// # Errors
    /// Also when another one has that id.
    pub async fn create_as(self, id: Option<String>, request: NetworkCreate) -> Result<String, Failure> {
        let shared = Arc::clone(&self.0.actions.shared);
        let taken = self
            .0
            .actions
            .blocking(move || shared.launcher.taken_subnets())
            .await??;
        let used = taken.iter().map(|subnet| (subnet.address, subnet.prefix_len));
        let spec = NetworkSpec {
            request,
            id,
            used: used.collect(),
            has_ipv6: self.0.host_info().ipv6,
        };
        self.0.handle.create_network(spec).await
    }

    /// Removes one.
    ///
    /// # Errors
    /// When somebody is in it.
    pub async fn remove(self, reference: &str) -> Result<(), Failure> {
        self.0.handle.remove_network(reference).await
    }

    /// Gives a container a place in one.
    ///
    /// # Errors
    /// When it has one already, or there is none.
    pub async fn connect(
        self,
        reference: &str,
        container: &str,
        settings: EndpointSettings,
    ) -> Result<(), Failure> {
        self.0.handle.connect(reference, container, settings).await
    }

    /// Takes the place of a container in one.
    ///
    /// # Errors
    /// When it has none.
    pub async fn disconnect(self, reference: &str, container: &str, force: bool) -> Result<(), Failure> {
        self.0.handle.disconnect(reference, container, force).await
    }

    /// Takes a link from a container.
    ///
    /// # Errors
    /// When it has none of that name.
    pub async fn unlink(self, container: &str, alias: &str) -> Result<(), Failure> {
        self.0.handle.unlink(container, alias).await
    }

    /// Removes those that no container is to be in and for which `goes` is true; returns their names.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn prune(self, should_prune: impl Fn(&Network) -> bool + Send) -> Result<Vec<String>, Failure> {
        // A container that does not run has a claim too.
        let containers = self.0.handle.list().await?;
        let is_referenced = |network: &Network| {
            let mut attachments = containers.iter().flat_map(|container| &container.attachments);
            attachments.any(|attachment| attachment.network == network.id)
        };
        let mut candidates = self.list().await?;
        candidates.retain(|view| {
            let network = &view.network;
            !network.is_default_bridge()
                && view.rows.is_empty()
                && !is_referenced(network)
                && should_prune(network)
        });
        let mut deleted = Vec::new();
        for NetworkView { network, .. } in candidates {
            // One that somebody uses by now is left alone.
            if self.remove(&network.id).await.is_ok() {
                deleted.push(network.name);
            }
        }
        self.0.emit_pruned("network", 0);
        Ok(deleted)
    }
}
