//! Tests bootstrap from DNS SRV records, served by an in-process DNS server.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Process, Scratch, TestDnsServer, Zone, free_port, request, srv_zone, until};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);
fn example_srv_zone(service: &str, ports: &[u16]) -> Zone {
    srv_zone(&format!("{service}.example.test"), ports)
}

/// Starts a member that is given only the discovery domain.
fn start_member(scratch: &Scratch, at: usize, client: u16, peer: u16, dns: SocketAddr, more: &[&str]) -> Process {
    let mut command = berth().command(&["store", "--discovery-srv", "example.test"]);
    command
        .args(["--name", &format!("m{at}")])
        .arg("--data-dir")
        .arg(scratch.join(&format!("m{at}")))
        .args(["--listen-client", &format!("127.0.0.1:{client}")])
        .args(["--listen-peer", &format!("127.0.0.1:{peer}")])
        .args(["--dns-server", &dns.to_string()])
        .args(FAST_ELECTION_FLAGS)
        .args(more);
    Process::start(&mut command, &scratch.join(&format!("m{at}.log")))
}

fn wait_healthy(process: &mut Process, client: u16) {
    until("a healthy member", TIMEOUT, || {
        assert_eq!(process.exit_status(), None, "{}", process.output());
        let at = SocketAddr::from(([127, 0, 0, 1], client));
        let response = request(at, "GET", "/health", &[], b"").ok()?;
        (response.status == 200).then_some(())
    });
}

#[test]
fn srv_records_bootstrap_cluster_on_first_start_only() {
    let scratch = Scratch::new();
    let peers = [free_port(), free_port(), free_port()];
    let clients = [free_port(), free_port(), free_port()];
    let mut records = example_srv_zone("_etcd-server._tcp", &peers);
    records.extend(example_srv_zone("_etcd-client._tcp", &clients));
    let dns = TestDnsServer::start(records);
    let mut members: Vec<Process> = (0..3)
        .map(|at| start_member(&scratch, at, clients[at], peers[at], dns.address(), &[]))
        .collect();
    for at in 0..3 {
        wait_healthy(&mut members[at], clients[at]);
    }
    let at = SocketAddr::from(([127, 0, 0, 1], clients[0]));
    until("the members' names", TIMEOUT, || {
        let list = request(at, "GET", "/v2/members", &[], b"").ok()?.json();
        let mut names: Vec<String> = list["members"]
            .as_array()?
            .iter()
            .map(|member| {
                let url = member["peerURLs"][0].as_str().unwrap();
                assert!(url.starts_with("http://localhost:"), "{url}");
                member["name"].as_str().unwrap().to_owned()
            })
            .collect();
        names.sort();
        (names == ["m0", "m1", "m2"]).then_some(())
    });
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let put = request(at, "PUT", "/v2/keys/k", &form, b"value=1").unwrap();
    assert_eq!(put.status, 201, "{}", put.text());
    // Clients discover the members through the same domain.
    let server = dns.address().to_string();
    let args = ["--discovery-srv", "example.test", "--dns-server", &server, "get", "/k"];
    assert_eq!(berth().run(&args).ok(), "1");
    let args = [
        "--discovery-srv",
        "elsewhere.test",
        "--dns-server",
        &server,
        "get",
        "/k",
    ];
    let unknown = berth().run(&args);
    assert_eq!(unknown.code, 2, "{}", unknown.stderr);
    assert!(
        unknown.stderr.contains("no records for _etcd-client._tcp"),
        "{}",
        unknown.stderr
    );
    // A restart sends no DNS queries.
    let queries = dns.query_count();
    assert!(queries > 0);
    assert!(members[2].stop().success());
    members[2] = start_member(&scratch, 2, clients[2], peers[2], dns.address(), &[]);
    wait_healthy(&mut members[2], clients[2]);
    assert_eq!(dns.query_count(), queries);
    for port in clients {
        let at = SocketAddr::from(([127, 0, 0, 1], port));
        let read = until("a read with quorum", TIMEOUT, || {
            let response = request(at, "GET", "/v2/keys/k?quorum=true", &[], b"").ok()?;
            (response.status < 500).then_some(response)
        });
        assert_eq!(read.json()["node"]["value"], "1");
    }
}

#[test]
fn missing_srv_records_fail_startup_and_name_the_flag() {
    let scratch = Scratch::new();
    let (client, peer) = (free_port(), free_port());
    let refused = |dns: &TestDnsServer, more: &[&str]| {
        let mut process = start_member(&scratch, 9, client, peer, dns.address(), more);
        assert!(!process.wait(TIMEOUT).success());
        process.output()
    };
    let nothing = TestDnsServer::start(Zone::new());
    let output = refused(&nothing, &[]);
    assert!(
        output.contains("--discovery-srv example.test: no records for _etcd-server._tcp"),
        "{output}"
    );
    let others = TestDnsServer::start(example_srv_zone("_etcd-server._tcp", &[peer + 1]));
    let output = refused(&others, &[]);
    assert!(output.contains("no record names this member"), "{output}");
    let named = TestDnsServer::start(example_srv_zone("_etcd-server-blue._tcp", &[peer]));
    let output = refused(&named, &[]);
    assert!(output.contains("no records for"), "{output}");
    let output = refused(&named, &["--initial-cluster", "m9=http://127.0.0.1:1"]);
    assert!(
        output.contains("--discovery-srv: cannot be used with --initial-cluster"),
        "{output}"
    );
    let mut blue = start_member(
        &scratch,
        9,
        client,
        peer,
        named.address(),
        &["--discovery-srv-name", "blue"],
    );
    wait_healthy(&mut blue, client);
}

/// Starts `berth proxy` with only the DNS SRV discovery domain, and no member addresses.
fn start_proxy(scratch: &Scratch, dns: SocketAddr, more: &[&str]) -> (Process, SocketAddr) {
    let at = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut command = berth().command(&["proxy", "--discovery-srv", "example.test"]);
    command
        .args(["--listen-client", &at.to_string()])
        .args(["--dns-server", &dns.to_string()])
        .args(more);
    let process = Process::start(&mut command, &scratch.join(&format!("gateway{}.log", at.port())));
    (process, at)
}

#[test]
fn gateways_discover_members_by_client_or_server_srv_records() {
    let scratch = Scratch::new();
    let (client, peer) = (free_port(), free_port());
    let forming = TestDnsServer::start(example_srv_zone("_etcd-server._tcp", &[peer]));
    let mut member = start_member(&scratch, 0, client, peer, forming.address(), &[]);
    wait_healthy(&mut member, client);
    for (service, port, more) in [
        ("_etcd-client._tcp", client, &[][..]),
        ("_etcd-server._tcp", peer, &[]),
        ("_etcd-client-blue._tcp", client, &["--discovery-srv-name", "blue"]),
        ("_etcd-server-blue._tcp", peer, &["--discovery-srv-name", "blue"]),
    ] {
        let dns = TestDnsServer::start(example_srv_zone(service, &[port]));
        let (mut process, at) = start_proxy(&scratch, dns.address(), more);
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        until(service, TIMEOUT, || {
            assert_eq!(process.exit_status(), None, "{}", process.output());
            let response = request(at, "PUT", "/v2/keys/k", &form, b"value=1").ok()?;
            (response.status < 300).then_some(())
        });
        assert!(process.stop().success());
    }
    let nothing = TestDnsServer::start(Zone::new());
    let (mut process, _) = start_proxy(&scratch, nothing.address(), &[]);
    assert_eq!(process.wait(TIMEOUT).code(), Some(1));
    let output = process.output();
    assert!(
        output.contains("--discovery-srv example.test: no records for"),
        "{output}"
    );
}
