//! Hosts that become unresponsive, are lost, change their address or leave.

use std::process::Command;

use berth_harness::{Hosts, need_root, run, until};
use nix::sys::signal::Signal;

use crate::{TIMEOUT, berth, expect_berth_why_contains, expect_key, expect_voters, host_list, put_key};

/// Asserts that `docker ps` gave up on a host sooner than a request for one container, which waits 5 s.
fn assert_list_used_short_timeout(log: &str) {
    let is_failed_list = |line: &&str| line.contains("cannot query a host") && line.contains("/containers/json");
    let line = log.lines().rfind(is_failed_list);
    assert!(line.is_some_and(|line| line.contains("limit=1.05s")), "{log}");
}

/// moby/moby#24407 and classicswarm#1336: one unresponsive host must not block the whole cluster.
#[test]
fn unresponsive_host_is_reported_and_lost_host_recovers() {
    need_root();
    let berth = berth().with_env("BERTH_LOG", "info,berth_cluster::router=debug");
    let mut hosts = Hosts::start(&berth, 3);
    hosts.join_all();
    for host_index in 0..3 {
        let name = format!("web{host_index}");
        hosts.docker(host_index)[0].ok(&[
            "run",
            "-d",
            "--restart",
            "always",
            "--name",
            &name,
            "app",
            "sleep",
            "1000",
        ]);
    }
    let list_containers = |hosts: &Hosts, host_index: u8| {
        hosts.cluster_docker_clis(host_index)[0].ok(&["ps", "--format", "{{.Names}} {{.Status}}"])
    };
    expect_voters(&hosts, 3);
    until("the containers of all hosts", TIMEOUT, || {
        let rows = host_list(&hosts, 0);
        rows.iter().all(|row| row["running"] == 1).then_some(())
    });
    hosts.process(2).signal(Signal::SIGSTOP);
    let rows = list_containers(&hosts, 0);
    assert_list_used_short_timeout(&hosts.log(0));
    assert!(rows.contains("web2 Unknown (host2"), "{rows}");
    assert!(
        hosts.cluster_docker_clis(0)[0]
            .run(&["logs", "web2"])
            .stderr
            .contains("host2")
    );
    let why = hosts.run_berth(0, &["why", "web2"]).stdout;
    assert!(why.contains("respond"), "{why}");
    hosts.process(2).signal(Signal::SIGCONT);
    until("the paused host to respond again", TIMEOUT, || {
        (!list_containers(&hosts, 0).contains("Unknown")).then_some(())
    });
    // Kill the first host, which is the leader, without a graceful shutdown.
    hosts.process(0).kill();
    put_key(&hosts, 1, "after", "loss");
    expect_key(&hosts, 2, "after", "loss");
    for host_index in [1, 2] {
        crate::wait_until_host_is_lost(&hosts, host_index, 0);
    }
    assert!(list_containers(&hosts, 2).contains("web0 Unknown (host0 silent for "));
    expect_berth_why_contains(&hosts, 1, "web0", "silent: host0");
    expect_berth_why_contains(&hosts, 1, "web2", "it has no ports");
    hosts.start_host(0, "host0");
    expect_key(&hosts, 0, "after", "loss");
    until("host0's containers to be listed as up", TIMEOUT, || {
        let rows = list_containers(&hosts, 1);
        (!rows.contains("Unknown") && rows.contains("web0 Up")).then_some(())
    });
}

/// moby/moby#41043: an IP address change broke the swarm.
#[test]
fn host_is_reachable_after_an_address_change() {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    hosts.docker(2)[0].ok(&["run", "-d", "--name", "web", "app", "sleep", "1000"]);
    expect_voters(&hosts, 3);
    let namespace = hosts.lan.host_netns(2);
    let run_ip = |args: &str| {
        let args: Vec<&str> = ["-n", &namespace].into_iter().chain(args.split(' ')).collect();
        run(Command::new("ip").args(args), TIMEOUT).ok();
    };
    // Remove the host's LAN address, as happens between two DHCP leases. Only its container bridge still has
    // an address.
    run_ip("addr del 192.0.2.3/24 dev eth0");
    until("the host to detect the loss of its address", TIMEOUT, || {
        hosts.log(2).contains("has lost its address").then_some(())
    });
    run_ip("addr add 192.0.2.99/24 dev eth0");
    until("the host's new address", TIMEOUT, || {
        let rows = host_list(&hosts, 0);
        rows.iter()
            .any(|row| row["host"]["address"] == "192.0.2.99")
            .then_some(())
    });
    assert_eq!(
        hosts.cluster_docker_clis(0)[0].ok(&["exec", "web", "echo", "here"]),
        "here"
    );
    put_key(&hosts, 2, "moved", "yes");
    expect_key(&hosts, 0, "moved", "yes");
}

#[test]
fn only_host_does_not_advertise_its_tunnel_between_two_addresses() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.run_berth(0, &["cluster", "init", "--network", "plain"]).ok();
    until("the tunnel's address", TIMEOUT, || {
        let list = ["-n", &hosts.lan.host_netns(0), "-4", "-o", "address"];
        run(Command::new("ip").args(list), TIMEOUT)
            .ok()
            .contains(": bx")
            .then_some(())
    });
    crate::run_shell_on_host(&hosts, 0, "ip addr del 192.0.2.1/24 dev eth0");
    until("the host to detect the loss of its address", TIMEOUT, || {
        hosts.log(0).contains("has lost its address").then_some(())
    });
    crate::run_shell_on_host(&hosts, 0, "ip addr add 192.0.2.99/24 dev eth0");
    until("the host's new address", TIMEOUT, || {
        hosts
            .run_berth(0, &["hosts"])
            .stdout
            .contains("192.0.2.99")
            .then_some(())
    });
}

#[test]
fn store_returns_after_its_restart_at_a_new_address_has_failed() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.run_berth(0, &["cluster", "init"]).ok();
    put_key(&hosts, 0, "kept", "yes");
    let lock = hosts.path(0, "data/store/lock");
    std::fs::remove_file(&lock).unwrap();
    std::fs::create_dir(&lock).unwrap();
    crate::run_shell_on_host(&hosts, 0, "ip addr del 192.0.2.1/24 dev eth0");
    crate::run_shell_on_host(&hosts, 0, "ip addr add 192.0.2.99/24 dev eth0");
    until("the host to log why its store is down", TIMEOUT, || {
        hosts.log(0).contains("store/lock").then_some(())
    });
    std::fs::remove_dir(&lock).unwrap();
    until("the store", TIMEOUT, || {
        (hosts.run_berth(0, &["get", "kept"]).stdout.trim() == "yes").then_some(())
    });
}

#[test]
fn a_gateway_finds_members_that_have_all_got_new_addresses() {
    let mut hosts = crate::start_cluster(4);
    hosts.power_off(3);
    for host_index in 0..3 {
        let (old, new) = (host_index + 1, host_index + 101);
        crate::run_shell_on_host(
            &hosts,
            host_index,
            &format!("ip addr del 192.0.2.{old}/24 dev eth0; ip addr add 192.0.2.{new}/24 dev eth0"),
        );
        until("the new address", TIMEOUT, || {
            let knows = |other: u8| {
                host_list(&hosts, other)
                    .iter()
                    .any(|row| row["host"]["address"] == format!("192.0.2.{new}"))
            };
            (0..3).all(knows).then_some(())
        });
    }
    put_key(&hosts, 0, "moved", "yes");
    hosts.lan.heal();
    hosts.start_host(3, "host3");
    expect_key(&hosts, 3, "moved", "yes");
}

#[test]
fn join_reports_key_count_and_keeps_v3_keys_and_static_services() {
    need_root();
    let hosts = Hosts::start(&berth(), 2);
    let etcdctl = |host_index: u8, arguments: &[&str]| {
        let mut etcdctl = std::process::Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args(arguments);
        hosts
            .lan
            .on_host(host_index, || berth_harness::run(&mut etcdctl, TIMEOUT))
            .ok()
            .trim()
            .to_owned()
    };
    etcdctl(0, &["put", "taken", "first"]);
    // Write enough keys that the join has to read them in more than one page.
    for key in (0..33).map(|number| format!("key{number}")).chain(["taken".to_owned()]) {
        etcdctl(1, &["put", &key, "second"]);
    }
    put_key(&hosts, 1, "services/printer/631-tcp", "192.0.2.9:631");
    put_key(&hosts, 1, "services/app/state", "mine&ttl=3600");
    crate::store_request(&hosts, 1, "POST", "/v2/keys/queue", "value=%FF").unwrap();
    hosts.run_berth(1, &["lock", "job", "--", "true"]).ok();
    let hidden = ["_top", "services/_config/a", "app/_state/_b"];
    for key in hidden {
        put_key(&hosts, 1, key, "kept");
    }
    let token = hosts.join_command(0).ok().trim().to_owned();
    let token = token.rsplit(' ').next().unwrap();
    let refused = hosts.run_berth(1, &["join", token]);
    assert!(refused.stderr.contains("has 39 keys"), "{refused:?}");
    let joined = hosts.run_berth(1, &["join", "--keep-keys", token]);
    crate::network::assert_prints(&joined, 0, &["v3 clients", "v2 locks", "v2 queues", "not UTF-8"]);
    for key in hidden {
        expect_key(&hosts, 0, key, "kept");
    }
    let values = etcdctl(0, &["get", "--prefix", "", "--print-value-only"]);
    assert_eq!(values, "second\n".repeat(33) + "first");
    expect_key(&hosts, 0, "services/printer/631-tcp", "192.0.2.9:631");
    expect_key(&hosts, 0, "services/app/state", "mine");
}

#[test]
fn hosts_get_their_standalone_keys_back_after_leaving() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    put_key(&hosts, 1, "own", "before");
    let token = hosts.join_command(0).ok().trim().to_owned();
    let token = token.rsplit(' ').next().unwrap();
    let refused = hosts.run_berth(1, &["join", token]);
    assert!(
        refused.code == 1 && refused.stderr.contains("--keep-keys"),
        "{refused:?}"
    );
    hosts.run_berth(1, &["join", "--drop-keys", token]).ok();
    hosts.run_berth(2, &["join", token]).ok();
    put_key(&hosts, 2, "shared", "x");
    hosts.docker(1)[0].ok(&["run", "-d", "--name", "web", "app", "sleep", "1000"]);
    hosts.run_berth(1, &["leave"]).ok();
    expect_key(&hosts, 1, "own", "before");
    assert!(
        hosts.docker(1)[0].ok(&["ps"]).contains("web"),
        "the host's containers keep running"
    );
    until("two hosts", TIMEOUT, || (host_list(&hosts, 0).len() == 2).then_some(()));
    // Leaving a two-host cluster must work whether host0 is the only Raft voter or one of two.
    hosts.run_berth(0, &["leave"]).ok();
    expect_key(&hosts, 2, "shared", "x");
    put_key(&hosts, 2, "alone", "x");
    hosts.run_berth(2, &["leave"]).ok();
    expect_key(&hosts, 2, "shared", "x");
    let after_leave = hosts.run_berth(2, &["hosts"]);
    assert!(after_leave.stderr.contains("cluster init"), "{after_leave:?}");
    // After a restart, the host that left the cluster is still standalone and keeps its keys.
    assert!(hosts.process(2).stop().success());
    hosts.start_host(2, "host2");
    expect_key(&hosts, 2, "alone", "x");
}

/// The only voter is lost along with its disk. The other host has all keys and continues alone with
/// `--force-new-cluster`.
#[test]
fn second_of_two_hosts_recovers_with_force_new_cluster() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    let table = hosts.run_berth(1, &["hosts"]);
    assert!(
        table.stdout.contains("copy") && table.stderr.contains("only while host0 is there"),
        "{table:?}"
    );
    let create = "create --name db -e constraint:node==host0 -v rows:/data app true";
    hosts.cluster_docker_clis(0)[0].ok(&Vec::from_iter(create.split(' ')));
    put_key(&hosts, 0, "kept", "yes");
    expect_key(&hosts, 1, "kept", "yes");
    hosts.docker(1)[0].ok(&["run", "-d", "--name", "web", "app", "sleep", "1000"]);
    hosts.process(0).kill();
    assert!(hosts.process(1).stop().success());
    hosts.start_host_with(1, "host1", &["--force-new-cluster"]);
    expect_key(&hosts, 1, "kept", "yes");
    put_key(&hosts, 1, "after", "loss");
    until("host0 to be silent", TIMEOUT, || {
        let rows = host_list(&hosts, 1);
        rows.iter().any(|row| row["silent"].is_u64()).then_some(())
    });
    let removal = hosts.run_berth(1, &["hosts", "rm", "host0"]);
    removal.ok();
    assert!(
        removal.stderr.contains("db has its volume rows only on host0"),
        "{removal:?}"
    );
    assert_eq!(host_list(&hosts, 1).len(), 1);
    assert_eq!(
        hosts.cluster_docker_clis(1)[0].ok(&["ps", "--format", "{{.Names}}"]),
        "web"
    );
    // A fresh host replaces the lost one.
    assert!(hosts.process(1).stop().success());
    hosts.start_host(1, "host1");
    let line = hosts.join_command(1).ok().to_owned();
    std::fs::remove_dir_all(hosts.path(0, "data/cluster")).unwrap();
    std::fs::remove_dir_all(hosts.path(0, "data/store")).unwrap();
    hosts.start_host(0, "host0");
    hosts
        .run_berth(0, &line.split_whitespace().skip(1).collect::<Vec<_>>())
        .ok();
    expect_key(&hosts, 0, "after", "loss");
}

#[test]
fn gateway_replaces_a_removed_member_immediately() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 4);
    hosts.join_all();
    expect_voters(&hosts, 3);
    hosts.process(1).kill();
    let members = hosts.run_berth(0, &["member", "list"]).ok().to_owned();
    let line = members.lines().find(|line| line.contains("name=host1")).unwrap();
    until("the member to be removed", TIMEOUT, || {
        let removed = hosts.run_berth(0, &["member", "remove", line.split(':').next().unwrap()]);
        (removed.code == 0).then_some(())
    });
    until("host3 to vote", 2 * TIMEOUT, || {
        (host_list(&hosts, 0)[3]["has_vote"] == true).then_some(())
    });
}

/// A non-member host (gateway) is promoted to replace an unresponsive store member. Otherwise a four-host
/// cluster that has lost one host would not survive losing a second.
#[test]
fn gateway_replaces_a_member_that_stays_unresponsive() {
    need_root();
    let fast_replace_flags = ["--replace-member-after", "1"];
    let mut hosts = Hosts::start_with(&berth(), &[&[], &[], &[], &fast_replace_flags]);
    put_key(&hosts, 1, "own", "before");
    let line = hosts.join_command(0).ok().to_owned();
    for host_index in 1..4 {
        hosts
            .run_berth(
                host_index,
                &["join", "--drop-keys", line.trim_start_matches("berth join ")],
            )
            .ok();
    }
    expect_voters(&hosts, 3);
    let votes = |hosts: &Hosts, host_index| {
        host_list(hosts, host_index)
            .iter()
            .map(|row| row["has_vote"] == true)
            .collect::<Vec<_>>()
    };
    hosts.process(1).kill();
    until("host3 to vote", 2 * TIMEOUT, || {
        (votes(&hosts, 0) == [true, false, true, true]).then_some(())
    });
    hosts.process(2).kill();
    put_key(&hosts, 3, "after", "losses");
    hosts.start_host(2, "host2");
    hosts.start_host(1, "host1");
    expect_key(&hosts, 1, "after", "losses");
    until("host1 to be back", TIMEOUT, || {
        let row = host_list(&hosts, 0).remove(1);
        (row["silent"].is_null() && row["host"]["is_member"] == false).then_some(())
    });
    // A removed host needs `berth leave --force`: it cannot notify the cluster, which rejects its connections.
    hosts.run_berth(0, &["hosts", "rm", "--force", "host1"]).ok();
    hosts.run_berth(1, &["leave", "--force"]).ok();
    expect_key(&hosts, 1, "own", "before");
}

#[test]
fn failed_gateway_promotions_do_not_block_the_next_candidate() {
    need_root();
    let fast_replace_flags: &[&str] = &["--replace-member-after", "1"];
    let mut hosts = Hosts::start_with(&berth(), &[fast_replace_flags; 6]);
    hosts.join_all();
    expect_voters(&hosts, 3);
    let mut gateways = host_list(&hosts, 0).split_off(3);
    gateways.sort_by_key(|row| (row["host"]["since"].as_u64(), row["host"]["id"].to_string()));
    let number = |row: &serde_json::Value| -> u8 { row["host"]["name"].as_str().unwrap()[4..].parse().unwrap() };
    let [blocked, lost, last] = [0, 1, 2].map(|host_index| number(&gateways[host_index]));
    crate::run_shell_on_host(&hosts, blocked, "iptables -A OUTPUT -p tcp --dport 2380 -j REJECT");
    // Simulate a host that lost power during its promotion from store proxy to member, just after `member add`.
    hosts.power_off(lost);
    hosts
        .run_berth(
            0,
            &["member", "add", "lost", &format!("https://192.0.2.{}:2380", lost + 1)],
        )
        .ok();
    hosts.power_off(2);
    until("the last gateway to vote", 2 * TIMEOUT, || {
        (host_list(&hosts, 0)[usize::from(last)]["has_vote"] == true).then_some(())
    });
    assert_eq!(hosts.run_berth(0, &["member", "list"]).ok().lines().count(), 3);
    put_key(&hosts, blocked, "still", "a gateway");
}

#[test]
fn only_voter_restarts_with_and_without_the_second_host() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    put_key(&hosts, 0, "kept", "yes");
    expect_key(&hosts, 1, "kept", "yes");
    assert!(hosts.process(0).stop().success());
    hosts.start_host(0, "host0");
    put_key(&hosts, 1, "after", "restart");
    hosts.run_berth(1, &["leave"]).ok();
    hosts.process(0).kill();
    hosts.start_host(0, "host0");
    put_key(&hosts, 0, "alone", "yes");
    expect_key(&hosts, 0, "kept", "yes");
}

#[test]
fn members_swap_their_addresses() {
    let mut hosts = crate::start_cluster(3);
    for (host_index, other) in [(0, 1), (1, 0)] {
        hosts.process(host_index).kill();
        let address = hosts.lan.address(other);
        crate::run_shell_on_host(
            &hosts,
            host_index,
            &format!("ip addr flush dev eth0; ip addr add {address}/24 dev eth0"),
        );
    }
    for host_index in 0..3 {
        crate::run_shell_on_host(&hosts, host_index, "ip neigh flush dev eth0");
    }
    hosts.start_host(0, "host0");
    hosts.start_host(1, "host1");
    until("their new addresses in the log", 2 * TIMEOUT, || {
        let members = crate::store_request(&hosts, 2, "GET", "/v2/members", "")?;
        let is_at = |name: &str, url: &str| {
            let mut members = members["members"].as_array().into_iter().flatten();
            members.any(|member| member["name"] == name && member["peerURLs"][0] == url)
        };
        (is_at("host0", "https://192.0.2.2:2380") && is_at("host1", "https://192.0.2.1:2380")).then_some(())
    });
    hosts.process(2).kill();
    put_key(&hosts, 0, "without", "the third");
}

#[test]
fn member_finds_the_leader_after_both_change_address() {
    let mut hosts = crate::start_cluster(3);
    for host_index in [0, 1] {
        hosts.process(host_index).kill();
        crate::run_shell_on_host(
            &hosts,
            host_index,
            &format!(
                "ip addr flush dev eth0; ip addr add 192.0.2.{}/24 dev eth0",
                host_index + 101
            ),
        );
    }
    hosts.start_host(1, "host1");
    until("host1 to lead", 2 * TIMEOUT, || {
        (hosts.run_berth(2, &["member", "move-leader", "host1"]).code == 0).then_some(())
    });
    hosts.start_host(0, "host0");
    until("the new address of host0", 2 * TIMEOUT, || {
        let is_back = |row: &serde_json::Value| row["host"]["address"] == "192.0.2.101" && row["silent"].is_null();
        host_list(&hosts, 2).iter().any(is_back).then_some(())
    });
}
