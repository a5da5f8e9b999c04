//! Networks that come and go while containers run, and the places of running containers in them.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Instant;

use berth_plan::{Endpoint, HostStep, Plan, ServicePort};

use super::{Launcher, lock};
use crate::conntrack;
use crate::dns_sockets::{DnsSockets, open_dns_sockets, open_on_bridge};
use crate::endpoint_registry::NetnsOwner;
use crate::error::ExecError;
use crate::firewall;
use crate::host;
use crate::netlink;
use crate::nft::{self, NetworkConfig};
use crate::ports::RelaySocket;
use crate::published_ports::PublishedRange;
use crate::service_sockets::{ServiceSocket, open_services};

impl Launcher {
    /// Makes the bridge of a network, if it is not there, and the rules for it.
    ///
    /// # Errors
    /// As [`netlink::ensure_bridge`]; a bridge that was made is removed again then.
    pub fn add_network(&self, network: &NetworkConfig) -> Result<(), ExecError> {
        let mut networks = lock(&self.networks);
        let name = &network.bridge.name;
        let new = self.bridges.ensure(network)?;
        let table = &self.config.table;
        let existing = networks.iter().position(|other| other.bridge.name == *name);
        let replaced = existing.map(|index| (index, networks.remove(index)));
        networks.push(network.clone());
        let applied = if replaced.is_some() {
            nft::ensure_networks(table, &networks)
        } else {
            nft::add_network(table, &networks)
        };
        if let Err(error) = applied {
            networks.pop();
            if let Some((index, before)) = replaced {
                networks.insert(index, before);
            }
            // One that was there may have running containers on it.
            if new {
                drop(netlink::remove_bridge(&network.bridge, network.ipv6));
            }
            return Err(error.into());
        }
        if let Err(error) = firewall::allow_networks(table, &networks) {
            tracing::warn!(%error, network = name, "the host's firewall may drop packets of the network");
        }
        Ok(())
    }

    /// As [`netlink::taken_subnets`], without reading again what has not changed.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn taken_subnets(&self) -> Result<Vec<netlink::UsedSubnet>, ExecError> {
        Ok(lock(&self.bridges.subnets).taken()?)
    }

    /// Removes the rules for a network, then its bridge; one that is not there is no error, and one that somebody else made
    /// stays.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn remove_network(&self, bridge: &str) -> Result<(), ExecError> {
        let mut networks = lock(&self.networks);
        let is_gone = |network: &mut NetworkConfig| network.bridge.name == bridge;
        let mut rest = networks.clone();
        let gone: Vec<NetworkConfig> = rest.extract_if(.., is_gone).collect();
        nft::ensure_networks(&self.config.table, &rest)?;
        for network in gone {
            netlink::remove_bridge(&network.bridge, network.ipv6)?;
        }
        *networks = rest;
        Ok(())
    }

    pub(super) fn remove_bridges(networks: &[NetworkConfig]) -> Result<(), ExecError> {
        let removed = networks
            .iter()
            .map(|network| netlink::remove_bridge(&network.bridge, network.ipv6).map_err(ExecError::from));
        removed.fold(Ok(()), Result::and)
    }

    /// Gives a running container, by its first process, one more place.
    ///
    /// # Errors
    /// When it does not run any more, or the kernel refuses.
    pub fn join(&self, id: &str, pid: u32, endpoint: &Endpoint) -> Result<(), ExecError> {
        let namespace = netlink::namespace_of(pid)?;
        self.flush_stale_flows(endpoint.addresses());
        netlink::join(namespace.as_fd(), endpoint)?;
        self.endpoints.add(id, pid, endpoint.clone());
        Ok(())
    }

    /// These are the places of a container that ran before this launcher was there.
    pub fn adopt_endpoints(&self, id: &str, pid: u32, endpoints: Vec<Endpoint>) {
        self.endpoints.set(id, NetnsOwner::Container(pid), endpoints);
    }

    /// Opens the sockets of a resolver for all containers of a bridge. It has a place of its own there, as a container has, so
    /// neither the ports of the host nor its firewall are in the way.
    ///
    /// # Errors
    /// When the bridge is not there or the kernel refuses.
    pub fn open_bridge_resolver(&self, endpoint: &Endpoint) -> Result<DnsSockets, ExecError> {
        let (sockets, namespace) = open_on_bridge(endpoint)?;
        let inside = NetnsOwner::Engine(Arc::new(namespace));
        self.endpoints
            .set(&endpoint.host_interface, inside, vec![endpoint.clone()]);
        Ok(sockets)
    }

    /// Takes the place of that resolver away.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn close_bridge_resolver(&self, host_interface: &str) -> Result<(), ExecError> {
        self.endpoints.remove(host_interface);
        Ok(netlink::disconnect(host_interface)?)
    }

    /// Takes a place from a running container, with the ports that lead to it; one that is not there is no error.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn leave(&self, endpoint: &Endpoint) -> Result<(), ExecError> {
        // The address may be somebody else's soon.
        let addresses: Vec<_> = endpoint.addresses().collect();
        self.endpoints.remove_endpoint(endpoint);
        self.published.unpublish_addresses(&addresses)?;
        netlink::disconnect(&endpoint.host_interface)?;
        addresses.into_iter().for_each(conntrack::flush_flows);
        Ok(())
    }

    /// The flows of their last owners are not those of the next.
    pub(super) fn flush_stale_flows(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let recent = self.released_addresses.take(addresses, Instant::now());
        recent.into_iter().for_each(conntrack::flush_flows);
    }

    /// Takes the ports of a running container again after a restart of the daemon.
    ///
    /// # Errors
    /// When a port has been taken by somebody else meanwhile; the others are taken.
    pub fn restore_ports(&self, plan: &Plan) -> Result<(), ExecError> {
        let mut taken = Vec::new();
        let mut outcome = Ok(());
        for step in &plan.host {
            match host::reserve(step) {
                Ok(port) => taken.extend(port),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        lock(&self.ports).insert(plan.id.clone(), taken);
        outcome.and(self.forward_ports(&plan.host))
    }

    /// Reserves ports for a running container that has none, and has them lead to it.
    ///
    /// # Errors
    /// When somebody else has one of them; none is taken then.
    pub fn publish(&self, id: &str, steps: &[HostStep]) -> Result<(), ExecError> {
        let taken = steps.iter().filter_map(|step| host::reserve(step).transpose());
        let taken: Vec<_> = taken.collect::<Result<_, _>>()?;
        let mut rows = steps.iter().filter_map(host::published);
        rows.try_for_each(|row: PublishedRange| row.check_free())?;
        self.forward_ports(steps)?;
        lock(&self.ports).insert(id.to_owned(), taken);
        Ok(())
    }

    fn forward_ports(&self, steps: &[HostStep]) -> Result<(), ExecError> {
        let published: Vec<_> = steps.iter().filter_map(host::published).collect();
        if published.is_empty() {
            return Ok(());
        }
        Ok(self.published.publish(&published)?)
    }

    /// Whether a port of the host belongs to a long row that is published, which no sockets hold.
    #[must_use]
    pub fn is_in_published_range(&self, protocol: &str, address: IpAddr, port: u16) -> bool {
        self.published.is_in_range(protocol, address, port)
    }

    /// Gives back the ports of a container that nothing leads to any more.
    pub fn release_ports(&self, id: &str) {
        lock(&self.ports).remove(id);
    }

    /// Leads everything of a running container that has no better route to the gateway of this place. `still_runs` is asked
    /// when the network of the process is held, and has the last word on whether it is the container's.
    ///
    /// # Errors
    /// When it does not run any more, or the kernel refuses.
    pub fn set_default_route(
        &self,
        pid: u32,
        endpoint: &Endpoint,
        still_runs: impl FnOnce() -> Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        let namespace = netlink::namespace_of(pid)?;
        still_runs()?;
        Ok(netlink::set_default_route(namespace.as_fd(), endpoint)?)
    }

    /// Opens the sockets of the resolver of a running container again, as after a restart of the daemon.
    ///
    /// # Errors
    /// When it does not run any more, or the kernel refuses.
    pub fn reopen_dns_sockets(&self, pid: u32) -> Result<DnsSockets, ExecError> {
        let namespace = netlink::namespace_of(pid)?;
        Ok(open_dns_sockets(namespace.as_fd())?)
    }

    /// Opens the sockets of services that a running container is linked to again, as after a restart of the daemon.
    ///
    /// # Errors
    /// When it does not run any more, or the kernel refuses.
    pub fn reopen_services(&self, pid: u32, ports: &[ServicePort]) -> Result<Vec<ServiceSocket>, ExecError> {
        let namespace = netlink::namespace_of(pid)?;
        Ok(open_services(namespace.as_fd(), ports)?)
    }

    /// The sockets of services that a container which has just started is linked to. They are given once.
    pub fn take_services(&self, id: &str) -> Vec<ServiceSocket> {
        lock(&self.services).remove(id).unwrap_or_default()
    }

    /// The sockets of the container's IPv6 ports, with their addresses: what comes on them is for a relay. They are given once;
    /// a port is free only when its socket is closed.
    pub fn take_relays(&self, id: &str) -> Vec<(SocketAddr, RelaySocket)> {
        let mut relays = Vec::new();
        if let Some(ports) = lock(&self.ports).get_mut(id) {
            for port in ports.extract_if(.., |port| port.address().is_ipv6()) {
                match port.into_relay() {
                    Ok(relay) => relays.push(relay),
                    Err(error) => tracing::error!(container = id, %error, "a port of IPv6 is not served"),
                }
            }
        }
        relays
    }

    /// The sockets of the resolver of a container that has just started, if its plan asks for one. They are given once.
    pub fn take_dns_sockets(&self, id: &str) -> Option<DnsSockets> {
        lock(&self.dns_sockets).remove(id)
    }
}
