//! Pure functions that extract a container's host dependencies from Docker API objects.

use berth_wire::cluster::Reserved;
use berth_wire::docker::{ContainerInspect, HostConfig, NetworkResource, PortMap};
use serde_json::{Map, Value};

pub(crate) use berth_cluster_model::volumes::{MAX_INVENTORY_ITEMS, is_anonymous_volume, is_volume_reported};
pub(crate) use berth_wire::labels::COMPOSE_PROJECT_LABEL;

/// The driver of networks that span all hosts.
pub(crate) const OVERLAY_DRIVER: &str = "overlay";

/// Paths that serve the same purpose on every host.
const SYSTEM_FILES: [&str; 3] = ["/etc/localtime", "/usr/share/zoneinfo", "/etc/ssl/certs"];

/// Networks that every host has.
const BUILTIN_NETWORKS: [&str; 6] = ["", "default", "bridge", "host", "none", "nat"];

/// CFS period that applies when only a CPU quota is set.
const DEFAULT_CPU_PERIOD_MICROS: i64 = 100_000;

/// Whether this is the name of a user-defined network.
pub(crate) fn is_user_network(name: &str) -> bool {
    !BUILTIN_NETWORKS.contains(&name) && !name.starts_with("container:")
}

/// Whether a network's inspect output is that of an overlay.
pub(crate) fn is_overlay(network: &NetworkResource) -> bool {
    network.driver == OVERLAY_DRIVER
}

/// Whether a read-only bind of this path works on any host.
pub(crate) fn is_system_file(path: &str) -> bool {
    SYSTEM_FILES.contains(&path.trim_end_matches('/'))
        || path.starts_with("/usr/share/zoneinfo/") && !path.contains("..")
}

/// Names and ids of a container's user-defined networks.
pub(crate) fn user_defined_networks(container: &ContainerInspect) -> impl Iterator<Item = (&str, &str)> {
    let networks = container.network_settings.networks.iter();
    let user_defined = networks.filter(|(name, _)| is_user_network(name));
    user_defined.map(|(name, endpoint)| (name.as_str(), endpoint.network_id.as_str()))
}

/// Names or ids of the containers whose namespaces or volumes a container shares, or that it is linked to.
pub(crate) fn referenced_containers(host: &HostConfig) -> impl Iterator<Item = &str> {
    let modes = [&host.network_mode, &host.pid_mode, &host.ipc_mode].into_iter();
    let lists = host.volumes_from.iter().chain(&host.links).flatten();
    let named = lists.map(|reference| reference.split(':').next().unwrap_or_default().trim_start_matches('/'));
    let all = modes.filter_map(|mode| mode.strip_prefix("container:")).chain(named);
    all.filter(|reference| !reference.is_empty())
}

/// The memory and CPU that a container reserves: its limits, or its memory reservation if larger.
pub(crate) fn reserved_resources(host: &HostConfig) -> Reserved {
    let period = if host.cpu_period > 0 {
        host.cpu_period
    } else {
        DEFAULT_CPU_PERIOD_MICROS
    };
    let quota = host.cpu_quota.saturating_mul(1_000_000_000) / period;
    Reserved {
        memory: u64::try_from(host.memory.max(host.memory_reservation)).unwrap_or(0),
        nano_cpus: u64::try_from(host.nano_cpus.max(quota)).unwrap_or(0),
        ..Reserved::default()
    }
}

/// Pairs each container port with its fixed host port, formatted like `80/tcp`.
pub(crate) fn fixed_host_ports(bindings: &PortMap) -> impl Iterator<Item = (&str, String)> {
    bindings.iter().flat_map(|(inner, bindings)| {
        let protocol = inner.split_once('/').map_or("tcp", |(_, protocol)| protocol);
        let numbers = bindings
            .iter()
            .flatten()
            .filter_map(|binding| binding.host_port.parse::<u16>().ok());
        numbers
            .filter(|number| *number > 0)
            .map(move |number| (inner.as_str(), format!("{number}/{protocol}")))
    })
}

/// Copies the named fields of a JSON object.
pub(crate) fn pick_fields(document: &Value, names: &[&str]) -> Value {
    let picked = names
        .iter()
        .filter_map(|name| Some(((*name).to_owned(), document.get(name)?.clone())));
    Value::Object(picked.collect::<Map<_, _>>())
}

/// Builds a network create request from a network's inspect output.
pub(crate) fn network_create_body(inspected: &Value) -> Value {
    pick_fields(
        inspected,
        &[
            "Name",
            "Driver",
            "EnableIPv6",
            "IPAM",
            "Internal",
            "Attachable",
            "Options",
            "Labels",
        ],
    )
}
