//! Repairs the host networking that containers share (bridges and their ports, the nftables table, host
//! firewall rules) after external changes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use std::sync::Mutex;

use super::{Launcher, lock};
use crate::endpoint_registry::NetnsOwner;
use crate::error::ExecError;
use crate::firewall;
use crate::netlink::{self, HostSubnets, InterfaceMonitor, LinkSnapshot, NetworkError, PortState};
use crate::nft::{self, ClusterState, ForwardingFilterTables, NetworkConfig};

/// What the last network repair check saw on the host, used to detect changes. The first check treats
/// everything as changed.
#[derive(Debug, Default)]
pub struct NetworkRepairState {
    changes: Option<InterfaceMonitor>,
    ruleset_generation: Option<Option<u32>>,
    /// Errors already logged, so that each is logged once.
    logged: BTreeSet<String>,
}

impl NetworkRepairState {
    /// Whether interfaces may have changed. Always true without a netlink subscription.
    fn interfaces_changed(&mut self) -> bool {
        match &mut self.changes {
            Some(changes) => changes.has_changes(),
            None => {
                self.changes = InterfaceMonitor::subscribe().ok();
                true
            }
        }
    }

    fn warn_once<T>(&mut self, message: &str, outcome: Result<T, ExecError>) {
        match outcome {
            Ok(_) => self.logged.retain(|logged| !logged.starts_with(message)),
            Err(error) => {
                if self.logged.insert(format!("{message}: {error}")) {
                    tracing::warn!(%error, "{message}");
                }
            }
        }
    }
}

/// Tracks the bridges that this engine uses, whether it created them or they already existed.
#[derive(Debug, Default)]
pub(super) struct Bridges {
    /// Names of newly created bridges. If one replaces a deleted bridge, its containers may need new interfaces.
    new: Mutex<BTreeSet<String>>,
    /// Externally managed bridges, which are not recreated when deleted.
    external: Mutex<BTreeSet<String>>,
    /// The networks that could not be set up at the engine's start, by bridge name. They have no rules yet.
    pub(super) unrestored: Mutex<BTreeMap<String, NetworkConfig>>,
    /// Host subnets that a new bridge must not overlap.
    pub(super) subnets: Mutex<HostSubnets>,
}

impl Bridges {
    /// Creates a network's bridge if missing and assigns its addresses. Returns whether it was created.
    pub(super) fn ensure(&self, network: &NetworkConfig) -> Result<bool, NetworkError> {
        let name = &network.bridge.name;
        let is_new = netlink::ensure_bridge_cached(&network.bridge, &mut lock(&self.subnets))?;
        let ipv6 = match network.ipv6 {
            Some((address, prefix_len)) => netlink::add_ipv6(name, address, prefix_len),
            None => Ok(()),
        };
        if let Err(error) = ipv6 {
            // Remove the bridge only if this call created it: an older one may have running containers.
            if is_new {
                drop(netlink::remove_bridge(&network.bridge, network.ipv6));
            }
            return Err(error);
        }
        if is_new {
            lock(&self.external).remove(name);
            lock(&self.new).insert(name.clone());
        } else if netlink::subnet_of_bridge(name)?.is_none() {
            lock(&self.external).insert(name.clone());
        }
        Ok(is_new)
    }
}

/// The result of a repair that continues after errors.
#[derive(Debug, Default)]
struct RepairProgress {
    has_repaired: bool,
    first_error: Option<ExecError>,
}

impl RepairProgress {
    fn record_error(&mut self, error: ExecError) {
        self.first_error.get_or_insert(error);
    }
}

impl Launcher {
    /// Repairs the host's container networking if it has changed since the last check. Failures are logged
    /// and retried on the next change.
    pub fn reconcile_networks(&self, last: &mut NetworkRepairState) {
        // Hold the `networks` lock throughout, so that the repair cannot recreate what a concurrent teardown removes.
        let networks = lock(&self.networks);
        if networks.is_empty() {
            return;
        }
        if last.interfaces_changed() {
            let connected = self.repair_bridges_and_veths(&networks);
            last.warn_once("containers are cut off from their networks", connected);
        }
        last.warn_once("cannot isolate a task", self.confine_running());
        last.warn_once("cannot open an ingress port", self.retry_ingress_ports(&networks));
        let read_generation = || lock(&self.cluster).commits.foreign_generation().ok();
        if read_generation() != last.ruleset_generation {
            let restored = self.restore_rules(&networks).map_err(ExecError::from);
            last.warn_once("cannot restore forwarding of published ports", restored);
            let rules = lock(&self.cluster).state.rules.clone();
            let admitted =
                firewall::allow_networks(&self.config.table, &networks, rules.device()).map_err(ExecError::from);
            last.warn_once("the host's firewall may drop packets of containers", admitted);
            // Read the nftables generation ID again, so that our own repairs are not mistaken for an external change.
            last.ruleset_generation = read_generation();
        }
    }

    /// Repairs bridges and nftables rules immediately, without checking the host firewall. Returns whether
    /// anything was missing.
    pub fn repair_networks(&self) -> bool {
        let networks = lock(&self.networks);
        let connected = self.repair_bridges_and_veths(&networks);
        let restored = self.restore_rules(&networks).map_err(ExecError::from);
        let log_failure = |outcome: Result<bool, ExecError>| {
            outcome.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot repair container networking");
                false
            })
        };
        log_failure(connected) | log_failure(restored)
    }

    /// Recreates missing bridges and reattaches detached containers. Returns whether anything was repaired, or the
    /// first error. A bridge or container that fails does not keep the others from being repaired.
    fn repair_bridges_and_veths(&self, networks: &[NetworkConfig]) -> Result<bool, ExecError> {
        // List the endpoints before the host's interfaces, so that an interface that is still being created
        // is not mistaken for a deleted one.
        let attachments = self.endpoints.all();
        let endpoints = attachments.iter().flat_map(|(_, plugged)| &plugged.endpoints);
        let endpoint_interfaces = endpoints.flat_map(|endpoint| [&endpoint.bridge, &endpoint.host_interface]);
        let bridges = networks.iter().map(|network| &network.bridge.name);
        let names = bridges.chain(endpoint_interfaces).map(String::as_str).collect();
        let mut wiring = LinkSnapshot::read(&names)?;

        let mut progress = self.repair_bridges(networks, &wiring);
        if progress.has_repaired {
            wiring = LinkSnapshot::read(&names)?;
        }

        let new_bridges = std::mem::take(&mut *lock(&self.bridges.new));
        for (id, plugged) in &attachments {
            for endpoint in &plugged.endpoints {
                let done = match wiring.port_state(endpoint) {
                    PortState::Detached(port) => wiring.reattach(port, endpoint).map_err(ExecError::from),
                    PortState::Missing if new_bridges.contains(&endpoint.bridge) => {
                        self.recreate_interface(id, &plugged.owner, endpoint)
                    }
                    // Do not recreate a missing interface if its bridge survived: assume that it was deleted
                    // on purpose.
                    PortState::Attached | PortState::Missing => continue,
                };
                match done {
                    Ok(()) => {
                        tracing::info!(container = id, bridge = endpoint.bridge, "connected again");
                        progress.has_repaired = true;
                    }
                    // The container has exited, so there is nothing to repair. Its exit event will follow.
                    Err(ExecError::NotRunning { .. }) => {}
                    Err(error) => progress.record_error(error),
                }
            }
        }

        match progress.first_error {
            Some(error) => Err(error),
            None => Ok(progress.has_repaired),
        }
    }

    /// Restores the bridges that `wiring` shows as deleted or changed, and the gateways of the cluster's blocks.
    fn repair_bridges(&self, networks: &[NetworkConfig], wiring: &LinkSnapshot) -> RepairProgress {
        let mut progress = RepairProgress::default();
        for network in networks {
            let name = &network.bridge.name;
            if wiring.is_bridge_ready(&network.bridge) {
                continue;
            }
            // An externally managed bridge is not recreated.
            if !wiring.has_interface(name) && lock(&self.bridges.external).contains(name) {
                continue;
            }

            match self.bridges.ensure(network) {
                Ok(is_new) => {
                    let was = if is_new { "deleted" } else { "changed" };
                    tracing::warn!(bridge = name, was, "restored a container bridge");
                    progress.has_repaired = true;
                }
                Err(error) => progress.record_error(error.into()),
            }
        }

        match lock(&self.cluster).repair_gateways(&self.config.bridge) {
            Ok(was_missing) => progress.has_repaired |= was_missing,
            Err(error) => progress.record_error(error.into()),
        }
        progress
    }

    /// Recreates a container's deleted interface.
    fn recreate_interface(
        &self,
        id: &str,
        inside: &NetnsOwner,
        endpoint: &berth_plan::Endpoint,
    ) -> Result<(), ExecError> {
        match inside {
            NetnsOwner::Engine(namespace) => Ok(netlink::add_veth_to_namespace(namespace.as_fd(), endpoint)?),
            NetnsOwner::Container(pid) => {
                let ended = |_| ExecError::NotRunning { id: id.to_owned() };
                let namespace = netlink::open_process_netns(*pid).map_err(ended)?;
                // Check that the container is still running, which proves that its PID was not reused.
                self.signal(id, super::LIVENESS_PROBE_SIGNAL)?;
                Ok(netlink::add_veth_to_namespace(namespace.as_fd(), endpoint)?)
            }
        }
    }

    /// Restores the nftables table if rules or published ports are missing. Returns whether any were.
    fn restore_rules(&self, networks: &[NetworkConfig]) -> Result<bool, NetworkError> {
        let table = &self.config.table;
        let cluster = lock(&self.cluster).state.clone();
        let is_intact = nft::is_intact(table, networks, &cluster)?;
        if !is_intact {
            nft::write_table(table, networks, &cluster)?;
            // Flows that began without the rules would keep bypassing DNAT.
            lock(&self.cluster).flush_outdated_flows(table, &ClusterState::default());
            lock(&self.forwarding_filters).restore()?;
        }

        let found = ForwardingFilterTables::find()?;
        let mut known_filters = lock(&self.forwarding_filters);
        if *known_filters != found {
            found.save(&self.config.run_dir);
            *known_filters = found;
        }
        drop(known_filters);

        let ports = self.published.restore()?;
        if is_intact && ports == 0 {
            return Ok(false);
        }
        tracing::warn!(
            table,
            ports,
            "the nftables table of the containers had lost rules and is restored"
        );
        Ok(true)
    }
}
