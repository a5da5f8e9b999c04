//! Switching the network on and off, leaving it, and hosts that stay out of it.

use super::sockets::{assert_reachability, exchange};
use super::*;

fn routing(hosts: &Hosts, index: u8) -> String {
    let script = "ip route; ip rule; ip -br link show type vxlan; ss -Hlun sport = :2377";
    host(hosts, index).shell(script).replace(" linkdown", "")
}

/// Repairs the routes of an only host. `network check` sees that at once, `network create` when the host publishes it.
fn repair_routes(hosts: &Hosts, script: &str) {
    let has_problem = || stored_documents(hosts, "tunnels")[0]["problem"].is_string();
    expect_eq(has_problem, true);
    let refusal = docker_on(hosts, 0, "network create -d overlay early");
    refusal.assert_fails("works on no host");
    crate::procedures::advice::follow(hosts, 0, &refusal, "berth network check", &[]).assert_fails("");
    run_shell_on_host(hosts, 0, script);
    expect_healthy(hosts);
    expect_eq(has_problem, false);
}

/// Checks that host1 leaves with its containers, which then reach only each other.
fn assert_leave(hosts: &Hosts, [old1, new1, new0]: [&Namespace; 3]) {
    docker_on(hosts, 0, "network create -d overlay red").ok();
    let red = [(0, "red0"), (1, "red1"), (1, "red11")].map(|(index, name)| run_on(hosts, index, name, "--network red"));
    expect_direct(&red[0], &red[1]);
    let connection = red[1].connect(red[2].address, 80);
    berth_line(hosts, 1, "leave").ok();
    assert_eq!(vxlan_device(&host(hosts, 1)), Value::Null);
    assert_eq!(docker_on(hosts, 1, "network inspect -f {{.Driver}} red").ok(), "bridge");
    assert!(exchange(&connection, "").starts_with("red11"));
    let all = [old1, new1, new0, &red[0], &red[1], &red[2]];
    assert_reachability(&all, |from, to| {
        from.ends_with('1') && to.ends_with('1') && from.starts_with("red") == to.starts_with("red")
    });
    assert!(all.into_iter().all(Namespace::is_running));
    expect_eq(|| red[1].resolve("red11"), [red[2].address]);
    expect_that(|| red[0].resolve("red1"), Vec::is_empty);
    assert_eq!(
        gateway_of(run_on(hosts, 1, "later", "").address),
        gateway_of(old1.address)
    );

    // After a rejoin, even a container that was restarted meanwhile is in the overlay, at its old address.
    let [red0, red1, red11] = red;
    let address = red11.address;
    drop((connection, red11));
    docker_on(hosts, 1, "restart red11").ok();
    let red11 = find_container(hosts, &[1], "red11").1;
    assert_eq!(red11.address, address);
    expect_direct(&red11, &red1);
    hosts
        .run_berth(1, &["join", "--drop-keys", hosts.join_command(0).ok()])
        .ok();
    expect_direct(&red1, &red0);
    expect_direct(&red11, &red0);
    expect_voters(hosts, 3);
    berth_line(hosts, 1, "leave").ok();
    drop((red0, red1, red11));
    for (index, names) in [(0, "red0"), (1, "red1 red11")] {
        docker_on(hosts, index, &format!("rm -f {names}")).ok();
        expect_that(|| docker_on(hosts, index, "network rm red"), |output| output.code == 0);
    }
}

#[test]
fn new_cluster_takes_its_range_and_reports_an_address_that_is_taken_during_a_leave() {
    let hosts = start_hosts([&[]; 3]);
    berth_line(&hosts, 0, "cluster init --range 10.64.0.0/20").assert_fails("invalid range");
    assert_ne!(berth_line(&hosts, 0, "network check").code, 0);
    let created = berth_line(&hosts, 0, "cluster init --range 10.64.0.0/16");
    assert_prints(&created, 0, &["encrypted, range 10.64.0.0/16"]);
    let join = || {
        hosts.run_berth(1, &["join", "--drop-keys", created.ok()]).ok();
        expect_published_paths(&hosts, 2);
    };
    join();
    docker_on(&hosts, 0, "network create -d overlay --subnet 10.200.0.0/24 red").ok();
    let fixed = "--network red --ip 10.200.0.5";
    drop(run_on(&hosts, 1, "old", fixed));
    berth_line(&hosts, 1, "leave").ok();
    expect_that(|| stored_documents(&hosts, "addresses"), Vec::is_empty);
    drop(run_on(&hosts, 0, "new", fixed));
    join();
    for line in ["network check", "why old --from new"] {
        expect_that(
            || berth_line(&hosts, 0, line),
            |output| output.code == 1 && format!("{output:?}").contains("another owner"),
        );
    }
    let client = run_on(&hosts, 1, "client", "--network red");
    expect_that(|| client.resolve("new"), |addresses| addresses.len() == 1);
    assert!(client.resolve("old").is_empty());
    docker_on(&hosts, 1, "rm -f old").ok();
    expect_healthy(&hosts);
    assert_why_knows_network_options(&hosts);
}

fn assert_why_knows_network_options(hosts: &Hosts) {
    docker_on(
        hosts,
        0,
        "network create --internal -o com.docker.network.bridge.enable_icc=false closed",
    )
    .ok();
    for (index, name, network) in [(0, "one", "closed"), (0, "two", "closed"), (1, "outer", "host")] {
        docker_on(
            hosts,
            index,
            &format!("run -d --name {name} --network {network} app sleep 600"),
        )
        .ok();
    }
    assert_prints(&berth_line(hosts, 0, "why two --from one"), 1, &["enable_icc=false"]);
    assert_prints(
        &berth_line(hosts, 0, "why outer --from one"),
        1,
        &["only internal networks"],
    );
}

#[test]
fn range_never_takes_the_address_of_a_machine_that_a_host_uses() {
    let hosts = start_hosts([&[]; 3]);
    let outside = outside(&hosts).serving();
    outside.shell("ip addr add 10.56.0.7/32 dev lo; ip addr add 10.64.0.7/32 dev lo; ip addr add 10.9.0.7/32 dev lo; ip link set lo up");
    let sessions =
        [(0, 56), (1, 64), (2, 9)].map(|(index, byte)| host(&hosts, index).connect([10, byte, 0, 7].into(), 80));
    berth_line(&hosts, 0, "cluster init --range 10.56.0.0/16").assert_fails("uses the address 10.56.0.7");
    let created = berth_line(&hosts, 0, "cluster init");
    assert_prints(&created, 0, &["encrypted, range 10.64.0.0/13"]);
    docker_on(&hosts, 0, "network create -d overlay --subnet 10.56.0.0/24 red").assert_fails("contains 10.56.0.7");
    run_shell_on_host(
        &hosts,
        0,
        "ip route add default via 192.0.2.254 table 52; ip route add throw 192.0.2.0/24 table 52",
    );
    expect_healthy(&hosts);
    run_shell_on_host(&hosts, 0, "ip rule add lookup 52 pref 5270");
    assert_prints(&berth_line(&hosts, 0, "network check"), 1, &["routing table 52"]);
    repair_routes(&hosts, "ip rule add to 10.64.0.0/13 lookup main pref 100");
    docker_on(&hosts, 0, "network create -d overlay --subnet 172.30.5.0/24 far").ok();
    run_shell_on_host(
        &hosts,
        0,
        "ip route flush table 52; ip route add 172.30.5.128/25 dev eth0 table 52",
    );
    assert_prints(
        &berth_line(&hosts, 0, "network check"),
        1,
        &["ip rule add to 172.30.5.0/24"],
    );
    repair_routes(&hosts, "ip route flush table 52");
    let join = || hosts.run_berth(1, &["join", created.ok()]);
    join().assert_fails("this host uses 10.64.0.7");
    docker_on(&hosts, 0, "network create -d overlay --subnet 10.9.0.0/24 red").ok();
    hosts
        .run_berth(2, &["join", created.ok()])
        .assert_fails("overlay network");

    // With a route, the host joins but stays out, and does not take that route for a path to containers.
    run_shell_on_host(&hosts, 1, "ip route add 10.64.0.0/10 via 192.0.2.254");
    join().ok();
    let _servers =
        [("hidden", "--expose 80"), ("public", "-p 80:80")].map(|(name, flags)| run_on(&hosts, 0, name, flags));
    let client = run_on(&hosts, 1, "client", "");
    expect_eq(|| client.resolve("public.berth"), [host(&hosts, 0).address]);
    assert!(client.resolve("hidden.berth").is_empty());
    run_shell_on_host(&hosts, 1, "ip route del 10.64.0.0/10");
    expect_that(
        || host_report(&hosts, 1)["problem"].to_string(),
        |problem| problem.contains("contains 10.64.0.7"),
    );
    assert!(
        sessions
            .iter()
            .all(|session| exchange(session, "").starts_with("outside"))
    );
}

#[test]
fn switching_and_leaving_restart_no_container() {
    let hosts = start_hosts([
        &["--metrics-addr", "127.0.0.1:9323"],
        &[],
        &["--subnet", "172.29.0.0/24"],
    ]);
    let old = [0, 1].map(|index| run_on(&hosts, index, &format!("old{index}"), ""));
    let before = [0, 1].map(|index| routing(&hosts, index));
    hosts.join_all_with_network("off");
    expect_voters(&hosts, 3);
    assert_prints(&expect_healthy(&hosts), 0, &["off"]);
    assert_eq!([0, 1].map(|index| routing(&hosts, index)), before);
    docker_on(&hosts, 0, "network create -d overlay red").assert_fails("--network");

    assert_prints(
        &set_mode(&hosts, "encrypted --range 10.64.0.0/13"),
        0,
        &["old0", "local until its next start"],
    );
    set_mode(&hosts, "encrypted --range 10.72.0.0/13").assert_fails("off");
    let new = [0, 1, 2].map(|index| run_on(&hosts, index, &format!("new{index}"), ""));
    assert!(is_in(&"10.64.0.0/15".into(), new[1].address) && is_in(&host_report(&hosts, 1)["block"], new[1].address));
    expect_direct(&new[0], &new[1]);
    assert!(is_in(&"172.29.0.0/24".into(), new[2].address));
    expect_that(
        || new[2].tcp(new[0].address, 80),
        |response| response.starts_with("new0"),
    );
    assert_prints(
        &berth_line(&hosts, 0, "why new2 --from new0"),
        1,
        &["local because of --subnet"],
    );
    let metrics = || host(&hosts, 0).shell("curl -s http://127.0.0.1:9323/metrics | grep ^berth_network_ | sort");
    expect_eq(
        metrics,
        ["addresses 0", "mtu_bytes 1390", "peers 2", "unreachable_peers 0"]
            .map(|metric| format!("berth_network_{metric}"))
            .join("\n"),
    );

    let outside = outside(&hosts).serving();
    let connections = [&old[0], &old[1], &new[0], &new[1]].map(|client| client.connect(outside.address, 80));
    assert_leave(&hosts, [&old[1], &new[1], &new[0]]);
    set_mode(&hosts, "off").ok();
    expect_direct(&old[0], &new[0]);
    assert!(
        connections
            .iter()
            .all(|connection| exchange(connection, "").starts_with("outside"))
    );
    assert!(old.iter().chain(&new).all(Namespace::is_running));
    drop((connections, new));
    for (index, before) in (0..).zip(before) {
        docker_on(&hosts, index, &format!("stop new{index}")).ok();
        expect_eq(|| routing(&hosts, index), before);
    }

    // A host with a route into the range joins the cluster, but not the network.
    set_mode(&hosts, "plain").ok();
    docker_on(&hosts, 0, "network create -d overlay -o encrypted red").assert_fails("plain");
    run_shell_on_host(&hosts, 1, "ip route add 10.65.0.0/24 dev eth0");
    hosts
        .run_berth(1, &["join", "--drop-keys", hosts.join_command(0).ok()])
        .ok();
    expect_eq(|| crate::host_list(&hosts, 0).len(), 3);
    expect_that(
        || host_report(&hosts, 1)["problem"].to_string(),
        |problem| problem.contains("overlaps"),
    );
    assert_prints(&berth_line(&hosts, 0, "network check"), 1, &["host1", "10.65.0.0/24"]);
    run_shell_on_host(&hosts, 1, "ip route del 10.65.0.0/24");
    expect_healthy(&hosts);
    expect_direct(&run_on(&hosts, 0, "last0", ""), &run_on(&hosts, 1, "last1", ""));
}

#[test]
fn check_names_the_old_copy_that_a_removed_host_brings_back() {
    let hosts = start_encrypted();
    docker_on(&hosts, 0, "network create -d overlay red").ok();
    run_sleep_container(
        &hosts.cluster_docker_clis(0)[0],
        "old",
        "--network red --restart always -e constraint:node==host2",
    )
    .ok();
    hosts.lan.isolate(2);
    expect_that(
        || berth_line(&hosts, 0, "hosts rm --force host2"),
        |output| output.code == 0,
    );
    berth_line(&hosts, 2, "leave --force").ok();
    hosts.lan.heal();
    let token = hosts.join_command(0);
    hosts.run_berth(2, &["join", "--drop-keys", token.ok()]).ok();
    expect_that(
        || berth_line(&hosts, 0, "network check"),
        |output| output.code == 1 && format!("{output:?}").contains(" rm -f old.host2"),
    );
    docker_line(&hosts.cluster_docker_clis(0)[0], "rm -f old.host2").ok();
    expect_healthy(&hosts);
}
