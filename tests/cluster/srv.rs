//! Members that find each other by SRV records, of a DNS server that the test is itself.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Dns, Process, Scratch, Zone, free_port, request, srv_zone, until};

use crate::{QUICK, berth};

const LIMIT: Duration = Duration::from_secs(30);
fn zone(service: &str, ports: &[u16]) -> Zone {
    srv_zone(&format!("{service}.example.test"), ports)
}

/// A member that knows the domain only.
fn start(scratch: &Scratch, at: usize, client: u16, peer: u16, dns: SocketAddr, more: &[&str]) -> Process {
    let mut command = berth().command(&["store", "--discovery-srv", "example.test"]);
    command
        .args(["--name", &format!("m{at}")])
        .arg("--data-dir")
        .arg(scratch.join(&format!("m{at}")))
        .args(["--listen-client", &format!("127.0.0.1:{client}")])
        .args(["--listen-peer", &format!("127.0.0.1:{peer}")])
        .args(["--dns-server", &dns.to_string()])
        .args(QUICK)
        .args(more);
    Process::start(&mut command, &scratch.join(&format!("m{at}.log")))
}

fn healthy(process: &mut Process, client: u16) {
    until("a healthy member", LIMIT, || {
        assert_eq!(process.ended(), None, "{}", process.output());
        let at = SocketAddr::from(([127, 0, 0, 1], client));
        let answer = request(at, "GET", "/health", &[], b"").ok()?;
        (answer.status == 200).then_some(())
    });
}

#[test]
fn three_members_form_a_cluster_by_a_domain_which_counts_at_the_first_start_only() {
    let scratch = Scratch::new();
    let peers = [free_port(), free_port(), free_port()];
    let clients = [free_port(), free_port(), free_port()];
    let mut records = zone("_etcd-server._tcp", &peers);
    records.extend(zone("_etcd-client._tcp", &clients));
    let dns = Dns::start(records);
    let mut members: Vec<Process> = (0..3)
        .map(|at| start(&scratch, at, clients[at], peers[at], dns.address(), &[]))
        .collect();
    for at in 0..3 {
        healthy(&mut members[at], clients[at]);
    }
    let at = SocketAddr::from(([127, 0, 0, 1], clients[0]));
    until("the members' names", LIMIT, || {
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
    // Clients find them by the same domain.
    let server = dns.address().to_string();
    let words = [
        "--discovery-srv",
        "example.test",
        "--dns-server",
        &server,
        "get",
        "/k",
    ];
    assert_eq!(berth().run(&words).ok(), "1");
    let words = [
        "--discovery-srv",
        "elsewhere.test",
        "--dns-server",
        &server,
        "get",
        "/k",
    ];
    let unknown = berth().run(&words);
    assert_eq!(unknown.code, 2, "{}", unknown.stderr);
    assert!(
        unknown.stderr.contains("no records for _etcd-client._tcp"),
        "{}",
        unknown.stderr
    );
    // A further start asks nobody.
    let asked = dns.asked();
    assert!(asked > 0);
    assert!(members[2].stop().success());
    members[2] = start(&scratch, 2, clients[2], peers[2], dns.address(), &[]);
    healthy(&mut members[2], clients[2]);
    assert_eq!(dns.asked(), asked);
}

#[test]
fn what_the_records_lack_ends_the_start_with_the_flag_named() {
    let scratch = Scratch::new();
    let (client, peer) = (free_port(), free_port());
    let refused = |dns: &Dns, more: &[&str]| {
        let mut process = start(&scratch, 9, client, peer, dns.address(), more);
        assert!(!process.wait(LIMIT).success());
        process.output()
    };
    let nothing = Dns::start(Zone::new());
    let said = refused(&nothing, &[]);
    assert!(
        said.contains("--discovery-srv example.test: no records for _etcd-server._tcp"),
        "{said}"
    );
    let others = Dns::start(zone("_etcd-server._tcp", &[peer + 1]));
    let said = refused(&others, &[]);
    assert!(said.contains("no record names this member"), "{said}");
    let named = Dns::start(zone("_etcd-server-blue._tcp", &[peer]));
    let said = refused(&named, &[]);
    assert!(said.contains("no records for"), "{said}");
    let said = refused(&named, &["--initial-cluster", "m9=http://127.0.0.1:1"]);
    assert!(
        said.contains("--discovery-srv: not together with --initial-cluster"),
        "{said}"
    );
    let mut blue = start(
        &scratch,
        9,
        client,
        peer,
        named.address(),
        &["--discovery-srv-name", "blue"],
    );
    healthy(&mut blue, client);
}

/// A gateway that knows the domain only.
fn gateway(scratch: &Scratch, dns: SocketAddr, more: &[&str]) -> (Process, SocketAddr) {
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
fn gateways_find_members_by_the_records_for_clients_or_those_for_members() {
    let scratch = Scratch::new();
    let (client, peer) = (free_port(), free_port());
    let forming = Dns::start(zone("_etcd-server._tcp", &[peer]));
    let mut member = start(&scratch, 0, client, peer, forming.address(), &[]);
    healthy(&mut member, client);
    for (service, port, more) in [
        ("_etcd-client._tcp", client, &[][..]),
        ("_etcd-server._tcp", peer, &[]),
        (
            "_etcd-client-blue._tcp",
            client,
            &["--discovery-srv-name", "blue"],
        ),
        ("_etcd-server-blue._tcp", peer, &["--discovery-srv-name", "blue"]),
    ] {
        let dns = Dns::start(zone(service, &[port]));
        let (mut process, at) = gateway(&scratch, dns.address(), more);
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        until(service, LIMIT, || {
            assert_eq!(process.ended(), None, "{}", process.output());
            let answer = request(at, "PUT", "/v2/keys/k", &form, b"value=1").ok()?;
            (answer.status < 300).then_some(())
        });
        assert!(process.stop().success());
    }
    let nothing = Dns::start(Zone::new());
    let (mut process, _) = gateway(&scratch, nothing.address(), &[]);
    assert_eq!(process.wait(LIMIT).code(), Some(1));
    let said = process.output();
    assert!(
        said.contains("--discovery-srv example.test: no records for"),
        "{said}"
    );
}
