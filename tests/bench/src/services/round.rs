//! Times the scheduler alone, on 100 simulated hosts that run as many tasks as a cluster may have.

use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::ensure;
use berth_cluster_model::services::{
    Desired, Phase, Port, Revision, Service, ServiceStatus, Task, TaskReport, TaskState, keys,
};
use berth_cluster_model::{Scheduler, State};
use berth_wire::ids::{HostId, ServiceId, TaskId};
use berth_wire::network::Transport;
use serde_json::to_string;

use crate::cluster_run::{commit, set, simulate_hosts};
use crate::stats::{configured_rounds, median};

/// Each has an ingress port, and a replica on every host.
const SERVICE_COUNT: u8 = 50;
/// Enough for the scheduler to elect itself and write the balancers. A later write fails the benchmark.
const SETUP_ROUNDS: usize = 10;

/// The median milliseconds of a round that visits all tasks and finds nothing to change.
pub(super) fn measure() -> anyhow::Result<f64> {
    let mut state = simulate_hosts()?;
    let hosts: Vec<HostId> = state.hosts.keys().cloned().collect();
    for number in 0..SERVICE_COUNT {
        add_running_service(&mut state, number, &hosts)?;
    }
    set(&mut state, &keys::guard(), "true");
    // A scheduler skips a state that it has seen, so each round gets a new one with the same term.
    let decide = |state: &State| Scheduler::new(&hosts[0], "lease").decide(state, 0);
    for _ in 0..SETUP_ROUNDS {
        for transaction in decide(&state) {
            commit(&mut state, &transaction);
        }
    }
    let endpoints = state.network.balancers.values().flat_map(|balancer| &balancer.tasks);
    let count = endpoints.filter(|task| task.is_endpoint).count();
    ensure!(count == 5_000, "the scheduler sees {count} running tasks");
    let mut times = Vec::new();
    for _ in 0..configured_rounds(50) {
        let started = Instant::now();
        let transactions = decide(&state);
        times.push(started.elapsed().as_secs_f64() * 1e3);
        ensure!(
            transactions.is_empty(),
            "the scheduler still writes: {:?}",
            transactions[0]
        );
    }
    Ok(median(times))
}

fn add_running_service(state: &mut State, number: u8, hosts: &[HostId]) -> anyhow::Result<()> {
    let id = ServiceId::new(&format!("{number:025}"));
    let port = Port {
        protocol: Transport::Tcp,
        published: 30_000 + u16::from(number),
        target: 80,
    };
    let mut revision = Revision::default();
    revision.spec.ingress_targets.insert((port.target, port.protocol));
    let mut service = Service {
        name: format!("service{number}"),
        generation: 1,
        ..Service::new(id.clone())
    };
    service.current.revision = id.to_string();
    service.current.settings.replicas = Some(u64::try_from(hosts.len())?);
    service.current.settings.ingress.push(port);
    let status = ServiceStatus {
        generation: 1,
        phase: Phase::Completed,
        is_proven: true,
        ..ServiceStatus::default()
    };
    set(state, &keys::revision(id.as_str()), &to_string(&revision)?);
    set(state, &keys::service(&id), &to_string(&service)?);
    set(state, &keys::status(&id), &to_string(&status)?);
    for (slot, host) in (1..=u8::MAX).zip(hosts) {
        let task_id = TaskId::new(&format!("{slot:02x}{number:02x}").repeat(16));
        let task = Task {
            slot: slot.into(),
            revision: id.to_string(),
            generation: 1,
            host: Some(host.clone()),
            desired: Desired::Running,
            ..Task::new(task_id, id.clone())
        };
        let report = TaskReport {
            state: TaskState::Running,
            mesh_address: Some(Ipv4Addr::new(10, 56, slot, number + 2)),
            ..TaskReport::default()
        };
        set(state, &keys::task(&task.id), &to_string(&task)?);
        set(state, &keys::report(&task.id), &to_string(&report)?);
    }
    Ok(())
}
