//! Reads a spec's networks and published ports.

use std::collections::{BTreeMap, BTreeSet};

use berth_plan::checks::is_network_alias;
use berth_wire::docker::service::{Attachment, EndpointSpec, PortConfig};
use berth_wire::network::{Transport, port_key};
use serde_json::Value;

use super::field::{check_limit, invalid, invalid_value};
use super::json::{items, items_mut, remove};
use crate::CommandError;
use crate::causes::NetworkCause;
use crate::schema::State;
use crate::services::Port;

/// Each overlay is a condition of the deploy's transaction. More are refused.
const MAX_NETWORKS: usize = 16;
/// Each ingress port needs rules on every host. More are refused.
const MAX_PORTS: usize = 256;
/// The engine's limit per network, less one for the service's name. More are refused.
const MAX_ALIASES: usize = 63;

const HOST: &str = "host";
const BRIDGE: &str = "bridge";

/// A spec's `EndpointSpec`, with sorted ports.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// Whether the service's name resolves to its tasks' addresses (DNS round robin), and not to a virtual address.
    pub(super) is_dnsrr: bool,
    pub(super) ingress: Vec<Port>,
    pub(super) host_ports: Vec<Port>,
}

/// The networks that a spec asks for.
#[derive(Debug, Default)]
pub(super) struct Networks {
    /// Sorted aliases, by overlay ID.
    pub(super) overlays: BTreeMap<String, Vec<String>>,
    /// `host` or `bridge`, if the spec asks for one of those.
    builtin: Option<&'static str>,
}

/// Splits a spec's ports into ingress ports and those that are published only on a task's host, and refuses duplicates.
pub(super) fn parse_endpoint(spec: &EndpointSpec) -> Result<Endpoint, CommandError> {
    check_limit("ports", spec.ports.len(), MAX_PORTS)?;

    let mut ingress = BTreeSet::new();
    let mut host_ports = BTreeSet::new();
    let mut fixed_numbers = BTreeSet::new();
    for entry in &spec.ports {
        let port = parse_port(entry)?;
        // With 0, any published number will do. An error then names the port by its target.
        let is_fixed = port.published != 0;
        let key = port_key(if is_fixed { port.published } else { port.target }, port.protocol);
        let ports = if entry.publish_mode == "host" {
            &mut host_ports
        } else {
            &mut ingress
        };

        // A fixed number may be published only once, in either mode.
        let is_repeated = !ports.insert(port);
        let is_number_taken = is_fixed && !fixed_numbers.insert(key.clone());
        if is_repeated || is_number_taken {
            return Err(invalid_value(
                "EndpointSpec.Ports",
                &key,
                "duplicate published ports provided",
            ));
        }
    }

    Ok(Endpoint {
        is_dnsrr: spec.mode.as_deref() == Some("dnsrr"),
        ingress: ingress.into_iter().collect(),
        host_ports: host_ports.into_iter().collect(),
    })
}

fn parse_port(entry: &PortConfig) -> Result<Port, CommandError> {
    let [published, target] = [entry.published_port, entry.target_port].map(Option::unwrap_or_default);
    if target == 0 {
        return Err(invalid(
            "EndpointSpec.Ports.TargetPort",
            "expected a port from 1 to 65535",
        ));
    }
    let protocol = if entry.protocol == "udp" {
        Transport::Udp
    } else {
        Transport::Tcp
    };
    Ok(Port {
        protocol,
        published,
        target,
    })
}

/// Before API 1.25, the networks were at the top level.
pub(super) fn move_legacy_networks(spec: &mut Value) {
    if let Some(legacy) = remove(spec, "Networks")
        && items(&spec["TaskTemplate"]["Networks"]).is_empty()
    {
        spec["TaskTemplate"]["Networks"] = legacy;
    }
}

/// Resolves a spec's networks. `attachments` is the typed copy of `Networks` in `template`, where each target is
/// rewritten to what identifies it on every host: an overlay's ID, `host` or `bridge`. `builtin` maps the engine's IDs
/// of those two to their names.
pub(super) fn resolve_networks(
    state: &State,
    attachments: &[Attachment],
    template: &mut Value,
    builtin: &BTreeMap<String, String>,
) -> Result<Networks, CommandError> {
    let count = attachments.len();
    check_limit("networks", count, MAX_NETWORKS)?;

    let mut networks = Networks::default();
    for (attachment, stored) in attachments.iter().zip(items_mut(template, "Networks")) {
        let reference = builtin.get(&attachment.target).unwrap_or(&attachment.target).as_str();
        let refuse = |reason: &str| invalid_value("TaskTemplate.Networks.Target", reference, reason);
        let (target, is_duplicate) = match reference {
            "" => return Err(refuse("expected a network's name or ID")),
            HOST if count > 1 => return Err(refuse("the host network cannot be combined with other networks")),
            HOST => (HOST, networks.builtin.replace(HOST).is_some()),
            BRIDGE => (BRIDGE, networks.builtin.replace(BRIDGE).is_some()),
            _ => {
                let id = overlay_id(state, reference)?;
                let aliases = parse_aliases(&attachment.aliases)?;
                (id, networks.overlays.insert(id.to_owned(), aliases).is_some())
            }
        };
        if is_duplicate {
            return Err(refuse("duplicate network"));
        }
        stored["Target"] = target.into();
    }
    Ok(networks)
}

fn overlay_id<'a>(state: &'a State, reference: &str) -> Result<&'a str, CommandError> {
    let Some(overlay) = state.network.find_overlay(reference) else {
        let message = format!("network {reference} not found: a service's network must be an overlay, host or bridge");
        return Err(CommandError::not_found(message));
    };
    Ok(&overlay.id)
}

fn parse_aliases(list: &[String]) -> Result<Vec<String>, CommandError> {
    let aliases: BTreeSet<&str> = list.iter().map(String::as_str).collect();
    check_limit("aliases in a network", aliases.len(), MAX_ALIASES)?;
    if let Some(alias) = aliases.iter().find(|alias| !is_network_alias(alias)) {
        return Err(invalid_value(
            "TaskTemplate.Networks.Aliases",
            alias,
            "expected a DNS name",
        ));
    }
    Ok(aliases.into_iter().map(str::to_owned).collect())
}

impl Networks {
    /// Checks that the routing mesh can reach the tasks, if it has to.
    pub(super) fn check_ingress(&self, state: &State, endpoint: &Endpoint) -> Result<(), CommandError> {
        let conflict = |other: &str| {
            let reason = format!("port published with ingress mode can't be used with {other}");
            invalid("EndpointSpec", &reason)
        };
        if endpoint.ingress.is_empty() {
            return Ok(());
        }
        if endpoint.is_dnsrr {
            return Err(conflict("dnsrr mode"));
        }
        if self.builtin == Some(HOST) {
            return Err(conflict("the host network"));
        }
        if state.network.active_range().is_none() {
            let users = "ingress ports".into();
            return Err(CommandError::conflict(NetworkCause::NetworkOff { users }));
        }
        Ok(())
    }

    /// The network that gets the default route. Published ports and routes need one that is not internal.
    pub(super) fn mode(&self, state: &State, endpoint: &Endpoint, has_route: bool) -> String {
        if let Some(builtin) = self.builtin {
            return builtin.to_owned();
        }
        let is_external = |id: &&String| state.network.overlays.get(*id).is_some_and(|overlay| !overlay.internal);
        if let Some(external) = self.overlays.keys().find(is_external) {
            return external.clone();
        }

        let is_published = !endpoint.ingress.is_empty() || !endpoint.host_ports.is_empty() || has_route;
        match self.overlays.keys().next() {
            Some(internal) if !is_published => internal.clone(),
            Some(_) | None => BRIDGE.to_owned(),
        }
    }
}
