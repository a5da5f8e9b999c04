//! Detects published ports already used by a host process, before creating a container. The scheduler tracks
//! only containers' ports.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use berth_scheduler::Container;
use berth_wire::docker::PortMap;
use serde_json::Value;

use super::AgentState;

/// Maximum number of ports to test by binding them. The rest of a large port range is not checked.
const MAX_PROBED_PORTS: usize = 100;

/// The host ports in `bindings` that cannot currently be bound, with their protocols.
fn ports_in_use(bindings: &PortMap) -> Vec<(u16, &str)> {
    let wanted = bindings.iter().flat_map(|(inner, bindings)| {
        let protocol = inner.split_once('/').map_or("tcp", |(_, protocol)| protocol);
        bindings.iter().flatten().filter_map(move |binding| {
            let address = binding.host_ip.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            Some((
                address,
                binding.host_port.parse::<u16>().ok().filter(|port| *port > 0)?,
                protocol,
            ))
        })
    });
    let is_bound = |&(address, port, protocol): &(IpAddr, u16, &str)| {
        let error = match protocol {
            "tcp" => TcpListener::bind((address, port)).err(),
            "udp" => UdpSocket::bind((address, port)).err(),
            _ => None,
        };
        error.is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    wanted
        .take(MAX_PROBED_PORTS)
        .filter(is_bound)
        .map(|(_, port, protocol)| (port, protocol))
        .collect()
}

/// Returns an error message if a host port is taken that a new or deliberately moved container needs. Skips
/// the check if the scheduler is retrying a new container on this host.
pub(super) async fn find_port_conflict(agent: &AgentState, container: &Container) -> Option<String> {
    let is_first_attempt = !container.plan.as_ref()?.failed.contains_key(&agent.identity.id);
    if !(container.is_handing_over() || container.reported_status().is_none() && is_first_attempt) {
        return None;
    }
    find_taken_port(agent, &container.request.as_ref()?.create).await
}

/// Returns an error message if something other than a container holds a host port of this create request.
pub(super) async fn find_taken_port(agent: &AgentState, body: &Value) -> Option<String> {
    let bindings = body["HostConfig"]["PortBindings"].clone();
    let bindings: PortMap = serde_json::from_value(bindings).ok()?;
    let bound = ports_in_use(&bindings);
    if bound.is_empty() {
        return None;
    }
    // Ignore ports held by other containers, because Compose creates a replacement container while the old
    // one still holds its ports.
    let containers = agent.engines.local().containers().await.ok()?;
    let is_published = |port: u16| {
        containers
            .iter()
            .flat_map(|entry| &entry.ports)
            .any(|published| published.public_port == Some(port))
    };
    let (port, protocol) = bound.into_iter().find(|(port, _)| !is_published(*port))?;
    let view = agent.store.snapshot();
    let mut services = view.services.live();
    if let Some(service) = services.find(|service| {
        service
            .current
            .settings
            .ingress
            .iter()
            .any(|ingress| ingress.published == port)
    }) {
        return Some(format!("service {} has port {port} on every host", service.name));
    }
    Some(format!(
        "a program of {} has port {port}/{protocol}",
        agent.identity.name()
    ))
}
