//! Network invariants that hold at rest. Routes and names are compared with the engines' containers, not with claims.

use std::collections::BTreeSet;

use berth_cluster_model::{ContainerState, State};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::network::{HostNetwork, LocalAttachment};

use super::checks::{holder_of, is_in_network};
use super::load::SERVICE;
use crate::invariants::{CheckResult, check_invariant};
use crate::world::{World, host_index};

/// Whether a container's move cannot end, because it waits for a host that is gone.
fn is_in_transit(state: &State, id: &ContainerId) -> bool {
    state
        .containers
        .get(id)
        .is_some_and(|container| container.state() != ContainerState::Settled)
}

impl World {
    pub(crate) fn check_final_network(&mut self) {
        if !self.underlay.is_on || self.violation.is_some() {
            return;
        }
        let state = self.keyspace.read_full_state();
        let mut results = vec![self.check_no_orphans(&state)];
        for (host, machine) in self.hosts.iter().enumerate().filter(|(_, machine)| !machine.is_gone) {
            let Some(kernel) = machine.network.kernel.as_deref() else {
                results.push(Err((13, format!("h{host} has no network"))));
                continue;
            };
            let down = kernel
                .peers
                .keys()
                .copied()
                .filter(|peer| self.tunnel_target(host, *peer).is_none())
                .collect();
            let is_desired = self.desired_network(host, &state, &down).as_ref() == Some(kernel);
            results.push(check_invariant(is_desired, 13, || {
                format!("the kernel of h{host} is outdated")
            }));
            results.push(self.check_names(&state, host, kernel));
            results.push(check_maps(&state, kernel, &down));
            let attachments = machine.network.attachments.values().flatten();
            results.extend(attachments.map(|one| self.check_attachment(&state, host, kernel, one)));
        }
        results.into_iter().for_each(|result| self.record_if_violated(result));
    }

    fn check_no_orphans(&self, state: &State) -> CheckResult {
        for tunnel in state.network.tunnels.values() {
            let host = &tunnel.host;
            check_invariant(state.hosts.contains_key(host), 15, || {
                format!("the removed {host} has a number")
            })?;
        }
        state.network.claims.iter().try_for_each(|(address, claim)| {
            let (id, host) = holder_of(claim);
            let machine = &self.hosts[host_index(host)];
            let placed_on = state.containers.get(id).and_then(|container| container.host());
            let is_needed =
                if is_in_transit(state, id) || placed_on.is_some_and(|host| self.hosts[host_index(host)].is_gone) {
                    true
                } else if machine.is_gone {
                    state.hosts.contains_key(host) && (claim.generation == 0 || !state.is_host_lost(host))
                } else {
                    machine
                        .network
                        .attachments
                        .get(id)
                        .into_iter()
                        .flatten()
                        .any(|one| one.address == *address)
                };
            check_invariant(is_needed, 15, || format!("{address} is orphaned: {claim:?}"))
        })
    }

    fn check_attachment(
        &self,
        state: &State,
        host: usize,
        kernel: &HostNetwork,
        attachment: &LocalAttachment,
    ) -> CheckResult {
        let describe = |label: &str| format!("{attachment:?} on h{host} {label}");
        if is_in_transit(state, &attachment.container) {
            return Ok(());
        }
        if !state.network.overlays.contains_key(&attachment.network) {
            let own = kernel.overlays.get(&attachment.network);
            let rival = own.and_then(|own| state.network.find_overlay(&own.name));
            return check_invariant(rival.is_some(), 15, || describe("has lost its overlay"));
        }
        let is_claimed = state.network.claims.get(&attachment.address).is_some_and(|claim| {
            let (id, claiming_host) = holder_of(claim);
            *id == attachment.container && host_index(claiming_host) == host && claim.running == attachment.running
        });
        check_invariant(is_claimed, 15, || describe("has no matching claim"))?;
        let mut kernels = self.hosts.iter().filter_map(|other| other.network.kernel.as_ref());
        let is_routed = kernels.all(|other| {
            other.routes.get(&attachment.address) == (other.number != kernel.number).then_some(&kernel.number)
        });
        check_invariant(is_routed, 13, || describe("is not routed there"))
    }

    fn check_names(&self, state: &State, host: usize, kernel: &HostNetwork) -> CheckResult {
        let (mut expected, mut found) = (BTreeSet::new(), BTreeSet::new());
        for (other, machine) in self.hosts.iter().enumerate() {
            if other == host || state.is_host_lost(&machine.id) {
                continue;
            }
            if machine.is_gone {
                // Not at rest: the long lease of a graceful shutdown has yet to end.
                return Ok(());
            }
            let running = machine.network.attachments.values().flatten().filter(|one| one.running);
            expected.extend(running.map(|one| (&one.network, one.container.to_string(), one.address)));
        }
        let tasks = state.network.balancers.values().flat_map(|balancer| &balancer.tasks);
        let endpoints = tasks.filter(|task| task.is_endpoint && !state.is_host_lost(&task.host));
        for (overlay, address) in endpoints.flat_map(|task| &task.addresses) {
            expected.extend([SERVICE.to_owned(), format!("tasks.{SERVICE}")].map(|name| (overlay, name, *address)));
        }
        expected.retain(|(overlay, ..)| state.network.overlays.contains_key(*overlay));
        for (overlay, names) in &kernel.names {
            for (name, addresses) in names {
                found.extend(addresses.iter().map(|address| (overlay, name.clone(), *address)));
            }
        }
        let wrong = found
            .symmetric_difference(&expected)
            .find(|(_, name, _)| !is_in_transit(state, &ContainerId::new(name)));
        check_invariant(wrong.is_none(), 16, || {
            format!("DNS on h{host} is wrong about {wrong:?}")
        })
    }
}

fn check_maps(state: &State, kernel: &HostNetwork, down: &BTreeSet<u8>) -> CheckResult {
    let tasks = state.network.balancers.values().flat_map(|balancer| &balancer.tasks);
    let mut endpoints: Vec<_> = tasks
        .filter(|task| task.is_endpoint && is_in_network(state, &task.host))
        .collect();
    let is_up = |host: &HostId| {
        state
            .network
            .number_of(host)
            .is_some_and(|number| !down.contains(&number))
    };
    if endpoints.iter().any(|task| is_up(&task.host)) {
        endpoints.retain(|task| is_up(&task.host));
    }
    let expected: BTreeSet<_> = endpoints.iter().filter_map(|task| task.mesh_address).collect();
    let found: BTreeSet<_> = kernel
        .mesh
        .values()
        .flat_map(|port| kernel.live(&port.endpoints))
        .collect();
    check_invariant(found == expected, 16, || {
        format!("a map has {found:?} instead of {expected:?}")
    })
}
