//! Applies the cluster network to the host: the file, then the firewall rules, then the tunnel. The tunnel
//! never exists without the rules that isolate its networks.

mod bridges;
mod patch;
mod state_file;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_exec::netlink::{UsedSubnet, policy_table_for};
use berth_exec::nft::forwarding_obstacle;
use berth_exec::tunnel::{Tunnel, TunnelConfig, device_name, host_addresses};
use berth_exec::{ClusterRules, ExecError};
use berth_wire::failure::chain;
use berth_wire::network::{Cidr, ClusterNetwork, HostNetwork, IngressPort, LocalStatus, Mesh, Mode, changed_keys};

use crate::host::actions::SharedHostState;
use crate::model::config::EngineConfig;
use crate::model::error::Failure;
use crate::model::networks::Network;
use crate::model::networks::cluster::{overlapping_overlays, own_block, without_overlapping};
use bridges::OverlayBridges;
pub(crate) use state_file::SavedNetwork;
use state_file::{StateFile, remove_if_present};

/// Holds the saved network and the tunnel's key, within the data directory.
const DIRECTORY: &str = "network";

/// This host's end of the cluster network. Methods that take the `SharedHostState` block.
#[derive(Debug)]
pub(crate) struct ClusterHost {
    pub(crate) control: Option<Arc<dyn ClusterNetwork>>,
    pub(crate) bridges: OverlayBridges,
    /// Whether `--subnet` keeps the default network out of the block.
    pub(crate) has_explicit_subnet: bool,
    /// Keeps the changes of the host and of the event loop in the same order.
    pub(crate) apply_lock: Arc<tokio::sync::Mutex<()>>,
    device: String,
    tunnel: Tunnel,
    key_file: PathBuf,
    file: Arc<StateFile>,
    /// Locked while the host is changed.
    applied: Mutex<Applied>,
    /// What the rules were last built from; never locked during I/O.
    current: Mutex<SavedNetwork>,
    /// Blocks that the event loop has given up; never locked during I/O.
    retired_blocks: Mutex<Vec<Cidr>>,
}

#[derive(Debug, Default)]
struct Applied {
    rules: ClusterRules,
    /// The engine's bridge networks, as of the last call from the cluster.
    local: Vec<Network>,
    /// Why the last change was not applied.
    problem: Option<String>,
    /// Why the tunnel is incomplete, until a repair succeeds.
    tunnel_problem: Option<String>,
    /// The ingress ports that may have an IPv6 relay.
    relays: Mesh,
    is_closed: bool,
}

/// How a change of the network is saved.
#[derive(Debug, Clone, Copy)]
enum SaveUrgency {
    /// The change does not wait for the disk.
    Background,
    /// The change waits for the disk, and is applied even if the write fails.
    BestEffort,
    /// The change is applied only once it is saved.
    Required,
}

impl SaveUrgency {
    fn of_change(old: Option<&HostNetwork>, new: &HostNetwork) -> Self {
        match old {
            Some(old) if !has_same_mode_and_block(old, new) => Self::Required,
            Some(old) if old.overlays == new.overlays => Self::Background,
            Some(_) => Self::BestEffort,
            None => Self::Required,
        }
    }
}

/// Ignores poisoning: the next change or repair corrects a partial one.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The addresses of the other hosts in the cluster network that an engine has saved in `data_dir`. Empty if that is
/// off or unreadable. Writes nothing, and needs no running engine.
#[must_use]
pub fn saved_network_peers(data_dir: &Path) -> Vec<SocketAddr> {
    let saved = StateFile::new(&data_dir.join(DIRECTORY)).load();
    let Some(network) = saved.ok().and_then(|saved| saved.network) else {
        return Vec::new();
    };
    network.peers.values().map(|peer| peer.endpoint).collect()
}

impl ClusterHost {
    /// Reads the saved network, and removes the tunnel of a host that is no longer in a cluster. Never fails,
    /// since running containers need the engine.
    pub(crate) fn open(config: &EngineConfig, keeper_dir: &Path, recorded: &[Network]) -> Self {
        let directory = config.data_dir.join(DIRECTORY);
        let key_file = directory.join("key");
        let host = Self {
            control: config.cluster_network.clone(),
            bridges: OverlayBridges::default(),
            has_explicit_subnet: config.subnet.is_some(),
            apply_lock: Arc::default(),
            device: device_name(&config.bridge),
            tunnel: Tunnel::new(TunnelConfig {
                bridge: config.bridge.clone(),
                run_dir: keeper_dir.to_owned(),
                key_file: key_file.clone(),
                executable: config.executable.clone(),
                cgroup_parent: config.cgroup_parent.clone(),
            }),
            key_file,
            file: StateFile::new(&directory),
            applied: Mutex::default(),
            current: Mutex::new(SavedNetwork::OFF),
            retired_blocks: Mutex::default(),
        };

        let saved = host.load();
        let mut applied = Applied {
            local: recorded.to_vec(),
            ..Applied::default()
        };
        applied.rules.blocks.clone_from(&saved.blocks);
        if let Some(network) = &saved.network {
            match host.tunnel.check_exclusive() {
                Ok(()) => applied.rules.active = Some((host.device.clone(), without_overlapping(network, recorded))),
                Err(error) => applied.problem = Some(chain(&error)),
            }
        }

        Self {
            applied: Mutex::new(applied),
            current: Mutex::new(saved),
            ..host
        }
    }

    fn load(&self) -> SavedNetwork {
        let off = match self.file.load() {
            Ok(saved) if saved.network.is_none() || self.joined_control().is_some() => return saved,
            Ok(saved) => SavedNetwork { network: None, ..saved },
            Err(error) => {
                let path = self.file.path();
                tracing::error!(path = %path.display(), %error, "cannot read the cluster network; waiting for the store");
                SavedNetwork::OFF
            }
        };

        match self.tunnel.remove() {
            Ok(()) => self.file.save(off.clone()),
            Err(error) => tracing::error!(error = chain(&error), "cannot remove the tunnel"),
        }
        off
    }

    /// The cluster, if this host belongs to one.
    pub(crate) fn joined_control(&self) -> Option<&dyn ClusterNetwork> {
        self.control.as_deref().filter(|control| control.is_joined())
    }

    /// The cluster, while its network is on.
    pub(crate) fn active_control(&self) -> Option<&dyn ClusterNetwork> {
        self.control
            .as_deref()
            .filter(|_| lock(&self.current).network.is_some())
    }

    pub(crate) fn current(&self) -> SavedNetwork {
        lock(&self.current).clone()
    }

    /// The rules for the first nftables table after a start.
    pub(crate) fn initial_rules(&self) -> ClusterRules {
        lock(&self.applied).rules.clone()
    }

    /// Adopts or builds the tunnel at startup, once the rules and the recorded bridges exist.
    pub(crate) fn restore(&self, shared: &SharedHostState, recorded: &[Network]) {
        self.bridges.adopt(recorded);
        let mut applied = lock(&self.applied);
        // The launcher starts without the cluster's rules if the kernel rejects them.
        let restored = match shared.launcher.set_cluster_rules(applied.rules.clone()) {
            Ok(()) => self.apply_tunnel(shared, &mut applied),
            Err(error) => {
                applied.rules.active = None;
                applied.problem = Some(chain(&error));
                self.tunnel.remove().and(Err(error))
            }
        };
        if let Err(error) = restored {
            tracing::error!(error = chain(&error), "cannot restore the tunnel");
        }
    }

    fn lock_unless_closed(&self) -> Result<MutexGuard<'_, Applied>, Failure> {
        Some(lock(&self.applied))
            .filter(|applied| !applied.is_closed)
            .ok_or(Failure::Stopping)
    }

    /// Applies the network, or removes it. `local` lists the engine's bridge networks. If only the tunnel
    /// fails, `current` still changes, so that containers work locally.
    pub(crate) fn apply(
        &self,
        shared: &SharedHostState,
        network: Option<Arc<HostNetwork>>,
        local: Vec<Network>,
    ) -> Result<(), Failure> {
        let mut applied = self.lock_unless_closed()?;
        applied.local = local;
        self.remove_retired_blocks(shared, &mut applied);

        let changed = match network {
            Some(network) => self.switch_on(shared, &mut applied, network),
            None => self.switch_off(shared, &mut applied).and_then(|()| self.remove_key()),
        };
        applied.problem = changed.as_ref().err().map(failure_message);
        changed?;
        Ok(self.apply_tunnel(shared, &mut applied)?)
    }

    /// Saves the network and applies its firewall rules. The caller applies the tunnel afterwards.
    fn switch_on(
        &self,
        shared: &SharedHostState,
        applied: &mut Applied,
        network: Arc<HostNetwork>,
    ) -> Result<(), Failure> {
        if applied.rules.active.is_none() {
            self.tunnel.check_exclusive()?;
        }

        let mut next = self.current();
        if !next.blocks.contains(&own_block(&network)) {
            next.blocks.push(own_block(&network));
        }
        let rules = ClusterRules {
            active: Some((self.device.clone(), without_overlapping(&network, &applied.local))),
            blocks: next.blocks.clone(),
        };

        let urgency = SaveUrgency::of_change(next.network.as_deref(), &network);
        let closes_plain_port = next.network.as_ref().is_some_and(|old| {
            old.mode == Mode::Plain && (old.mode, old.endpoint.port()) != (network.mode, network.endpoint.port())
        });
        next.network = Some(network);

        match urgency {
            SaveUrgency::Background => self.file.save_soon(next.clone(), &shared.runtime),
            // A full disk must not hold up later changes. An overlay in use also has a record of its own.
            SaveUrgency::BestEffort => self.file.save(next.clone()),
            SaveUrgency::Required => {
                let with_path = |error: io::Error| {
                    io::Error::new(error.kind(), format!("writing {}: {error}", self.file.path().display()))
                };
                self.file.try_save(&next).map_err(with_path)?;
            }
        }

        if closes_plain_port {
            // The new rules no longer guard the VXLAN port.
            self.tunnel.remove()?;
        }
        Ok(self.set_rules(shared, applied, rules, next)?)
    }

    fn switch_off(&self, shared: &SharedHostState, applied: &mut Applied) -> Result<(), Failure> {
        let mut next = self.current();
        if next.network.take().is_none() && applied.problem.is_none() {
            return Ok(());
        }
        self.tunnel.remove()?;
        // Save only now: after a crash, the file is what leads to a tunnel's removal.
        self.file.save(next.clone());
        let rules = ClusterRules {
            active: None,
            blocks: next.blocks.clone(),
        };
        Ok(self.set_rules(shared, applied, rules, next)?)
    }

    /// Deletes the key, so that a cloned disk or a host that joins again does not share it with another peer.
    fn remove_key(&self) -> Result<(), Failure> {
        Ok(remove_if_present(&self.key_file)?)
    }

    fn set_rules(
        &self,
        shared: &SharedHostState,
        applied: &mut Applied,
        rules: ClusterRules,
        next: SavedNetwork,
    ) -> Result<(), ExecError> {
        shared.launcher.set_cluster_rules(rules.clone())?;
        applied.rules = rules;
        *lock(&self.current) = next;
        Ok(())
    }

    fn apply_tunnel(&self, shared: &SharedHostState, applied: &mut Applied) -> Result<(), ExecError> {
        applied.update_relays(shared);
        let result = match &applied.rules.active {
            Some((_, network)) => self.tunnel.apply(network),
            None => Ok(()),
        };
        applied.tunnel_problem = result.as_ref().err().map(|error| chain(error));
        result
    }

    /// Marks blocks for removal, without blocking.
    pub(crate) fn retire_blocks(&self, blocks: Vec<Cidr>) {
        lock(&self.retired_blocks).extend(blocks);
    }

    /// Removes retired blocks and bridges, and returns whether the bridges are gone.
    pub(crate) fn remove_retired(&self, shared: &SharedHostState) -> bool {
        self.lock_unless_closed().is_ok_and(|mut applied| {
            self.remove_retired_blocks(shared, &mut applied);
            self.bridges.remove_retired(&shared.launcher)
        })
    }

    fn remove_retired_blocks(&self, shared: &SharedHostState, applied: &mut Applied) {
        let retired = std::mem::take(&mut *lock(&self.retired_blocks));
        let mut next = self.current();
        // The network may have been switched on again meanwhile.
        let current_block = next.network.as_deref().map(own_block);
        next.blocks
            .retain(|block| Some(*block) == current_block || !retired.contains(block));

        if next.blocks == applied.rules.blocks {
            return;
        }
        let rules = ClusterRules {
            active: applied.rules.active.clone(),
            blocks: next.blocks.clone(),
        };
        match self.set_rules(shared, applied, rules, next) {
            Ok(()) => self.file.save(self.current()),
            Err(error) => {
                tracing::error!(error = chain(&error), "cannot remove an unused block");
                self.retire_blocks(retired);
            }
        }
    }

    /// Repairs the tunnel and retries failed removals and writes. Does no I/O while the network is off.
    pub(crate) fn repair(&self, shared: &SharedHostState) {
        self.remove_retired(shared);
        // Without the lock, so that a new route never waits for the disk.
        self.file.flush();

        let Ok(mut applied) = self.lock_unless_closed() else {
            return;
        };
        let Some(network) = self.current().network else { return };

        let active = applied.rules.active.as_ref().map(|(_, active)| active);
        // The cluster calls only when its network changes, not when a local obstacle is gone.
        if active != Some(&without_overlapping(&network, &applied.local)) {
            let switched = self.switch_on(shared, &mut applied, network);
            applied.problem = switched.as_ref().err().map(failure_message);
            // An error is kept in `tunnel_problem`.
            drop(self.apply_tunnel(shared, &mut applied));
            return;
        }

        start_relays(shared);
        let result = self.tunnel.repair().map_err(|error| chain(&error));
        match &result {
            Ok(true) => tracing::warn!("restored the tunnel to the other hosts"),
            // A lasting error is logged only once.
            Err(error) if applied.tunnel_problem.as_ref() != Some(error) => {
                tracing::error!(error, "cannot repair the tunnel")
            }
            Ok(false) | Err(_) => {}
        }
        applied.tunnel_problem = result.err();
    }

    /// The status, except for what concerns containers. `local` lists the engine's bridge networks.
    pub(crate) fn status(&self, shared: &SharedHostState, local: &[Network]) -> Result<LocalStatus, Failure> {
        let mut applied = self.lock_unless_closed()?;
        applied.local = local.to_vec();

        let overlap = self
            .current()
            .network
            .and_then(|cluster| describe_overlap(&cluster, local));
        let network = self.current().network;
        let taken_ports = shared.launcher.taken_ingress_ports();

        self.bridges.with_existing(|overlays| {
            let bridges = local.iter().map(|network| &network.bridge).chain(overlays.keys());
            let policy = shared.launcher.policy_subnets()?;
            let diversion = network
                .as_ref()
                .and_then(|network| describe_diversion(network, &policy));

            let taken = shared.launcher.taken_subnets()?.into_iter().chain(policy);
            let mut routes: BTreeSet<Cidr> = taken.map(|used| Cidr::new(used.address, used.prefix_len)).collect();
            for cluster_subnet in overlays.values().chain(&applied.rules.blocks) {
                routes.remove(cluster_subnet);
            }

            Ok(LocalStatus {
                public_key: self.tunnel.public_key()?,
                backend: self.tunnel.backend(),
                addresses: host_addresses(&bridges.cloned().collect::<Vec<_>>())?,
                routes,
                has_explicit_subnet: self.has_explicit_subnet,
                local_containers: Vec::new(),
                conflicts: Vec::new(),
                taken_ports,
                problem: applied
                    .problem
                    .clone()
                    .or(applied.tunnel_problem.clone())
                    .or(overlap)
                    .or(diversion)
                    .or_else(|| network.as_ref().and_then(|_| forwarding_obstacle())),
            })
        })
    }

    /// Ends all changes and repairs. With `teardown`, also removes the tunnel; the file stays.
    pub(crate) fn close(&self, shared: &SharedHostState, teardown: bool) -> Result<(), ExecError> {
        let mut applied = lock(&self.applied);
        applied.is_closed = true;
        applied
            .relays
            .values()
            .for_each(|mesh| shared.port_proxies.stop(&relay_key(&mesh.port)));
        self.file.flush();
        if teardown && self.current().network.is_some() {
            self.tunnel.remove()?;
        }
        Ok(())
    }
}

impl Applied {
    fn update_relays(&mut self, shared: &SharedHostState) {
        let wanted = self.rules.mesh();
        let mut has_new_port = false;
        for key in changed_keys(&self.relays, &wanted) {
            let [old, new] = [&self.relays, &wanted].map(|ports| ports.get(key).map(|mesh| &mesh.port));
            if old != new {
                has_new_port |= new.is_some();
                if let Some(port) = old {
                    shared.port_proxies.stop(&relay_key(port));
                }
            }
        }

        self.relays = wanted;
        if has_new_port {
            start_relays(shared);
        }
    }
}

fn relay_key(port: &IngressPort) -> String {
    format!("{port:?}")
}

/// Relays IPv6 clients of each ingress port to its IPv4 loopback address, where the mesh takes over.
fn start_relays(shared: &SharedHostState) {
    for (port, socket) in shared.launcher.take_mesh_ipv6_sockets() {
        shared
            .port_proxies
            .serve(&relay_key(&port), Ipv4Addr::LOCALHOST, vec![(port.published, socket)]);
    }
}

/// Describes the first of the `local` networks that overlaps an overlay, with a remedy.
fn describe_overlap(cluster: &HostNetwork, local: &[Network]) -> Option<String> {
    let (overlay, network) = overlapping_overlays(cluster, local).next()?;
    let remedy = if overlay.subnet.overlaps(network.cidr()) {
        "remove one of them"
    } else {
        "restart its containers"
    };
    Some(format!(
        "local network {:?} overlaps overlay {:?} ({}): {remedy}",
        network.name, overlay.name, overlay.subnet
    ))
}

/// A policy route, as of a VPN, wins over the tunnel's more specific ones.
fn describe_diversion(network: &HostNetwork, policy: &[UsedSubnet]) -> Option<String> {
    let overlays = network.overlays.values().map(|overlay| overlay.subnet);
    let outside = overlays.filter(|subnet| !network.range.contains(subnet.address));
    std::iter::once(network.range).chain(outside).find_map(|subnet| {
        let inside = policy
            .iter()
            .map(|route| route.address)
            .filter(|address| subnet.contains(*address));
        let table = inside.chain([subnet.address]).find_map(policy_table_for)?;
        Some(format!(
            "its routing table {table} takes container traffic: ip rule add to {subnet} lookup main pref 100 \
             (the number must be below that table's in ip rule)"
        ))
    })
}

/// Whether two networks agree on what a restart must never undo: the encryption and the containers' block.
fn has_same_mode_and_block(one: &HostNetwork, other: &HostNetwork) -> bool {
    (one.mode, one.number, one.range) == (other.mode, other.number, other.range)
}

/// A failure's message, with the causes of a host error.
pub(crate) fn failure_message(failure: &Failure) -> String {
    if let Failure::Exec(error) = failure {
        chain(error)
    } else {
        failure.to_string()
    }
}
