//! Overlay addresses and names, from create through moves to removal.

use super::*;
use crate::{cluster_docker_cli, expect_berth_why_contains, schedule_only_on, wait_until_host_is_lost};

#[test]
fn container_keeps_its_address_through_drain_and_failover() {
    let mut hosts = start_encrypted();
    let docker = cluster_docker_cli(&hosts, 0);
    docker_line(&docker, "network create -d overlay --subnet 192.168.77.0/24 red").ok();
    let client = run_on(&hosts, 0, "client", "--network red");
    schedule_only_on(&hosts, 1, || {
        for (name, flag) in [("fixed", "--ip 192.168.77.7"), ("any", "")] {
            let flags = format!("--network red --restart always -e constraint:node!=host0 {flag}");
            run_sleep_container(&docker, name, &flags).ok();
        }
    });
    let addresses_on = |hosts: &Hosts, index| {
        ["fixed", "any"].map(|name| {
            let server = find_container(hosts, &[index], name).1;
            expect_direct(&client, &server);
            expect_direct(&server, &client);
            expect_eq(|| client.resolve(name), [server.address]);
            server.address
        })
    };
    let addresses = addresses_on(&hosts, 1);
    assert_eq!(addresses[0], Ipv4Addr::new(192, 168, 77, 7));
    berth_line(&hosts, 0, "drain host1").ok();
    assert_eq!(addresses_on(&hosts, 2), addresses);
    berth_line(&hosts, 0, "drain --undo host1").ok();
    for name in ["fixed", "any"] {
        expect_berth_why_contains(&hosts, 0, name, "keeps its image ready");
    }
    let stays = run_on(&hosts, 2, "stays", "--network red --restart always").address;
    expect_eq(|| client.resolve("stays"), [stays]);
    // Other hosts know a local container only from its host's status, which is written after a delay.
    expect_that(
        || crate::store_request(&hosts, 0, "GET", "/berth/hosts/containers", "").unwrap_or_default(),
        |list| list.as_array().into_iter().flatten().any(|row| row["name"] == "stays"),
    );
    hosts.power_off(2);
    // moby/moby#24170: containers had no fixed addresses.
    assert_eq!(addresses_on(&hosts, 1), addresses);
    expect_that(|| client.resolve("stays"), Vec::is_empty);
    assert_prints(&berth_line(&hosts, 0, "why stays --from client"), 1, &["host2", "lost"]);

    // The returning host removes its old instances, and must not release their addresses.
    hosts.lan.heal();
    hosts.start_host(2, "host2");
    expect_eq(|| containers_running_on(&hosts, 2), ["stays"]);
    let stays = find_container(&hosts, &[2], "stays").1;
    for name in ["fixed", "any"] {
        let server = find_container(&hosts, &[1], name).1;
        expect_direct(&stays, &server);
        expect_direct(&client, &server);
    }
}

/// A removal waits only 500 ms for the store to release its address.
#[track_caller]
fn expect_claims(hosts: &Hosts, count: usize) {
    expect_that(|| stored_documents(hosts, "addresses"), |claims| claims.len() == count);
}

fn assert_addresses_are_reused(hosts: &Hosts, client: &Namespace) {
    let create = |index, name: &str| docker_on(hosts, index, &format!("create --name {name} --network tiny app true"));
    for index in 0..3 {
        create(index, "filler").ok();
    }
    // moby/moby#37338: addresses leaked until none was left. Each round needs the only free one.
    for index in [1, 2, 0, 1] {
        create(index, "filler").assert_fails("already in use");
        expect_claims(hosts, 4);
        let server = run_on(hosts, index, &format!("last{index}"), "--network tiny");
        // moby/moby#52661: stale entries sent a reused address to its former host.
        expect_direct(client, &server);
        // moby/moby#43052: a full subnet stalled tasks without a message.
        create(index, "extra").assert_fails("tiny");
        drop(server);
        docker_on(hosts, index, &format!("rm -f last{index}")).ok();
    }
    for index in 0..3 {
        docker_on(hosts, index, "rm filler").ok();
    }
    expect_claims(hosts, 1);
}

#[test]
fn addresses_and_names_follow_their_containers() {
    let hosts = start_encrypted();
    docker_on(
        &hosts,
        0,
        "network create -d overlay -o encrypted --subnet 192.168.77.0/29 tiny",
    )
    .ok();
    docker_on(&hosts, 1, "network create -d overlay tiny").assert_fails("already exists");
    docker_on(&hosts, 1, "network create -d overlay --subnet 192.168.77.0/24 wide").assert_fails("overlap");
    set_mode(&hosts, "plain").assert_fails("tiny");
    set_mode(&hosts, "off").assert_fails("tiny");
    let client = run_on(&hosts, 0, "client", "--network tiny");
    assert_addresses_are_reused(&hosts, &client);

    let guest = run_on(&hosts, 2, "guest", "");
    docker_on(&hosts, 2, "network connect --alias api tiny guest").ok();
    let address = expect_that(|| client.resolve("api"), |found| found.len() == 1)[0];
    expect_eq(|| client.tcp(address, 80), format!("guest {}", client.address));
    docker_on(&hosts, 2, "rename guest visitor").ok();
    expect_eq(|| client.resolve("visitor"), [address]);

    // moby/moby#53141: names stayed missing after a short partition.
    hosts.lan.isolate(2);
    wait_until_host_is_lost(&hosts, 0, 2);
    expect_that(|| client.resolve("api"), Vec::is_empty);
    let late = run_on(&hosts, 1, "late", "--network tiny").address;
    hosts.lan.heal();
    expect_eq(|| client.resolve("api"), [address]);
    expect_eq(|| guest.resolve("late"), [late]);

    docker_on(&hosts, 1, "stop late").ok();
    expect_that(|| client.resolve("late"), Vec::is_empty);
    docker_on(&hosts, 1, "start late").ok();
    expect_eq(|| client.resolve("late"), [late]);
    docker_on(&hosts, 2, "network disconnect tiny visitor").ok();
    expect_that(|| client.resolve("api"), Vec::is_empty);
    docker_on(&hosts, 2, "network rm tiny").assert_fails("tiny");
    drop(client);
    docker_on(&hosts, 0, "rm -f client").ok();
    docker_on(&hosts, 1, "rm -f late").ok();
    expect_claims(&hosts, 0);
    docker_on(&hosts, 2, "network rm tiny").ok();
    for index in 0..3 {
        expect_that(
            || host(&hosts, index).shell("ip route; nft list ruleset"),
            |text| !text.contains("192.168.77."),
        );
    }
}

/// Docker's CLI takes a 404 from create for a missing image.
#[test]
fn create_that_races_the_removal_of_its_overlay_never_returns_404() {
    let hosts = start_encrypted();
    let (cluster, local) = (hosts.path(0, "cluster.sock"), hosts.path(1, "berth.sock"));
    for (round, socket) in [&cluster, &local].repeat(5).into_iter().enumerate() {
        docker_on(&hosts, 0, &format!("network create -d overlay net{round}")).ok();
        let body = format!(r#"{{"Image":"app","Cmd":["true"],"HostConfig":{{"NetworkMode":"net{round}"}}}}"#);
        let headers = [("Content-Type", "application/json")];
        let response = std::thread::scope(|scope| {
            scope.spawn(|| request_unix(&cluster, "DELETE", &format!("/networks/net{round}"), &[], b"").unwrap());
            request_unix(socket, "POST", "/containers/create", &headers, body.as_bytes()).unwrap()
        });
        let (status, text) = (response.status, response.json().to_string());
        assert!(
            status == 201 || status != 404 && text.contains("network"),
            "{status}: {text}"
        );
    }
}
