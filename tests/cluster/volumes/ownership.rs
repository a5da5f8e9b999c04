//! Exactly one host can use a volume: when it cannot move, while it moves, and afterwards.

use berth_harness::need_root;

use super::*;
use crate::{berth, expect_voters};

/// A command that succeeds wherever the volume can be used or created.
const LIST_FILES: &str = "run --rm -v data:/data app ls /data";

#[test]
fn volume_has_one_owner_when_a_move_is_rejected_undone_or_completed() {
    need_root();
    let hosts = Hosts::start_with_disks(&berth(), 3);
    hosts.join_all();
    expect_voters(&hosts, 3);
    start_on_host1(&hosts, &[&format!("run -d --name db -v data:/data {LOGGER}")]);
    expect_eq(|| read_log(&hosts, 1, "data"), "start\n");

    stay_for_each_reason(&hosts);
    undo_before_the_commit(&hosts);
    undo_after_the_commit(&hosts);
    remove_the_old_copy(&hosts);
}

/// Checks that a drain fails with this reason, and has never stopped the container.
#[track_caller]
fn expect_stay(hosts: &Hosts, volume: &str, reason: &str) {
    let prefix = format!("volume {volume} stays: ");
    let has_reason = |text: &str| text.contains(&prefix) && berth_harness::mentions(text, reason);
    // Until a host has reported the obstacle, the move fails with the engine's error instead.
    let output = expect_that(
        || drain(hosts, 1),
        |output| output.code == 0 || has_reason(&output.stdout),
    );
    assert_eq!(output.code, 1, "{output:?}");
    assert_eq!(read_log(hosts, 1, "data"), "start\n");
    undo_drain(hosts, 1);
}

fn stay_for_each_reason(hosts: &Hosts) {
    docker_on(hosts, 2, "volume create data").ok();
    expect_stay(hosts, "data", "has no volume data: not host2");
    assert_eq!(docker_on(hosts, 2, LIST_FILES).ok(), "");
    docker_on(hosts, 2, "volume rm data").ok();

    docker_on(hosts, 1, "create --name local -v data:/data app true").ok();
    docker_on(hosts, 1, "volume create -o type=tmpfs -o device=tmpfs memory").ok();
    expect_stay(hosts, "data", "of its own socket");
    expect_stay(hosts, "memory", "driver options");
    docker_on(hosts, 1, "rm local").ok();
    docker_on(hosts, 1, "volume rm memory").ok();

    // The file would fit, but not beside the 64 MiB that a move leaves free.
    let large = volume_path(hosts, 1, "data").join("large");
    fs::write(&large, vec![1_u8; 32 << 20]).unwrap();
    hosts.set_free_space(2, 80);
    expect_stay(hosts, "data", "not enough space");
    expect_eq(|| volume_path(hosts, 2, "data").exists(), false);
    hosts.set_free_space(2, 4_096);
    fs::remove_file(large).unwrap();
}

#[track_caller]
fn assert_locked(hosts: &Hosts) {
    let leaving = "volume data is moving to another host";
    docker_on(hosts, 1, "start db").assert_fails("is moving to another host");
    docker_on(hosts, 1, LIST_FILES).assert_fails(leaving);
    docker_on(hosts, 2, LIST_FILES).assert_fails("volume data is moving from another host");
    docker(hosts, LIST_FILES).assert_fails(leaving);
    docker(hosts, "volume rm data").assert_fails(leaving);
    assert_eq!(volume_names(hosts, 2), [""; 0]);
}

fn undo_before_the_commit(hosts: &Hosts) {
    let (mut client, _pause) = drain_until(hosts, 1, "verified");
    expect_that(
        || client.output(),
        |output| output.contains("volume data: copying the last changes"),
    );
    assert_locked(hosts);
    undo_drain(hosts, 1);
    assert_exits_with(&mut client, 1);
    expect_eq(|| read_log(hosts, 1, "data"), "start\nstop\nstart\n");
    expect_eq(|| volume_path(hosts, 2, "data").exists(), false);
    assert_eq!(volume_names(hosts, 1), ["data"]);
    expect_recorded_as_running(hosts, "db");
}

fn undo_after_the_commit(hosts: &Hosts) {
    let (_client, pause) = drain_until(hosts, 1, "committed");
    undo_drain(hosts, 1);
    assert_locked(hosts);
    hosts.run_berth(2, &["leave"]).assert_fails("db is moving");
    drop(pause);
    expect_eq(|| read_log(hosts, 2, "data"), "start\nstop\nstart\nstop\nstart\n");
    expect_eq(|| docker_on(hosts, 1, "ps -aq").ok().to_owned(), "");
}

fn remove_the_old_copy(hosts: &Hosts) {
    let old_copy = expect_old_copy(hosts, "data", 1, 2);
    let moved = format!(
        "volume data has moved to another host, or was removed after a restore. Return to its old copy: \
         berth volume promote {old_copy}"
    );
    docker_on(hosts, 1, LIST_FILES).assert_fails(&moved);
    assert_eq!(docker(hosts, LIST_FILES).ok(), "log");

    // This API version also prunes named volumes.
    let pruned = request_unix(&hosts.path(1, "berth.sock"), "POST", "/v1.41/volumes/prune", &[], b"");
    assert_eq!(pruned.unwrap().status, 200);
    assert_eq!(read_log(hosts, 1, &old_copy), "start\nstop\nstart\nstop\n");
    docker(hosts, &format!("volume rm {old_copy}")).ok();
    assert_eq!(docker_on(hosts, 1, LIST_FILES).ok(), "");
    assert_eq!(docker(hosts, "exec db ls /data").ok(), "log");
}
