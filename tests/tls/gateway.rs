//! Tests of `berth proxy` with TLS towards both its clients and the store members, and of cluster bootstrap
//! through an HTTPS discovery service.

use std::net::SocketAddr;
use std::process::Command;

use berth_harness::{Process, Scratch, until};

use crate::berth;
use crate::member::{Member, TIMEOUT, curl, curl_http_status, file_flags, free_address};
use crate::test_ca::{CertPair, TestCa};

/// A `berth proxy` process, killed on drop.
pub(crate) struct Gateway {
    pub(crate) address: SocketAddr,
    process: Process,
}

impl Gateway {
    pub(crate) fn spawn(scratch: &Scratch, args: &[String]) -> Gateway {
        let address = free_address();
        let mut command = berth().command(&["proxy", "--listen-client", &address.to_string()]);
        command
            .args(["--refresh-interval", "300", "--failure-wait", "500"])
            .args(args);
        Gateway::run(address, &mut command, scratch)
    }

    fn run(address: SocketAddr, command: &mut Command, scratch: &Scratch) -> Gateway {
        let log = scratch.join(&format!("gateway-{}.log", address.port()));
        let process = Process::start(command, &log);
        Gateway { address, process }
    }

    fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.address)
    }

    pub(crate) fn wait_ready(&mut self) {
        until("the gateway's ready line", TIMEOUT, || {
            let log = self.process.output();
            assert!(self.process.exit_status().is_none(), "{log}");
            log.contains("gateway ready").then_some(())
        });
    }
}

/// A store member, plus the CAs and certificates for the client-to-proxy and proxy-to-member connections.
struct Fixture {
    scratch: Scratch,
    client_ca: TestCa,
    member_ca: TestCa,
    alice: CertPair,
    gateway_cert: CertPair,
    member: Member,
}

/// Starts a member that requires client certificates from one CA; the gateway's own clients use another CA.
fn start_fixture() -> Fixture {
    let scratch = Scratch::new();
    let client_ca = TestCa::new(scratch.path(), "clients");
    let member_ca = TestCa::new(scratch.path(), "members");
    let server_cert = member_ca.issue_valid("member", "member");
    let mut args = file_flags(&[
        ("cert-file", &server_cert.cert),
        ("key-file", &server_cert.key),
        ("trusted-ca-file", &member_ca.pem),
    ]);
    args.push("--client-cert-auth".to_owned());
    Fixture {
        alice: client_ca.issue_valid("alice", "alice"),
        gateway_cert: member_ca.issue_valid("gate", "gate"),
        member: Member::start(&scratch, "m", &args),
        scratch,
        client_ca,
        member_ca,
    }
}

#[test]
fn gateway_uses_separate_mutual_tls_on_each_side() {
    let fixture = start_fixture();
    let server_cert = fixture.client_ca.issue_valid("own", "own");
    let mut args = file_flags(&[
        ("cert-file", &server_cert.cert),
        ("key-file", &server_cert.key),
        ("trusted-ca-file", &fixture.client_ca.pem),
        ("store-ca-file", &fixture.member_ca.pem),
        ("store-cert-file", &fixture.gateway_cert.cert),
        ("store-key-file", &fixture.gateway_cert.key),
    ]);
    args.push("--client-cert-auth".to_owned());
    args.push(format!("--endpoints={}", fixture.member.url("")));
    let mut gateway = Gateway::spawn(&fixture.scratch, &args);
    gateway.wait_ready();
    let key = gateway.url("/v2/keys/k");
    let put = curl(
        &fixture.client_ca.pem,
        Some(&fixture.alice),
        &["-XPUT", "-d", "value=1", &key],
    );
    assert_eq!(curl_http_status(&put), "201", "{}{}", put.stdout, put.stderr);
    let read = curl(
        &fixture.member_ca.pem,
        Some(&fixture.gateway_cert),
        &[&fixture.member.url("/v2/keys/k")],
    );
    assert!(read.stdout.contains("\"value\":\"1\""), "{}", read.stdout);
    // The gateway rejects clients with no certificate or with one from the members' CA.
    for client_cert in [None, Some(&fixture.gateway_cert)] {
        let refused = curl(&fixture.client_ca.pem, client_cert, &[&key]);
        assert_eq!(curl_http_status(&refused), "000", "{}", refused.stdout);
    }
    let plain = format!("http://{}/v2/keys/k", gateway.address);
    assert_eq!(curl_http_status(&curl(&fixture.client_ca.pem, None, &[&plain])), "400");
    // A watch works through the proxy, with TLS from client to proxy and from proxy to member.
    let watch = gateway.url("/v2/keys/k?wait=true&waitIndex=1");
    let event = curl(&fixture.client_ca.pem, Some(&fixture.alice), &[&watch]);
    assert!(event.stdout.contains("\"value\":\"1\""), "{}", event.stdout);
}

#[test]
fn gateway_returns_502_when_tls_to_the_member_fails() {
    let fixture = start_fixture();
    let request_via_gateway = |args: &[String]| {
        let mut args = args.to_vec();
        args.push(format!("--endpoints={}", fixture.member.url("")));
        let mut gateway = Gateway::spawn(&fixture.scratch, &args);
        gateway.wait_ready();
        let response = curl(
            &fixture.client_ca.pem,
            None,
            &[&format!("http://{}/v2/keys/", gateway.address)],
        );
        (curl_http_status(&response).to_owned(), gateway.process.output())
    };
    // The proxy (gateway) does not trust the CA that signed the member's certificate.
    let (code, log) = request_via_gateway(&file_flags(&[("store-ca-file", &fixture.client_ca.pem)]));
    assert_eq!(code, "502", "{log}");
    assert!(log.contains("UnknownIssuer"), "{log}");
    // The member requires a client certificate, and the gateway has none.
    let (code, _) = request_via_gateway(&file_flags(&[("store-ca-file", &fixture.member_ca.pem)]));
    assert_eq!(code, "502");
    // With a client certificate, the request succeeds.
    let (code, _) = request_via_gateway(&file_flags(&[
        ("store-ca-file", &fixture.member_ca.pem),
        ("store-cert-file", &fixture.gateway_cert.cert),
        ("store-key-file", &fixture.gateway_cert.key),
    ]));
    assert_eq!(code, "200");
}

#[test]
fn gateway_reloads_its_client_certificate_without_a_restart() {
    let fixture = start_fixture();
    let client_cert = fixture.client_ca.issue_valid("shown", "stranger");
    let mut args = file_flags(&[
        ("store-ca-file", &fixture.member_ca.pem),
        ("store-cert-file", &client_cert.cert),
        ("store-key-file", &client_cert.key),
    ]);
    args.push(format!("--endpoints={}", fixture.member.url("")));
    let mut gateway = Gateway::spawn(&fixture.scratch, &args);
    gateway.wait_ready();
    let target = format!("http://{}/v2/keys/", gateway.address);
    let get_status = || curl_http_status(&curl(&fixture.client_ca.pem, None, &[&target])).to_owned();
    assert_eq!(get_status(), "502");
    fixture.gateway_cert.overwrite_files_of(&client_cert);
    until("a response with the new certificate", TIMEOUT, || {
        (get_status() == "200").then_some(())
    });
}

#[test]
fn etcd_proxy_mode_uses_one_certificate_for_both_sides_and_peer_tls() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "all");
    let pair = test_ca.issue_valid("pair", "pair");
    let tls_flags = file_flags(&[
        ("cert-file", &pair.cert),
        ("key-file", &pair.key),
        ("trusted-ca-file", &test_ca.pem),
        ("peer-cert-file", &pair.cert),
        ("peer-key-file", &pair.key),
        ("peer-trusted-ca-file", &test_ca.pem),
    ]);
    let mut args = tls_flags.clone();
    let auth_flags = ["--client-cert-auth".to_owned(), "--peer-client-cert-auth".to_owned()];
    args.extend(auth_flags.clone());
    let member = Member::start(&scratch, "m", &args);
    let etcd = scratch.join("etcd");
    std::os::unix::fs::symlink(berth().program(), &etcd).unwrap();
    let address = free_address();
    let mut command = Command::new(&etcd);
    command
        .args(["--proxy", "on", "--data-dir"])
        .arg(scratch.join("gateway"))
        .args(["--listen-client-urls", &format!("https://{address}")])
        .args(["--initial-cluster", &format!("m={}", member.peer_url())])
        .args(&tls_flags)
        .args(auth_flags);
    let mut gateway = Gateway::run(address, &mut command, &scratch);
    gateway.wait_ready();
    let key = gateway.url("/v2/keys/k");
    until("a write through the gateway", TIMEOUT, || {
        let put = curl(&test_ca.pem, Some(&pair), &["-XPUT", "-d", "value=1", &key]);
        ["200", "201"].contains(&curl_http_status(&put)).then_some(())
    });
    assert_eq!(curl_http_status(&curl(&test_ca.pem, None, &[&key])), "000");
}

#[test]
fn conflicting_gateway_flags_are_rejected_at_startup() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "all");
    let pair = test_ca.issue_valid("pair", "pair");
    let refused = |args: &[String], expected: &str| {
        let address = free_address().to_string();
        let mut all = vec!["proxy", "--listen-client", &address];
        all.extend(args.iter().map(String::as_str));
        let finished = berth().run(&all);
        assert_ne!(finished.code, 0);
        assert!(finished.stderr.contains(expected), "{}", finished.stderr);
    };
    let endpoint = "--endpoints=https://127.0.0.1:1".to_owned();
    refused(
        &[file_flags(&[("cert-file", &pair.cert)]), vec![endpoint.clone()]].concat(),
        "--cert-file: --key-file is needed with it",
    );
    refused(
        &[file_flags(&[("store-cert-file", &pair.cert)]), vec![endpoint.clone()]].concat(),
        "--store-cert-file: a certificate and its key are needed together",
    );
    refused(
        &[file_flags(&[("store-ca-file", &scratch.join("none"))]), vec![endpoint]].concat(),
        "--store-ca-file: cannot read",
    );
    refused(
        &["--initial-cluster=m=https://127.0.0.1:1".to_owned()],
        "needs --peer-cert-file",
    );
}

#[test]
fn a_cluster_forms_by_a_discovery_service_over_https() {
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "service");
    let pair = test_ca.issue_valid("pair", "keys");
    let args = file_flags(&[("cert-file", &pair.cert), ("key-file", &pair.key)]);
    let service = Member::start(&scratch, "service", &args);
    let directory = service.url("/v2/keys/token");
    let size = format!("{directory}/_config/size");
    let put = curl(&test_ca.pem, None, &["-XPUT", "-d", "value=2", &size]);
    assert_eq!(curl_http_status(&put), "201", "{}{}", put.stdout, put.stderr);
    let started: Vec<(SocketAddr, Process)> = ["a", "b"]
        .into_iter()
        .map(|name| {
            let (client, peer) = (free_address(), free_address());
            let mut command = berth().command(&["store", "--name", name, "--discovery", &directory]);
            command
                .arg("--data-dir")
                .arg(scratch.join(name))
                .args(["--listen-client", &client.to_string()])
                .args(["--listen-peer", &peer.to_string()])
                .env("SSL_CERT_FILE", &test_ca.pem);
            (
                client,
                Process::start(&mut command, &scratch.join(&format!("{name}.log"))),
            )
        })
        .collect();
    until("two members", TIMEOUT, || {
        let response = curl(&test_ca.pem, None, &[&format!("http://{}/v2/members", started[0].0)]);
        (response.stdout.matches("peerURLs").count() == 2 && curl_http_status(&response) == "200").then_some(())
    });
    // A discovery service with an untrusted certificate is rejected.
    let other = TestCa::new(scratch.path(), "other");
    let mut command = berth().command(&["store", "--name", "c", "--discovery", &directory]);
    command
        .arg("--data-dir")
        .arg(scratch.join("c"))
        .args(["--listen-client", "127.0.0.1:0"])
        .args(["--listen-peer", &free_address().to_string()])
        .env("SSL_CERT_FILE", &other.pem);
    let stranger = Process::start(&mut command, &scratch.join("c.log"));
    until("a log line about the service's certificate", TIMEOUT, || {
        stranger.output().contains("UnknownIssuer").then_some(())
    });
}
