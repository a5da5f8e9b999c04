//! Tests that restoring a store backup neither repeats container operations from before the backup nor undoes
//! later ones.

use berth_wire::cluster::Availability;

use super::cluster::{Cluster, request_preferring_host};
use crate::tests::{container_id, host_id};
use crate::{ReconcileStep, force_remove_container, keys, submit_create_request, submit_move_order};

const HOSTS: [&str; 3] = ["a", "b", "c"];

fn cluster_with_web_on_host_a() -> Cluster {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    assert_eq!(cluster.run_container(&request_preferring_host("web", "a")), "a");
    cluster
}

fn revive_hosts_and_wait(cluster: &mut Cluster, hosts: &[&str]) {
    hosts.iter().for_each(|host| cluster.revive(host));
    cluster.wait(0);
    cluster.wait(120_000);
}

fn move_web(cluster: &mut Cluster, to: &str) {
    assert!(cluster.write(&submit_move_order(
        &container_id("web"),
        &cluster.state.containers["web"],
        &host_id(to)
    )));
}

fn force_remove_and_wait(cluster: &mut Cluster, id: &str) {
    assert!(cluster.write(&force_remove_container(&cluster.state, &container_id(id), false).unwrap()));
    cluster.wait(0);
}

#[test]
fn restoring_a_backup_does_not_repeat_its_drain() {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    cluster.set_availability("a", Availability::Drain);
    let backup = cluster.backup();
    cluster.set_availability("a", Availability::Active);
    cluster.run_container(&request_preferring_host("web", "a"));
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &HOSTS);
    assert_eq!(cluster.hosts_running("web"), ["a"]);
    assert_eq!(cluster.state.availability(&host_id("a")), Availability::Pause);
}

#[test]
fn restoring_a_backup_taken_during_a_move_changes_no_container() {
    for (steps, is_removed) in (0..8).flat_map(|steps| [(steps, false), (steps, true)]) {
        let mut cluster = cluster_with_web_on_host_a();
        move_web(&mut cluster, "b");
        (0..steps).for_each(|_| _ = cluster.step());
        let backup = cluster.backup();
        cluster.wait(0);
        if is_removed {
            force_remove_and_wait(&mut cluster, "web");
        }
        cluster.steps.clear();
        cluster.restore(backup);
        revive_hosts_and_wait(&mut cluster, &HOSTS);
        assert!(cluster.steps.is_empty(), "{steps}: {:?}", cluster.steps);
        let host = cluster.state.containers.get("web").and_then(|web| web.host());
        assert_eq!(host, (!is_removed).then_some(&host_id("b")), "{steps}");
    }
}

#[test]
fn a_restore_at_any_step_of_a_move_leaves_one_instance() {
    for steps in 0..8 {
        let mut cluster = cluster_with_web_on_host_a();
        move_web(&mut cluster, "b");
        (0..steps).for_each(|_| _ = cluster.step());
        cluster.restore(cluster.backup());
        revive_hosts_and_wait(&mut cluster, &HOSTS);
        assert_eq!(cluster.hosts_running("web").len(), 1, "{steps}: {:?}", cluster.steps);
    }
}

#[test]
fn restoring_a_backup_drops_its_pending_create_requests() {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    cluster.write(&submit_create_request(
        &container_id("web"),
        &request_preferring_host("web", "a"),
    ));
    cluster.restore(cluster.backup());
    revive_hosts_and_wait(&mut cluster, &HOSTS);
    assert!(cluster.steps.is_empty() && cluster.state.containers.is_empty());
}

#[test]
fn removal_after_restore_deletes_a_container_that_moved_since_the_backup() {
    for moves in [&["b"][..], &["b", "a"]] {
        let mut cluster = cluster_with_web_on_host_a();
        let backup = cluster.backup();
        for host in moves {
            move_web(&mut cluster, host);
            cluster.wait(0);
        }
        cluster.restore(backup);
        revive_hosts_and_wait(&mut cluster, &["c"]);
        force_remove_and_wait(&mut cluster, "web");
        revive_hosts_and_wait(&mut cluster, &HOSTS);
        assert!(cluster.hosts_running("web").is_empty(), "{moves:?}");
        assert!(cluster.state.containers.is_empty() && cluster.state.evictions.is_empty());
    }
}

#[test]
fn confirmed_container_wins_a_name_conflict_after_restore() {
    let mut cluster = cluster_with_web_on_host_a();
    let backup = cluster.backup();
    force_remove_and_wait(&mut cluster, "web");
    cluster.run_container_with_id("successor", &request_preferring_host("web", "b"));
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &["b", "c"]);
    assert_eq!(
        Vec::from_iter(cluster.state.containers.keys()),
        [&container_id("successor")]
    );
    cluster.put(&keys::document_key("hosts", "a"), None);
    cluster.wait(0);
    assert!(cluster.hosts_running("web").is_empty());
}

#[test]
fn re_adding_a_container_after_restore_evicts_its_pre_failover_copy() {
    let mut cluster = Cluster::with_hosts(&HOSTS);
    let backup = cluster.backup();
    cluster.run_container(&request_preferring_host("web", "a"));
    cluster.lose_hosts(&["a"]);
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &["b", "c"]);
    force_remove_and_wait(&mut cluster, "web");
    revive_hosts_and_wait(&mut cluster, &["a"]);
    assert!(cluster.hosts_running("web").is_empty() && cluster.state.evictions.is_empty());
}

/// Causes an aborted move: moves `web` until it runs on host `b`, then fails `b` before it records the move
/// as complete.
fn abort_a_move(cluster: &mut Cluster) {
    move_web(cluster, "b");
    assert!((0..10).any(|_| cluster.step() && cluster.hosts_running("web") == ["b"]));
    cluster.lose_hosts(&["b"]);
    assert_eq!(cluster.explain_placement("web").host, "a");
}

#[test]
fn restored_eviction_does_not_remove_a_container_that_moved_there_later() {
    let mut cluster = cluster_with_web_on_host_a();
    abort_a_move(&mut cluster);
    let backup = cluster.backup();
    revive_hosts_and_wait(&mut cluster, &["b"]);
    move_web(&mut cluster, "b");
    cluster.wait(0);
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &HOSTS);
    assert_eq!(cluster.hosts_running("web"), ["b"]);
}

#[test]
fn the_instance_of_an_aborted_move_does_not_replace_the_original() {
    let mut cluster = cluster_with_web_on_host_a();
    let backup = cluster.backup();
    abort_a_move(&mut cluster);
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &["a", "c"]);
    revive_hosts_and_wait(&mut cluster, &["b"]);
    assert_eq!(cluster.hosts_running("web"), ["a"]);
}

#[test]
fn a_delayed_reclaim_does_not_evict_the_instance_that_has_won() {
    for early in [&["b"][..], &["a", "b"]] {
        let mut cluster = cluster_with_web_on_host_a();
        let backup = cluster.backup();
        abort_a_move(&mut cluster);
        cluster.restore(backup);
        early.iter().for_each(|host| cluster.revive(host));
        let Some((_, ReconcileStep::Write(reclaim))) = cluster.next_steps("b").pop() else {
            panic!("b does not reclaim its instance");
        };
        cluster.revive("a");
        cluster.run_agent("a");
        assert_eq!(cluster.next_steps("b")[0].1, ReconcileStep::Remove);
        assert!(!cluster.write(&reclaim), "{early:?}");
    }
}

#[test]
fn removing_a_replaced_instance_removes_its_successor_too() {
    let mut cluster = cluster_with_web_on_host_a();
    let backup = cluster.backup();
    cluster.lose_hosts(&["a"]);
    assert_eq!(cluster.explain_placement("web").host, "b");
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &["a", "c"]);
    cluster
        .locals
        .get_mut("a")
        .unwrap()
        .instances
        .get_mut("web")
        .unwrap()
        .observed = None;
    cluster.wait(0);
    revive_hosts_and_wait(&mut cluster, &["b"]);
    assert!(cluster.hosts_running("web").is_empty());
}

#[test]
fn removing_the_pre_failover_copy_before_a_restore_keeps_the_failed_over_container() {
    let mut cluster = cluster_with_web_on_host_a();
    let backup = cluster.backup();
    cluster.lose_hosts(&["a"]);
    cluster
        .locals
        .get_mut("a")
        .unwrap()
        .instances
        .get_mut("web")
        .unwrap()
        .observed = None;
    cluster.restore(backup);
    revive_hosts_and_wait(&mut cluster, &["a", "c"]);
    revive_hosts_and_wait(&mut cluster, &["b"]);
    assert_eq!(cluster.hosts_running("web"), ["b"]);
}
