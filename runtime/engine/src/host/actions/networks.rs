//! What networks need of the host: bridges, places of running containers, resolvers, and files that say where others are.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use berth_dns::{replace_name_servers, resolv_conf, resolv_conf_with};
use berth_exec::{BridgeConfig, ExecError, NetworkConfig, RelaySocket};
use berth_plan::{Endpoint, port_steps};

use super::Actions;
use super::launch::choose_ports;
use crate::model::container::{Address, Container, NetworkState, PortMapping};
use crate::model::endpoints::published;
use crate::model::error::Failure;
use crate::model::inputs::{Input, NetworkInput, Reply};
use crate::model::networks::{Network, NetworkSpec, mac_of};

/// Readable by everybody in the container.
const FILE_MODE: u32 = 0o644;

/// What the host is to have for a network; `mtu` is the engine's, for networks without one of their own.
pub(crate) fn config(network: &Network, mtu: Option<u32>) -> NetworkConfig {
    NetworkConfig {
        bridge: BridgeConfig {
            name: network.bridge.clone(),
            address: network.gateway,
            prefix_len: network.subnet.1,
            mtu: network.mtu().or(mtu),
        },
        internal: network.internal,
        masquerade: network.masquerade,
        ipv6: network.ipv6.as_ref().map(|ipv6| (ipv6.gateway, ipv6.subnet.1)),
    }
}

impl Actions {
    /// Makes a network on the host; `Created` comes back.
    pub(crate) fn create_network(
        &self,
        network: Network,
        spec: NetworkSpec,
        tries: u32,
        reply: Reply<String>,
    ) {
        self.spawn(move |actions| {
            let result = actions
                .shared
                .launcher
                .add_network(&config(&network, actions.shared.mtu));
            Input::Network(NetworkInput::Created {
                id: network.id,
                result,
                spec: Box::new(spec),
                tries,
                reply,
            })
        });
    }

    /// Makes a network that is on record again.
    pub(crate) fn restore_network(&self, network: &Network) {
        if let Err(error) = self
            .shared
            .launcher
            .add_network(&config(network, self.shared.mtu))
        {
            tracing::error!(network = network.name, %error, "a network cannot be used");
        }
    }

    /// Removes a network from the host; `Removed` comes back.
    pub(crate) fn drop_network(&self, network: &Network, reply: Reply<()>) {
        let (id, bridge) = (network.id.clone(), network.bridge.clone());
        self.spawn(move |actions| {
            let result = actions.shared.launcher.remove_network(&bridge);
            Input::Network(NetworkInput::Removed { id, result, reply })
        });
    }

    /// Gives a running container a place that is on record; `Joined` comes back.
    pub(crate) fn join(&self, container: &Arc<Container>, address: Address, reply: Reply<()>) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            let result = actions.join_blocking(&container, &address);
            Input::Network(NetworkInput::Joined {
                id: container.id.clone(),
                address: Box::new(address),
                result,
                reply,
            })
        });
    }

    fn join_blocking(&self, container: &Container, address: &Address) -> Result<(), Failure> {
        let launcher = &self.shared.launcher;
        let pid = running_pid(container)?;
        if let Some(endpoint) = &address.endpoint {
            launcher.join(&container.id, pid, endpoint)?;
            let published = match self.check_running(&container.id) {
                Ok(()) if endpoint.routed => self.publish_ports(container),
                Ok(()) => Ok(()),
                Err(error) => Err(error.into()),
            };
            if let Err(failure) = published {
                // What is not its own, or could not be led to it, it does not keep.
                if let Err(error) = launcher.leave(endpoint) {
                    tracing::error!(container = container.id, %error, "a place that came to nothing is still there");
                }
                return Err(failure);
            }
        }
        if !address.is_default_bridge() && !self.shared.resolvers.serves(&container.id) {
            self.reopen_dns(container);
            let path = self.directory(&container.id).join("resolv.conf");
            let host = resolv_conf(false);
            let text = berth_plan::resolv_conf(&container.spec, &host, true);
            berth_exec::write_file(&path, FILE_MODE, &text)?;
        }
        Ok(self.write_hosts_blocking(container)?)
    }

    /// Takes a place, which is off the record already, from a running container; `Left` comes back.
    pub(crate) fn leave(&self, container: &Arc<Container>, address: Address, reply: Reply<()>) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            let result = actions.leave_blocking(&container, &address);
            Input::Network(NetworkInput::Left {
                id: container.id.clone(),
                address: Box::new(address),
                result,
                reply,
            })
        });
    }

    fn leave_blocking(&self, container: &Container, address: &Address) -> Result<(), Failure> {
        let launcher = &self.shared.launcher;
        if let Some(removed) = &address.endpoint {
            self.shared.relays.leave(&container.id, removed.address);
            launcher.leave(removed)?;
            if removed.routed {
                launcher.release_ports(&container.id);
            }
            // The first of the others leads on; in a network that leads nowhere its route does no harm.
            let mut rest = container.run.place.iter().flat_map(NetworkState::endpoints);
            if let Some(next) = rest.next() {
                let still_runs = || self.check_running(&container.id);
                launcher.set_default_route(running_pid(container)?, next, still_runs)?;
            }
            if removed.routed
                && let Err(failure) = self.publish_ports(container)
            {
                // It has left all the same; what somebody else has taken meanwhile is not its own any more.
                tracing::error!(container = container.id, error = %failure, "the ports of a container lead nowhere");
            }
        }
        Ok(self.write_hosts_blocking(container)?)
    }

    /// Has the ports of a running container lead to its first place, if that leads somewhere and they lead nowhere yet.
    fn publish_ports(&self, container: &Container) -> Result<(), Failure> {
        let state = container.run.place.as_ref();
        let Some(first) = state.filter(|state| state.ports.is_empty()) else {
            return Ok(());
        };
        let Some(first) = &first.endpoint else {
            return Ok(());
        };
        let Some(endpoint) = &first.endpoint else {
            return Ok(());
        };
        let mut choice = self.begin_port_allocation();
        let ports = choose_ports(container, self.shared.facts.ipv6, &mut choice).map_err(Failure::Launch)?;
        if ports.is_empty() {
            return Ok(());
        }
        let (recorded, done) = sync_channel(1);
        self.report_blocking(Input::Network(NetworkInput::Ports {
            id: container.id.clone(),
            endpoint_id: first.endpoint_id.clone(),
            ports: ports.clone(),
            recorded,
        }));
        done.recv().map_err(|_| Failure::Stopping)??;
        let steps = port_steps(&published(&ports), endpoint);
        self.shared.launcher.publish(&container.id, &steps)?;
        self.relay(container, &ports);
        Ok(())
    }

    /// Writes the hosts file of a running container again.
    pub(crate) fn write_hosts(&self, container: &Arc<Container>) {
        let (actions, container) = (self.clone(), Arc::clone(container));
        self.shared.runtime.spawn_blocking(move || {
            if let Err(error) = actions.write_hosts_blocking(&container) {
                tracing::error!(container = container.id, %error, "the hosts file of a container is not up to date");
            }
        });
    }

    fn write_hosts_blocking(&self, container: &Container) -> Result<(), ExecError> {
        let Some(state) = &container.run.place else {
            return Ok(());
        };
        let text = berth_plan::hosts(&container.spec, state.endpoints(), &state.links, self.shared.host);
        let path = self.directory(&container.id).join("hosts");
        match berth_exec::write_file(&path, FILE_MODE, &text) {
            // It is being removed, with all its files.
            Err(_) if !path.exists() => Ok(()),
            written => written,
        }
    }

    /// Answers a container that has just started, if it has a resolver.
    pub(super) fn serve_dns(&self, id: &str) {
        if let Some(sockets) = self.shared.launcher.take_dns_sockets(id) {
            self.shared.resolvers.serve(id, sockets);
        }
    }

    /// Serves the IPv6 ports of a running container that the kernel does not lead to it.
    pub(crate) fn relay(&self, container: &Container, ports: &[PortMapping]) {
        let endpoint = container
            .run
            .place
            .iter()
            .flat_map(NetworkState::endpoints)
            .next();
        let sockets = self.shared.launcher.take_relays(&container.id);
        let (Some(endpoint), false) = (endpoint, sockets.is_empty()) else {
            return;
        };
        let target = |address: &SocketAddr, socket: &RelaySocket| {
            let protocol = match socket {
                RelaySocket::Tcp(_) => "tcp",
                RelaySocket::Udp(_) => "udp",
            };
            let matches = |port: &&PortMapping| {
                port.protocol == protocol && (port.host_ip, port.host_port) == (address.ip(), address.port())
            };
            ports.iter().find(matches).map(|port| port.container_port)
        };
        let with_target = |(address, socket)| Some((target(&address, &socket)?, socket));
        let sockets = sockets.into_iter().filter_map(with_target).collect();
        self.shared.relays.serve(&container.id, endpoint.address, sockets);
    }

    /// Has the containers of the engine's own network answered, if there are names for them. Where that cannot be they ask
    /// the host's servers, as without.
    pub(crate) fn start_bridge_resolver(&self, default_network: &Network) {
        let resolvers = &self.shared.resolvers;
        let Some(address) = default_network.name_server() else {
            return;
        };
        resolvers.set_bridge_resolver_address(address.into());
        if !resolvers.has_service_names() {
            return;
        }
        let endpoint = resolver_endpoint(default_network, address);
        match self.shared.launcher.open_bridge_resolver(&endpoint) {
            Ok(sockets) => resolvers.serve_default_bridge(sockets),
            Err(error) => {
                tracing::error!(%error, "containers of the default network get no names of services")
            }
        }
    }

    /// Has a running container of the engine's own network ask the engine, or the host's servers while there is none. Other
    /// servers, which the user has written there, stay.
    pub(crate) fn switch_nameservers(&self, container: &Container, with_engine: bool) {
        let state = container.run.place.as_ref();
        let on_default_bridge = state.is_some_and(|state| {
            state.endpoint.is_some() && state.addresses().all(Address::is_default_bridge)
        });
        let resolvers = &self.shared.resolvers;
        let Some(server) = resolvers.bridge_resolver_address().filter(|_| on_default_bridge) else {
            return;
        };
        let with_engine = with_engine && resolvers.bridge_resolver().is_some();
        let text = |host: String| berth_plan::resolv_conf(&container.spec, &host, false);
        let (engine_conf, host_conf) = (text(resolv_conf_with(server)), text(resolv_conf(false)));
        let (before, after) = if with_engine {
            (host_conf, engine_conf)
        } else {
            (engine_conf, host_conf)
        };
        if before == after {
            return;
        }
        let path = self.directory(&container.id).join("resolv.conf");
        let current = std::fs::read_to_string(&path).ok();
        let Some(text) = current.and_then(|current| replace_name_servers(&current, &before, &after)) else {
            return;
        };
        if let Err(error) = berth_exec::write_file(&path, FILE_MODE, &text) {
            tracing::error!(container = container.id, %error, "the name servers of a container are not up to date");
        }
    }

    /// Takes the resolver of the engine's own network from its bridge.
    pub(crate) fn stop_bridge_resolver(&self) {
        let resolvers = &self.shared.resolvers;
        if let Some(IpAddr::V4(address)) = resolvers.bridge_resolver() {
            resolvers.stop_bridge_resolver();
            if let Err(error) = self
                .shared
                .launcher
                .close_bridge_resolver(&resolver_interface(address))
            {
                tracing::error!(%error, "the resolver of the default network is still there");
            }
        }
    }

    /// Has a running container plugged in again should somebody take its bridge away.
    pub(crate) fn track_endpoints(&self, container: &Container) {
        let endpoints = container.run.place.iter().flat_map(NetworkState::endpoints);
        if let Ok(pid) = running_pid(container) {
            let endpoints = endpoints.cloned().collect();
            self.shared
                .launcher
                .adopt_endpoints(&container.id, pid, endpoints);
        }
    }

    /// Answers a running container again.
    pub(crate) fn reopen_dns(&self, container: &Container) {
        let reopened = running_pid(container).and_then(|pid| self.shared.launcher.reopen_dns_sockets(pid));
        let sockets = reopened.and_then(|sockets| self.check_running(&container.id).map(|()| sockets));
        match sockets {
            Ok(sockets) => self.shared.resolvers.serve(&container.id, sockets),
            Err(error) => {
                tracing::error!(container = container.id, %error, "the names of a container are not resolved");
            }
        }
    }
}

impl Actions {
    /// Leads a running container to its linked services again.
    pub(crate) fn reopen_services(&self, container: &Container) {
        let ports = container
            .run
            .place
            .as_ref()
            .map(|state| state.services.as_slice());
        let Some(ports) = ports.filter(|ports| !ports.is_empty()) else {
            return;
        };
        let launcher = &self.shared.launcher;
        let reopened = running_pid(container).and_then(|pid| launcher.reopen_services(pid, ports));
        match reopened.and_then(|sockets| self.check_running(&container.id).map(|()| sockets)) {
            Ok(sockets) => {
                let permits = self.shared.relays.slots();
                self.shared.service_links.serve(&container.id, sockets, permits);
            }
            Err(error) => {
                tracing::error!(container = container.id, %error, "a container does not reach its linked services");
            }
        }
    }
}

/// The host's end of the resolver's pair: the address is nobody else's on this host.
fn resolver_interface(address: Ipv4Addr) -> String {
    format!("vethdns{:08x}", u32::from(address))
}

fn resolver_endpoint(default_network: &Network, address: Ipv4Addr) -> Endpoint {
    Endpoint {
        bridge: default_network.bridge.clone(),
        host_interface: resolver_interface(address),
        address,
        prefix_len: default_network.subnet.1,
        gateway: default_network.gateway,
        mac: mac_of(address),
        interface: "eth0".to_owned(),
        routed: false,
        isolated: false,
        ipv6: None,
        link_local: Vec::new(),
    }
}

fn running_pid(container: &Container) -> Result<u32, ExecError> {
    let pid = u32::try_from(container.run.pid).ok().filter(|pid| *pid > 0);
    pid.ok_or_else(|| ExecError::NotRunning {
        id: container.id.clone(),
    })
}

impl NetworkState {
    /// What of it is on the host.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.addresses().filter_map(|address| address.endpoint.as_ref())
    }
}
