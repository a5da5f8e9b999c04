//! The smallest cluster to which the rules against overload apply
//! (`docs/adr/0059-an-overload-ends-with-its-cause.md`). The simulator has the larger ones.

use std::fs;
use std::time::Duration;

use berth_harness::{HostOptions, Hosts, report_skip, until};

use crate::power::{boot, kill_host};
use crate::{berth, berth_on_cluster_socket, cluster_docker_cli, expect_voters, host_list, put_key, store_request};

const HOSTS: u8 = 21;
const MEMBERS: usize = 5;
/// All hosts share this machine's processors.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The indexes of the hosts that are members of the store.
fn members(hosts: &Hosts) -> Vec<u8> {
    let listed = store_request(hosts, 0, "GET", "/v2/members", "").unwrap();
    let index = |member: &serde_json::Value| member["name"].as_str()?.strip_prefix("host")?.parse().ok();
    listed["members"].as_array().unwrap().iter().filter_map(index).collect()
}

fn expect_ready_hosts(hosts: &Hosts, asked: u8, count: u8) {
    until(&format!("{count} ready hosts"), TIMEOUT, || {
        let ready = host_list(hosts, asked)
            .into_iter()
            .filter(|row| row["silent"].is_null());
        (ready.count() == usize::from(count)).then_some(())
    });
}

fn expect_running_tasks(hosts: &Hosts, asked: u8, count: u8) {
    let docker = cluster_docker_cli(hosts, asked);
    until(&format!("{count} running tasks"), TIMEOUT, || {
        let replicas = docker.run(&["service", "ls", "--format", "{{.Replicas}}"]).stdout;
        (replicas.trim() == format!("{count}/{count}")).then_some(())
    });
}

/// Only the members get a larger share of the processors.
fn expect_priority(hosts: &mut Hosts, members: &[u8]) {
    if !fs::exists("/proc/self/autogroup").unwrap() {
        return report_skip("the members' priority, since this kernel does not group sessions");
    }

    for host in 0..HOSTS {
        let file = format!("/proc/{}/autogroup", hosts.process(host).id());
        let expected = if members.contains(&host) { "nice -10" } else { "nice 0" };
        until(&format!("{expected} on host{host}"), TIMEOUT, || {
            let session = fs::read_to_string(&file).unwrap();
            session.trim_end().ends_with(expected).then_some(())
        });
    }
}

#[test]
fn many_hosts_outlive_their_leader_and_a_power_cut() {
    berth_harness::need_root();
    let options = HostOptions {
        has_own_sessions: true,
        ..HostOptions::default()
    };
    let mut hosts = Hosts::start_with_options(&berth(), HOSTS, options);
    hosts.join_all_with_network("encrypted");
    expect_voters(&hosts, MEMBERS);
    let members = members(&hosts);
    let gateway = (0..HOSTS).find(|host| !members.contains(host)).unwrap();
    expect_priority(&mut hosts, &members);

    let docker = cluster_docker_cli(&hosts, gateway);
    docker.ok(&["network", "create", "-d", "overlay", "all"]);
    let create = "service create -d --name each --mode global --network all --stop-signal KILL app sleep 10000";
    docker.ok(&Vec::from_iter(create.split(' ')));
    expect_running_tasks(&hosts, gateway, HOSTS);

    let is_leader = |host: &u8| {
        store_request(&hosts, *host, "GET", "/v2/stats/self", "").is_some_and(|stats| stats["state"] == "StateLeader")
    };
    let leader = until("a leader", TIMEOUT, || members.iter().copied().find(is_leader));
    hosts.lan.isolate(leader);
    kill_host(&mut hosts, leader);
    let survivors = Vec::from_iter((0..HOSTS).filter(|host| *host != leader));
    for &host in &survivors {
        put_key(&hosts, host, &format!("host{host}"), "written");
    }
    expect_ready_hosts(&hosts, gateway, HOSTS - 1);

    for &host in &survivors {
        kill_host(&mut hosts, host);
    }
    hosts.lan.heal();
    for host in 0..HOSTS {
        let count = fs::read_to_string(hosts.path(host, "data/cluster/host-count")).unwrap();
        assert_eq!(count.trim(), HOSTS.to_string());
    }

    // A host without a view spares the members, but its status still names the missing hosts.
    boot(&mut hosts, leader);
    until("the missing hosts in the status", TIMEOUT, || {
        let status = berth_on_cluster_socket(&hosts, leader, &["--output", "json", "status"]).stdout;
        status.contains(&format!("\"host{gateway}\"")).then_some(())
    });

    for &host in &survivors {
        boot(&mut hosts, host);
    }
    expect_ready_hosts(&hosts, gateway, HOSTS);
    expect_running_tasks(&hosts, gateway, HOSTS);
    for &host in &survivors {
        crate::expect_key(&hosts, gateway, &format!("host{host}"), "written");
    }

    // With one host fewer, the cluster is small again.
    hosts.run_berth(gateway, &["leave"]).ok();
    expect_priority(&mut hosts, &[]);
}
