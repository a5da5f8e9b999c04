//! What the agent reports of a container, from what its engine says. Pure.

use std::collections::BTreeMap;

use berth_scheduler::{ContainerStatus, Health, Request, Requirements, RunState, Tie};
use berth_wire::cluster::Reserved;
use berth_wire::docker::ContainerInspect;
use serde_json::{Value, json};

use super::documents::{is_anonymous, networks_of, pick, ports_of, resources};
use super::recipe::{Changes, alias};

/// What `docker update` changes.
const UPDATED: [&str; 11] = [
    "RestartPolicy",
    "Memory",
    "MemorySwap",
    "MemoryReservation",
    "NanoCpus",
    "CpuShares",
    "CpuPeriod",
    "CpuQuota",
    "CpusetCpus",
    "CpusetMems",
    "PidsLimit",
];

/// `networks` has the bodies that create the container's networks, by their ids.
pub(super) fn status_of(
    seen: &ContainerInspect,
    request: &Request,
    networks: &BTreeMap<String, Value>,
) -> ContainerStatus {
    let named = &request.requirements.reserved.ports;
    let chosen = ports_of(&seen.network_settings.ports).filter(|(_, port)| !named.contains(port));
    let chosen: BTreeMap<String, String> = chosen.map(|(inner, port)| (inner.to_owned(), port)).collect();
    let containers = request
        .requirements
        .ties
        .iter()
        .filter(|tie| matches!(tie, Tie::Container(_)))
        .cloned();
    let requirements = Requirements {
        reserved: Reserved {
            ports: named.clone(),
            ..resources(&seen.host_config)
        },
        bound: request.requirements.bound.clone().or_else(|| mounted_data(seen)),
        ties: containers
            .chain(networks_of(seen).map(|(_, id)| Tie::Network(id.to_owned())))
            .collect(),
    };
    let known = networks_of(seen).filter_map(|(_, id)| Some((id.to_owned(), networks.get(id)?.clone())));
    let changes = Changes {
        host_config: pick(&json!(seen.host_config), &UPDATED),
        blkio_weight: Some(seen.host_config.blkio_weight.into()),
        endpoints: endpoints(seen),
        networks: known.collect(),
        ports: chosen.clone(),
        links: links(seen, request),
    };
    let anonymous = seen
        .mounts
        .iter()
        .filter(|mount| mount.kind == "volume" && is_anonymous(&mount.name));
    ContainerStatus {
        name: seen.name.trim_start_matches('/').to_owned(),
        run_state: match seen.state.status.as_str() {
            "created" => RunState::Created,
            _ if seen.state.running || seen.state.restarting => RunState::Running,
            _ => RunState::Ended,
        },
        restarts: !matches!(seen.host_config.restart_policy.name.as_str(), "" | "no"),
        is_temporary: seen.host_config.auto_remove,
        requirements,
        chosen_ports: chosen.into_values().collect(),
        warnings: Vec::new(),
        changes: json!(changes),
        health: health(seen),
        exit_code: seen.state.exit_code,
        anonymous_volumes: anonymous.map(|mount| mount.destination.clone()).collect(),
    }
}

fn links(seen: &ContainerInspect, request: &Request) -> Option<Vec<String>> {
    let asked = &request.create["HostConfig"];
    let is_default = matches!(
        asked["NetworkMode"].as_str().unwrap_or_default(),
        "" | "default" | "bridge"
    );
    let left = seen.host_config.links.iter().flatten();
    (is_default && !asked["Links"][0].is_null()).then(|| left.map(|link| alias(link).to_owned()).collect())
}

fn health(seen: &ContainerInspect) -> Health {
    let check = seen.state.health.as_ref().filter(|_| seen.state.running);
    match check.map(|health| health.status.as_str()) {
        _ if seen.state.restarting => Health::Unhealthy,
        Some("starting") => Health::Starting,
        Some("healthy") => Health::Healthy,
        Some("unhealthy") => Health::Unhealthy,
        Some(_) | None => Health::Unchecked,
    }
}

/// Whether a report has everything that `docker update`, `rm --link`, `network connect` and `disconnect` have changed of a container.
pub(crate) fn is_reported(seen: &ContainerInspect, observed: &ContainerStatus) -> bool {
    let aliases = seen.host_config.links.iter().flatten().map(|link| alias(link));
    observed.changes["host_config"] == pick(&json!(seen.host_config), &UPDATED)
        && observed
            .changes
            .get("blkio_weight")
            .is_none_or(|weight| *weight == seen.host_config.blkio_weight)
        && observed.changes["links"]
            .as_array()
            .is_none_or(|links| links.iter().filter_map(Value::as_str).eq(aliases))
        && observed.changes["endpoints"]
            .as_object()
            .is_some_and(|endpoints| endpoints.keys().eq(seen.network_settings.networks.keys()))
}

/// A named volume or a path of the host that a container has mounted. It may have inherited it from one that is gone by now.
fn mounted_data(seen: &ContainerInspect) -> Option<String> {
    seen.mounts.iter().find_map(|mount| match mount.kind.as_str() {
        "volume" if !is_anonymous(&mount.name) => Some(format!("volume {}", mount.name)),
        "bind" => Some(format!("path {}", mount.source)),
        _ => None,
    })
}

/// What the container wants of each network, without what it was given there.
fn endpoints(seen: &ContainerInspect) -> BTreeMap<String, Value> {
    let networks = seen.network_settings.networks.iter().map(|(name, endpoint)| {
        let mut endpoint = endpoint.clone();
        if let Some(aliases) = &mut endpoint.aliases {
            // The engine adds the short id to those that were asked for.
            aliases.retain(|alias| Some(alias.as_str()) != seen.id.get(..12));
        }
        (
            name.clone(),
            pick(
                &json!(endpoint),
                &["IPAMConfig", "Links", "Aliases", "DriverOpts"],
            ),
        )
    });
    networks.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_weight_is_awaited_only_from_hosts_that_report_it() {
        let mut seen = ContainerInspect::default();
        let mut status = status_of(&seen, &Request::default(), &BTreeMap::new());
        assert!(is_reported(&seen, &status));
        seen.host_config.blkio_weight = 300;
        assert!(!is_reported(&seen, &status));
        status
            .changes
            .as_object_mut()
            .expect("fields")
            .remove("blkio_weight");
        assert!(is_reported(&seen, &status));
    }
}
