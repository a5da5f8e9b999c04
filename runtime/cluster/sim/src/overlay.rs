//! The cluster network: models of each host's network loop, engine and kernel around the real decisions.

mod bugs;
mod checks;
mod final_checks;
mod load;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::network::{
    Attachments, Prober, TunnelDocument, claim, desired, keep_used_overlays, max_mtu, publish_tunnel, reconcile_claims,
};
use berth_wire::ids::ContainerId;
use berth_wire::network::{ClaimRequest, HostNetwork, LocalAttachment};

pub use self::bugs::NetworkBug;
pub(crate) use self::checks::FIRST_NETWORK_INVARIANT;
use crate::network::{RequestOrigin, StoreResponse};
use crate::world::{DaemonEvent, Event, World, host_id};

/// The prefix of the IDs of containers that are created at a host's own socket.
const UNPLACED_PREFIX: char = 'u';

/// The state that only a run with the cluster network has.
#[derive(Debug, Default)]
pub(crate) struct Underlay {
    pub(crate) is_on: bool,
    pub(crate) bug: Option<NetworkBug>,
    /// The pairs of hosts between which UDP is blocked, lower index first.
    blocked: BTreeSet<(usize, usize)>,
    /// The last address of each container in each overlay.
    addresses: BTreeMap<(ContainerId, String), Ipv4Addr>,
    chosen_subnets: u8,
}

/// A host's network state that survives its daemon.
#[derive(Debug, Default)]
pub(crate) struct HostNetworking {
    attachments: Attachments,
    saved: Option<Rc<HostNetwork>>,
    /// What forwards packets and replies to probes; `None` while the power is off.
    pub(crate) kernel: Option<Rc<HostNetwork>>,
}

/// A daemon's network loop.
#[derive(Debug, Default)]
pub(crate) struct NetworkLoop {
    prober: Option<Prober>,
    /// The view's version in the last pass.
    version: u64,
    /// The other inputs of the last pass, if it had nothing to write.
    idle: Option<(Attachments, BTreeSet<u8>, BTreeSet<u8>)>,
}

fn endpoint_of(host: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, u8::try_from(host).expect("a small cluster")], 2377))
}

impl World {
    /// Brings the network up from disk, and starts the loop.
    pub(crate) fn boot_network(&mut self, host: usize) {
        if !self.underlay.is_on {
            return;
        }
        let trusts_kernel = self.has_bug(NetworkBug::Boot);
        let network = &mut self.hosts[host].network;
        if !trusts_kernel || network.kernel.is_none() {
            network.kernel.clone_from(&network.saved);
        }
        self.schedule_daemon_event(host, 20, DaemonEvent::Network);
    }

    pub(crate) fn run_network_loop(&mut self, host: usize) {
        let delay = self.rng.u64(50..400);
        self.schedule_daemon_event(host, delay, DaemonEvent::Network);
        self.record_if_violated(self.check_saved_is_applied(host));
        self.update_attachments(host);
        let process = self.daemon_mut(host);
        let view = Rc::clone(&process.state);
        let has_news = std::mem::replace(&mut process.network.version, view.version) != view.version;
        let (down, reachable) = self.probe_peers(host, &view, has_news);
        let inputs = (self.hosts[host].network.attachments.clone(), down, reachable);
        if !has_news && self.daemon_mut(host).network.idle.as_ref() == Some(&inputs) {
            return;
        }
        let before = self.hosts[host].network.kernel.clone();
        if self.save_network(host, &view, &inputs.1) {
            if self.should_inject_fault(1) && !self.scenario.quorum_loss_only {
                self.count_and_trace_event("crashes between saving and applying", host);
                self.kill_process(host);
                return self.schedule_event(delay, Event::Boot(host));
            }
            self.hosts[host].network.kernel = self.hosts[host].network.saved.clone();
        }
        self.record_if_violated(self.check_isolation(host));
        self.record_if_violated(self.check_maps_not_empty(host, &view));
        if let Some(before) = before.filter(|_| !has_news) {
            self.record_if_violated(self.check_network_is_kept(host, &before));
        }
        let has_written = self.publish_network(host, &view, &inputs.2);
        self.daemon_mut(host).network.idle = (!has_written).then_some(inputs);
    }

    /// Follows the engine's containers, and now and then restarts one whose address has another owner.
    fn update_attachments(&mut self, host: usize) {
        let machine = &mut self.hosts[host];
        machine.network.attachments.retain(|id, attachments| {
            if id.as_str().starts_with(UNPLACED_PREFIX) {
                return true;
            }
            attachments
                .iter_mut()
                .for_each(|one| one.running = machine.running.contains(id));
            machine
                .local
                .instances
                .get(id)
                .is_some_and(|instance| instance.observed.is_some())
        });
        let conflict = machine
            .network
            .saved
            .as_ref()
            .and_then(|saved| saved.conflicts.first())
            .map(|(id, address)| (ContainerId::new(id), *address));
        if let Some((id, address)) = conflict
            && let Some(mut attachments) = machine.network.attachments.get(&id).cloned()
            && self.percent_chance(30)
            && let Some(slot) = attachments.iter().position(|one| one.address == address)
            && let Some(renumbered) = self.claim_address(host, &id, &attachments[slot].network)
        {
            attachments[slot] = renumbered;
            self.count_and_trace_event("renumberings", &id);
            self.hosts[host].network.attachments.insert(id, attachments);
        }
    }

    /// The host that receives what `from` sends to a peer, if the path is open and each knows the other.
    fn tunnel_target(&self, from: usize, peer: u8) -> Option<usize> {
        let source = self.hosts[from].network.kernel.as_ref()?;
        let endpoint = source.peers.get(&peer)?.endpoint;
        let to = (0..self.hosts.len()).find(|host| endpoint_of(*host) == endpoint)?;
        let target = self.hosts[to].network.kernel.as_ref()?;
        let is_known = target.number == peer && target.peers.get(&source.number)?.endpoint == source.endpoint;
        (is_known && !self.underlay.blocked.contains(&(from.min(to), from.max(to)))).then_some(to)
    }

    /// Returns the peers that are down, and those that are reachable.
    fn probe_peers(&mut self, host: usize, view: &State, has_news: bool) -> (BTreeSet<u8>, BTreeSet<u8>) {
        if view.hosts.is_empty() {
            return Default::default();
        }
        let (id, now) = (host_id(host), Duration::from_millis(self.now));
        let mut prober = self.daemon_mut(host).network.prober.take().unwrap_or_else(|| {
            let own = view.network.tunnels.values().find(|tunnel| tunnel.host == id);
            Prober::new(
                max_mtu(view),
                0,
                own.map(|own| own.reachable.clone()).unwrap_or_default(),
            )
        });
        if has_news {
            prober.set_peers(view, &id, now);
        }
        for probe in prober.tick(now) {
            if self.tunnel_target(host, probe.peer).is_some()
                && !self.should_inject_fault(self.scenario.message_fault_percent)
            {
                prober.on_reply(probe, now);
            }
        }
        let results = (prober.down(), prober.listed());
        self.daemon_mut(host).network.prober = Some(prober);
        results
    }

    fn desired_network(&self, host: usize, view: &State, down: &BTreeSet<u8>) -> Option<HostNetwork> {
        let (id, own) = (&self.hosts[host].id, &self.hosts[host].network);
        let mut network = desired(view, id, &own.attachments, down, max_mtu(view))?;
        if let Some(last) = own.saved.as_ref().filter(|_| !self.has_bug(NetworkBug::LostOverlay)) {
            keep_used_overlays(&mut network, last, &own.attachments);
        }
        Some(network)
    }

    /// Returns whether the saved network has changed.
    fn save_network(&mut self, host: usize, view: &Rc<State>, down: &BTreeSet<u8>) -> bool {
        let wanted = self.desired_network(host, &self.distort_host_view(view, down), down);
        let is_known = wanted.is_some() || self.has_bug(NetworkBug::EmptyView);
        let saved = &mut self.hosts[host].network.saved;
        let has_changed = is_known && saved.as_deref() != wanted.as_ref();
        if has_changed {
            *saved = wanted.map(Rc::new);
        }
        has_changed
    }

    /// Returns whether there was anything to write.
    fn publish_network(&mut self, host: usize, view: &State, reachable: &BTreeSet<u8>) -> bool {
        let (id, own) = (&self.hosts[host].id, &self.hosts[host].network);
        let document = TunnelDocument {
            endpoint: Some(endpoint_of(host)),
            public_key: format!("{host:064x}"),
            reachable: reachable.clone(),
            ..TunnelDocument::new(id.clone())
        };
        let last = own.saved.as_deref();
        let mut transactions = reconcile_claims(view, id, &own.attachments, &BTreeSet::new(), last);
        transactions.extend(publish_tunnel(view, &document, last.map(|last| last.number)).expect("a free number"));
        let has_writes = !transactions.is_empty();
        for transaction in transactions {
            self.send_transaction(host, RequestOrigin::Network, self.weaken(transaction));
        }
        has_writes
    }

    /// Claims and records a container's addresses. A failure may leave orphaned claims.
    pub(crate) fn attach(&mut self, host: usize, id: &ContainerId, overlays: &BTreeSet<String>) -> bool {
        let attachments: Option<Vec<_>> = overlays
            .iter()
            .map(|overlay| self.claim_address(host, id, overlay))
            .collect();
        let Some(attachments) = attachments.filter(|all| !all.is_empty()) else {
            return overlays.is_empty();
        };
        attachments.iter().for_each(|one| self.check_address_is_kept(one));
        self.hosts[host].network.attachments.insert(id.clone(), attachments);
        true
    }

    /// Decides on the daemon's view, however stale, and after a conflict on the current state.
    fn claim_address(&mut self, host: usize, id: &ContainerId, overlay: &str) -> Option<LocalAttachment> {
        let machine = &self.hosts[host];
        let views = [&machine.process.as_ref()?.state, &self.keyspace.head].map(Rc::clone);
        machine.network.saved.as_ref()?.overlays.get(overlay)?;
        let request = ClaimRequest {
            network: overlay.to_owned(),
            container: id.to_string(),
            address: None,
            names: vec![id.to_string()],
        };
        for view in views {
            let (address, transaction) = claim(&view, &host_id(host), &request).ok()?;
            match transaction.map(|transaction| self.commit_now(host, self.weaken(transaction))) {
                Some(StoreResponse::Rejected) => self.count_event("claims retried"),
                Some(StoreResponse::Unknown) => return None,
                Some(StoreResponse::Applied(..)) | None => {
                    let ClaimRequest { network, names, .. } = request;
                    return Some(LocalAttachment {
                        network,
                        container: id.clone(),
                        address,
                        names,
                        running: true,
                    });
                }
            }
        }
        None
    }
}
