//! Hosts that join, and those that are turned away with the next step.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use berth_harness::{Hosts, Response, need_root, request, run, until};

use crate::{PATIENCE, berth, door, expect_key, listed, put, sleeper};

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
    // The right secret with another authority's fingerprint: the handshake fails, so the secret is not sent.
    let mut foreign = BASE64_URL_SAFE_NO_PAD
        .decode(new.strip_prefix("berth-").unwrap())
        .unwrap();
    foreign[1] ^= 1;
    let foreign = format!("berth-{}", BASE64_URL_SAFE_NO_PAD.encode(foreign));
    refused(&["join", &foreign], "is outdated or of another cluster");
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

/// A request for one of the cluster's own keys, as the first host makes it.
fn record(hosts: &Hosts, method: &str, key: &str, body: &str) -> Response {
    let own = std::fs::read(hosts.path(0, "data/cluster/host.json")).unwrap();
    let own: serde_json::Value = serde_json::from_slice(&own).unwrap();
    let headers = [
        ("Berth-Hosts-Key", own["key"].as_str().unwrap()),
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
    let response = hosts.lan.on(0, send).unwrap();
    assert!(response.status < 300, "{}", response.text());
    response
}

#[test]
fn a_token_holds_for_a_day_after_it_was_printed_last() {
    let hosts = crate::cluster(1);
    let first = token(&hosts, 0, &[]);
    let node = || record(&hosts, "GET", "tokens/join?quorum=true", "").json()["node"].clone();
    let aged = format!("value={}&ttl=600", node()["value"].as_str().unwrap());
    record(&hosts, "PUT", "tokens/join", &aged);
    assert_eq!(token(&hosts, 0, &[]), first);
    let left = node()["ttl"].as_u64().unwrap();
    assert!(left.abs_diff(86_400) < 100, "{left} s");
}

#[test]
fn secrets_are_for_root_alone_until_an_outdated_host_joins() {
    let hosts = crate::cluster(1);
    let started = sleeper(&door(&hosts, 0), "db", "-e PASSWORD=sesame4711");
    let container = format!("containers/{}.json", started.ok());
    for (name, secret) in [("ca-key.pem", "PRIVATE KEY"), (container.as_str(), "sesame4711")] {
        let path = hosts.path(0, "data/cluster").join(name);
        assert!(std::fs::read_to_string(&path).unwrap().contains(secret), "{name}");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600, "{name}");
    }
    let backup = || {
        request(
            "127.0.0.1:2379".parse().unwrap(),
            "GET",
            "/berth/backup",
            &[],
            b"",
        )
    };
    let is_plain = || hosts.lan.on(0, backup).unwrap().text().contains("sesame4711");
    assert!(!is_plain());
    let outdated = r#"value={"format":1,"id":"01d","name":"old","address":"127.0.0.1","port":1}"#;
    record(&hosts, "PUT", "hosts/01d", outdated);
    until("a plain backup, and a warning", PATIENCE, || {
        (is_plain() && hosts.log(0).contains("backups are not encrypted")).then_some(())
    });
}
