//! Detects published ports already used by a host process, before creating a container. The scheduler tracks
//! only containers' ports.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};

use berth_cluster_model::{Container, Plan};
use berth_wire::docker::PortMap;
use serde_json::Value;

use super::AgentState;
use super::create_body::Requested;
use crate::error::ClusterError;

/// Maximum number of ports to test by binding them. The rest of a large port range is not checked.
const MAX_PROBED_PORTS: usize = 100;

fn bind_fails(address: IpAddr, port: u16, protocol: &str, cause: ErrorKind) -> bool {
    let error = match protocol {
        "tcp" => TcpListener::bind((address, port)).err(),
        "udp" => UdpSocket::bind((address, port)).err(),
        _ => None,
    };
    error.is_some_and(|error| error.kind() == cause)
}

/// Whether a socket of this host has a port such as `80/tcp`.
pub(crate) fn is_taken(port: &str) -> bool {
    let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
    number
        .parse()
        .is_ok_and(|number| bind_fails(Ipv4Addr::UNSPECIFIED.into(), number, protocol, ErrorKind::AddrInUse))
}

/// Forgets the ports that the engine of a container's last host chose and that are taken here, so that it gets others.
/// Fails instead if the scheduler has another host to try.
pub(super) fn drop_taken_ports(plan: Option<&Plan>, chosen: &mut BTreeMap<String, String>) -> Result<(), ClusterError> {
    if plan.is_some_and(|plan| plan.keeps_ports && plan.insists_on_ports)
        && let Some(port) = chosen.values().find(|port| is_taken(port))
    {
        return Err(ClusterError::unavailable(format!("a program has port {port}")));
    }
    chosen.retain(|_, port| !is_taken(port));
    Ok(())
}

/// The host ports in `bindings` that cannot currently be bound for this `cause`, with their protocols.
pub(super) fn unavailable_ports(bindings: &PortMap, cause: ErrorKind) -> Vec<(u16, &str)> {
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
    wanted
        .take(MAX_PROBED_PORTS)
        .filter(|&(address, port, protocol)| bind_fails(address, port, protocol, cause))
        .map(|(_, port, protocol)| (port, protocol))
        .collect()
}

/// Returns an error message if a host port is taken that a new or deliberately moved container needs. Skips
/// the check if the scheduler is retrying a new container on this host.
pub(super) async fn find_port_conflict(agent: &AgentState, container: &Container) -> Option<String> {
    let has_failed_here = container.plan.as_ref()?.failed.contains_key(&agent.identity.id);
    let is_first_create = container.reported_status().is_none() && !has_failed_here;
    if !is_first_create && !container.is_handing_over() {
        return None;
    }
    find_taken_port(agent, &container.request.as_ref()?.create).await
}

/// Returns an error message if something other than a container holds a host port of this create request.
pub(super) async fn find_taken_port(agent: &AgentState, body: &Value) -> Option<String> {
    let bindings = Requested::of(body).host_config.port_bindings;
    let taken = unavailable_ports(&bindings, ErrorKind::AddrInUse);
    if taken.is_empty() {
        return None;
    }

    // Ignore ports held by other containers, because Compose creates a replacement container while the old
    // one still holds its ports.
    let containers = agent.engines.local().containers().await.ok()?;
    let is_published = |port: u16| {
        let mut published = containers.iter().flat_map(|container| &container.ports);
        published.any(|published| published.public_port == Some(port))
    };
    let (port, protocol) = taken.into_iter().find(|(port, _)| !is_published(*port))?;

    // The routing mesh holds the ingress ports of all services.
    let view = agent.store.snapshot();
    for service in view.services.live() {
        let ingress_ports = &service.current.settings.ingress;
        if ingress_ports.iter().any(|ingress| ingress.published == port) {
            return Some(format!("service {} has port {port} on every host", service.name));
        }
    }

    let host_name = agent.identity.name();
    Some(format!("a program of {host_name} has port {port}/{protocol}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_port_changes_only_on_the_last_host_that_fits() {
        let program = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = format!("{}/tcp", program.local_addr().unwrap().port());
        let mut chosen = BTreeMap::from([("80/tcp".to_owned(), port)]);
        for insists_on_ports in [true, false] {
            let plan = Plan {
                keeps_ports: true,
                insists_on_ports,
                ..Plan::default()
            };
            assert_eq!(drop_taken_ports(Some(&plan), &mut chosen).is_err(), insists_on_ports);
            assert_eq!(chosen.is_empty(), !insists_on_ports);
        }
    }
}
