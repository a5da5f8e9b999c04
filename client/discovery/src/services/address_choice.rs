//! Chooses the address at which a client reaches an endpoint, for DNS and HTTP lookups alike.

use std::net::{IpAddr, SocketAddr};

use berth_dns::AddressTranslator;

use super::cache::{Endpoint, Host};
use super::claims::LocalContainers;
use crate::network::{Client, Network};

/// Where a client is.
pub(crate) struct Viewpoint<'a> {
    pub(crate) reach: Option<&'a AddressTranslator<'a>>,
    pub(crate) is_local: bool,
    pub(crate) local_containers: Option<&'a LocalContainers>,
    pub(crate) network: Option<(&'a Network, Client<'a>)>,
}

/// An instance's endpoint, with the host and port at which the client can reach it.
pub(crate) struct ReachableEndpoint<'a> {
    pub(crate) endpoint: &'a Endpoint,
    pub(crate) host: Host,
    pub(crate) port: u16,
    /// `host` is the container's own address in the cluster network.
    pub(crate) is_own: bool,
}

impl Viewpoint<'_> {
    /// The address that the client should use; `None` if it reaches none.
    pub(crate) fn choose<'a>(&self, endpoint: &'a Endpoint) -> Option<ReachableEndpoint<'a>> {
        if let Some(routed) = self.through_cluster_network(endpoint) {
            return Some(routed);
        }
        if self.is_local && !endpoint.is_reachable(self.local_containers) {
            return None;
        }
        let (host, port) = match (&endpoint.host, self.reach) {
            (Host::Address(address), Some(reach)) => {
                let translated = reach(SocketAddr::new(*address, endpoint.host_port))?;
                (Host::Address(translated.ip()), translated.port())
            }
            (host, _) => (host.clone(), endpoint.host_port),
        };
        let is_hidden = matches!(host, Host::Address(address) if self.is_out_of_reach(endpoint, address));
        (!is_hidden).then_some(ReachableEndpoint {
            endpoint,
            host,
            port,
            is_own: false,
        })
    }

    /// The endpoint at an address of the cluster network, if the client reaches one.
    pub(crate) fn through_cluster_network<'a>(&self, endpoint: &'a Endpoint) -> Option<ReachableEndpoint<'a>> {
        let (network, client) = self.network?;
        let (host, port) = match &endpoint.target {
            Some(target) => (Host::Address(network.own_address(client, target)?), endpoint.port),
            None if endpoint.is_routed(network, client)? => (endpoint.host.clone(), endpoint.host_port),
            None => return None,
        };
        Some(ReachableEndpoint {
            endpoint,
            host,
            port,
            is_own: endpoint.target.is_some(),
        })
    }

    /// The own address of a local container that is registered by a published port, if the client reaches it.
    pub(crate) fn direct_address(&self, endpoint: &Endpoint) -> Option<SocketAddr> {
        let own = endpoint
            .direct
            .filter(|own| self.is_local && !self.is_out_of_reach(endpoint, own.ip()))?;
        self.reach.is_none_or(|reach| reach(own) == Some(own)).then_some(own)
    }

    /// Whether an endpoint's address is in the cluster network, but not for this client.
    fn is_out_of_reach(&self, endpoint: &Endpoint, address: IpAddr) -> bool {
        let target = endpoint.target.as_deref();
        self.network
            .is_some_and(|(network, client)| network.reaches(client, address, target) == Some(false))
    }
}
