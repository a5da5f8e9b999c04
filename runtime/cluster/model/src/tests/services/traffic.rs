//! What a change of a service writes does not depend on its number of replicas.

use berth_wire::network::Transport;

use super::*;
use crate::services::Port;

fn publish(spec: &mut ParsedSpec) {
    let (protocol, published, target) = (Transport::Tcp, 80, 80);
    spec.settings.ingress = vec![Port {
        protocol,
        published,
        target,
    }];
    spec.task.ingress_targets = [(target, protocol)].into();
}

fn three_linked_hosts() -> Cluster {
    let mut cluster = Cluster::with_network(&["abc"]);
    cluster.set_availability("d", Availability::Drain);
    cluster
}

/// The writes and bytes of a crash, a further replica, and its removal.
fn costs(replicas: u64) -> [(usize, usize); 3] {
    let mut web = Web::create_in(three_linked_hosts(), |spec| {
        publish(spec);
        spec.settings.replicas = Some(replicas);
        spec.task.volumes = ["data-{{.Task.Slot}}".to_owned()].into();
    });
    [None, Some(replicas + 1), Some(replicas)].map(|scale| {
        web.cluster.written = (0, 0);
        match scale {
            Some(_) => web.update(|spec| spec.settings.replicas = scale),
            None => web.exit(1, "v1", 1),
        }
        web.wait(MONITOR_MS);
        let endpoints = web.cluster.state.network.balancers["web"].tasks.len();
        assert_eq!(u64::try_from(endpoints).unwrap(), scale.unwrap_or(replicas));
        web.cluster.written
    })
}

#[test]
fn one_task_costs_the_same_among_many() {
    for (few, many) in costs(3).into_iter().zip(costs(102)) {
        assert!(
            few.0 > 0 && many.0 == few.0 && many.1 < few.1 * 11 / 10,
            "{few:?} {many:?}"
        );
    }
}
