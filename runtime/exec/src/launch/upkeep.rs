//! What the host has for all containers stays there: bridges with their ports, the nftables table, and the way through the host's
//! own firewall. Whatever somebody takes away is made anew.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::sync::Mutex;

use super::{Launcher, lock};
use crate::error::ExecError;
use crate::firewall;
use crate::netlink::{self, Changes, HostSubnets, NetworkError, Port, Wiring};
use crate::nft::{self, Guards, NetworkConfig};
use crate::places::Inside;

/// What was seen of the host at the last look. To the first one everything is new.
#[derive(Debug, Default)]
pub struct LastLook {
    changes: Option<Changes>,
    rules: Option<Option<u32>>,
    /// What could not be done; it is told once.
    told: BTreeSet<String>,
}

impl LastLook {
    /// Without the means to hear of changes there may always be some.
    fn interfaces_changed(&mut self) -> bool {
        match &mut self.changes {
            Some(changes) => changes.any(),
            None => {
                self.changes = Changes::hear().ok();
                true
            }
        }
    }

    fn tell<T>(&mut self, what: &str, outcome: Result<T, ExecError>) {
        match outcome {
            Ok(_) => self.told.retain(|told| !told.starts_with(what)),
            Err(error) => {
                if self.told.insert(format!("{what}: {error}")) {
                    tracing::warn!(%error, "{what}");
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
    lent: Mutex<BTreeSet<String>>,
    /// What a new one must not overlap with.
    pub(super) subnets: Mutex<HostSubnets>,
}

impl Bridges {
    /// Makes the bridge of a network, if it is not there, and gives it its addresses. Says whether it was made.
    pub(super) fn make(&self, network: &NetworkConfig) -> Result<bool, NetworkError> {
        let name = &network.bridge.name;
        let is_new = netlink::ensure_bridge_among(&network.bridge, &mut lock(&self.subnets))?;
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
            lock(&self.lent).remove(name);
            lock(&self.new).insert(name.clone());
        } else if netlink::subnet_of_bridge(name)?.is_none() {
            lock(&self.lent).insert(name.clone());
        }
        Ok(is_new)
    }
}

impl Launcher {
    /// Looks whether something of the host's network has changed since the last time, and makes anew what is missing. What cannot
    /// be had is told in the log, and tried again when something changes.
    pub fn look_after(&self, last: &mut LastLook) {
        // Held, so that what is taken back at the end does not come again.
        let networks = lock(&self.networks);
        if networks.is_empty() {
            return;
        }
        if last.interfaces_changed() {
            let connected = self.reconnect(&networks);
            last.tell("containers are cut off from their networks", connected);
        }
        if nft::generation().ok() != last.rules {
            let restored = self.restore_rules(&networks).map_err(ExecError::from);
            last.tell("published ports lead nowhere", restored);
            let admitted = firewall::admit(&self.config.table, &networks).map_err(ExecError::from);
            last.tell("the host's firewall may drop packets of containers", admitted);
            // Our own changes count too.
            last.rules = nft::generation().ok();
        }
    }

    /// The same at once, without a look at the host's firewall. Says whether something was missing.
    pub fn mend(&self) -> bool {
        let networks = lock(&self.networks);
        let connected = self.reconnect(&networks);
        let restored = self.restore_rules(&networks).map_err(ExecError::from);
        let told = |outcome: Result<bool, ExecError>| {
            outcome.unwrap_or_else(|error| {
                tracing::warn!(%error, "the network of the containers is not whole");
                false
            })
        };
        told(connected) | told(restored)
    }

    /// Makes bridges again, and plugs in the containers that are on none.
    fn reconnect(&self, networks: &[NetworkConfig]) -> Result<bool, ExecError> {
        // First: an interface that these have is among those that are read, unless somebody has taken it away.
        let places = self.places.all();
        let endpoints = places.iter().flat_map(|(_, plugged)| &plugged.endpoints);
        let ends = endpoints.flat_map(|endpoint| [&endpoint.bridge, &endpoint.host_interface]);
        let bridges = networks.iter().map(|network| &network.bridge.name);
        let names = bridges.chain(ends).map(String::as_str).collect();
        let mut wiring = Wiring::read(&names)?;
        let mut outcome = Ok(());
        let mut mended = false;
        for network in networks {
            let name = &network.bridge.name;
            if wiring.serves(&network.bridge) || !wiring.has(name) && lock(&self.bridges.lent).contains(name)
            {
                continue;
            }
            match self.bridges.make(network) {
                Ok(is_new) => {
                    let was = if is_new { "deleted" } else { "changed" };
                    tracing::warn!(bridge = name, was, "a bridge of the containers is whole again");
                    mended = true;
                }
                Err(error) => outcome = outcome.and(Err(error.into())),
            }
        }
        if mended {
            wiring = Wiring::read(&names)?;
        }
        let new = std::mem::take(&mut *lock(&self.bridges.new));
        for (id, plugged) in &places {
            for endpoint in &plugged.endpoints {
                let done = match wiring.port(endpoint) {
                    Port::Loose(port) => wiring.plug(port, endpoint).map_err(ExecError::from),
                    Port::Missing if new.contains(&endpoint.bridge) => {
                        self.plug_again(id, &plugged.inside, endpoint)
                    }
                    // Whoever takes one container's interface away has a reason.
                    Port::Settled | Port::Missing => continue,
                };
                match done {
                    Ok(()) => {
                        tracing::info!(container = id, bridge = endpoint.bridge, "connected again");
                        mended = true;
                    }
                    // Its end is on the way.
                    Err(ExecError::NotRunning { .. }) => {}
                    Err(error) => outcome = outcome.and(Err(error)),
                }
            }
        }
        outcome.map(|()| mended)
    }

    /// Gives a container an interface in the place of one that is gone.
    fn plug_again(
        &self,
        id: &str,
        inside: &Inside,
        endpoint: &berth_plan::Endpoint,
    ) -> Result<(), ExecError> {
        match inside {
            Inside::Engine(namespace) => Ok(netlink::join(namespace.as_fd(), endpoint)?),
            Inside::Container(pid) => {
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
        let is_whole = nft::is_whole(table, networks)?;
        if !is_whole {
            nft::ensure_networks(table, networks)?;
            lock(&self.guards).restore()?;
        }
        let found = Guards::find()?;
        let mut guards = lock(&self.guards);
        if *guards != found {
            found.keep(&self.config.run_dir);
            *guards = found;
        }
        drop(guards);
        let ports = self.published.restore()?;
        if is_whole && ports == 0 {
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
