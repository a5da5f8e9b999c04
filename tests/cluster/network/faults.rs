//! A closed port, removed rules and devices, restarts and reboots.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use super::examples::{compose, project_containers};
use super::isolation::{contains_secret, send_secret};
use super::sockets::{assert_reachability, drain, exchange};
use super::*;
use crate::power::{DELETE_POLICY_RULES, boot, kill_host};
use crate::{cluster_docker_cli, expect_berth_why_contains, put_key};

#[test]
fn host_that_forwards_nothing_is_reported() {
    let hosts = start_encrypted();
    for (fault, message, remedy) in [
        (
            "echo 0 > /proc/sys/net/ipv4/ip_forward",
            "host1: IP forwarding is off",
            "echo 1 > /proc/sys/net/ipv4/ip_forward",
        ),
        (
            "nft 'add table inet fw; add chain inet fw f { type filter hook forward priority 0; policy drop; }'",
            "host1: the nftables table \"fw\" drops",
            "nft add rule inet fw f accept",
        ),
    ] {
        run_shell_on_host(&hosts, 1, fault);
        assert_prints(&berth_line(&hosts, 0, "network check"), 1, &[message]);
        run_shell_on_host(&hosts, 1, remedy);
        expect_healthy(&hosts);
    }
}

#[test]
fn closed_udp_port_is_reported_and_keeps_a_project_on_one_host() {
    let mut hosts = start_hosts([&[]; 3]);
    run_on_all(&hosts, "iptables -A INPUT -p udp --dport 2377 -j DROP");
    let up = set_mode(&hosts, "encrypted");
    // moby/swarmkit#1434: blocked UDP showed only as lost pings.
    for index in [1, 2] {
        assert_prints(&hosts.run_berth(index, &["join", up.ok()]), 0, &["2377/udp"]);
    }
    expect_voters(&hosts, 3);
    expect_eq(|| stored_documents(&hosts, "tunnels").len(), 3);
    assert_prints(
        &berth_line(&hosts, 0, "network check"),
        1,
        &["host2: no response from host0, host1 at 2377/udp"],
    );
    compose(&hosts, false, "up -d");
    let project = project_containers(&hosts, &[0, 1, 2]);
    let home = project[0].0;
    for (index, front) in &project[1..] {
        assert_eq!(*index, home);
        expect_direct(front, &project[0].1);
    }
    let others = [(home + 1) % 3, (home + 2) % 3];
    let flags = format!("--network shop_default -e constraint:node==host{}", others[0]);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "apart", &flags).assert_fails("2377/udp");

    let [web, db] =
        [(others[0], "web"), (others[1], "db")].map(|(index, name)| run_on(&hosts, index, name, "-p 80:80"));
    expect_eq(|| web.resolve("db.berth"), [host(&hosts, others[1]).address]);
    // golang/vulndb#1700 (CVE-2023-28841): encrypted overlays sent clear text when encryption did not work.
    let frames = outside(&hosts).capture(|| {
        send_secret(&web, &db);
        assert_prints(&berth_line(&hosts, 0, "why db --from web"), 1, &["2377/udp"]);
    });
    assert!(!frames.is_empty() && !contains_secret(&frames));

    // The containers without a volume fail over, to one host.
    let fronts: Vec<String> = project.into_iter().skip(1).map(|(_, front)| front.name).collect();
    expect_berth_why_contains(&hosts, 0, &fronts[0], "keeps its image ready");
    hosts.power_off(home);
    let moved: Vec<_> = fronts
        .iter()
        .map(|name| find_container(&hosts, &others, name))
        .collect();
    for (index, front) in &moved[1..] {
        assert_eq!(*index, moved[0].0);
        expect_direct(front, &moved[0].1);
    }
    run_on_all(&hosts, "iptables -D INPUT -p udp --dport 2377 -j DROP");
    expect_direct(&web, &db);
    expect_eq(|| web.resolve("db.berth"), [db.address]);
}

/// Starts `red0`, `red1`, `new0` and `new1`: on an overlay and on the default network of two hosts.
fn start_pairs(hosts: &Hosts) -> [Namespace; 4] {
    docker_on(hosts, 0, "network create -d overlay red").ok();
    let all = [
        ("red", 0, "red"),
        ("red", 1, "red"),
        ("new", 0, "bridge"),
        ("new", 1, "bridge"),
    ]
    .map(|(kind, index, network)| {
        run_on(
            hosts,
            index,
            &format!("{kind}{index}"),
            &format!("--restart always --network {network}"),
        )
    });
    assert_pairs(&all);
    all
}

#[track_caller]
fn assert_pairs(all: &[Namespace; 4]) {
    expect_direct(&all[0], &all[1]);
    expect_direct(&all[2], &all[3]);
    assert_reachability(&all.each_ref(), |from, to| from[..3] == to[..3]);
}

#[test]
fn removed_rules_routes_and_devices_are_repaired() {
    let hosts = start_encrypted();
    let (all, host) = (start_pairs(&hosts), host(&hosts, 1));
    let device = vxlan_device(&host)["ifname"].to_string();
    let state = || {
        host.shell(
            "(ip rule; ip -4 route show table all; ip neigh show nud permanent; nft list tables | grep inet) | sort",
        )
    };
    let before = state();
    // systemd/systemd#19106: networkd deletes policy rules, except the kernel's.
    assert!(
        host.shell("ip -d rule")
            .lines()
            .all(|rule| rule.contains("proto kernel"))
    );
    let gateway = format!("ip addr del {}/22 dev {}", gateway_of(all[3].address), hosts.cgroup(1));
    for damage in [
        format!("{DELETE_POLICY_RULES}; nft flush ruleset"),
        format!("ip route del {}; {gateway}", all[0].address),
        format!("ip link set {device} down"),
        format!("ip link del {device}"),
    ] {
        println!("{damage}");
        // While the tunnel is broken, nothing may take the default route instead.
        let frames = outside(&hosts).capture(|| {
            host.shell(&damage);
            send_secret(&all[1], &all[0]);
            send_secret(&all[3], &all[2]);
            expect_eq(state, before.as_str());
        });
        assert!(!contains_secret(&frames));
        assert_pairs(&all);
    }
    hosts.kill_tunnel(1);
    assert_pairs(&all);
    expect_healthy(&hosts);
    assert!(all.iter().all(Namespace::is_running));
}

/// Sends numbered datagrams both ways within each pair while `work` runs, and checks that all arrive.
fn assert_no_loss(all: &[Namespace; 4], work: impl FnOnce()) {
    let receivers = all.each_ref().map(Namespace::udp_socket);
    for receiver in &receivers {
        setsockopt(receiver, sockopt::RcvBufForce, &(64 << 20)).unwrap();
    }
    let senders = [1, 0, 3, 2].map(|partner| all[partner].udp_socket());
    let send = |number: &u32| {
        for ((sender, receiver), to) in senders.iter().zip(&receivers).zip(all) {
            let target = (to.address, receiver.local_addr().unwrap().port());
            sender.send_to(number.to_string().as_bytes(), target).unwrap();
        }
    };
    let sent: BTreeSet<u32> = std::thread::scope(|scope| {
        let (running, stopped) = mpsc::channel::<()>();
        let is_due = move |_: &u32| stopped.recv_timeout(Duration::from_millis(5)) == Err(RecvTimeoutError::Timeout);
        let thread = scope.spawn(move || (0..).take_while(is_due).inspect(send).collect());
        work();
        drop(running);
        thread.join().unwrap()
    });
    assert!(!sent.is_empty());
    for receiver in &receivers {
        let mut missing = sent.clone();
        let poll = || {
            missing = &missing - &drain(receiver).iter().map(|number| number.parse().unwrap()).collect();
            missing.clone()
        };
        expect_that(poll, BTreeSet::is_empty);
    }
}

/// Ends all processes of a host and clears its kernel's network state, then starts it.
fn reboot(hosts: &mut Hosts, index: u8) {
    kill_host(hosts, index);
    boot(hosts, index);
}

#[test]
fn restart_loses_no_packet_and_reboot_needs_no_majority() {
    let mut hosts = start_encrypted();
    let all = start_pairs(&hosts);
    let connection = all[0].connect(all[1].address, 80);
    assert_no_loss(&all, || {
        assert!(hosts.process(1).stop().success());
        assert_pairs(&all);
        hosts.start_host(1, "host1");
        put_key(&hosts, 1, "restarted", "yes");
        hosts.process(0).kill();
        hosts.start_host(0, "host0");
        expect_healthy(&hosts);
        expect_eq(|| all[1].resolve("red0"), [all[0].address]);

        // psviderski/uncloud#155: an empty first view removed all peers.
        assert!(hosts.process(1).stop().success());
        hosts.process(0).kill();
        hosts.process(2).kill();
        hosts.start_host(1, "host1");
        assert_ne!(
            docker_on(&hosts, 1, "create --network red app true").code,
            0,
            "no majority, no new address"
        );
    });
    assert!(exchange(&connection, "").starts_with("red1"));

    let [red0, red1, new0, new1] = all;
    let (address, mac) = (red1.address, vxlan_device(&host(&hosts, 1))["address"].clone());
    drop((connection, red1, new1));
    reboot(&mut hosts, 1);
    // moby/moby#32607: overlay containers failed to start after a reboot.
    let [red1, new1] = ["red1", "new1"].map(|name| find_container(&hosts, &[1], name).1);
    assert_eq!(red1.address, address);
    expect_eq(|| red1.resolve("red0"), [red0.address]);
    // flannel-io/flannel#1795: peers kept an old MAC address. Here the peer's `berth` is not even running.
    assert_eq!(vxlan_device(&host(&hosts, 1))["address"], mac);
    assert_pairs(&[red0, red1, new0, new1]);
    docker_on(&hosts, 1, "restart red1").ok();
    assert_eq!(find_container(&hosts, &[1], "red1").1.address, address);
}

#[test]
fn compose_network_stays_a_bridge_while_a_host_is_outside_the_network() {
    let hosts = start_hosts([&[]; 3]);
    berth_line(&hosts, 0, "cluster init --range 10.64.0.0/20").assert_fails("invalid range");
    assert!(!hosts.path(0, "cluster.sock").exists());
    let created = berth_line(&hosts, 0, "cluster init --range 10.64.0.0/16");
    run_shell_on_host(&hosts, 2, "ip route add 10.64.9.0/24 via 192.0.2.254");
    let docker = cluster_docker_cli(&hosts, 0);
    for (index, driver) in [(1, "overlay"), (2, "bridge")] {
        hosts.run_berth(index, &["join", created.ok()]).ok();
        let name = format!("shop{index}");
        docker_line(
            &docker,
            &format!("network create --driver= --label com.docker.compose.project=shop {name}"),
        )
        .ok();
        assert_eq!(docker.ok(&["network", "inspect", "-f", "{{.Driver}}", &name]), driver);
    }
    run_sleep_container(&docker, "web", "--network shop2 -e constraint:node==host2").ok();
}

#[test]
fn unwritable_or_damaged_state_file_keeps_overlays_working() {
    let mut hosts = start_encrypted();
    let all = start_pairs(&hosts);
    let file = hosts.path(1, "data/engine/network/state.jsonl");
    let obstacle = file.with_extension("new");
    // An engine's first write needs the temporary file, so all writes fail as on a full disk.
    assert!(hosts.process(1).stop().success());
    std::fs::create_dir(&obstacle).unwrap();
    hosts.start_host(1, "host1");
    expect_healthy(&hosts);
    docker_on(&hosts, 0, "network create -d overlay blue").ok();
    let late = run_on(&hosts, 2, "late", "--network red");
    expect_direct(&all[1], &late);
    let why = |hosts: &Hosts| berth_line(hosts, 0, "why late --from red1");
    expect_that(|| why(&hosts), |output| output.code == 0);

    assert!(hosts.process(1).stop().success());
    std::fs::write(&file, "damaged").unwrap();
    let offset = hosts.log(1).len();
    hosts.start_host(1, "host1");
    expect_that(
        || hosts.log(1).split_off(offset),
        |log| log.contains("cannot apply the cluster network"),
    );
    assert_eq!(
        docker_on(&hosts, 1, "network inspect -f {{.Driver}} red").ok(),
        "overlay"
    );
    expect_that(
        || format!("{:?}", why(&hosts)),
        |text| text.contains("may not reach late: host host1") && text.contains("state.jsonl"),
    );
    std::fs::remove_dir(&obstacle).unwrap();
    assert_pairs(&all);
}
