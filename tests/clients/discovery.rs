//! Three real etcd members bootstrap a cluster with the store as their discovery service.

use std::net::SocketAddr;

use berth_harness::{Process, until};

use crate::network::run_in_new_netns;
use crate::programs::{LONG_TIMEOUT, SHORT_TIMEOUT, command_with_clean_env, require_package};
use crate::server::{Server, form_request};

const MEMBER_COUNT: u16 = 3;
const DISCOVERY_TOKEN: &str = "6c007a14875d53d9bf0ef5a6fc0257c8";

/// Starts an etcd member that finds its peers only through the discovery URL.
fn start_etcd_member(server: &Server, number: u16) -> (Process, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], 12_379 + number));
    let (client, peer) = (
        format!("http://{address}"),
        format!("http://127.0.0.1:{}", 12_479 + number),
    );
    let mut command = command_with_clean_env("/usr/bin/etcd", server.dir());
    command
        .args(["--enable-v2=true", "--logger=zap", "--log-level=warn"])
        .arg("--discovery-fallback=exit")
        .arg(format!("--name=member{number}"))
        .arg(format!(
            "--data-dir={}",
            server.dir().join(format!("member{number}")).display()
        ))
        .arg(format!("--listen-client-urls={client}"))
        .arg(format!("--advertise-client-urls={client}"))
        .arg(format!("--listen-peer-urls={peer}"))
        .arg(format!("--initial-advertise-peer-urls={peer}"))
        .arg(format!(
            "--discovery={}/v2/keys/_etcd/registry/{DISCOVERY_TOKEN}",
            server.url()
        ));
    let log = server.dir().join(format!("member{number}.log"));
    (Process::start(&mut command, &log), address)
}

fn check_health(address: SocketAddr) -> Option<()> {
    let response = form_request(address, "GET", "/health", "").ok()?;
    response.text().contains("true").then_some(())
}

#[test]
fn three_etcd_members_find_each_other_through_the_store() {
    require_package("/usr/bin/etcd", "etcd-server");
    run_in_new_netns(|| {
        let server = Server::start();
        let registry = format!("/v2/keys/_etcd/registry/{DISCOVERY_TOKEN}");
        let created = server.request(
            "PUT",
            &format!("{registry}/_config/size"),
            &format!("value={MEMBER_COUNT}"),
        );
        assert_eq!(created.status, 201, "{}", created.text());
        let mut first = start_etcd_member(&server, 0);
        until("the first member's entry", SHORT_TIMEOUT, || {
            let listed = server.request("GET", &registry, "").json();
            assert!(first.0.exit_status().is_none(), "etcd exited: {}", first.0.output());
            (listed["node"]["nodes"].as_array()?.len() == 1).then_some(())
        });
        // Wait until the first etcd member is watching the discovery key for the other members to register.
        until("the first member's watch", SHORT_TIMEOUT, || {
            (server.watch_count() > 0).then_some(())
        });
        let mut members = vec![first];
        members.extend((1..MEMBER_COUNT).map(|number| start_etcd_member(&server, number)));
        for (process, address) in &mut members {
            until("a member's health", LONG_TIMEOUT, || {
                assert!(process.exit_status().is_none(), "etcd exited: {}", process.output());
                check_health(*address)
            });
        }
        assert_discovery_entries(&server, &registry);
        assert_members_form_cluster(&members);
        expect_extra_member_rejected(&server);
    });
}

/// Asserts that each member has a discovery entry, in creation order.
fn assert_discovery_entries(server: &Server, registry: &str) {
    let listed = server.request("GET", registry, "").json();
    let mut entries: Vec<(u64, String)> = listed["node"]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|node| {
            (
                node["createdIndex"].as_u64().unwrap(),
                node["value"].as_str().unwrap().to_owned(),
            )
        })
        .collect();
    entries.sort();
    let values: Vec<&str> = entries.iter().map(|(_, value)| value.as_str()).collect();
    assert_eq!(
        values.len(),
        usize::from(MEMBER_COUNT),
        "the hidden settings are not listed: {values:?}"
    );
    assert!(values[0].starts_with("member0="), "{values:?}");
}

/// Asserts that a write to one member is readable from all others.
fn assert_members_form_cluster(members: &[(Process, SocketAddr)]) {
    let listed = form_request(members[0].1, "GET", "/v2/members", "").unwrap().json();
    assert_eq!(listed["members"].as_array().unwrap().len(), usize::from(MEMBER_COUNT));
    let written = form_request(members[0].1, "PUT", "/v2/keys/shared", "value=seen").unwrap();
    assert_eq!(written.status, 201, "{}", written.text());
    for (_, address) in &members[1..] {
        let read = form_request(*address, "GET", "/v2/keys/shared?quorum=true", "")
            .unwrap()
            .json();
        assert_eq!(read["node"]["value"], "seen");
    }
}

/// A member beyond the configured size fails with "cluster is full".
fn expect_extra_member_rejected(server: &Server) {
    let (mut process, _) = start_etcd_member(server, MEMBER_COUNT);
    let status = process.wait(LONG_TIMEOUT);
    assert!(!status.success());
    assert!(process.output().contains("cluster is full"), "{}", process.output());
}
