//! What the host has for all containers stays there: bridges with their ports, the nftables table, and the way through the host's
//! own firewall. Whatever somebody takes away is made anew.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::sync::Mutex;

use super::{Launcher, lock};
use crate::endpoint_registry::NetnsOwner;
use crate::error::ExecError;
use crate::firewall;
use crate::netlink::{self, HostSubnets, InterfaceMonitor, LinkSnapshot, NetworkError, PortState};
use crate::nft::{self, ForwardingGuards, NetworkConfig};

/// What was seen of the host at the last look. To the first one everything is new.
#[derive(Debug, Default)]
pub struct NetworkRepairState {
    changes: Option<InterfaceMonitor>,
    ruleset_generation: Option<Option<u32>>,
    /// What could not be done; it is told once.
    logged: BTreeSet<String>,
}

impl NetworkRepairState {
    /// Without the means to hear of changes there may always be some.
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

/// What is known of the bridges that were made, or found.
#[derive(Debug, Default)]
pub(super) struct Bridges {
    /// Those that are new: a container that was on one of that name may have lost its interface with it.
    new: Mutex<BTreeSet<String>>,
    /// Those of somebody else: who deletes one makes it again, or does not want it.
    external: Mutex<BTreeSet<String>>,
    /// What a new one must not overlap with.
    pub(super) subnets: Mutex<HostSubnets>,
}

impl Bridges {
    /// Makes the bridge of a network, if it is not there, and gives it its addresses. Says whether it was made.
    pub(super) fn ensure(&self, network: &NetworkConfig) -> Result<bool, NetworkError> {
        let name = &network.bridge.name;
        let is_new = netlink::ensure_bridge_cached(&network.bridge, &mut lock(&self.subnets))?;
        let ipv6 = match network.ipv6 {
            Some((address, prefix_len)) => netlink::add_ipv6(name, address, prefix_len),
            None => Ok(()),
        };
        if let Err(error) = ipv6 {
            // One that was there may have running containers on it.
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

impl Launcher {
    /// Looks whether something of the host's network has changed since the last time, and makes anew what is missing. What cannot
    /// be had is told in the log, and tried again when something changes.
    pub fn reconcile_networks(&self, last: &mut NetworkRepairState) {
        // Held, so that what is taken back at the end does not come again.
        let networks = lock(&self.networks);
        if networks.is_empty() {
            return;
        }
        if last.interfaces_changed() {
            let connected = self.reconnect(&networks);
            last.warn_once("containers are cut off from their networks", connected);
        }
        if nft::generation().ok() != last.ruleset_generation {
            let restored = self.restore_rules(&networks).map_err(ExecError::from);
            last.warn_once("published ports lead nowhere", restored);
            let admitted = firewall::allow_networks(&self.config.table, &networks).map_err(ExecError::from);
            last.warn_once("the host's firewall may drop packets of containers", admitted);
            // Our own changes count too.
            last.ruleset_generation = nft::generation().ok();
        }
    }

    /// The same at once, without a look at the host's firewall. Says whether something was missing.
    pub fn repair_networks(&self) -> bool {
        let networks = lock(&self.networks);
        let connected = self.reconnect(&networks);
        let restored = self.restore_rules(&networks).map_err(ExecError::from);
        let log_failure = |outcome: Result<bool, ExecError>| {
            outcome.unwrap_or_else(|error| {
                tracing::warn!(%error, "the network of the containers is not whole");
                false
            })
        };
        log_failure(connected) | log_failure(restored)
    }

    /// Makes bridges again, and plugs in the containers that are on none.
    fn reconnect(&self, networks: &[NetworkConfig]) -> Result<bool, ExecError> {
        // First: an interface that these have is among those that are read, unless somebody has taken it away.
        let attachments = self.endpoints.all();
        let endpoints = attachments.iter().flat_map(|(_, plugged)| &plugged.endpoints);
        let ends = endpoints.flat_map(|endpoint| [&endpoint.bridge, &endpoint.host_interface]);
        let bridges = networks.iter().map(|network| &network.bridge.name);
        let names = bridges.chain(ends).map(String::as_str).collect();
        let mut wiring = LinkSnapshot::read(&names)?;
        let mut outcome = Ok(());
        let mut repaired = false;
        for network in networks {
            let name = &network.bridge.name;
            if wiring.is_bridge_ready(&network.bridge)
                || !wiring.has(name) && lock(&self.bridges.external).contains(name)
            {
                continue;
            }
            match self.bridges.ensure(network) {
                Ok(is_new) => {
                    let was = if is_new { "deleted" } else { "changed" };
                    tracing::warn!(bridge = name, was, "a bridge of the containers is whole again");
                    repaired = true;
                }
                Err(error) => outcome = outcome.and(Err(error.into())),
            }
        }
        if repaired {
            wiring = LinkSnapshot::read(&names)?;
        }
        let new = std::mem::take(&mut *lock(&self.bridges.new));
        for (id, plugged) in &attachments {
            for endpoint in &plugged.endpoints {
                let done = match wiring.port(endpoint) {
                    PortState::Detached(port) => wiring.reattach(port, endpoint).map_err(ExecError::from),
                    PortState::Missing if new.contains(&endpoint.bridge) => {
                        self.recreate_interface(id, &plugged.owner, endpoint)
                    }
                    // Whoever takes one container's interface away has a reason.
                    PortState::Attached | PortState::Missing => continue,
                };
                match done {
                    Ok(()) => {
                        tracing::info!(container = id, bridge = endpoint.bridge, "connected again");
                        repaired = true;
                    }
                    // Its end is on the way.
                    Err(ExecError::NotRunning { .. }) => {}
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
        }
        outcome.map(|()| repaired)
    }

    /// Gives a container an interface in the place of one that is gone.
    fn recreate_interface(
        &self,
        id: &str,
        inside: &NetnsOwner,
        endpoint: &berth_plan::Endpoint,
    ) -> Result<(), ExecError> {
        match inside {
            NetnsOwner::Engine(namespace) => Ok(netlink::join(namespace.as_fd(), endpoint)?),
            NetnsOwner::Container(pid) => {
                let ended = |_| ExecError::NotRunning { id: id.to_owned() };
                let namespace = netlink::namespace_of(*pid).map_err(ended)?;
                // The number may be another process's by now, but not as long as the keeper has this one.
                self.signal(id, super::NO_SIGNAL)?;
                Ok(netlink::join(namespace.as_fd(), endpoint)?)
            }
        }
    }

    /// Makes the table again if it has lost rules or ports.
    fn restore_rules(&self, networks: &[NetworkConfig]) -> Result<bool, NetworkError> {
        let table = &self.config.table;
        let is_intact = nft::is_intact(table, networks)?;
        if !is_intact {
            nft::ensure_networks(table, networks)?;
            lock(&self.guards).restore()?;
        }
        let found = ForwardingGuards::find()?;
        let mut guards = lock(&self.guards);
        if *guards != found {
            found.save(&self.config.run_dir);
            *guards = found;
        }
        drop(guards);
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
