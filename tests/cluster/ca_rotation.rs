//! Tests of cluster CA rotation with `berth cluster rotate-ca`.

use berth_harness::{Hosts, request, until};
use serde_json::Value;

use crate::access::{host_cert_flag, probe_peer_endpoints};
use crate::{
    TIMEOUT, cluster_docker_cli, expect_key, put_key, run_shell_on_host, run_sleep_container, start_cluster,
    wait_until_host_is_lost,
};

fn read_cluster_access_key(hosts: &Hosts, index: u8) -> String {
    let host_config: Value =
        serde_json::from_slice(&std::fs::read(hosts.path(index, "data/cluster/host.json")).unwrap()).unwrap();
    host_config["key"].as_str().unwrap().to_owned()
}

fn can_read_cluster_records(hosts: &Hosts, key: &str) -> bool {
    let get = || {
        request(
            "127.0.0.1:2379".parse().unwrap(),
            "GET",
            "/v2/keys/_berth/cluster",
            &[("Berth-Hosts-Key", key)],
            b"",
        )
    };
    hosts.lan.on_host(0, get).unwrap().status == 200
}

#[test]
fn ca_rotation_revokes_old_credentials_and_offline_host_gets_advice() {
    let mut hosts = start_cluster(4);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "box", "-e constraint:node==host3").ok();
    let pid = hosts.docker(3)[0].inspect("box", "/State/Pid");
    let path = |hosts: &Hosts, index, name| hosts.path(index, name).display().to_string();
    let [before, after] = ["before", "after"].map(|name| path(&hosts, 0, name));
    hosts.run_berth(0, &["backup", &before]).ok();
    let (old_token, old_key) = (hosts.join_command(0), read_cluster_access_key(&hosts, 2));
    hosts.process(2).kill();
    wait_until_host_is_lost(&hosts, 3, 2);

    let replaced = hosts.run_berth(3, &["cluster", "rotate-ca"]);
    assert!(replaced.stderr.contains("host2 did not respond"), "{replaced:?}");
    put_key(&hosts, 3, "key", "after");
    assert_eq!(cluster_docker_cli(&hosts, 1).inspect("box", "/State/Pid"), pid);
    assert_eq!(
        [2, 3].map(|index| probe_peer_endpoints(&hosts, 0, &host_cert_flag(&hosts, index))),
        [[false; 3], [true; 3]]
    );
    assert!(
        !can_read_cluster_records(&hosts, &old_key)
            && can_read_cluster_records(&hosts, &read_cluster_access_key(&hosts, 3))
    );
    assert!(!hosts.path(3, "data/cluster/ca-key.pem").exists());

    hosts.run_berth(0, &["backup", &after]).ok();
    let restore = |file: &str, index| {
        hosts.run_berth(
            0,
            &[
                "restore",
                file,
                "--data-dir",
                &format!("{file}.{index}"),
                "--cluster-dir",
                &path(&hosts, index, "data/cluster"),
            ],
        )
    };
    restore(&before, 1).ok();
    restore(&after, 1).ok();
    restore(&after, 2).assert_fails("has no key");

    hosts.start_host(2, "host2");
    let advice = "berth -H ssh://HOST hosts rm --force host2";
    assert!(hosts.run_berth(2, &["hosts"]).stderr.contains(advice));
    until("the advice in its log", TIMEOUT, || {
        hosts.log(2).contains(advice).then_some(())
    });
    assert!(
        hosts
            .run_berth(0, &["hosts", "rm", "--force", "host2"])
            .stderr
            .contains("cluster rotate-ca")
    );
    hosts.run_berth(2, &["leave", "--force"]).ok();
    hosts
        .run_berth(2, &["join", old_token.ok()])
        .assert_fails("the token is outdated");
    hosts.run_berth(2, &["join", replaced.ok()]).ok();
    expect_key(&hosts, 2, "key", "after");
}

#[test]
fn interrupted_ca_rotation_is_harmless_and_can_be_retried() {
    let mut hosts = start_cluster(2);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "box", "-e constraint:node==host1").ok();
    // Make the second host fail to write its new certificate after it has started to trust the new CA.
    let obstacle = hosts.path(1, "data/cluster/host.new");
    std::fs::create_dir(&obstacle).unwrap();
    hosts
        .run_berth(0, &["cluster", "rotate-ca"])
        .assert_fails("may still be valid");
    let expect_working = |hosts: &mut Hosts| {
        for index in 0..2 {
            hosts.process(index).kill();
            hosts.start_host(index, &format!("host{index}"));
        }
        put_key(hosts, 1, "key", "value");
        until("exec", TIMEOUT, || {
            (cluster_docker_cli(hosts, 0).run(&["exec", "box", "true"]).code == 0).then_some(())
        });
    };
    expect_working(&mut hosts);
    std::fs::remove_dir(obstacle).unwrap();
    hosts.run_berth(1, &["cluster", "rotate-ca"]).ok();
    expect_working(&mut hosts);
    run_shell_on_host(
        &hosts,
        0,
        &format!(
            "[ $(grep -c BEGIN {}) = 1 ]",
            hosts.path(0, "data/cluster/ca.pem").display()
        ),
    );
}
