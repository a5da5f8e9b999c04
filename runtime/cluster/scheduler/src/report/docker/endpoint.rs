//! The ports and addresses in service and task documents.

use std::net::Ipv4Addr;

use berth_wire::docker::service::PortConfig;
use berth_wire::network::Overlay;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::model::State;
use crate::services::parse::json::without_nulls;
use crate::services::{Port, Service, TaskReport};

/// A service's `Endpoint`. Its ports have the order and names of the spec.
pub(crate) fn service_endpoint(state: &State, service: &Service) -> Value {
    let current = &service.current;
    let spec = current.spec.json().get("EndpointSpec").cloned();
    let spec = spec.unwrap_or_else(|| json!({ "Mode": "vip" }));
    let mut ports = port_documents(&current.settings.ingress, "ingress");
    if let Some(revision) = state.services.revision(&current.revision) {
        ports.extend(port_documents(&revision.spec.host_ports, "host"));
    }
    let requested = &current.spec.endpoint_spec.ports;
    ports.sort_by_cached_key(|port| position_in_spec(requested, port));
    for port in &mut ports {
        if let Some(name) = position_in_spec(requested, port).and_then(|index| requested[index].name.as_ref()) {
            port["Name"] = json!(name);
        }
    }
    let mut addresses = Vec::new();
    for (address, claim) in state.network.virtual_addresses_of(&service.id) {
        if let Some(overlay) = state.network.overlays.get(&claim.network) {
            addresses.push(json!({ "NetworkID": overlay.id, "Addr": with_prefix(address, overlay) }));
        }
    }
    json!({ "Spec": spec, "Ports": ports, "VirtualIPs": addresses })
}

pub(super) fn port_documents(ports: &[Port], mode: &str) -> Vec<Value> {
    let document = |port: &Port| {
        without_nulls(json!({
            "Protocol": port.protocol,
            "TargetPort": port.target,
            "PublishedPort": (port.published != 0).then_some(port.published),
            "PublishMode": mode,
        }))
    };
    ports.iter().map(document).collect()
}

/// The index of the entry that asked for this port, by its number or without one.
fn position_in_spec(requested: &[PortConfig], port: &Value) -> Option<usize> {
    let port = PortConfig::deserialize(port).ok()?;
    let is_alike = |entry: &PortConfig| {
        entry.target_port == port.target_port
            && entry.protocol == port.protocol
            && entry.publish_mode == port.publish_mode
    };
    let find = |published: u16| {
        let mut entries = requested.iter();
        entries.position(|entry| entry.published_port.unwrap_or(0) == published && is_alike(entry))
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
