//! `berth up --new-authority`.

use berth_harness::{Hosts, request, until};
use serde_json::Value;

use crate::access::{admits, as_host};
use crate::{PATIENCE, cluster, door, expect_key, expect_lost, put, shell, sleeper};

fn hosts_key(hosts: &Hosts, at: u8) -> String {
    let own: Value =
        serde_json::from_slice(&std::fs::read(hosts.path(at, "data/cluster/host.json")).unwrap()).unwrap();
    own["key"].as_str().unwrap().to_owned()
}

fn opens_records(hosts: &Hosts, key: &str) -> bool {
    let get = || {
        request(
            "127.0.0.1:2379".parse().unwrap(),
            "GET",
            "/v2/keys/_berth/cluster",
            &[("Berth-Hosts-Key", key)],
            b"",
        )
    };
    hosts.lan.on(0, get).unwrap().status == 200
}

#[test]
fn a_new_authority_voids_all_old_credentials_and_a_host_that_was_off_learns_what_to_do() {
    let mut hosts = cluster(4);
    sleeper(&door(&hosts, 0), "box", "-e constraint:node==host3").ok();
    let pid = hosts.docker(3)[0].inspect("box", "/State/Pid");
    let path = |hosts: &Hosts, at, name| hosts.path(at, name).display().to_string();
    let [before, after] = ["before", "after"].map(|name| path(&hosts, 0, name));
    hosts.berth(0, &["backup", &before]).ok();
    let (old_token, old_key) = (hosts.berth(0, &["up"]), hosts_key(&hosts, 2));
    hosts.process(2).kill();
    expect_lost(&hosts, 3, 2);

    let replaced = hosts.berth(3, &["up", "--new-authority"]);
    assert!(replaced.stderr.contains("host2 did not respond"), "{replaced:?}");
    put(&hosts, 3, "key", "after");
    assert_eq!(door(&hosts, 1).inspect("box", "/State/Pid"), pid);
    assert_eq!(
        [2, 3].map(|at| admits(&hosts, 0, &as_host(&hosts, at))),
        [[false; 3], [true; 3]]
    );
    assert!(!opens_records(&hosts, &old_key) && opens_records(&hosts, &hosts_key(&hosts, 3)));
    assert!(!hosts.path(3, "data/cluster/ca-key.pem").exists());

    hosts.berth(0, &["backup", &after]).ok();
    let restore = |file: &str, at| {
        hosts.berth(
            0,
            &[
                "restore",
                file,
                "--data-dir",
                &format!("{file}.{at}"),
                "--cluster-dir",
                &path(&hosts, at, "data/cluster"),
            ],
        )
    };
    restore(&before, 1).ok();
    restore(&after, 1).ok();
    restore(&after, 2).refused("has no key");

    hosts.begin(2, "host2");
    let advice = "berth hosts rm host2 on another host";
    assert!(hosts.berth(2, &["hosts"]).stderr.contains(advice));
    until("the advice in its log", PATIENCE, || {
        hosts.log(2).contains(advice).then_some(())
    });
    assert!(
        hosts
            .berth(0, &["hosts", "rm", "host2"])
            .stderr
            .contains("--new-authority")
    );
    hosts.berth(2, &["leave", "--force"]).ok();
    hosts
        .berth(2, &["join", old_token.ok()])
        .refused("the token is outdated");
    hosts.berth(2, &["join", replaced.ok()]).ok();
    expect_key(&hosts, 2, "key", "after");
}

#[test]
fn a_replacement_that_fails_halfway_harms_nothing_and_can_be_repeated() {
    let mut hosts = cluster(2);
    sleeper(&door(&hosts, 0), "box", "-e constraint:node==host1").ok();
    // The second host trusts the new authority, and cannot write its own certificate.
    let obstacle = hosts.path(1, "data/cluster/host.new");
    std::fs::create_dir(&obstacle).unwrap();
    hosts
        .berth(0, &["up", "--new-authority"])
        .refused("may still be valid");
    let expect_working = |hosts: &mut Hosts| {
        for at in 0..2 {
            hosts.process(at).kill();
            hosts.begin(at, &format!("host{at}"));
        }
        put(hosts, 1, "key", "value");
        until("exec", PATIENCE, || {
            (door(hosts, 0).run(&["exec", "box", "true"]).code == 0).then_some(())
        });
    };
    expect_working(&mut hosts);
    std::fs::remove_dir(obstacle).unwrap();
    hosts.berth(1, &["up", "--new-authority"]).ok();
    expect_working(&mut hosts);
    shell(
        &hosts,
        0,
        &format!(
            "[ $(grep -c BEGIN {}) = 1 ]",
            hosts.path(0, "data/cluster/ca.pem").display()
        ),
    );
}
