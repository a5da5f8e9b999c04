//! Takes back what host steps did. Every part is done even when another fails, and can be done again.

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

/// How long the kernel may take to remove the network of a namespace that has ended. It does so by itself, for many at
/// a time; to ask for it keeps all others from making networks meanwhile, so that is done only after this.
const NETWORK_GRACE: Duration = Duration::from_secs(1);

/// The pause between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Takes back these steps, the last first; a process that is still there is killed.
///
/// # Errors
/// The first failure; what comes after it has been tried too.
pub(crate) fn undo(steps: &[HostStep], table: &PublishedPorts) -> Result<(), ExecError> {
    let released = release(steps, table);
    released.and(disconnect_all(steps))
}

/// The quick part of [`undo`]: ports and cgroups, with whatever still runs in them.
///
/// # Errors
/// The first failure; what comes after it has been tried too.
pub(crate) fn release(steps: &[HostStep], table: &PublishedPorts) -> Result<(), ExecError> {
    let ports: Vec<_> = steps.iter().filter_map(host::published).collect();
    let unpublished = table.unpublish(&ports).map_err(ExecError::from);
    let cgroups: Vec<&Path> = steps.iter().rev().filter_map(own_cgroup).collect();
    unpublished.and(host::kill_and_remove(&cgroups))
}

/// The slow part of [`undo`]: waits until the kernel has taken the network away. Its namespace ends with its processes.
/// A client that sends datagrams to a published port would go on sending them to where it led.
///
/// # Errors
/// The first failure; what comes after it has been tried too.
pub(crate) fn disconnect_all(steps: &[HostStep]) -> Result<(), ExecError> {
    let disconnected = steps.iter().rev().filter_map(endpoint).map(disconnect);
    let outcome = disconnected.fold(Ok(()), Result::and);
    let udp_targets: BTreeSet<IpAddr> = steps.iter().filter_map(udp_target).collect();
    udp_targets.into_iter().for_each(conntrack::flush_flows);
    outcome
}

/// The places of a container.
pub(crate) fn endpoints(steps: &[HostStep]) -> impl Iterator<Item = &Endpoint> {
    steps.iter().filter_map(endpoint)
}

/// The addresses of a container.
pub(crate) fn addresses(steps: &[HostStep]) -> impl Iterator<Item = IpAddr> {
    endpoints(steps).flat_map(Endpoint::addresses)
}

/// Where a step leads the datagrams of a port.
fn udp_target(step: &HostStep) -> Option<IpAddr> {
    let published = host::published(step)?;
    (published.first.protocol == Protocol::Udp).then_some(published.first.address)
}

fn own_cgroup(step: &HostStep) -> Option<&Path> {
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
        | HostStep::Services { .. }
        | HostStep::Publish { .. } => None,
    }
}

fn endpoint(step: &HostStep) -> Option<&Endpoint> {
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
        | HostStep::Services { .. }
        | HostStep::Publish { .. } => None,
    }
}

fn disconnect(endpoint: &Endpoint) -> Result<(), ExecError> {
    let interface = Path::new("/sys/class/net").join(&endpoint.host_interface);
    let deadline = Instant::now() + NETWORK_GRACE;
    while interface.exists() && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
    Ok(netlink::disconnect(&endpoint.host_interface)?)
}
