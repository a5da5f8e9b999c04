//! Network commands and their results.

use std::sync::mpsc::SyncSender;

use berth_exec::ExecError;
use berth_wire::docker::EndpointSettings;

use super::{CreateSpec, CreatedContainer, Reply};
use crate::model::container::{Address, PortMapping};
use crate::model::error::Failure;
use crate::model::networks::cluster::ClaimedAddresses;
use crate::model::networks::{Network, NetworkSpec};

/// A client request about networks.
#[derive(Debug)]
pub(crate) enum NetworkCommand {
    /// Create a network; replies with its ID.
    Create {
        spec: Box<NetworkSpec>,
        reply: Reply<String>,
    },
    /// List all networks, sorted by name.
    List { reply: Reply<Vec<NetworkWithContainers>> },
    /// List the networks that are not overlays, in any phase.
    ListBridges { reply: Reply<Vec<Network>> },
    /// Follow the cluster network that the host has applied.
    SyncCluster { reply: Reply<()> },
    /// Look up a network.
    Find {
        reference: String,
        reply: Reply<NetworkWithContainers>,
    },
    /// Remove a network that has no containers.
    Remove { reference: String, reply: Reply<()> },
    /// Connect a container to a network.
    Connect {
        reference: String,
        container: String,
        settings: Box<EndpointSettings>,
        reply: Reply<()>,
    },
    /// Disconnect a container from a network.
    Disconnect {
        reference: String,
        container: String,
        force: bool,
        reply: Reply<()>,
    },
    /// Remove a link from a container.
    Unlink {
        parent: String,
        alias: String,
        reply: Reply<()>,
    },
}

/// A request that continues once its container has overlay addresses.
#[derive(Debug)]
pub(crate) enum AfterClaim {
    Create {
        spec: Box<CreateSpec>,
        /// The source of a generated ID and name.
        random: [u8; 32],
        reply: Reply<CreatedContainer>,
    },
    Connect {
        reference: String,
        settings: Box<EndpointSettings>,
        reply: Reply<()>,
    },
    Start,
}

/// The result of a network operation on the host.
#[derive(Debug)]
pub(crate) enum NetworkInput {
    /// The result of creating a bridge.
    Created {
        id: String,
        result: Result<(), ExecError>,
        spec: Box<NetworkSpec>,
        /// How many more times network creation may be retried with a different subnet.
        tries: u32,
        reply: Reply<String>,
    },
    /// The result of removing a bridge.
    Removed {
        id: String,
        result: Result<(), ExecError>,
        reply: Reply<()>,
    },
    /// The bridge of a removed overlay is gone.
    OverlayRemoved { id: String },
    /// The result of claiming a container's overlay addresses.
    Claimed {
        id: String,
        result: Result<ClaimedAddresses, Failure>,
        then: AfterClaim,
    },
    /// Asks the event loop to persist a running container's port mappings before they are published.
    Ports {
        id: String,
        endpoint_id: String,
        ports: Vec<PortMapping>,
        recorded: SyncSender<Result<(), Failure>>,
    },
    /// The result of moving a running container's default route and ports to another endpoint.
    Rerouted {
        result: Result<(), Failure>,
        reply: Reply<()>,
    },
    /// The result of connecting a running container.
    Joined {
        id: String,
        address: Box<Address>,
        result: Result<(), Failure>,
        reply: Reply<()>,
    },
    /// The result of disconnecting a running container.
    Left {
        id: String,
        address: Box<Address>,
        result: Result<(), Failure>,
        reply: Reply<()>,
    },
}

/// A network and its connected containers.
#[derive(Debug, Clone)]
pub struct NetworkWithContainers {
    /// The network's configuration.
    pub network: Network,
    /// The connected containers.
    pub rows: Vec<ConnectedContainer>,
}

/// A running container that is connected to a network.
#[derive(Debug, Clone)]
pub struct ConnectedContainer {
    /// The container ID.
    pub container: String,
    /// The container name.
    pub name: String,
    /// The container's endpoint on the network.
    pub address: Address,
}
