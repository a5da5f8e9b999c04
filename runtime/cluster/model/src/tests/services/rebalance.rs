//! Replicas move to emptier hosts on request.

use berth_wire::docker::ContainerSummary;

use super::*;
use crate::services::rebalance::{order_move, propose_moves};
use crate::tests::cluster::request_preferring_host;
use crate::tests::{container_id, host_id, service_id};
use crate::{propose_rebalance, submit_move_order};

/// Three replicas on `a`, beside two empty hosts.
fn crowded(change: impl FnOnce(&mut ParsedSpec)) -> Web {
    let mut web = Web::create(|spec| {
        spec.settings.constraints = vec![parse_constraint("node.hostname==a").unwrap()];
        change(spec);
    });
    web.update(|spec| spec.settings.constraints.clear());
    web
}

fn order(web: &mut Web, slot: &str, to: &str) {
    let order = order_move(&web.cluster.state, slot, &host_id(to)).unwrap();
    assert!(web.cluster.write(&order));
}

#[test]
fn proposed_moves_obey_the_update_policy() {
    for (starts_first, capacity) in [(false, 2), (true, 3)] {
        let mut web = crowded(|spec| spec.settings.update.starts_first = starts_first);
        for row in propose_moves(&web.cluster.state) {
            order(&mut web, &row.id, &row.to);
        }
        assert!(!explain_slots(&web.cluster.state)[2].is_settled);
        web.settle();
        assert_eq!((web.hosts(), web.min_running), (vec!["a", "c", "b"], capacity));
        assert!(web.cluster.state.services.orders.is_empty());
        assert!(propose_moves(&web.cluster.state).is_empty());
    }
}

#[test]
fn order_whose_target_does_not_fit_changes_nothing() {
    let mut web = crowded(|_| {});
    let before = web.cluster.state.services.tasks.clone();
    order(&mut web, "web.1", "b");
    web.drain("b");
    assert_eq!(web.cluster.state.services.tasks, before);
    assert!(web.cluster.state.services.orders.is_empty());
}

#[test]
fn replica_with_a_volume_does_not_move() {
    let web = crowded(|spec| spec.task.volumes = ["data".to_owned()].into());
    assert!(propose_moves(&web.cluster.state).is_empty());
    let order = |slot| order_move(&web.cluster.state, slot, &host_id("b"));
    assert!(matches!(order("web.1"), Err(CommandError::Conflict(_))));
    assert!(matches!(order("web.4"), Err(CommandError::NotFound(_))));
    assert!(matches!(order("web"), Err(CommandError::NotFound(_))));
}

#[test]
fn no_replica_makes_way_for_tasks_that_are_ending() {
    let removal: fn(&mut Web) = |web| {
        let removal = remove_service(&web.cluster.state, &service_id("web"), 0).unwrap();
        assert!(web.cluster.write(&removal));
    };
    let scaling: fn(&mut Web) = |web| web.update(|spec| spec.settings.replicas = Some(0));
    for end in [removal, scaling] {
        let on_a = parse_constraint("node.hostname==a").unwrap();
        let mut web = Web::create(|spec| spec.settings.constraints = vec![on_a]);
        let mut other = web.deploy();
        (other.parsed.name, other.parsed.settings.replicas) = ("other".to_owned(), Some(1));
        let creation = create_service(&web.cluster.state, &service_id("other"), &other).unwrap();
        assert!(web.cluster.write(&creation));
        web.wait(MONITOR_MS);
        other.parsed.settings.constraints.clear();
        let generation = web.cluster.state.services.all["other"].generation;
        let update = update_service(&web.cluster.state, &service_id("other"), generation, &other).unwrap();
        assert!(web.cluster.write(&update));
        web.wait(MONITOR_MS);
        assert_eq!(propose_moves(&web.cluster.state)[0].id, "other.1");

        web.is_slow = |step| matches!(step, TaskStep::Stop { .. });
        end(&mut web);
        assert!(propose_moves(&web.cluster.state).is_empty());
        web.settle();
        assert!(propose_moves(&web.cluster.state).is_empty());
    }
}

#[test]
fn no_container_makes_way_for_tasks_that_are_ending() {
    let on_a = parse_constraint("node.hostname==a").unwrap();
    let mut web = Web::create(|spec| spec.settings.constraints = vec![on_a]);
    assert_eq!(web.cluster.run_container(&request_preferring_host("plain", "a")), "a");

    let rows = Vec::from_iter(web.cluster.state.services.tasks.keys().map(|id| ContainerSummary {
        id: id.to_string(),
        state: "running".to_owned(),
        ..ContainerSummary::default()
    }));
    web.cluster.publish_status("a", |status| status.containers = rows);
    assert_eq!(propose_rebalance(&web.cluster.state).len(), 1);

    let removal = remove_service(&web.cluster.state, &service_id("web"), 0).unwrap();
    assert!(web.cluster.write(&removal));
    assert!(propose_rebalance(&web.cluster.state).is_empty());
}

#[test]
fn no_container_makes_way_for_one_that_is_moving_away() {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    for name in ["1", "2"] {
        assert_eq!(cluster.run_container(&request_preferring_host(name, "a")), "a");
    }

    cluster.stalled.insert("a");
    let order = submit_move_order(&container_id("2"), &cluster.state.containers["2"], &host_id("b"));
    assert!(cluster.write(&order));
    cluster.wait(0);
    assert!(cluster.state.containers["2"].is_handing_over());
    assert!(propose_rebalance(&cluster.state).is_empty());
}
