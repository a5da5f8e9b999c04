//! Host-side network operations: bridges, endpoints of running containers, resolvers, `hosts` and `resolv.conf`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use berth_dns_protocol::{replace_name_servers, resolv_conf, resolv_conf_with_server};
use berth_exec::{BridgeConfig, ExecError, NetworkConfig, RelaySocket};
use berth_futures::boxed_fn;
use berth_plan::{Endpoint, LinkedHost, port_publishing_steps};

use super::Actions;
use super::launch::choose_ports;
use crate::host::etc_files::{self, ETC_FILE_MODE, GENERATED_RESOLV_CONF};
use crate::model::container::{Address, Container, NetworkState, PortMapping};
use crate::model::endpoints::to_published_ports;
use crate::model::error::Failure;
use crate::model::inputs::{Input, NetworkInput, Reply};
use crate::model::networks::{Network, NetworkSpec, mac_from_ipv4};

/// Builds the host-side bridge configuration for a Docker network. `mtu` applies if the network does not set its own.
pub(crate) fn host_network_config(network: &Network, mtu: Option<u32>) -> NetworkConfig {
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
    /// Creates a network on the host and reports the result to the event loop.
    pub(crate) fn create_network(&self, network: Network, spec: NetworkSpec, tries: u32, reply: Reply<String>) {
        self.spawn(move |actions| {
            let result = actions
                .shared
                .launcher
                .add_network(&host_network_config(&network, actions.shared.mtu));
            Input::Network(NetworkInput::Created {
                id: network.id,
                result,
                spec: Box::new(spec),
                tries,
                reply,
            })
        });
    }

    /// Recreates a stored network on the host.
    pub(crate) fn restore_network(&self, network: &Network) {
        if let Err(error) = self
            .shared
            .launcher
            .add_network(&host_network_config(network, self.shared.mtu))
        {
            tracing::error!(network = network.name, %error, "cannot restore network");
        }
    }

    /// Removes a network from the host and reports the result to the event loop.
    pub(crate) fn drop_network(&self, network: &Network, reply: Reply<()>) {
        let id = network.id.clone();
        let bridge = network.bridge.clone();
        self.spawn(move |actions| {
            let result = actions.shared.cluster.bridges.remove(&actions.shared.launcher, &bridge);
            Input::Network(NetworkInput::Removed { id, result, reply })
        });
    }

    /// Connects a running container to a network, using the address already saved for it, then notifies the
    /// event loop (`Joined`). Missing bridges of `overlays` are created first.
    pub(crate) fn join_network(
        &self,
        container: &Arc<Container>,
        address: Address,
        overlays: Vec<Network>,
        reply: Reply<()>,
    ) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            let bridges = actions.ensure_overlay_bridges(&overlays).map_err(Failure::from);
            let result = bridges.and_then(|()| actions.join_network_blocking(&container, &address));
            Input::Network(NetworkInput::Joined {
                id: container.id.clone(),
                address: Box::new(address),
                result,
                reply,
            })
        });
    }

    /// Connects a running container to a further network: creates the endpoint, publishes the ports if it has the
    /// default route, and updates the container's DNS and hosts files.
    fn join_network_blocking(&self, container: &Container, address: &Address) -> Result<(), Failure> {
        let launcher = &self.shared.launcher;
        let pid = running_pid(container)?;
        if let Some(endpoint) = &address.endpoint {
            launcher.connect_endpoint(&container.id, pid, endpoint)?;
            let published = match self.check_running(&container.id) {
                Ok(()) if endpoint.routed => self.publish_ports(container),
                Ok(()) => Ok(()),
                Err(error) => Err(error.into()),
            };
            if let Err(failure) = published {
                // Roll back the endpoint if the container has exited, so that its PID may have been reused,
                // or if its ports could not be published.
                if let Err(error) = launcher.disconnect_endpoint(endpoint) {
                    tracing::error!(container = container.id, %error, "cannot roll back network endpoint");
                }
                return Err(failure);
            }
        }

        if !address.is_default_bridge() && !self.shared.resolvers.has_resolver(&container.id) {
            self.reopen_dns(container);
            self.switch_to_embedded_dns(container)?;
        }

        let without = self.render_hosts(container, None, &[]);
        let with = self.render_hosts(container, address.endpoint.as_ref(), &[]);
        self.update_hosts(container, &without, &with);
        Ok(())
    }

    /// Points a container's `resolv.conf` at its own resolver. As with Docker, a file that it has edited stays as it is.
    fn switch_to_embedded_dns(&self, container: &Container) -> Result<(), ExecError> {
        let directory = self.container_dir(&container.id);
        let uses_host_network = false;
        let host_conf = resolv_conf(uses_host_network);
        let render =
            |host: &str, has_embedded_dns| berth_plan::render_resolv_conf(&container.spec, host, has_embedded_dns);

        // The host's file may have changed since the start, and each restart of the engine switches the servers.
        let mut generated = vec![render(&host_conf, false)];
        if let Some(server) = self.shared.resolvers.bridge_resolver_address() {
            let engine_conf = render(&resolv_conf_with_server(server), false);
            generated.extend([engine_conf.clone() + &generated[0], engine_conf]);
        }
        generated.extend(std::fs::read_to_string(directory.join(GENERATED_RESOLV_CONF)));

        let path = directory.join("resolv.conf");
        if etc_files::read(&path).is_ok_and(|current| etc_files::is_generated(&current, &generated)) {
            berth_exec::write_file(&path, ETC_FILE_MODE, render(&host_conf, true))?;
        }
        Ok(())
    }

    /// Notes which `resolv.conf` a container without its own resolver has started with.
    pub(super) fn note_resolv_conf(&self, container: &Container, host_conf: &str) {
        let has_embedded_dns = false;
        let text = berth_plan::render_resolv_conf(&container.spec, host_conf, has_embedded_dns);
        // Without the note, only a change of the host's file is mistaken for an edit.
        let _ = std::fs::write(self.container_dir(&container.id).join(GENERATED_RESOLV_CONF), text);
    }

    /// Moves a running container's default route and ports from `former` to its primary endpoint, then notifies the
    /// event loop (`Rerouted`). The container's record is already updated.
    pub(crate) fn move_gateway(&self, container: &Arc<Container>, former: Address, reply: Reply<()>) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            let result = actions.move_gateway_blocking(&container, &former);
            Input::Network(NetworkInput::Rerouted { result, reply })
        });
    }

    fn move_gateway_blocking(&self, container: &Container, former: &Address) -> Result<(), Failure> {
        let launcher = &self.shared.launcher;
        if let Some(former) = &former.endpoint {
            self.shared
                .port_proxies
                .stop_if_forwarding_to(&container.id, former.address);
            launcher.unpublish(&container.id, former)?;
        }
        if let Some(primary) = container.run.place.iter().flat_map(NetworkState::endpoints).next() {
            let still_runs = || self.check_running(&container.id);
            launcher.set_default_route(running_pid(container)?, primary, still_runs)?;
        }
        self.publish_ports(container)
    }

    /// Disconnects a running container from a network, then notifies the event loop (`Left`). The container's
    /// record is already updated.
    pub(crate) fn leave_network(&self, container: &Arc<Container>, address: Address, reply: Reply<()>) {
        let container = Arc::clone(container);
        self.spawn(move |actions| {
            let result = actions.leave_network_blocking(&container, &address);
            Input::Network(NetworkInput::Left {
                id: container.id.clone(),
                address: Box::new(address),
                result,
                reply,
            })
        });
    }

    fn leave_network_blocking(&self, container: &Container, address: &Address) -> Result<(), Failure> {
        let launcher = &self.shared.launcher;
        if let Some(removed) = &address.endpoint {
            self.shared
                .port_proxies
                .stop_if_forwarding_to(&container.id, removed.address);
            launcher.disconnect_endpoint(removed)?;
            if removed.routed {
                launcher.release_ports(&container.id);
            }

            // Move the container's default route to its first remaining endpoint. This is harmless even if
            // that endpoint is on an internal network.
            let mut rest = container.run.place.iter().flat_map(NetworkState::endpoints);
            if let Some(next) = rest.next() {
                let still_runs = || self.check_running(&container.id);
                launcher.set_default_route(running_pid(container)?, next, still_runs)?;
            }

            if removed.routed
                && let Err(failure) = self.publish_ports(container)
            {
                // Only log this error, because the network disconnect itself succeeded. Another process may
                // have taken the host ports in the meantime.
                tracing::error!(container = container.id, error = %failure, "cannot republish the container's ports");
            }
        }

        let with = self.render_hosts(container, address.endpoint.as_ref(), &[]);
        let without = self.render_hosts(container, None, &[]);
        self.update_hosts(container, &with, &without);
        Ok(())
    }

    /// Publishes a running container's ports on its primary network endpoint, unless they are already
    /// published or that network is not routable.
    fn publish_ports(&self, container: &Container) -> Result<(), Failure> {
        let Some(state) = container.run.place.as_ref().filter(|state| state.ports.is_empty()) else {
            return Ok(());
        };
        let Some(primary) = &state.endpoint else {
            return Ok(());
        };
        let Some(endpoint) = &primary.endpoint else {
            return Ok(());
        };

        let mut allocation = self.begin_port_allocation();
        let ports = choose_ports(container, self.shared.facts.ipv6, &mut allocation).map_err(Failure::Launch)?;
        if ports.is_empty() {
            return Ok(());
        }

        let (recorded, done) = sync_channel(1);
        self.notify_event_loop_blocking(Input::Network(NetworkInput::Ports {
            id: container.id.clone(),
            endpoint_id: primary.endpoint_id.clone(),
            ports: ports.clone(),
            recorded,
        }));
        done.recv().map_err(|_| Failure::Stopping)??;

        let steps = port_publishing_steps(&to_published_ports(&ports), endpoint);
        self.shared.launcher.publish(&container.id, &steps)?;
        self.start_port_proxies(container, &ports);
        Ok(())
    }

    /// Replaces the lines of the `former` links in a running container's `/etc/hosts` with those of its current ones.
    pub(crate) fn update_linked_hosts(&self, container: &Arc<Container>, former: Vec<LinkedHost>) {
        let actions = self.clone();
        let container = Arc::clone(container);
        self.shared.runtime.spawn_blocking(boxed_fn(move || {
            if let Some(state) = &container.run.place {
                let before = actions.render_hosts(&container, None, &former);
                let after = actions.render_hosts(&container, None, &state.links);
                actions.update_hosts(&container, &before, &after);
            }
        }));
    }

    /// The `/etc/hosts` that a container would get with only this endpoint and these links.
    fn render_hosts(&self, container: &Container, endpoint: Option<&Endpoint>, links: &[LinkedHost]) -> String {
        let keys = self.shared.keys.address_for(container);
        berth_plan::render_etc_hosts(&container.spec, endpoint, links, self.shared.host, keys)
    }

    /// As with Docker, a failure is only logged, since the network itself has changed.
    fn update_hosts(&self, container: &Container, before: &str, after: &str) {
        let path = self.container_dir(&container.id).join("hosts");
        match etc_files::update_hosts(&path, before, after) {
            // A missing file means that the container is being removed.
            Err(error) if path.exists() => {
                tracing::error!(container = container.id, %error, "cannot update the container's hosts file");
            }
            Ok(()) | Err(_) => {}
        }
    }

    /// Starts serving DNS for a newly started container, if it has its own resolver.
    pub(super) fn serve_dns(&self, id: &str) {
        if let Some(sockets) = self.shared.launcher.take_dns_sockets(id) {
            self.shared.resolvers.serve(id, sockets);
        }
    }

    /// Starts userland proxies for the published IPv6 ports that the kernel does not forward.
    pub(crate) fn start_port_proxies(&self, container: &Container, ports: &[PortMapping]) {
        let endpoint = container.run.place.iter().flat_map(NetworkState::endpoints).next();
        let sockets = self.shared.launcher.take_ipv6_proxy_sockets(&container.id);
        let Some(endpoint) = endpoint else { return };
        if sockets.is_empty() {
            return;
        }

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
        self.shared.port_proxies.serve(&container.id, endpoint.address, sockets);
    }

    /// Starts the default bridge's resolver if service names are enabled. If that fails, containers use the
    /// host's DNS servers.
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
                tracing::error!(%error, "cannot serve service names on the default network")
            }
        }
    }

    /// Chooses the servers in the `resolv.conf` of a running container on the default bridge. Servers added by the user
    /// are kept.
    pub(crate) fn switch_nameservers(&self, container: &Container, wanted: NameServers) {
        let state = container.run.place.as_ref();
        let on_default_bridge =
            state.is_some_and(|state| state.endpoint.is_some() && state.addresses().all(Address::is_default_bridge));
        let resolvers = &self.shared.resolvers;
        let Some(server) = resolvers.bridge_resolver_address().filter(|_| on_default_bridge) else {
            return;
        };

        let uses_host_network = false;
        let has_embedded_dns = false;
        let render = |host: String| berth_plan::render_resolv_conf(&container.spec, &host, has_embedded_dns);
        let engine_conf = render(resolv_conf_with_server(server));
        let host_conf = render(resolv_conf(uses_host_network));
        if engine_conf == host_conf {
            return;
        }

        let both = [&*engine_conf, &*host_conf].concat();
        let after = match wanted {
            NameServers::Engine if resolvers.bridge_resolver().is_some() => &engine_conf,
            NameServers::EngineThenHost if resolvers.bridge_resolver().is_some() => &both,
            NameServers::Engine | NameServers::EngineThenHost | NameServers::Host => &host_conf,
        };

        // The file does not say which choice it was written for, so try each of the other two.
        let path = self.container_dir(&container.id).join("resolv.conf");
        let current = std::fs::read_to_string(&path).unwrap_or_default();
        let mut others = [&engine_conf, &host_conf, &both]
            .into_iter()
            .filter(|before| *before != after);
        let Some(text) = others.find_map(|before| replace_name_servers(&current, before, after)) else {
            return;
        };

        if let Err(error) = berth_exec::write_file(&path, ETC_FILE_MODE, &text) {
            tracing::error!(container = container.id, %error, "cannot update the container's name servers");
        }
    }

    /// Stops the default bridge's resolver and removes its interface.
    pub(crate) fn stop_bridge_resolver(&self) {
        let resolvers = &self.shared.resolvers;
        if let Some(IpAddr::V4(address)) = resolvers.bridge_resolver() {
            resolvers.stop_bridge_resolver();
            if let Err(error) = self.shared.launcher.close_bridge_resolver(&resolver_interface(address)) {
                tracing::error!(%error, "cannot remove the default network's resolver");
            }
        }
    }

    /// Registers a running container's endpoints, so that they are reattached if its bridge is deleted.
    pub(crate) fn track_endpoints(&self, container: &Container) {
        let endpoints = container.run.place.iter().flat_map(NetworkState::endpoints);
        if let Ok(pid) = running_pid(container) {
            let endpoints = endpoints.cloned().collect();
            self.shared.launcher.adopt_endpoints(&container.id, pid, endpoints);
        }
    }

    /// Reopens and serves a running container's DNS sockets.
    pub(crate) fn reopen_dns(&self, container: &Container) {
        let reopened =
            running_pid(container).and_then(|pid| self.shared.launcher.reopen_dns_sockets(&container.id, pid));
        let sockets = reopened.and_then(|sockets| self.check_running(&container.id).map(|()| sockets));
        match sockets {
            Ok(sockets) => self.shared.resolvers.serve(&container.id, sockets),
            Err(error) => {
                tracing::error!(container = container.id, %error, "cannot serve DNS for the container");
            }
        }
    }
}

impl Actions {
    /// Reopens the listeners for a running container's linked services.
    pub(crate) fn reopen_service_link_listeners(&self, container: &Container) {
        let ports = container.run.place.as_ref().map(|state| state.services.as_slice());
        let Some(ports) = ports.filter(|ports| !ports.is_empty()) else {
            return;
        };
        let launcher = &self.shared.launcher;
        let reopened = running_pid(container).and_then(|pid| launcher.reopen_service_sockets(pid, ports));
        match reopened.and_then(|sockets| self.check_running(&container.id).map(|()| sockets)) {
            Ok(sockets) => {
                let permits = self.shared.port_proxies.connection_limits();
                self.shared.service_links.serve(&container.id, sockets, permits);
            }
            Err(error) => {
                tracing::error!(container = container.id, %error, "cannot reopen the container's service links");
            }
        }
    }
}

/// The name servers that containers on the default bridge use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameServers {
    Engine,
    /// While no engine runs. A query waits for the next one, and goes to the host's servers if that takes too long.
    EngineThenHost,
    Host,
}

/// Host-side name of the resolver's veth pair, derived from its address, which is unique on this host.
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
        mac: mac_from_ipv4(address),
        interface: "eth0".to_owned(),
        // Clients in a block of the cluster network are outside this subnet.
        routed: true,
        isolated: false,
        ipv6: None,
        link_local: Vec::new(),
        cluster_route: None,
    }
}

pub(super) fn running_pid(container: &Container) -> Result<u32, ExecError> {
    let pid = u32::try_from(container.run.pid).ok().filter(|pid| *pid > 0);
    pid.ok_or_else(|| ExecError::NotRunning {
        id: container.id.clone(),
    })
}

impl NetworkState {
    /// The container's network endpoints that have been set up on the host.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.addresses().filter_map(|address| address.endpoint.as_ref())
    }
}
