//! Suites of this directory through the cluster socket, with their containers on another host (`REFERENCE=cluster`).

use std::process::Command;
use std::time::Duration;

use berth_harness::{full, need_root, run};

use crate::skipped;

/// These need only the socket. Other suites connect to containers, registries or files of the client's own host.
const SUITES: &str = "archive:: build_contexts:: commit:: exec:: health:: logs:: modes:: networks:: old_api:: pause:: restart:: \
    stats:: transcript:: volumes:: websocket::";

/// These are in every run.
const SAMPLE: &str = "old_api::targets_as_small_clients_write_them exec::exit_codes_and_messages_of_exec";

/// Tests that do not apply, for a reason that `docs/COMPATIBILITY.md` gives.
const EXCEPTIONS: [&str; 10] = [
    // A prune needs the name of a host.
    "networks::unused_networks_are_pruned",
    "volumes::volumes_are_made_listed_and_removed",
    "volumes::volumes_without_a_name_go_with_their_container_when_asked",
    // A bind mount ties a container to the client's host.
    "volumes::binds_and_mounts",
    "volumes::containers_are_found_by_what_they_have_and_lost_volumes_can_be_removed",
    "volumes::mounts_travel_only_as_asked",
    // The container's host has other namespaces and routes than the test.
    "modes::the_hosts_namespaces_can_be_had",
    "networks::what_cannot_be_is_refused_by_name",
    // The status names the host.
    "transcript::the_daily_commands_work",
    // It looks into the engine's process.
    "logs::a_reader_that_pauses_gets_every_line",
];

#[test]
fn the_cluster_socket_behaves_like_the_socket_of_a_host() {
    if skipped("it chooses its own reference") {
        return;
    }
    need_root();
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.env("REFERENCE", "cluster").args(["--test-threads", "2"]);
    tests.args(SAMPLE.split_whitespace());
    if full() {
        tests.args(SUITES.split_whitespace());
    }
    tests.args(EXCEPTIONS.iter().flat_map(|name| ["--skip", name]));
    let finished = run(&mut tests, Duration::from_secs(1_800));
    assert!(finished.code == 0, "{}", finished.stdout);
    assert!(!finished.stdout.contains(" 0 passed"), "{}", finished.stdout);
}
