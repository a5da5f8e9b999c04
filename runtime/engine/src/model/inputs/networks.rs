//! What clients ask about networks, and what comes back of it.

use std::sync::mpsc::SyncSender;

use berth_exec::ExecError;
use berth_wire::docker::EndpointSettings;

use super::Reply;
use crate::model::container::{Address, PortMapping};
use crate::model::error::Failure;
use crate::model::networks::{Network, NetworkSpec};

/// What clients ask about networks.
#[derive(Debug)]
pub(crate) enum NetworkCommand {
    /// Make one; the reply is its id.
    Create {
        spec: Box<NetworkSpec>,
        reply: Reply<String>,
    },
    /// Look at all, by name.
    List { reply: Reply<Vec<NetworkView>> },
    /// Look at one.
    Find {
        reference: String,
        reply: Reply<NetworkView>,
    },
    /// Remove one that nobody is in.
    Remove { reference: String, reply: Reply<()> },
    /// Give a container a place.
    Connect {
        reference: String,
        container: String,
        settings: Box<EndpointSettings>,
        reply: Reply<()>,
    },
    /// Take a place from a container.
    Disconnect {
        reference: String,
        container: String,
        force: bool,
        reply: Reply<()>,
    },
    /// Take a link from a container.
    Unlink {
        parent: String,
        alias: String,
        reply: Reply<()>,
    },
}

/// What came of changes of the host.
#[derive(Debug)]
pub(crate) enum NetworkInput {
    /// A bridge is there, or not.
    Created {
        id: String,
        result: Result<(), ExecError>,
        spec: Box<NetworkSpec>,
        /// How often another subnet may be tried.
        tries: u32,
        reply: Reply<String>,
    },
    /// A bridge is gone, or not.
    Removed {
        id: String,
        result: Result<(), ExecError>,
        reply: Reply<()>,
    },
    /// The ports that are to lead to a place of a running container; nothing leads there before they are recorded.
    Ports {
        id: String,
        endpoint_id: String,
        ports: Vec<PortMapping>,
        recorded: SyncSender<Result<(), Failure>>,
    },
    /// A running container has a place more, or not.
    Joined {
        id: String,
        address: Box<Address>,
        result: Result<(), Failure>,
        reply: Reply<()>,
    },
    /// A running container has a place less.
    Left {
        id: String,
        address: Box<Address>,
        result: Result<(), Failure>,
        reply: Reply<()>,
    },
}

/// A network and those that are in it.
#[derive(Debug, Clone)]
pub struct NetworkView {
    /// The network.
    pub network: Network,
    /// Those that are in it.
    pub rows: Vec<NetworkRow>,
}

/// A running container in a network.
#[derive(Debug, Clone)]
pub struct NetworkRow {
    /// Its id.
    pub container: String,
    /// Its name.
    pub name: String,
    /// Its place there.
    pub address: Address,
}
