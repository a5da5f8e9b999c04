//! Chooses the address at which a caller reaches an instance: its own, or else a published port, also its service's.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use super::{Caller, Hidden, Reader};
use crate::registrations::{Endpoint, Host};

/// Where a caller connects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The port there.
    pub port: u16,
    /// The container's own address, if it is not the registered one and the caller reaches it. There it has its own
    /// port.
    pub own: Option<IpAddr>,
}

impl Address {
    fn at(address: SocketAddr) -> Self {
        Self {
            host: Host::Address(address.ip()),
            port: address.port(),
            own: None,
        }
    }

    fn own(address: SocketAddr) -> Self {
        Self {
            own: Some(address.ip()),
            ..Self::at(address)
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Address(address) => SocketAddr::new(*address, self.port).fmt(formatter),
            name @ Host::Name(_) => write!(formatter, "{name}:{}", self.port),
        }
    }
}

impl Caller<'_> {
    pub(super) fn address_of(&self, endpoint: &Endpoint) -> Result<Address, Hidden> {
        if self.network().is_some_and(|network| network.is_withdrawn(endpoint)) {
            return Err(Hidden::Withdrawn);
        }

        // DNS has a record type for each family.
        let is_usable = |address: &Address| {
            let is_ipv6 = matches!(address.host, Host::Address(IpAddr::V6(_)));
            let is_dns = matches!(self.reader, Reader::Dns | Reader::DnsAddress);
            !is_ipv6 || is_dns || self.connecting_container().is_none() || self.attachment().1
        };
        self.through_cluster_network(endpoint)
            .or_else(|| self.on_this_host_or_published(endpoint).filter(is_usable))
            .or_else(|| self.through_mesh(endpoint))
            .ok_or(Hidden::OutOfReach)
    }

    /// Whether the caller has a way to the endpoint.
    pub(super) fn reaches(&self, endpoint: &Endpoint) -> bool {
        self.has_tunnel || self.address_of(endpoint).is_ok()
    }

    fn through_cluster_network(&self, endpoint: &Endpoint) -> Option<Address> {
        let network = self.network()?;
        let client = self.client();
        match (&endpoint.target, &endpoint.host) {
            (Some(target), _) => Some(Address::own(
                (network.own_address(client, target)?, endpoint.port).into(),
            )),
            (None, Host::Address(address)) if network.reaches(client, *address, None)? => {
                Some(Address::at((*address, endpoint.host_port).into()))
            }
            (None, _) => None,
        }
    }

    /// The registered address as the caller's networks allow it. A container gets the instance's own address instead,
    /// if that is on this host and within its reach.
    fn on_this_host_or_published(&self, endpoint: &Endpoint) -> Option<Address> {
        if self.is_local() && !endpoint.is_reachable(self.local) {
            return None;
        }

        // An address outside the cluster network counts as reachable.
        let is_in_reach = |address: &SocketAddr| {
            let Some(network) = self.network() else { return true };
            network.reaches(self.client(), address.ip(), endpoint.target.as_deref()) != Some(false)
        };
        let direct = endpoint
            .direct
            .filter(|own| self.is_local() && is_in_reach(own) && self.translate(endpoint, *own) == Some(*own));
        if let Some(direct) = direct
            && self.connecting_container().is_some()
        {
            return Some(Address::own(direct));
        }

        let registered = match &endpoint.host {
            Host::Address(address) => {
                let translated = self.translate(endpoint, (*address, endpoint.host_port).into());
                Address::at(translated.filter(is_in_reach)?)
            }
            name @ Host::Name(_) => Address {
                host: name.clone(),
                port: endpoint.host_port,
                own: None,
            },
        };
        Some(Address {
            own: direct.map(|own| own.ip()),
            ..registered
        })
    }

    /// Such a port leads to any task of the service.
    fn through_mesh(&self, endpoint: &Endpoint) -> Option<Address> {
        Some(Address::at(
            self.translate(endpoint, self.network()?.service_port(endpoint)?)?,
        ))
    }

    /// Whether the host itself has a route to the registered address.
    pub fn host_reaches(&self, endpoint: &Endpoint) -> bool {
        endpoint.is_reachable(self.local)
    }

    /// The address that a container's networks allow instead of `target`, which is one of the endpoint's.
    fn translate(&self, endpoint: &Endpoint, target: SocketAddr) -> Option<SocketAddr> {
        let container = self.connecting_container();
        container.map_or(Some(target), |(id, engine)| {
            engine.reachable_address(id, target, &endpoint.protocol)
        })
    }

    /// Until its key is deleted, the address of a container that has exited seems to be external, and so reachable.
    pub(super) fn has_exited(&self, endpoint: &Endpoint, chosen: &Address) -> bool {
        let (Some(target), Some(local)) = (&endpoint.target, self.local) else {
            return false;
        };
        let address = IpAddr::V4(target.address);
        target.is_on_this_host && chosen.host == Host::Address(address) && local.engine.container_at(address).is_none()
    }
}
