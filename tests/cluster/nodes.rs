//! `docker node` and `docker swarm` honour their filters, versions and options.

use berth_harness::{Hosts, need_root, request_unix, until};

use crate::{TIMEOUT, berth, cluster_docker_cli, host_list, start_cluster};

#[test]
fn lists_are_filtered_and_an_outdated_update_is_rejected() {
    let hosts = start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    let inspect = |format: &str| docker.ok(&["node", "inspect", "-f", format, "host1"]);
    let version = inspect("{{.Version.Index}}");
    hosts.run_berth(1, &["hosts", "label", "host1", "zone=eu"]).ok();
    hosts.run_berth(1, &["drain", "host1"]).ok();
    let activate = |version: &str| {
        let (target, body) = (
            format!("/nodes/host1/update?version={version}"),
            br#"{"Availability":"active"}"#,
        );
        request_unix(&hosts.path(0, "berth.sock"), "POST", &target, &[], body)
            .unwrap()
            .status
    };
    assert_eq!(activate(&version), 409);
    assert_eq!(inspect("{{.Spec.Availability}}"), "drain");

    let list = |filter: &str| docker.run(&["node", "ls", "--format", "{{.Hostname}}", "-f", filter]);
    for (filter, names) in [
        ("name=host0", "host0"),
        ("node.label=zone=eu", "host1"),
        ("label=zone", ""),
        ("role=worker", ""),
        ("role=manager", "host0\nhost1"),
    ] {
        assert_eq!(list(filter).ok(), names, "{filter}");
    }
    list("colour=red").assert_fails("invalid filter 'colour'");
    assert_eq!(activate(&inspect("{{.Version.Index}}")), 200);

    let role = "{{.Spec.Role}} {{not .ManagerStatus}}";
    docker.ok(&["node", "demote", "host1"]);
    assert_eq!(inspect(role), "worker true");
    assert_eq!(list("role=worker").ok(), "host1");
    docker.ok(&["node", "promote", "host1"]);
    assert_eq!(inspect(role), "manager false");
}

#[test]
fn host_joins_drained_with_a_unique_name_and_is_down_when_stopped() {
    need_root();
    let (mut hosts, name) = (Hosts::start(&berth(), 2), "n".repeat(59));
    for host_index in 0..2 {
        hosts.process(host_index).kill();
        hosts.start_host(host_index, &name);
    }
    let docker = &hosts.docker(0)[0];
    docker
        .run(&["swarm", "init", "--autolock"])
        .assert_fails("--autolock is not supported");
    docker.ok(&["swarm", "init"]);
    let token = docker.ok(&["swarm", "join-token", "-q", "worker"]);
    hosts.docker(1)[0].ok(&[
        "swarm",
        "join",
        "--availability",
        "drain",
        "--token",
        &token,
        "192.0.2.1:2377",
    ]);
    let expect = |state: &str| {
        until(state, TIMEOUT, || {
            let format = "{{.Spec.Availability}} {{.Status.State}}";
            let node = docker.run(&["node", "inspect", "-f", format, &format!("{name}-2")]);
            (node.stdout.trim() == state).then_some(())
        });
    };
    expect("drain ready");
    assert!(hosts.process(1).stop().success());
    expect("drain down");
    assert!(host_list(&hosts, 0)[1]["silent"].is_u64());
}

#[test]
fn reading_the_token_does_not_restore_a_revoked_one() {
    let hosts = start_cluster(2);
    let request = |host_index: u8, method: &str, target: &str| {
        let response = request_unix(&hosts.path(host_index, "berth.sock"), method, target, &[], b"").unwrap();
        assert_eq!(response.status, 200);
        response
    };
    let token = |host_index: u8| request(host_index, "GET", "/swarm").json()["JoinTokens"]["Worker"].clone();
    for _ in 0..20 {
        let revoked = token(0);
        std::thread::scope(|scope| {
            scope.spawn(|| token(1));
            request(0, "POST", "/swarm/update?rotateWorkerToken=true");
        });
        assert_ne!(token(0), revoked);
    }
}
