//! Joining a cluster, and rejected joins, whose errors must say what to do next.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use berth_harness::{Hosts, Response, need_root, request, run, until};

use crate::{TIMEOUT, berth, cluster_docker_cli, expect_key, host_list, put_key, run_sleep_container};

fn join_token(hosts: &Hosts, host_index: u8) -> String {
    token_in(hosts.join_command(host_index).ok())
}

fn token_in(line: &str) -> String {
    line.split_whitespace().last().unwrap().to_owned()
}

#[test]
fn docker_swarm_init_join_and_leave_work() {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    let init_output = hosts.docker(0)[0].ok(&["swarm", "init"]);
    assert!(
        init_output.contains("docker swarm join --token berth-"),
        "{init_output}"
    );
    for (host_index, docker) in hosts.docker(0).iter().enumerate() {
        let line = docker.ok(&["swarm", "join-token", "worker"]);
        let line = line.lines().find(|line| line.contains("swarm join")).unwrap();
        let args: Vec<&str> = line.split_whitespace().skip(1).collect();
        let host_index = u8::try_from(host_index).unwrap() + 1;
        if host_index < 3 {
            hosts.docker(host_index)[0].ok(&args);
        }
    }
    until("all hosts", TIMEOUT, || {
        let rows = hosts.docker(0)[0].ok(&["node", "ls"]);
        (rows.matches("Ready").count() == hosts.docker(0).len() + 1).then_some(())
    });
    let leave_output = hosts.docker(1)[0].ok(&["swarm", "leave"]);
    assert!(leave_output.contains("left the swarm"), "{leave_output}");
    let after_leave = hosts.docker(1)[0].run(&["node", "ls"]);
    assert!(after_leave.stderr.contains("not a swarm manager"), "{after_leave:?}");
}

/// Regression test for k3s#532 (two Raspberry Pis with the same default hostname) and moby/moby#34635 (the
/// host address in the join token).
#[test]
fn hosts_with_the_same_hostname_get_unique_names() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    for host_index in 0..3 {
        assert!(hosts.process(host_index).stop().success());
        hosts.start_host(host_index, "raspberrypi");
    }
    let token = join_token(&hosts, 0);
    std::thread::scope(|scope| {
        for host_index in 1..3 {
            let (hosts, token) = (&hosts, &token);
            scope.spawn(move || hosts.run_berth(host_index, &["join", token]).ok().to_owned());
        }
    });
    let names: Vec<String> = host_list(&hosts, 0)
        .iter()
        .map(|row| row["host"]["name"].as_str().unwrap().to_owned())
        .collect();
    assert_eq!(names, ["raspberrypi", "raspberrypi-2", "raspberrypi-3"]);
    put_key(&hosts, 2, "x", "y");
    expect_key(&hosts, 0, "x", "y");
}

#[test]
fn failed_join_explains_the_cause_and_can_be_retried() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    let refused = |args: &[&str], expected: &str| {
        let refused = hosts.run_berth(1, args);
        assert!(
            refused.code == 1 && berth_harness::mentions(&refused.stderr, expected),
            "{args:?}: {refused:?}"
        );
        assert!(host_list(&hosts, 1).is_empty(), "nothing has changed");
    };
    refused(&["join", "nonsense"], "Copy the whole line");
    let old = join_token(&hosts, 0);
    let new = token_in(hosts.run_berth(0, &["cluster", "token", "--rotate"]).ok());
    refused(&["join", &old], "berth cluster token");
    // The right secret with another CA's fingerprint: the TLS handshake fails, so the secret is not sent.
    let mut foreign = BASE64_URL_SAFE_NO_PAD
        .decode(new.strip_prefix("berth-").unwrap())
        .unwrap();
    foreign[1] ^= 1;
    let foreign = format!("berth-{}", BASE64_URL_SAFE_NO_PAD.encode(foreign));
    refused(&["join", &foreign], "is outdated or for another cluster");
    // moby/moby#27647: an advertised address that no local interface has is accepted only if the cluster can
    // connect back to it.
    refused(&["join", "--advertise-addr", "192.0.2.77", &new], "--advertise-addr");
    let namespace = hosts.lan.host_netns(1);
    let reject_rule = |action: &str, port: &str| {
        let args = [
            "netns", "exec", &namespace, "iptables", action, "INPUT", "-p", "tcp", "--dport", port,
        ];
        let reject = ["-j", "REJECT", "--reject-with", "tcp-reset"];
        run(Command::new("ip").args(args).args(reject), TIMEOUT).ok();
    };
    for port in ["2377", "2380"] {
        reject_rule("-A", port);
        refused(&["join", &new], &format!("Open port {port}"));
        reject_rule("-D", port);
    }
    hosts.run_berth(1, &["join", &new]).ok();
    let again = hosts.run_berth(1, &["join", &new]);
    again.assert_fails("leave it first: berth leave");
    crate::cluster_docker_cli(&hosts, 1)
        .run(&["swarm", "join", "--token", &new, "192.0.2.1"])
        .assert_fails("already part of a swarm");
    assert_eq!(
        join_token(&hosts, 1).len(),
        new.len() + 20,
        "the token lists both hosts"
    );
}

/// moby/moby#42660: a host was offline until after its certificate expired.
#[test]
fn host_with_an_expired_certificate_gets_a_new_one() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    until("two members", TIMEOUT, || {
        host_list(&hosts, 0)
            .iter()
            .all(|row| row["host"]["is_member"] == true)
            .then_some(())
    });
    let dir = hosts.path(1, "data/cluster");
    let host: serde_json::Value = serde_json::from_slice(&std::fs::read(dir.join("host.json")).unwrap()).unwrap();
    let id = host["id"].as_str().unwrap().to_owned();
    assert!(hosts.process(1).stop().success());
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let identity = expired_host_cert_and_key(&id, &read("ca.pem"), &read("ca-key.pem"));
    std::fs::write(dir.join("host.pem"), &identity).unwrap();
    hosts.start_host(1, "host1");
    until("a new certificate", TIMEOUT, || {
        (read("host.pem") != identity).then_some(())
    });
    put_key(&hosts, 1, "back", "yes");
    expect_key(&hosts, 0, "back", "yes");
    hosts.docker(1)[0].ok(&["run", "-d", "--name", "web", "app", "sleep", "1000"]);
    until("host1's container to be listed", TIMEOUT, || {
        hosts.cluster_docker_clis(0)[0]
            .ok(&["ps"])
            .contains("web")
            .then_some(())
    });
}

/// Builds a host's key and certificate chain in PEM, with a certificate that expired a minute ago.
fn expired_host_cert_and_key(id: &str, ca_cert: &str, ca_key: &str) -> String {
    use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap();
    let mut params = CertificateParams::new(vec!["host.berth.internal".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, id);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = now - Duration::from_secs(30 * 60);
    params.not_after = now - Duration::from_secs(60);
    let issuer = Issuer::from_ca_cert_pem(ca_cert, KeyPair::from_pem(ca_key).unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let signed = params.signed_by(&key, &issuer).unwrap();
    key.serialize_pem() + &signed.pem() + ca_cert
}

#[test]
fn join_that_fails_after_admission_leaves_no_host_record() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    let created = hosts.run_berth(0, &["cluster", "init", "--advertise-addr", "192.0.2.77"]);
    let token = token_in(created.ok());
    let refused = hosts.run_berth(1, &["join", &token, "--remote-addr", "192.0.2.1"]);
    refused.assert_fails("192.0.2.77:2377");
    until("one host", TIMEOUT, || (host_list(&hosts, 0).len() == 1).then_some(()));
    assert!(host_list(&hosts, 1).is_empty());
    put_key(&hosts, 1, "own", "store");
    hosts
        .run_berth(0, &["cluster", "init", "--advertise-addr", "192.0.2.1"])
        .assert_fails("berth leave");
}

#[test]
fn a_reinstalled_member_joins_once_the_old_one_is_removed() {
    let mut hosts = crate::start_cluster(3);
    let token = join_token(&hosts, 0);
    hosts.process(1).kill();
    for dir in ["data/cluster", "data/store", "data/store.before-join"] {
        std::fs::remove_dir_all(hosts.path(1, dir)).unwrap();
    }
    hosts.start_host(1, "host1");
    hosts
        .run_berth(1, &["join", &token])
        .assert_fails("berth hosts rm --force host1");
    assert_eq!(host_list(&hosts, 0).len(), 3);
    hosts.run_berth(0, &["hosts", "rm", "--force", "host1"]).ok();
    hosts.run_berth(1, &["join", &token]).ok();
    crate::expect_voters(&hosts, 3);
}

/// Sends a request for an internal cluster key, using the first host's credentials.
pub(crate) fn cluster_key_request(hosts: &Hosts, method: &str, key: &str, body: &str) -> Response {
    let host_config = std::fs::read(hosts.path(0, "data/cluster/host.json")).unwrap();
    let host_config: serde_json::Value = serde_json::from_slice(&host_config).unwrap();
    let headers = [
        ("Berth-Hosts-Key", host_config["key"].as_str().unwrap()),
        ("Content-Type", "application/x-www-form-urlencoded"),
    ];
    let target = format!("/v2/keys/_berth/cluster/{key}");
    let send = || {
        request(
            "127.0.0.1:2379".parse().unwrap(),
            method,
            &target,
            &headers,
            body.as_bytes(),
        )
    };
    let response = hosts.lan.on_host(0, send).unwrap();
    assert!(response.status < 300, "{}", response.text());
    response
}

#[test]
fn join_token_is_valid_for_a_day_after_it_was_last_printed() {
    let hosts = crate::start_cluster(1);
    let first = join_token(&hosts, 0);
    let node = || cluster_key_request(&hosts, "GET", "tokens/join?quorum=true", "").json()["node"].clone();
    let aged = format!("value={}&ttl=600", node()["value"].as_str().unwrap());
    cluster_key_request(&hosts, "PUT", "tokens/join", &aged);
    assert_eq!(join_token(&hosts, 0), first);
    let remaining = node()["ttl"].as_u64().unwrap();
    assert!(remaining.abs_diff(86_400) < 100, "{remaining} s");
}

#[test]
fn secret_files_are_root_only_and_backups_are_encrypted() {
    let hosts = crate::start_cluster(1);
    let started = run_sleep_container(&cluster_docker_cli(&hosts, 0), "db", "-e PASSWORD=sesame4711");
    let container = format!("containers/{}.json", started.ok());
    for (name, secret) in [("ca-key.pem", "PRIVATE KEY"), (container.as_str(), "sesame4711")] {
        let path = hosts.path(0, "data/cluster").join(name);
        assert!(std::fs::read_to_string(&path).unwrap().contains(secret), "{name}");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600, "{name}");
    }
    let backup = || request("127.0.0.1:2379".parse().unwrap(), "GET", "/berth/backup", &[], b"");
    assert!(!hosts.lan.on_host(0, backup).unwrap().text().contains("sesame4711"));
}
