//! Who asks the catalog, by which protocol, and what it may read.

use std::sync::Arc;

use berth_wire::access::{CallingContainer, LocalEngine};

use crate::network::{self, Client, Network};
use crate::registrations::{InstanceInfo, LocalContainers, SharedServiceCache};

/// The protocol of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    /// Names below `.berth`.
    Dns,
    /// Their A and AAAA records, which have no port.
    DnsAddress,
    /// A link or an ambassador, whose connections come from the host.
    Link,
    /// The v2 API in a container.
    Keys,
    /// Consul's API.
    Consul,
}

/// Where a lookup comes from.
#[derive(Debug, Clone, Copy)]
pub enum Who<'a> {
    /// A program on this host, of any user.
    Host,
    /// A program on this host whose user may read all keys.
    Root,
    /// A container of this host.
    Container(&'a CallingContainer),
    /// A client of this host's DNS port.
    OtherMachine,
}

/// One lookup's caller, with what its host knows at that moment.
#[derive(Debug, Clone)]
pub struct Caller<'a> {
    pub(super) reader: Reader,
    pub(super) who: Who<'a>,
    pub(super) local: Option<&'a LocalContainers>,
    /// Whether it reaches containers through their hosts, and so needs no route to them.
    pub(super) has_tunnel: bool,
    is_on_default_network: bool,
    network: Option<Arc<Network>>,
}

impl SharedServiceCache {
    /// Describes a caller of this host.
    pub fn caller<'a>(&'a self, who: Who<'a>, reader: Reader) -> Caller<'a> {
        let local = self.local_containers();
        let is_on_default_network = match (who, local) {
            (Who::Container(container), Some(local)) => local.engine.is_on_default_network(&container.id),
            _ => false,
        };
        Caller {
            reader,
            who,
            local,
            has_tunnel: false,
            is_on_default_network,
            network: network::current(),
        }
    }
}

impl<'a> Caller<'a> {
    /// The same caller in another state of the cluster network than this process's, as tests need it.
    #[must_use]
    pub fn in_network(self, network: Network) -> Self {
        let network = Some(Arc::new(network));
        Self { network, ..self }
    }

    /// The same caller by another protocol.
    #[must_use]
    pub fn reading(&self, reader: Reader) -> Self {
        Self { reader, ..self.clone() }
    }

    pub(crate) fn with_tunnel(self, has_tunnel: bool) -> Self {
        Self { has_tunnel, ..self }
    }

    pub(super) fn network(&self) -> Option<&Network> {
        self.network.as_deref()
    }

    pub(super) fn container(&self) -> Option<&'a CallingContainer> {
        match self.who {
            Who::Container(container) => Some(container),
            Who::Host | Who::Root | Who::OtherMachine => None,
        }
    }

    /// The container whose networks decide the addresses, with its engine.
    pub(super) fn connecting_container(&self) -> Option<(&'a str, &'a dyn LocalEngine)> {
        let container = self.container().filter(|_| self.reader != Reader::Link)?;
        Some((&container.id, &*self.local?.engine))
    }

    pub(super) fn client(&self) -> Client<'a> {
        match self.who {
            Who::Container(container) if self.reader != Reader::Link => Client::Container {
                id: &container.id,
                is_on_default_network: self.is_on_default_network,
            },
            Who::Host | Who::Root | Who::Container(_) => Client::Host,
            Who::OtherMachine => Client::OtherMachine,
        }
    }

    /// Whether it is this host, or one of its containers.
    pub fn is_local(&self) -> bool {
        !matches!(self.who, Who::OtherMachine)
    }

    /// Its stack or Compose project.
    pub fn project(&self) -> Option<&'a str> {
        self.container()?.project.as_deref()
    }

    /// Whether the container is in the default network, and has an IPv6 address. Both change what it reaches.
    pub fn attachment(&self) -> (bool, bool) {
        let mut addresses = self.container().into_iter().flat_map(|container| &container.addresses);
        (self.is_on_default_network, addresses.any(|address| address.is_ipv6()))
    }

    /// Whether an instance runs on this host.
    pub fn is_near(&self, instance: &InstanceInfo) -> bool {
        instance.is_on_this_host || self.local.is_some_and(|local| local.runs(&instance.id))
    }
}
