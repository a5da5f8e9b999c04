//! Hosts that join, and those that are turned away with the next step.

use std::process::Command;

use berth_harness::{Hosts, need_root, run, until};

use crate::{PATIENCE, berth, expect_key, listed, put};

fn token(hosts: &Hosts, at: u8, words: &[&str]) -> String {
    let line = hosts.berth(at, &[&["up"], words].concat()).ok().to_owned();
    line.split_whitespace().last().unwrap().to_owned()
}

#[test]
fn dockers_words_do_the_same() {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    let begun = hosts.docker(0)[0].ok(&["swarm", "init"]);
    assert!(begun.contains("docker swarm join --token berth-"), "{begun}");
    for (at, docker) in hosts.docker(0).iter().enumerate() {
        let line = docker.ok(&["swarm", "join-token", "worker"]);
        let line = line.lines().find(|line| line.contains("swarm join")).unwrap();
        let words: Vec<&str> = line.split_whitespace().skip(1).collect();
        let at = u8::try_from(at).unwrap() + 1;
        if at < 3 {
            hosts.docker(at)[0].ok(&words);
        }
    }
    until("all hosts", PATIENCE, || {
        let rows = hosts.docker(0)[0].ok(&["node", "ls"]);
        (rows.matches("Ready").count() == hosts.docker(0).len() + 1).then_some(())
    });
    let last = hosts.docker(1)[0].ok(&["swarm", "leave"]);
    assert!(last.contains("left the swarm"), "{last}");
    let none = hosts.docker(1)[0].run(&["node", "ls"]);
    assert!(none.stderr.contains("not a swarm manager"), "{none:?}");
}

/// k3s#532: two Raspberry Pis with the factory name. moby/moby#34635: the address in the token.
#[test]
fn hosts_of_one_name_are_told_apart() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    for at in 0..3 {
        assert!(hosts.process(at).stop().success());
        hosts.begin(at, "raspberrypi");
    }
    let token = token(&hosts, 0, &[]);
    std::thread::scope(|scope| {
        for at in 1..3 {
            let (hosts, token) = (&hosts, &token);
            scope.spawn(move || hosts.berth(at, &["join", token]).ok().to_owned());
        }
    });
    let names: Vec<String> = listed(&hosts, 0)
        .iter()
        .map(|row| row["host"]["name"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(names, ["raspberrypi", "raspberrypi-2", "raspberrypi-3"]);
    put(&hosts, 2, "x", "y");
    expect_key(&hosts, 0, "x", "y");
}

#[test]
fn who_cannot_join_hears_why_and_may_try_again() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    let refused = |words: &[&str], wanted: &str| {
        let refused = hosts.berth(1, words);
        assert!(
            refused.code == 1 && refused.stderr.contains(wanted),
            "{words:?}: {refused:?}"
        );
        assert!(listed(&hosts, 1).is_empty(), "nothing has changed");
    };
    refused(&["join", "nonsense"], "copy the whole line that berth up prints");
    let old = token(&hosts, 0, &[]);
    let new = token(&hosts, 0, &["--new-token"]);
    refused(
        &["join", &old],
        "berth up on a host of the cluster prints a new one",
    );
    // moby/moby#27647: an address that no interface has is as good as the call from the other side says.
    refused(
        &["join", "--advertise-addr", "192.0.2.77", &new],
        "--advertise-addr",
    );
    let namespace = hosts.lan.host(1);
    let close = |action: &str, port: &str| {
        let words = [
            "netns", "exec", &namespace, "iptables", action, "INPUT", "-p", "tcp", "--dport", port,
        ];
        let reject = ["-j", "REJECT", "--reject-with", "tcp-reset"];
        run(Command::new("ip").args(words).args(reject), PATIENCE).ok();
    };
    for port in ["2377", "2380"] {
        close("-A", port);
        refused(&["join", &new], &format!("Open port {port}"));
        close("-D", port);
    }
    hosts.berth(1, &["join", &new]).ok();
    let again = hosts.berth(1, &["join", &new]);
    assert!(again.stderr.contains("already part of a swarm"), "{again:?}");
    assert_eq!(token(&hosts, 1, &[]).len(), new.len() + 20, "both take hosts in");
}

/// moby/moby#42660: off for longer than the certificate holds.
#[test]
fn a_host_with_an_old_certificate_gets_a_new_one() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    until("two members", PATIENCE, || {
        listed(&hosts, 0)
            .iter()
            .all(|row| row["host"]["is_member"] == true)
            .then_some(())
    });
    let folder = hosts.path(1, "data/cluster");
    let host: serde_json::Value =
        serde_json::from_slice(&std::fs::read(folder.join("host.json")).unwrap()).unwrap();
    let id = host["id"].as_str().unwrap().to_owned();
    assert!(hosts.process(1).stop().success());
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).unwrap();
    let identity = expired(&id, &read("ca.pem"), &read("ca-key.pem"));
    std::fs::write(folder.join("host.pem"), &identity).unwrap();
    hosts.begin(1, "host1");
    until("a new certificate", PATIENCE, || {
        (read("host.pem") != identity).then_some(())
    });
    put(&hosts, 1, "back", "yes");
    expect_key(&hosts, 0, "back", "yes");
    hosts.docker(1)[0].ok(&["run", "-d", "--name", "web", "app", "sleep", "1000"]);
    until("its containers", PATIENCE, || {
        hosts.cluster(0)[0].ok(&["ps"]).contains("web").then_some(())
    });
}

/// Key and certificates of a host as they were a month ago.
fn expired(id: &str, authority: &str, authority_key: &str) -> String {
    use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
    let now = time::OffsetDateTime::now_utc();
    let mut params = CertificateParams::new(vec!["host.berth.internal".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, id);
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.not_before = now - time::Duration::minutes(30);
    params.not_after = now - time::Duration::minutes(1);
    let issuer = Issuer::from_ca_cert_pem(authority, KeyPair::from_pem(authority_key).unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let signed = params.signed_by(&key, &issuer).unwrap();
    key.serialize_pem() + &signed.pem() + authority
}

#[test]
fn a_join_that_fails_after_its_admission_leaves_no_host_behind() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    let token = token(&hosts, 0, &["--advertise-addr", "192.0.2.77"]);
    let refused = hosts.berth(1, &["join", &token, "--remote-addr", "192.0.2.1"]);
    refused.refused("192.0.2.77:2377");
    until("one host", PATIENCE, || {
        (listed(&hosts, 0).len() == 1).then_some(())
    });
    assert!(listed(&hosts, 1).is_empty());
    put(&hosts, 1, "own", "store");
    hosts
        .berth(0, &["up", "--advertise-addr", "192.0.2.1"])
        .refused("berth leave");
}

#[test]
fn a_reinstalled_member_joins_once_the_old_one_is_removed() {
    let mut hosts = crate::cluster(3);
    let token = token(&hosts, 0, &[]);
    hosts.process(1).kill();
    for folder in ["data/cluster", "data/store", "data/store.before-join"] {
        std::fs::remove_dir_all(hosts.path(1, folder)).unwrap();
    }
    hosts.begin(1, "host1");
    hosts.berth(1, &["join", &token]).refused("berth hosts rm host1");
    assert_eq!(listed(&hosts, 0).len(), 3);
    hosts.berth(0, &["hosts", "rm", "--force", "host1"]).ok();
    hosts.berth(1, &["join", &token]).ok();
    crate::expect_voters(&hosts, 3);
}
