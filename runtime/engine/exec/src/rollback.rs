//! Rolls back host setup steps. Rollback is idempotent and continues after errors.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use berth_plan::{Endpoint, HostStep};

use crate::error::ExecError;
use crate::netlink::Protocol;
use crate::published_ports::PublishedPorts;
use crate::{conntrack, host, netlink};

/// How long to wait for the kernel to remove a dead namespace's interfaces, which it does in batches.
/// Deleting one explicitly blocks all other network setup, so it is only a fallback.
const INTERFACE_REMOVAL_TIMEOUT: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Rolls back these steps in reverse order, killing any remaining processes.
///
/// # Errors
/// The first failure; the remaining steps are still attempted.
pub(crate) fn undo_host_setup(steps: &[HostStep], table: &PublishedPorts) -> Result<(), ExecError> {
    let released = release_ports_and_cgroups(steps, table);
    released.and(finish_network_teardown(steps))
}

/// The fast part of [`undo_host_setup`]: unpublishes ports and removes cgroups, killing their processes.
///
/// # Errors
/// The first failure; the remaining steps are still attempted.
pub(crate) fn release_ports_and_cgroups(steps: &[HostStep], table: &PublishedPorts) -> Result<(), ExecError> {
    let ports: Vec<_> = steps.iter().filter_map(host::published_range).collect();
    let unpublished = table.unpublish(&ports).map_err(ExecError::from);
    let cgroups: Vec<&Path> = steps.iter().rev().filter_map(container_cgroup).collect();
    unpublished.and(host::kill_and_remove(&cgroups))
}

/// The slow part of [`undo_host_setup`]: waits until the kernel has removed the dead namespace's interfaces. Also
/// flushes conntrack, or UDP clients of a published port would keep sending to the old address.
///
/// # Errors
/// The first failure; the remaining steps are still attempted.
pub(crate) fn finish_network_teardown(steps: &[HostStep]) -> Result<(), ExecError> {
    let disconnected = steps
        .iter()
        .rev()
        .filter_map(endpoint_added_by_step)
        .map(ensure_veth_removed);
    let outcome = disconnected.fold(Ok(()), Result::and);
    let udp_targets: BTreeSet<IpAddr> = steps.iter().filter_map(published_udp_container_ip).collect();
    udp_targets.into_iter().for_each(conntrack::flush_flows);
    outcome
}

/// A container's network endpoints.
pub(crate) fn container_endpoints(steps: &[HostStep]) -> impl Iterator<Item = &Endpoint> {
    steps.iter().filter_map(endpoint_added_by_step)
}

/// The addresses of a container.
pub(crate) fn container_addresses(steps: &[HostStep]) -> impl Iterator<Item = IpAddr> {
    container_endpoints(steps).flat_map(Endpoint::addresses)
}

/// The container's IP address, if this host setup step publishes a UDP port.
fn published_udp_container_ip(step: &HostStep) -> Option<IpAddr> {
    let published = host::published_range(step)?;
    (published.first.protocol == Protocol::Udp).then_some(published.first.address)
}

fn container_cgroup(step: &HostStep) -> Option<&Path> {
    match step {
        HostStep::MakeCgroup { path, shared: false } => Some(path),
        HostStep::MakeCgroup { shared: true, .. }
        | HostStep::WriteFile { .. }
        | HostStep::Relabel { .. }
        | HostStep::InheritCpuset { .. }
        | HostStep::WriteCgroup { .. }
        | HostStep::DeviceRules { .. }
        | HostStep::ReservePort { .. }
        | HostStep::Network { .. }
        | HostStep::Join { .. }
        | HostStep::Users { .. }
        | HostStep::LonelyNetwork
        | HostStep::Names
        | HostStep::Keys
        | HostStep::Services { .. }
        | HostStep::Publish { .. } => None,
    }
}

fn endpoint_added_by_step(step: &HostStep) -> Option<&Endpoint> {
    match step {
        HostStep::Network { endpoint } | HostStep::Join { endpoint } => Some(endpoint),
        HostStep::MakeCgroup { .. }
        | HostStep::WriteFile { .. }
        | HostStep::Relabel { .. }
        | HostStep::InheritCpuset { .. }
        | HostStep::WriteCgroup { .. }
        | HostStep::DeviceRules { .. }
        | HostStep::ReservePort { .. }
        | HostStep::Users { .. }
        | HostStep::LonelyNetwork
        | HostStep::Names
        | HostStep::Keys
        | HostStep::Services { .. }
        | HostStep::Publish { .. } => None,
    }
}

fn ensure_veth_removed(endpoint: &Endpoint) -> Result<(), ExecError> {
    let interface = Path::new("/sys/class/net").join(&endpoint.host_interface);
    let deadline = Instant::now() + INTERFACE_REMOVAL_TIMEOUT;
    while interface.exists() && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(netlink::delete_veth_pair(&endpoint.host_interface)?)
}
