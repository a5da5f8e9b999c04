//! The ports and addresses in service and task documents.

use std::net::Ipv4Addr;

use berth_wire::docker::service::PortConfig;
use berth_wire::network::{Overlay, Transport};
use berth_wire::stacks::PublishedPort;
use serde_json::{Value, json};

use crate::schema::State;
use crate::services::{Port, Service, TaskReport};

/// A service's `Endpoint`.
pub(super) fn service_endpoint(state: &State, service: &Service) -> Value {
    // The spec is shown as it was sent, with any fields that Berth does not know.
    let spec = service.current.spec.json().get("EndpointSpec").cloned();
    let spec = spec.unwrap_or_else(|| json!({ "Mode": "vip" }));

    let mut addresses = Vec::new();
    for (address, claim) in state.network.virtual_addresses_of(&service.id) {
        if let Some(overlay) = state.network.overlays.get(&claim.network) {
            addresses.push(json!({ "NetworkID": overlay.id, "Addr": with_prefix(address, overlay) }));
        }
    }
    json!({ "Spec": spec, "Ports": published_ports(state, service), "VirtualIPs": addresses })
}

/// A service's ingress and host ports, with the order and names of the spec.
pub(crate) fn published_ports(state: &State, service: &Service) -> Vec<PublishedPort> {
    let current = &service.current;
    let mut ports = port_documents(&current.settings.ingress, "ingress");
    if let Some(revision) = state.services.revision(&current.revision) {
        ports.extend(port_documents(&revision.spec.host_ports, "host"));
    }

    let requested = &current.spec.endpoint_spec.ports;
    ports.sort_by_cached_key(|port| position_in_spec(requested, port));
    for port in &mut ports {
        if let Some(index) = position_in_spec(requested, port) {
            port.name.clone_from(&requested[index].name);
        }
    }
    ports
}

pub(super) fn port_documents(ports: &[Port], mode: &str) -> Vec<PublishedPort> {
    let document = |port: &Port| PublishedPort {
        name: None,
        protocol: match port.protocol {
            Transport::Tcp => "tcp".to_owned(),
            Transport::Udp => "udp".to_owned(),
        },
        publish_mode: mode.to_owned(),
        published_port: (port.published != 0).then_some(port.published),
        target_port: port.target,
    };
    ports.iter().map(document).collect()
}

/// The index of the entry that asked for this port, by its number or without one.
fn position_in_spec(requested: &[PortConfig], port: &PublishedPort) -> Option<usize> {
    let find = |published: u16| {
        requested.iter().position(|entry| {
            entry.published_port.unwrap_or(0) == published
                && entry.target_port == Some(port.target_port)
                && entry.protocol == port.protocol
                && entry.publish_mode == port.publish_mode
        })
    };
    port.published_port.and_then(find).or_else(|| find(0))
}

/// A task's `NetworksAttachments`, by which traefik and Prometheus find it.
pub(super) fn attachments(state: &State, report: &TaskReport) -> Vec<Value> {
    let known = report.addresses.iter().filter_map(|(id, address)| {
        let overlay = state.network.overlays.get(id)?;
        Some(json!({
            "Network": {
                "ID": overlay.id,
                "Spec": { "Name": overlay.name, "Labels": overlay.labels, "Scope": "swarm" },
                "DriverState": { "Name": "overlay" },
            },
            "Addresses": [with_prefix(*address, overlay)],
        }))
    });
    known.collect()
}

fn with_prefix(address: Ipv4Addr, overlay: &Overlay) -> String {
    format!("{address}/{}", overlay.subnet.prefix_len)
}
