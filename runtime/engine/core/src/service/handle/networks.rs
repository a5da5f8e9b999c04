//! Network commands for the event loop.

use berth_wire::docker::EndpointSettings;

use super::Handle;
use crate::model::error::Failure;
use crate::model::inputs::{Command, NetworkCommand, NetworkWithContainers};
use crate::model::networks::{Network, NetworkSpec};

impl Handle {
    pub(crate) async fn create_network(&self, spec: NetworkSpec) -> Result<String, Failure> {
        let spec = Box::new(spec);
        self.call(|reply| Command::Network(NetworkCommand::Create { spec, reply }))
            .await
    }

    pub(crate) async fn networks(&self) -> Result<Vec<NetworkWithContainers>, Failure> {
        self.call(|reply| Command::Network(NetworkCommand::List { reply }))
            .await
    }

    pub(crate) async fn bridge_networks(&self) -> Result<Vec<Network>, Failure> {
        self.call(|reply| Command::Network(NetworkCommand::ListBridges { reply }))
            .await
    }

    pub(crate) async fn sync_cluster_network(&self) -> Result<(), Failure> {
        self.call(|reply| Command::Network(NetworkCommand::SyncCluster { reply }))
            .await
    }

    pub(crate) async fn network(&self, reference: &str) -> Result<NetworkWithContainers, Failure> {
        let reference = reference.to_owned();
        self.call(|reply| Command::Network(NetworkCommand::Find { reference, reply }))
            .await
    }

    pub(crate) async fn remove_network(&self, reference: &str) -> Result<(), Failure> {
        let reference = reference.to_owned();
        self.call(|reply| Command::Network(NetworkCommand::Remove { reference, reply }))
            .await
    }

    pub(crate) async fn connect(
        &self,
        reference: &str,
        container: &str,
        settings: EndpointSettings,
    ) -> Result<(), Failure> {
        self.call(|reply| {
            Command::Network(NetworkCommand::Connect {
                reference: reference.to_owned(),
                container: container.to_owned(),
                settings: Box::new(settings),
                reply,
            })
        })
        .await
    }

    pub(crate) async fn disconnect(&self, reference: &str, container: &str, force: bool) -> Result<(), Failure> {
        self.call(|reply| {
            Command::Network(NetworkCommand::Disconnect {
                reference: reference.to_owned(),
                container: container.to_owned(),
                force,
                reply,
            })
        })
        .await
    }

    pub(crate) async fn remove_link(&self, parent: &str, alias: &str) -> Result<(), Failure> {
        self.call(|reply| {
            Command::Network(NetworkCommand::Unlink {
                parent: parent.to_owned(),
                alias: alias.to_owned(),
                reply,
            })
        })
        .await
    }
}
