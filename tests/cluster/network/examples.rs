//! The manual's example, with Docker's CLI and Compose, on good and bad paths.

use std::collections::BTreeSet;
use std::process::Command;

use berth_harness::{Hosts, is_full_run, run};

use super::sockets::{Namespace, exchange};
use super::*;
use crate::{cluster_docker_cli, container_host_index};

const COMPOSE_FILE: &str = "
x-app: &app {image: app, command: sleep 10000, stop_signal: SIGKILL, restart: always}
services:
  data: {<<: *app, volumes: ['data:/data']}
  front:
    <<: *app
    depends_on: [data]
    scale: 3
    volumes: ['/etc/localtime:/etc/localtime:ro']
volumes:
  data:
";

/// Runs Docker Compose or `berth compose`, which is cheaper, against the first host's cluster socket.
pub(super) fn compose(hosts: &Hosts, is_stock: bool, line: &str) {
    let socket = format!("unix://{}", hosts.path(0, "cluster.sock").display());
    let file = hosts.path(0, "compose.yaml");
    std::fs::write(&file, COMPOSE_FILE).unwrap();
    let mut command = hosts.binary().command(&["-H", &socket, "compose"]);
    if is_stock || is_full_run() {
        command = Command::new("/usr/bin/docker-compose");
        command.args(["-H", &socket]).env("DOCKER_CONFIG", hosts.path(0, ""));
    }
    command.args(["-p", "shop", "-f"]).arg(file).args(line.split(' '));
    run(&mut command, 3 * TIMEOUT).ok();
}

/// The project's four containers with their hosts, starting with `data`.
pub(super) fn project_containers(hosts: &Hosts, candidates: &[u8]) -> Vec<(u8, Namespace)> {
    let list = || -> BTreeSet<String> {
        let names = candidates.iter().flat_map(|index| containers_running_on(hosts, *index));
        names.filter(|name| name.starts_with("shop")).collect()
    };
    let names = expect_that(list, |names| names.len() == 4);
    names
        .iter()
        .map(|name| find_container(hosts, candidates, name))
        .collect()
}

#[track_caller]
fn assert_large_transfers(from: &Namespace, to: &Namespace) {
    let response = format!("{} {}", to.name, from.address);
    expect_direct(from, to);
    assert_eq!(exchange(&from.connect(to.address, 80), &"x".repeat(300_000)), response);
    for size in [1_472, 8_000] {
        expect_eq(|| from.udp(to.address, 80, size), response.as_str());
    }
}

/// Returns `web` on the first host and `db` on the last.
fn run_example(hosts: &Hosts) -> (Namespace, Namespace) {
    let docker = cluster_docker_cli(hosts, 0);
    let server =
        "run -d --name db -e constraint:node==host2 --expose 5432 --stop-signal KILL app httpd -f -p 5432 -h /www";
    docker_line(&docker, server).ok();
    let (web, db) = (run_on(hosts, 0, "web", ""), find_container(hosts, &[2], "db").1);
    expect_eq(|| web.resolve("db.berth"), [db.address]);
    // A container is registered before its server listens.
    expect_that(|| web.connect_within(db.address, 5432, TIMEOUT), Result::is_ok).unwrap();
    let client = "run --rm -e constraint:node==host0 app wget -qO- http://db.berth:5432/";
    assert_eq!(docker_line(&docker, client).ok(), "hello from the container");
    assert_eq!(
        docker.inspect("db", "/NetworkSettings/Networks/bridge/IPAddress"),
        db.address.to_string()
    );
    assert_large_transfers(&web, &db);

    compose(hosts, true, "up -d");
    let project = project_containers(hosts, &[0, 1, 2]);
    let used: BTreeSet<u8> = project.iter().map(|(index, _)| *index).collect();
    assert_eq!(
        used.len(),
        3,
        "neither the volume nor /etc/localtime pins the project: {project:?}"
    );
    let data = &project[0].1;
    for (index, front) in &project[1..] {
        assert_eq!(container_host_index(&docker, &front.name), *index);
        assert_eq!(
            front.resolve_within("data", TIMEOUT),
            [data.address],
            "a start sees all earlier ones"
        );
        assert_large_transfers(front, data);
    }
    expect_eq(|| data.resolve("front").len(), 3);
    // moby/moby#31315: there was no way to inspect an overlay.
    let why = |to: &str, from: &str| berth_line(hosts, 1, &format!("why {to} --from {from}"));
    why("db", "web").ok();
    assert_prints(&why(&data.name, &project[1].1.name), 0, &["shop_default"]);
    assert_prints(&why(&data.name, "web"), 1, &["they share no network"]);
    (web, db)
}

#[test]
fn example_works_on_three_hosts() {
    let hosts = start_encrypted();
    assert_prints(
        &expect_healthy(&hosts),
        0,
        &["encrypted", "host0", "host1", "host2", "1390"],
    );
    let (web, db) = run_example(&hosts);
    let docker = cluster_docker_cli(&hosts, 1);
    assert_eq!(docker_line(&docker, "exec db hostname -i").ok(), db.address.to_string());
    let list = "network ls -f type=custom --format {{.Name}},{{.Driver}},{{.Scope}}";
    assert_eq!(docker_line(&docker, list).ok(), "shop_default,overlay,swarm");
    compose(&hosts, true, "down -v");
    expect_eq(|| docker_line(&docker, list).stdout, "");

    // moby/moby#53004: a second host address broke VXLAN.
    let second = "ip addr add 192.0.2.103/24 dev eth0; ip route replace 192.0.2.0/24 dev eth0 src 192.0.2.103";
    run_shell_on_host(&hosts, 2, second);
    expect_direct(&db, &web);
    expect_direct(&web, &db);
    drop(db);
    docker.ok(&["stop", "db"]);
    assert_prints(&berth_line(&hosts, 0, "why db --from web"), 1, &["stopped"]);
}

#[test]
fn example_works_behind_nat_and_on_a_chosen_port() {
    let hosts = start_hosts([&[]; 3]);
    // The router takes over host2's address. It forwards only TCP, and randomizes source ports.
    host(&hosts, 2).shell(
        "ip addr flush dev eth0; ip addr add 198.51.100.3/24 dev eth0; ip route replace default via 198.51.100.254",
    );
    outside(&hosts).shell(
        "ip link set v2 nomaster; ip addr add 198.51.100.254/24 dev v2; ip addr add 192.0.2.3/24 dev br0
        echo 1 > /proc/sys/net/ipv4/ip_forward
        iptables -t nat -A PREROUTING -d 192.0.2.3 -p tcp -j DNAT --to 198.51.100.3
        iptables -t nat -A POSTROUTING -s 198.51.100.3 -j SNAT --to 192.0.2.3 --random
        iptables -A FORWARD -o v2 -p udp -m conntrack --ctstate NEW -j DROP
        iptables -A INPUT -p udp ! --dport 53 -j DROP",
    );
    run_shell_on_host(&hosts, 1, "iptables -A INPUT -p udp --dport 2377 -j DROP");
    let up = set_mode(&hosts, "encrypted");
    let token = up.ok().split_whitespace().last().unwrap();
    berth_line(&hosts, 1, &format!("join --listen-addr 0.0.0.0:4377 {token}")).ok();
    berth_line(&hosts, 2, &format!("join --advertise-addr 192.0.2.3 {token}")).ok();
    expect_voters(&hosts, 3);
    expect_published_paths(&hosts, 3);
    // psviderski/uncloud#228: WireGuard's port could not be chosen.
    expect_healthy(&hosts);
    assert_eq!(host_report(&hosts, 1)["port"], 4377);
    // moby/moby#31677: hosts behind NAT had no overlay.
    run_example(&hosts);
}

#[test]
fn example_works_on_a_path_that_silently_drops_large_packets() {
    let hosts = start_hosts([&[]; 3]);
    // The hosts' own TCP is clamped, as VPN routers do. Without GSO, the filter sees packets as on a wire.
    run_on_all(
        &hosts,
        "ip link set eth0 gso_max_segs 1; ip route replace 192.0.2.0/24 dev eth0 advmss 1240",
    );
    join_encrypted(&hosts);
    let earlier = [0, 2].map(|index| run_on(&hosts, index, &format!("earlier{index}"), ""));
    run_on_all(
        &hosts,
        "nft 'table ip hole { chain in { type filter hook prerouting priority -450
            iifname eth0 ip length > 1280 drop; iifname eth0 ip frag-off & 0x3fff != 0 drop; }; }'",
    );
    // cilium/cilium#47176: cloud paths drop large packets without ICMP. The headers take 110 bytes.
    for index in 0..3 {
        let host = host(&hosts, index);
        let fits = |mtu: &Value| (1_150..=1_170).contains(&mtu.as_u64().unwrap_or(0));
        expect_that(|| vxlan_device(&host)["mtu"].clone(), fits);
        expect_that(|| host_report(&hosts, index)["mtu"].clone(), fits);
    }
    // moby/moby#36689: large responses hung over a VPN.
    assert_large_transfers(&earlier[0], &earlier[1]);
    let (web, db) = run_example(&hosts);
    // cilium/cilium#23917: WireGuard's padding made packets near the MTU overflow the path.
    for size in 1_105..1_150 {
        expect_eq(|| web.udp(db.address, 80, size), format!("db {}", web.address));
    }
}
