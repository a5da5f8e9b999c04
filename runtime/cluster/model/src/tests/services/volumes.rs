//! Tasks never start on an empty volume while a host has the data.

use super::*;
use crate::services::commands::roll_back_service;
use crate::services::constraints::bound_replica_on;
use crate::tests::ErrorKind;
use crate::tests::{host_id, service_id};

fn with_volume(name: &str, replicas: u64) -> Web {
    Web::create(|spec| (spec.settings.replicas, spec.task.volumes) = (Some(replicas), [name.to_owned()].into()))
}

#[test]
fn slot_finds_its_own_volume_beside_another_slot() {
    let mut web = with_volume("data-{{.Task.Slot}}", 1);
    web.cluster
        .publish_status("a", |status| status.inventory.volumes = ["data-2".to_owned()].into());
    web.update(|spec| spec.settings.replicas = Some(3));
    assert_eq!(web.hosts(), ["a", "a", "b"]);
}

#[test]
fn services_share_a_volume_that_no_host_has_reported_yet() {
    let mut web = with_volume("data", 1);
    web.spec.name = "backup".to_owned();
    let create = create_service(&web.cluster.state, &service_id("backup"), &web.deploy()).unwrap();
    assert!(web.cluster.write(&create));
    web.settle();
    assert_eq!(web.hosts(), ["a", "a"]);
}

#[test]
fn constraints_do_not_separate_a_slot_from_its_volume() {
    let mut web = with_volume("data", 1);
    web.cluster
        .publish_status("a", |status| status.inventory.volumes = ["data".to_owned()].into());
    web.spec.settings.constraints = vec![parse_constraint("node.hostname==b").unwrap()];
    let error = update_service(&web.cluster.state, &service_id("web"), 1, &web.deploy()).unwrap_err();
    assert!(
        error.to_string().contains("exclude a, where web.1 has its volume data"),
        "{error:?}"
    );

    web.update(|spec| spec.settings.constraints = vec![parse_constraint("node.labels.disk!=old").unwrap()]);
    web.cluster.set_host_label("a", "disk", "old");
    web.exit(1, "v1", 1);
    assert_eq!(web.hosts(), ["a"]);
    for replicas in [0, 1] {
        web.update(|spec| spec.settings.replicas = Some(replicas));
    }
    assert!(
        web.active()[0]
            .task
            .pending_reason
            .contains("has volume data: not b, c")
    );
    assert_eq!(
        HOSTS.map(|host| bound_replica_on(&web.cluster.state, &host_id(host)).is_some()),
        [true, false, false]
    );
}

#[test]
fn single_replica_does_not_choose_between_copies_of_its_volume() {
    let mut web = with_volume("data", 0);
    for host in ["a", "b"] {
        web.cluster
            .publish_status(host, |status| status.inventory.volumes = ["data".to_owned()].into());
    }
    web.update(|spec| spec.settings.replicas = Some(1));
    assert!(
        web.active()[0]
            .task
            .pending_reason
            .contains("the current copy of volume data")
    );
    web.update(|spec| spec.settings.constraints = vec![parse_constraint("node.hostname==b").unwrap()]);
    assert_eq!(web.hosts(), ["b"]);
}

#[test]
fn task_waits_if_its_volumes_are_on_different_hosts() {
    let mut web = with_volume("data", 0);
    for (host, name) in [("a", "backups"), ("b", "data")] {
        web.cluster
            .publish_status(host, |status| status.inventory.volumes = [name.to_owned()].into());
        web.spec.task.volumes.insert(name.to_owned());
    }
    web.update(|spec| spec.settings.replicas = Some(1));
    assert_eq!(
        web.active()[0].task.pending_reason,
        "no suitable node (has volume backups: not b, c; has volume data: not a)"
    );
}

#[test]
fn replicas_wait_while_copies_outnumber_them() {
    let mut web = with_volume("data", 0);
    for host in HOSTS {
        web.cluster
            .publish_status(host, |status| status.inventory.volumes = ["data".to_owned()].into());
    }
    for (replicas, running) in [(2, 0), (3, 3)] {
        web.update(|spec| spec.settings.replicas = Some(replicas));
        assert_eq!(web.hosts().len(), running);
    }
}

#[test]
fn added_volume_is_not_created_empty_on_the_slots_host() {
    let mut web = with_volume("data", 1);
    web.cluster
        .publish_status("c", |status| status.inventory.volumes = ["up".to_owned()].into());
    web.update(|spec| spec.task.volumes.extend(["up".to_owned()]));
    assert_eq!(
        web.active()[1].task.pending_reason,
        "no suitable node (has volume data: not b, c; has volume up: not a)"
    );
    assert_eq!(web.min_running, 1);
}

#[test]
fn rollback_does_not_tie_a_stateless_task_to_an_empty_volume() {
    let mut web = with_volume("data", 1);
    web.update(|spec| spec.settings.is_stateless = true);
    assert_eq!(
        roll_back_service(&web.cluster.state, &service_id("web"), 2, None, 0)
            .unwrap_err()
            .kind(),
        ErrorKind::Conflict
    );
}

#[test]
fn tasks_follow_a_database_behind_a_closed_port() {
    let mut web = Web::create_in(Cluster::with_network(&["bc"]), |spec| {
        spec.settings.constraints = vec![parse_constraint("node.hostname==a").unwrap()];
        spec.task.volumes = ["data".to_owned()].into();
        spec.task.overlays = [("red".to_owned(), Vec::new())].into();
    });
    web.spec.name = "client".to_owned();
    web.spec.settings.constraints.clear();
    web.spec.task.volumes.clear();
    let create = create_service(&web.cluster.state, &service_id("client"), &web.deploy()).unwrap();
    assert!(web.cluster.write(&create));
    web.settle();
    assert_eq!(web.hosts(), ["a"; 6]);
}
