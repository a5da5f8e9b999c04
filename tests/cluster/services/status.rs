//! Status is true, no option is dropped in silence, and a command names what it skipped.

use berth_harness::{Hosts, Process, need_root};

use super::fixture::run_line;
use super::*;
use crate::{berth, cluster_docker_cli, store_request};

#[test]
fn swarm_options_take_effect_or_are_named() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    let docker = |line: &str| run_line(&hosts.docker(0)[0], line);
    let assert_refused = |command: &str, options: &[&str]| {
        for option in options {
            let name = option.split([' ', '=']).next().unwrap();
            assert_prints(&docker(&format!("{command} {option}")), 1, &[name, "not supported"]);
        }
    };
    let of_spec = [
        "--autolock",
        "--cert-expiry 24h",
        "--external-ca protocol=cfssl,url=https://127.0.0.1:1",
    ];
    assert_refused("swarm init", &of_spec);
    let of_network = [
        "--data-path-port 7789",
        "--data-path-addr 127.0.0.1",
        "--default-addr-pool 172.20.0.0/20",
        "--default-addr-pool 172.20.0.0/16 --default-addr-pool 172.21.0.0/16",
        "--default-addr-pool-mask-length 26",
    ];
    assert_refused("swarm init", &of_network);
    assert_refused("swarm join --token x 127.0.0.1:1", &["--data-path-addr 127.0.0.1"]);

    docker("swarm init --default-addr-pool 172.20.0.0/16 --data-path-port 2377 --max-snapshots 3").ok();
    docker("network create -d overlay -o com.docker.network.driver.overlay.vxlanid_list=7 shop").ok();
    assert_prints(&docker("network inspect shop"), 0, &["\"172.20."]);
    assert!(
        hosts
            .log(0)
            .contains("no effect: com.docker.network.driver.overlay.vxlanid_list")
    );
    assert_refused(
        "network create -d overlay other -o",
        &["com.docker.network.host_ipv4=127.0.0.1"],
    );
    assert_refused("swarm update", &of_spec);
    assert_refused("swarm init", &["--force-new-cluster --advertise-addr 127.0.0.9"]);
    docker("swarm init --force-new-cluster").assert_fails("nothing was changed");
    assert_refused("swarm ca -d", &["--rotate"]);
    assert_prints(&docker("swarm ca"), 0, &["BEGIN CERTIFICATE"]);
    let created =
        docker("service create -d --no-resolve-image --replicas 0 --log-driver local --log-opt compress=true app");
    assert_prints(&created, 0, &["compress has no effect"]);
    docker("swarm unlock-key").assert_fails("no unlock key");
    docker("swarm update --task-history-limit 0 --autolock=false").ok();
    docker("swarm join-token --rotate worker").ok();
    assert_prints(
        &docker("info"),
        0,
        &["--max-snapshots has no effect", "--task-history-limit has no effect"],
    );
    assert_eq!(hosts.log(0).matches("the swarm option").count(), 2);
}

#[test]
fn full_disk_is_named_and_hides_no_exit() {
    need_root();
    let hosts = Hosts::start_with_disks(&berth(), 1);
    hosts.join_all();
    let docker = |line: &str| run_line(&hosts.docker(0)[0], line);
    let replicas = || docker("service ls --format {{.Replicas}}").stdout.trim().to_owned();
    docker(&format!(
        "service create -d --no-resolve-image --name web --restart-condition none {IDLE}"
    ))
    .ok();
    expect_eq(replicas, "1/1");
    hosts.set_free_space(0, 0);
    let form = format!("value={}", "x".repeat(200_000));
    until("a refused write", TIMEOUT, || {
        let response = store_request(&hosts, 0, "PUT", "/v2/keys/large", &form);
        response.is_none_or(|response| response["node"].is_null()).then_some(())
    });
    docker(&format!("kill {}", docker("ps -q").ok())).ok();
    expect_eq(replicas, "0/1");
    for command in ["service rm web", "node update --label-add a=b host0"] {
        docker(command).assert_fails("the disk is full");
    }
    crate::expect_berth_why_contains(&hosts, 0, "web", r#"refused writes of host "host0": the disk is full"#);
    assert!(hosts.log(0).contains("the cluster's store refuses a write"));
}

#[test]
fn logs_lists_and_restores_name_what_they_skip_or_start() {
    let mut cluster = Fixture::start_berth();
    for index in [0, 2] {
        cluster.docker_on(index, "tag app spare").ok();
    }
    cluster.run_service(
        "web",
        1,
        &format!("--constraint node.hostname==host2 --log-driver local --log-opt max-size=1.5MiB {IDLE}"),
    );
    cluster
        .create(
            "odd",
            "--restart-condition none --constraint node.hostname==host0 -u 'x\nFORGED\x1b' app true",
        )
        .ok();
    let log = expect_that(|| cluster.hosts().log(0), |log| log.contains("FORGED"));
    assert!(!log.contains("\nFORGED") && !log.contains('\x1b'), "{log}");
    cluster.docker("service scale -d odd=0").ok();

    let path = |name: &str| cluster.hosts().path(0, name).display().to_string();
    let (file, target, keys) = (path("backup"), path("restored"), path("data/cluster"));
    cluster.hosts().run_berth(0, &["backup", &file]).ok();
    let members = format!("host0=https://{}:2380", cluster.swarm.address(0));
    let restore =
        format!("restore {file} --data-dir {target} --cluster-dir {keys} --name host0 --initial-cluster {members}");
    let restored = cluster.hosts().run_berth(0, &restore.split(' ').collect::<Vec<_>>());
    assert_prints(&restored, 0, &["scaled to 0 since the backup: web\n"]);

    crate::expect_reported_running(cluster.hosts(), 0, 2, 1);
    cluster.swarm.hosts().power_off(2);
    let (docker, output) = (
        cluster_docker_cli(cluster.hosts(), 0),
        cluster.hosts().path(0, "logs.out"),
    );
    let _follower = Process::start(&mut docker.command(&["service", "logs", "-f", "web"]), &output);
    expect_that(
        || std::fs::read_to_string(&output).unwrap(),
        |text| text.contains("cannot read this task's log: host host2"),
    );
    assert_prints(&docker.run(&["info"]), 0, &["incomplete: host2"]);
    let listed = cluster
        .hosts()
        .command(0, "cluster.sock", &["volume", "ls"])
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&listed.stderr).contains("incomplete: host2"),
        "{listed:?}"
    );
    docker.run(&["rmi", "spare"]).assert_fails("do not respond (host2)");
    assert_prints(&docker.run(&["rmi", "--force", "spare"]), 0, &["Untagged: spare"]);
}

#[test]
fn slow_stop_during_a_drain_does_not_blame_the_store() {
    let hosts = crate::start_cluster(2);
    let docker = cluster_docker_cli(&hosts, 0);
    // The process ignores its stop signal for longer than a command waits for the store.
    let run = "run -d --name web --restart unless-stopped --stop-timeout 9 app sleep 10000";
    crate::schedule_only_on(&hosts, 1, || run_line(&docker, run)).ok();
    docker.ok(&["node", "update", "--availability", "drain", "host1"]);
    crate::expect_berth_why_contains(&hosts, 0, "web", "which was drained");
    let stopped = docker.run(&["stop", "web"]);
    assert!(stopped.code == 0 || stopped.stderr.contains("is moving"), "{stopped:?}");
}
