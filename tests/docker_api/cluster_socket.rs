//! Reruns this directory's test suites through the cluster socket, with containers on another host
//! (`REFERENCE=cluster`).

use std::process::Command;
use std::time::Duration;

use berth_harness::{is_full_run, need_root, run};

use crate::skip_on_reference;

/// Test modules to rerun against the cluster socket: those that need only the Docker API. The other modules
/// access containers, registries or files on the client's host.
const TEST_MODULES_TO_RERUN: &str = "archive:: build_contexts:: commit:: exec:: health:: logs:: namespace_modes:: networks:: old_api:: pause:: restart:: \
    stats:: transcript:: volumes:: websocket::";

/// Tests that run even without `BERTH_TEST_FULL`.
const QUICK_RUN_TESTS: &str =
    "old_api::unescaped_json_in_query_string_is_accepted exec::exit_codes_and_messages_of_exec";

/// Tests that do not apply to the cluster socket; `docs/reference/compatibility.md` explains why.
const EXCLUDED_TESTS: [&str; 10] = [
    // These tests prune, which on the cluster-wide Docker socket requires naming a host.
    "networks::unused_networks_are_pruned",
    "volumes::volumes_are_created_listed_and_removed",
    "volumes::anonymous_volumes_are_removed_with_container_only_on_request",
    // These tests use bind mounts, which force the container to run on the client's host.
    "volumes::bind_volume_and_tmpfs_mount_options_work",
    "volumes::ps_filters_by_volume_and_missing_volumes_can_be_removed",
    "volumes::mount_propagation_follows_the_requested_mode",
    // These tests assume that the container's host has the same namespaces and routes as the test process.
    "namespace_modes::host_namespaces_can_be_shared",
    "networks::invalid_network_operations_fail_with_specific_errors",
    // This test compares a container's status text, to which the cluster-wide Docker socket adds the host name.
    "transcript::basic_docker_commands_work",
    // This test inspects the engine process directly.
    "logs::a_reader_that_pauses_gets_every_line",
];

#[test]
fn cluster_socket_behaves_like_a_host_socket() {
    if skip_on_reference("this test sets REFERENCE itself") {
        return;
    }
    need_root();
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.env("REFERENCE", "cluster").args(["--test-threads", "2"]);
    tests.args(QUICK_RUN_TESTS.split_whitespace());
    if is_full_run() {
        tests.args(TEST_MODULES_TO_RERUN.split_whitespace());
    }
    tests.args(EXCLUDED_TESTS.iter().flat_map(|name| ["--skip", name]));
    let finished = run(&mut tests, Duration::from_secs(7_200));
    assert!(finished.code == 0, "{}", finished.stdout);
    assert!(!finished.stdout.contains(" 0 passed"), "{}", finished.stdout);
}
