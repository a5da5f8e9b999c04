//! Adds and removes networks at run time, and connects running containers to them.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::time::Instant;

use berth_plan::{Endpoint, HostStep, Plan, ServicePort};

use super::{Launcher, lock};
use crate::conntrack;
use crate::dns_sockets::DnsSockets;
use crate::endpoint_registry::NetnsOwner;
use crate::error::ExecError;
use crate::firewall;
use crate::host;
use crate::netlink;
use crate::nft::{self, NetworkConfig};
use crate::ports::RelaySocket;
use crate::published_ports::PublishedRange;
use crate::service_sockets::{ServiceSocket, open_service_sockets};

impl Launcher {
    /// Creates a network's bridge, if missing, and its nftables rules.
    ///
    /// # Errors
    /// As [`netlink::ensure_bridge`]. A newly created bridge is removed again on error.
    pub fn add_network(&self, network: &NetworkConfig) -> Result<(), ExecError> {
        let mut networks = lock(&self.networks);
        let name = &network.bridge.name;
        let is_new_bridge = self.bridges.ensure(network)?;

        let table = &self.config.table;
        let existing = networks.iter().position(|other| other.bridge.name == *name);
        let replaced = existing.map(|index| (index, networks.remove(index)));
        networks.push(network.clone());
        let cluster = lock(&self.cluster).state.clone();
        let applied = if replaced.is_some() {
            nft::write_table(table, &networks, &cluster)
        } else {
            nft::add_network(table, &networks, &cluster)
        };

        if let Err(error) = applied {
            networks.pop();
            if let Some((index, before)) = replaced {
                networks.insert(index, before);
            }
            // Remove the bridge only if this call created it: an older one may have running containers.
            if is_new_bridge {
                // The error of the rules is the one to report, also if the removal fails.
                drop(netlink::remove_bridge(&network.bridge, network.ipv6));
            }
            return Err(error.into());
        }

        if let Err(error) = firewall::allow_networks(table, &networks, cluster.rules.device()) {
            tracing::warn!(%error, network = name, "the host's firewall may drop packets of the network");
        }
        lock(&self.bridges.unrestored).remove(name);
        Ok(())
    }

    /// Sets up the endpoint's network if that failed at the engine's start, as when another interface had its subnet.
    /// The error is the cause, if that remains.
    pub(super) fn ensure_restored(&self, endpoint: &Endpoint) -> Result<(), ExecError> {
        let unrestored = lock(&self.bridges.unrestored).get(&endpoint.bridge).cloned();
        match unrestored {
            Some(network) => self.add_network(&network),
            None => Ok(()),
        }
    }

    /// A cached version of [`netlink::taken_subnets`].
    ///
    /// # Errors
    /// When a netlink request fails.
    pub fn taken_subnets(&self) -> Result<Vec<netlink::UsedSubnet>, ExecError> {
        Ok(lock(&self.bridges.subnets).used_subnets()?)
    }

    /// The destinations in the host's policy routing tables.
    ///
    /// # Errors
    /// When a netlink request fails.
    pub fn policy_subnets(&self) -> Result<Vec<netlink::UsedSubnet>, ExecError> {
        Ok(lock(&self.bridges.subnets).policy_subnets()?)
    }

    /// Removes a network's rules, then its bridge. A missing bridge is ignored, and an externally created one is kept.
    ///
    /// # Errors
    /// When a netlink request fails.
    pub fn remove_network(&self, bridge: &str) -> Result<(), ExecError> {
        let mut networks = lock(&self.networks);
        let is_gone = |network: &mut NetworkConfig| network.bridge.name == bridge;
        let mut rest = networks.clone();
        let gone: Vec<NetworkConfig> = rest.extract_if(.., is_gone).collect();
        nft::write_table(&self.config.table, &rest, &lock(&self.cluster).state)?;
        for network in gone {
            netlink::remove_bridge(&network.bridge, network.ipv6)?;
        }
        *networks = rest;

        // Its bridge may be left from before the engine's start. What kept it from being restored must not keep the
        // network from being removed.
        let unrestored = lock(&self.bridges.unrestored).remove(bridge);
        if let Some(network) = unrestored {
            drop(netlink::remove_bridge(&network.bridge, network.ipv6));
        }
        Ok(())
    }

    pub(super) fn remove_bridges(networks: &[NetworkConfig]) -> Result<(), ExecError> {
        let removed = networks
            .iter()
            .map(|network| netlink::remove_bridge(&network.bridge, network.ipv6).map_err(ExecError::from));
        removed.fold(Ok(()), Result::and)
    }

    /// Adds a network endpoint to the running container whose main process is `pid`.
    ///
    /// # Errors
    /// When the container has exited or a system call fails.
    pub fn connect_endpoint(&self, id: &str, pid: u32, endpoint: &Endpoint) -> Result<(), ExecError> {
        let namespace = netlink::open_process_netns(pid)?;
        self.ensure_restored(endpoint)?;
        self.flush_stale_flows(endpoint.addresses());
        netlink::add_veth_to_namespace(namespace.as_fd(), endpoint)?;
        self.endpoints.add(id, pid, endpoint.clone());
        Ok(())
    }

    /// Records the network endpoints of a container adopted from a previous daemon.
    pub fn adopt_endpoints(&self, id: &str, pid: u32, endpoints: Vec<Endpoint>) {
        self.endpoints.set(id, NetnsOwner::Container(pid), endpoints);
    }

    /// Removes an endpoint and its published ports from a running container. A missing endpoint is ignored.
    ///
    /// # Errors
    /// When a netlink request fails.
    pub fn disconnect_endpoint(&self, endpoint: &Endpoint) -> Result<(), ExecError> {
        // Remove the port mappings and conntrack entries of the endpoint's addresses, because another
        // container may get them soon.
        let addresses: Vec<_> = endpoint.addresses().collect();
        self.endpoints.remove_endpoint(endpoint);
        self.published.unpublish_addresses(&addresses)?;
        netlink::delete_veth_pair(&endpoint.host_interface)?;
        addresses.into_iter().for_each(conntrack::flush_flows);
        Ok(())
    }

    /// Flushes conntrack entries left by the addresses' previous owners.
    pub(super) fn flush_stale_flows(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let recent = self
            .released_addresses
            .take_recently_released(addresses, Instant::now());
        recent.into_iter().for_each(conntrack::flush_flows);
    }

    /// Reserves and publishes a running container's ports again after a daemon restart.
    ///
    /// # Errors
    /// When another process has bound one of the ports; the rest are still reserved.
    pub fn restore_ports(&self, plan: &Plan) -> Result<(), ExecError> {
        let mut taken = Vec::new();
        let mut outcome = Ok(());
        for step in &plan.host {
            match host::reserve_port(step) {
                Ok(port) => taken.extend(port),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        lock(&self.ports).insert(plan.id.clone(), taken);
        outcome.and(self.forward_ports(&plan.host))
    }

    /// Reserves and publishes ports for a running container that has none.
    ///
    /// # Errors
    /// When any port is in use; none is then reserved.
    pub fn publish(&self, id: &str, steps: &[HostStep]) -> Result<(), ExecError> {
        let taken = steps.iter().filter_map(|step| host::reserve_port(step).transpose());
        let taken: Vec<_> = taken.collect::<Result<_, _>>()?;
        let mut rows = steps.iter().filter_map(host::published_range);
        rows.try_for_each(|row: PublishedRange| row.check_free())?;
        self.forward_ports(steps)?;
        lock(&self.ports).insert(id.to_owned(), taken);
        Ok(())
    }

    fn forward_ports(&self, steps: &[HostStep]) -> Result<(), ExecError> {
        let published: Vec<_> = steps.iter().filter_map(host::published_range).collect();
        if published.is_empty() {
            return Ok(());
        }
        Ok(self.published.publish(&published)?)
    }

    /// Whether a host port is in a large published port range. Unlike single ports, such ranges are not
    /// reserved by bound sockets.
    #[must_use]
    pub fn is_in_published_range(&self, protocol: &str, address: IpAddr, port: u16) -> bool {
        self.published.is_in_published_range(protocol, address, port)
    }

    /// Unpublishes and releases a running container's ports, while their endpoint stays.
    ///
    /// # Errors
    /// When a netlink request fails.
    pub fn unpublish(&self, id: &str, endpoint: &Endpoint) -> Result<(), ExecError> {
        let addresses: Vec<_> = endpoint.addresses().collect();
        self.published.unpublish_addresses(&addresses)?;
        self.release_ports(id);
        Ok(())
    }

    /// Releases a container's port reservations after its ports were unpublished.
    pub fn release_ports(&self, id: &str) {
        lock(&self.ports).remove(id);
    }

    /// Points a running container's default route at this endpoint's gateway. `still_runs` is called once the
    /// namespace is open, to guard against PID reuse.
    ///
    /// # Errors
    /// When the container has exited or a system call fails.
    pub fn set_default_route(
        &self,
        pid: u32,
        endpoint: &Endpoint,
        still_runs: impl FnOnce() -> Result<(), ExecError>,
    ) -> Result<(), ExecError> {
        let namespace = netlink::open_process_netns(pid)?;
        still_runs()?;
        Ok(netlink::set_default_route(namespace.as_fd(), endpoint)?)
    }

    /// Reopens the sockets for a running container's linked services, for example after a daemon restart.
    ///
    /// # Errors
    /// When the container has exited or a system call fails.
    pub fn reopen_service_sockets(&self, pid: u32, ports: &[ServicePort]) -> Result<Vec<ServiceSocket>, ExecError> {
        let namespace = netlink::open_process_netns(pid)?;
        Ok(open_service_sockets(namespace.as_fd(), ports)?)
    }

    /// Takes the keys socket of a newly started container, if it has one. Later calls return `None`.
    pub fn take_keys_socket(&self, id: &str) -> Option<TcpListener> {
        lock(&self.keys_sockets).remove(id)
    }

    /// Takes the linked-service sockets of a newly started container. Later calls return nothing.
    pub fn take_service_sockets(&self, id: &str) -> Vec<ServiceSocket> {
        lock(&self.services).remove(id).unwrap_or_default()
    }

    /// Takes the sockets and addresses of a container's published IPv6 ports, for the userspace relay. Later
    /// calls return nothing. A port stays reserved until its socket is closed.
    pub fn take_ipv6_proxy_sockets(&self, id: &str) -> Vec<(SocketAddr, RelaySocket)> {
        let mut relays = Vec::new();
        if let Some(ports) = lock(&self.ports).get_mut(id) {
            for port in ports.extract_if(.., |port| port.address().is_ipv6()) {
                match port.into_relay() {
                    Ok(relay) => relays.push(relay),
                    Err(error) => {
                        tracing::error!(container = id, %error, "cannot relay a published IPv6 port")
                    }
                }
            }
        }
        relays
    }

    /// Takes the DNS sockets of a newly started container, if it has any. Later calls return `None`.
    pub fn take_dns_sockets(&self, id: &str) -> Option<DnsSockets> {
        lock(&self.dns_sockets).remove(id)
    }
}
