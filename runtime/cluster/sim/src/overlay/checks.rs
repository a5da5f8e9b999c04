//! Network invariants that hold at all times, numbered as in `docs/internals/testing.md`.

use std::collections::BTreeSet;
use std::rc::Rc;

use berth_cluster_model::network::Claim;
use berth_cluster_model::{Container, RunState, State};
use berth_wire::cluster::Availability;
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::network::{HostNetwork, LocalAttachment};
use berth_wire::transaction::{Transaction, Write};

use crate::invariants::{CheckResult, check_invariant, colocation_group};
use crate::world::World;

/// Lower numbers are the scheduler's invariants.
pub(crate) const FIRST_NETWORK_INVARIANT: u8 = 11;

/// Whether a host has a number and still belongs to the cluster.
pub(super) fn is_in_network(state: &State, host: &HostId) -> bool {
    state.hosts.contains_key(host) && state.network.number_of(host).is_some()
}

/// The container that holds a claim, and its host. No service claims an address in these runs.
pub(super) fn holder_of(claim: &Claim) -> (&ContainerId, &HostId) {
    let holder = claim.container.as_ref().zip(claim.host.as_ref());
    holder.expect("a claim of a container")
}

fn check_owners(before: &State, after: &State) -> CheckResult {
    let mut hosts = BTreeSet::new();
    for (number, tunnel) in &after.network.tunnels {
        let is_same = before
            .network
            .tunnels
            .get(number)
            .is_none_or(|old| old.host == tunnel.host);
        check_invariant(is_same && hosts.insert(&tunnel.host), 11, || {
            format!("host number {number} is not unique")
        })?;
    }
    for (id, overlay) in &after.network.overlays {
        let all = after.network.overlays.values();
        let alike = all.filter(|other| other.name == overlay.name || other.subnet.overlaps(overlay.subnet));
        check_invariant(alike.count() == 1, 11, || format!("{id} shares its name or subnet"))?;
    }
    for (address, claim) in &after.network.claims {
        let has_overlay = after.network.overlays.contains_key(&claim.network);
        check_invariant(has_overlay, 11, || format!("{address} has no overlay"))?;
        let Some(old) = before
            .network
            .claims
            .get(address)
            .filter(|old| old.index != claim.index)
        else {
            continue;
        };
        check_invariant(old.container == claim.container, 11, || {
            format!("{address} is taken from {}", holder_of(old).0)
        })?;
        let (id, claiming_host) = holder_of(claim);
        let host = Some(claiming_host);
        let is_current = before.containers.get(id).is_none_or(|container| {
            let has_instance = container.host() == host || container.instance_host() == host;
            container.active_host() == host || old.host == claim.host && (has_instance || container.host().is_none())
        });
        check_invariant(is_current, 11, || {
            format!("a stale instance on {claiming_host} changes {address}")
        })?;
    }
    Ok(())
}

fn are_linked(state: &State, one: &HostId, other: &HostId) -> bool {
    let network = &state.network;
    let lists = |from, to| {
        let numbers = network.number_of(from).zip(network.number_of(to));
        numbers.is_some_and(|(from, to)| from == to || network.tunnels[&from].reachable.contains(&to))
    };
    lists(one, other) && lists(other, one)
}

/// Checks that placing a container on `host` splits none of its overlays that were whole.
fn check_no_split(state: &State, id: &ContainerId, container: &Container, host: &HostId) -> CheckResult {
    let group = colocation_group(state, id);
    for overlay in container
        .requirements()
        .iter()
        .flat_map(|requirements| &requirements.overlays)
    {
        let placed = state.containers.iter().filter(|(other, entry)| {
            entry
                .requirements()
                .is_some_and(|requirements| requirements.overlays.contains(overlay))
                && entry.run_state() != RunState::Ended
                && entry.current_failure().is_none()
                && *other != id
                && (container.reported_status().is_none() || group.iter().all(|(member, _)| member != other))
        });
        let unplaced = state.network.claims.values().filter(|claim| {
            let is_placed = state
                .containers
                .get(holder_of(claim).0)
                .and_then(Container::host)
                .is_some();
            claim.network == *overlay && claim.running && claim.generation == 0 && !is_placed
        });
        let hosts = placed
            .filter_map(|(_, entry)| entry.host())
            .chain(unplaced.map(|claim| holder_of(claim).1));
        let stays = |host: &&HostId| {
            is_in_network(state, host) && !state.is_host_lost(host) && state.availability(host) != Availability::Drain
        };
        let hosts: BTreeSet<&HostId> = hosts.filter(stays).collect();
        let reaches_all = |one: &HostId| hosts.iter().all(|other| are_linked(state, one, other));
        let origins = group.iter().filter_map(|(_, entry)| entry.instance_host());
        let was_whole = hosts
            .iter()
            .copied()
            .chain(origins.filter(|origin| state.is_host_lost(origin)))
            .all(reaches_all);
        check_invariant(!was_whole || reaches_all(host), 17, || {
            format!("{id} is placed on {host}, which does not reach {overlay} on {hosts:?}")
        })?;
    }
    Ok(())
}

impl World {
    pub(crate) fn check_network_write(&mut self, before: &State) {
        let head = Rc::clone(&self.keyspace.head);
        self.record_if_violated(check_owners(before, &head));
        if head.network.overlays.len() < before.network.overlays.len() {
            self.count_event("overlays removed");
        }
        let is_applied = |id: &String| {
            let mut saved = self.hosts.iter().filter_map(|host| host.network.saved.as_ref());
            saved.any(|saved| saved.overlays.contains_key(id))
        };
        if head
            .network
            .overlays
            .keys()
            .any(|id| !before.network.overlays.contains_key(id) && is_applied(id))
        {
            self.count_event("overlays written back");
        }
    }

    /// Checks each placement of a scheduling pass against the view and the pass's earlier placements.
    pub(crate) fn check_placement_paths(&mut self, view: &State, transactions: &[Transaction]) {
        if view.network.tunnels.is_empty() {
            return;
        }
        let mut state = view.clone();
        for write in transactions.iter().flat_map(|transaction| &transaction.writes) {
            let Write::Set(set) = write else { continue };
            let Some(id) = set.key.strip_suffix("/place").and_then(|rest| rest.rsplit('/').next()) else {
                continue;
            };
            let id = &ContainerId::new(id);
            let mut next = state.clone();
            next.apply(&set.key, Some(&set.value), state.index + 1);
            let (old, new) = (&state.containers[id], &next.containers[id]);
            // A retry and an aborted move choose no host.
            if old.host() == new.host() || old.is_handing_over() {
                continue;
            }
            if !new.is_accepted_by_host() {
                self.record_if_violated(check_no_split(&state, id, old, new.host().expect("a placement")));
            }
            state = next;
        }
    }

    fn running_attachments(&self, host: usize) -> impl Iterator<Item = &LocalAttachment> {
        self.hosts[host]
            .network
            .attachments
            .values()
            .flatten()
            .filter(|one| one.running)
    }

    /// Follows every route of a host's containers. Like the rules, the model admits what stays within a subnet.
    pub(super) fn check_isolation(&self, host: usize) -> CheckResult {
        let Some(kernel) = &self.hosts[host].network.kernel else {
            return Ok(());
        };
        let remote = kernel.routes.iter().filter_map(|(address, peer)| {
            self.running_attachments(self.tunnel_target(host, *peer)?)
                .find(|one| one.address == *address)
        });
        for target in remote.chain(self.running_attachments(host)) {
            for source in self
                .running_attachments(host)
                .filter(|source| source.network != target.network && source.container != target.container)
            {
                let overlay = kernel.overlays.get(&source.network);
                let is_dropped = overlay.is_none_or(|overlay| !overlay.subnet.contains(target.address));
                check_invariant(is_dropped, 12, || format!("{source:?} reaches {target:?}"))?;
            }
        }
        Ok(())
    }

    /// Checks a pass of the loop that had no news from the store.
    pub(super) fn check_network_is_kept(&self, host: usize, before: &HostNetwork) -> CheckResult {
        let is_kept = self.hosts[host].network.kernel.as_ref().is_some_and(|kernel| {
            let has_route =
                |(address, peer)| kernel.routes.get(address) == Some(peer) || kernel.local_addresses.contains(address);
            kernel.peers == before.peers && before.routes.iter().all(has_route)
        });
        check_invariant(is_kept, 14, || {
            format!("h{host} drops peers or routes without the store")
        })
    }

    pub(super) fn check_saved_is_applied(&self, host: usize) -> CheckResult {
        let network = &self.hosts[host].network;
        check_invariant(network.kernel == network.saved, 13, || {
            format!("the kernel of h{host} lacks what is saved")
        })
    }

    pub(super) fn check_maps_not_empty(&self, host: usize, view: &State) -> CheckResult {
        let machine = &self.hosts[host];
        let mut tasks = view.network.balancers.values().flat_map(|balancer| &balancer.tasks);
        let has_endpoint = tasks.any(|task| task.is_endpoint && is_in_network(view, &task.host));
        let mut kernels = machine.network.kernel.iter();
        let is_empty = is_in_network(view, &machine.id)
            && kernels.any(|kernel| kernel.mesh.values().any(|port| kernel.live(&port.endpoints).is_empty()));
        check_invariant(!has_endpoint || !is_empty, 16, || {
            format!("probes empty a map of h{host}")
        })
    }

    /// Checks that a container that is created again after a move has its old address.
    pub(super) fn check_address_is_kept(&mut self, attachment: &LocalAttachment) {
        let LocalAttachment {
            container,
            network,
            address,
            ..
        } = attachment;
        let old = self
            .underlay
            .addresses
            .insert((container.clone(), network.clone()), *address);
        let has_moved = self
            .keyspace
            .head
            .containers
            .get(container)
            .and_then(Container::reported_status)
            .is_some();
        if has_moved && !self.is_restored() && !self.expectations[container].may_be_gone {
            self.count_event("addresses moved");
            let describe = || format!("{container} moves from {old:?} to {address}");
            self.record_if_violated(check_invariant(old == Some(*address), 15, describe));
        }
    }
}
