//! Who reaches whom, what the wire shows, and what forged packets reach.

use std::collections::BTreeMap;
use std::net::{SocketAddrV4, UdpSocket};

use nix::sys::socket::SockType;

use super::sockets::{assert_reachability, drain, exchange};
use super::*;
use crate::registered_addresses;

/// By name, which is a kind and the host's index. `old` is on the default network since before the join, `new`
/// since after it. `user` is on a bridge network, `red` on an overlay and `blue` on an internal one.
type Namespaces = BTreeMap<String, Namespace>;

const SECRET: &str = "a secret between two containers";

/// The reachability table of `docs/guides/networks.md`.
fn is_allowed(from: &str, to: &str) -> bool {
    let is_local = from.chars().last() == to.chars().last();
    match [from, to].map(|name| name.trim_end_matches(char::is_numeric)) {
        ["host", "new" | "red" | "blue"] | ["old" | "new", "new"] | ["red", "red"] | ["blue", "blue"] => true,
        ["host" | "new", "old"] | ["host" | "user", "user"] | ["blue", "host"] => is_local,
        [from, "host" | "outside"] => from != "blue",
        _ => false,
    }
}

fn start_all_kinds(hosts: &Hosts) -> Namespaces {
    let run = |kind: &str, index, flags: &str| run_on(hosts, index, &format!("{kind}{index}"), flags);
    let mut all = vec![outside(hosts).serving(), run("old", 0, ""), run("old", 1, "-p 8000:80")];
    let connection = all[0].connect(host(hosts, 1).address, 8000);
    join_encrypted(hosts);
    assert_eq!(
        exchange(&connection, ""),
        "old1 192.0.2.254",
        "a connection survives the join"
    );
    docker_on(hosts, 0, "network create -d overlay red").ok();
    docker_on(
        hosts,
        1,
        "network create -d overlay --internal --subnet 192.168.77.0/24 blue",
    )
    .ok();
    for index in 0..3 {
        all.extend([
            host(hosts, index),
            run("new", index, "-p 8001:80"),
            run("red", index, "--network red -p 8002:80"),
        ]);
    }
    for index in 0..2 {
        docker_on(
            hosts,
            index,
            &format!("network create --subnet 192.168.{index}.0/24 user"),
        )
        .ok();
        let blue = run("blue", index, "--network blue");
        // Isolation must not depend on a missing route.
        blue.shell("ip route replace default via 192.168.77.1");
        all.extend([run("user", index, "--network user"), blue]);
    }
    all.push(run_on(hosts, 0, "red00", "--network red"));
    all[0].shell("echo 0 > /proc/sys/net/ipv4/ip_forward; ip route add default via 192.0.2.2");
    all.into_iter()
        .map(|namespace| (namespace.name.clone(), namespace))
        .collect()
}

fn assert_source_addresses(all: &Namespaces) {
    for (from, to) in [
        ("new0", "new1"),
        ("old0", "new0"),
        ("new0", "old0"),
        ("red0", "red2"),
        ("red0", "red00"),
        ("blue0", "blue1"),
    ] {
        expect_direct(&all[from], &all[to]);
    }
    let gateway = |name: &str| gateway_of(all[name].address);
    for (from, to, source) in [
        ("host0", "new1", gateway("new1")),
        ("host0", "red1", gateway("red1")),
        ("old0", "new1", gateway("new0")),
        ("new0", "outside", all["host0"].address),
        ("red0", "outside", all["host0"].address),
    ] {
        expect_eq(|| all[from].tcp(all[to].address, 80), format!("{to} {source}"));
    }
    for (port, to) in [(8000, "old1"), (8001, "new1"), (8002, "red1")] {
        let call = |from: &str| all[from].tcp(all["host1"].address, port);
        expect_eq(|| call("outside"), format!("{to} 192.0.2.254"));
        for from in ["new0", "red0", "host1", "old1", "new1", "user1", "red1"] {
            expect_that(|| (from, to, call(from)), |(.., response)| response.starts_with(to));
        }
    }
}

/// Whether a capture between the hosts shows the containers' data.
fn is_readable_on_the_wire(all: &Namespaces) -> bool {
    let frames = all["outside"].capture(|| {
        for (from, to) in [("red0", "red1"), ("new0", "new2"), ("host0", "blue1")] {
            assert!(exchange(&all[from].connect(all[to].address, 80), SECRET).starts_with(to));
        }
    });
    let is_udp = |frame: &&Vec<u8>| frame[12..14] == [8, 0] && frame[23] == 17;
    let between_hosts = |frame: &&Vec<u8>| frame[30..33] == [192, 0, 2] && frame[33] <= 3;
    let datagrams: Vec<_> = frames.iter().filter(is_udp).filter(between_hosts).collect();
    // flannel-io/flannel#2388: a hypervisor intercepted VXLAN's usual port.
    assert!(!datagrams.is_empty() && datagrams.iter().all(|frame| frame[36..38] == 2377_u16.to_be_bytes()));
    let is_readable = contains_secret(&frames);
    // flannel-io/flannel#1279: network cards corrupted VXLAN's checksums. With encryption they see only
    // WireGuard's four message types.
    assert!(is_readable || datagrams.iter().all(|frame| matches!(frame[42..46], [1..=4, 0, 0, 0])));
    is_readable
}

pub(super) fn contains_secret(frames: &[Vec<u8>]) -> bool {
    frames
        .iter()
        .any(|frame| String::from_utf8_lossy(frame).contains(SECRET))
}

pub(super) fn send_secret(from: &Namespace, to: &Namespace) {
    let _ = from.udp_socket().send_to(SECRET.as_bytes(), (to.address, 80));
}

/// The VXLAN payload with which host0 would carry `text` from red0 to a port of red1.
fn vxlan_frame(all: &Namespaces, devices: &[Value; 2], port: u16, text: &str) -> Vec<u8> {
    let id = u32::try_from(devices[0]["linkinfo"]["info_data"]["id"].as_u64().unwrap()).unwrap();
    let mut frame = [[8, 0, 0, 0], (id << 8).to_be_bytes()].concat();
    for device in devices.iter().rev() {
        let octets = device["address"].as_str().unwrap().split(':');
        frame.extend(octets.map(|octet| u8::from_str_radix(octet, 16).unwrap()));
    }
    let length = u16::try_from(text.len()).unwrap() + 8;
    let mut header = vec![0x4500, length + 20, 1, 0, 0x4011, 0];
    for name in ["red0", "red1"] {
        header.extend(&all[name].address.to_ipv6_mapped().segments()[6..]);
    }
    header[5] = !u16::try_from(header.iter().map(|word| u32::from(*word)).sum::<u32>() % 0xffff).unwrap();
    let words = [0x0800].into_iter().chain(header).chain([port, port, length, 0]);
    frame.extend(words.flat_map(u16::to_be_bytes).chain(text.bytes()));
    frame
}

/// What red1 receives at the port that `send` is given, before a later, genuine datagram from red0.
fn received_by_red1(all: &Namespaces, send: impl FnOnce(u16)) -> Vec<String> {
    let (receiver, mut received) = (all["red1"].udp_socket(), Vec::new());
    let port = receiver.local_addr().unwrap().port();
    send(port);
    until("the genuine datagram", TIMEOUT, || {
        received.extend(drain(&receiver));
        all["red0"]
            .udp_socket()
            .send_to(b"", (all["red1"].address, port))
            .unwrap();
        received.iter().any(String::is_empty).then_some(())
    });
    received.retain(|text| !text.is_empty());
    received
}

/// Those of `senders` whose VXLAN frames reach red1.
fn accepted_frames(all: &Namespaces, senders: &[&str]) -> Vec<String> {
    let devices = ["host0", "host1"].map(|name| vxlan_device(&all[name]));
    received_by_red1(all, |port| {
        for sender in senders {
            let frame = vxlan_frame(all, &devices, port, sender);
            for outer_port in [2377, 4789, 8472] {
                let _ = all[*sender]
                    .udp_socket()
                    .send_to(&frame, (all["host1"].address, outer_port));
            }
        }
    })
}

fn assert_forged_sources_are_dropped(all: &Namespaces) {
    let device = vxlan_device(&all["host0"]);
    let listed = all["host0"].shell(&format!("ip -4 -j addr show dev {}", device["ifname"]));
    let listed: Value = serde_json::from_str(&listed).unwrap();
    let host_address = listed[0]["addr_info"][0]["local"].as_str().unwrap().parse().unwrap();
    let received = received_by_red1(all, |port| {
        let send = |sender: &str, source| {
            let socket = UdpSocket::from(all[sender].socket_from(SockType::Datagram, SocketAddrV4::new(source, 0)));
            socket
                .send_to(format!("{sender} as {source}").as_bytes(), (all["red1"].address, port))
                .unwrap();
        };
        for sender in ["outside", "new0", "new1", "old0", "user0", "user1", "blue0", "blue1"] {
            for source in [all["red0"].address, all["red2"].address, host_address] {
                send(sender, source);
            }
        }
        // The control: within one network and host, such a datagram arrives.
        send("red00", all["red0"].address);
    });
    assert_eq!(received, [format!("red00 as {}", all["red0"].address)]);
}

#[test]
fn networks_are_isolated_and_only_plain_mode_shows_clear_text() {
    let mut hosts = start_hosts([&[]; 3]);
    let all = start_all_kinds(&hosts);
    expect_eq(|| all["new0"].resolve("new1.berth"), [all["new1"].address]);
    expect_eq(|| all["red0"].resolve("red1.berth"), [all["red1"].address]);
    assert!(
        !all["new0"]
            .resolve_within("red1.berth", TIMEOUT)
            .contains(&all["red1"].address)
    );
    assert!(
        !all["red0"]
            .resolve_within("new1.berth", TIMEOUT)
            .contains(&all["new1"].address)
    );
    assert!(all["blue0"].resolve("red1").is_empty());
    assert_eq!(registered_addresses(&hosts, 0, "new1"), ["192.0.2.2:8001"]);
    assert_prints(
        &berth_line(&hosts, 0, "why old1 --from new0"),
        1,
        &["local until its next start"],
    );

    let connection = all["red0"].connect(all["red2"].address, 80);
    for mode in ["encrypted", "plain", "encrypted"] {
        println!("{mode}");
        set_mode(&hosts, mode).ok();
        assert_prints(&expect_healthy(&hosts), 0, &[mode]);
        assert_reachability(&all.values().collect::<Vec<_>>(), is_allowed);
        assert_source_addresses(&all);
        assert_eq!(is_readable_on_the_wire(&all), mode == "plain");
        assert_forged_sources_are_dropped(&all);
        // The control: without encryption, a host's frame is accepted.
        let accepted = accepted_frames(&all, &["outside", "new0", "new1", "user0", "red2", "host0"]);
        assert_eq!(accepted, Vec::from_iter((mode == "plain").then_some("host0")));
        assert!(
            exchange(&connection, "").starts_with("red2"),
            "a connection survives the switch"
        );
    }
    let mut containers = all.values().filter(|namespace| !namespace.name.starts_with("host"));
    assert!(containers.all(Namespace::is_running));

    // golang/vulndb#1699 (CVE-2023-28840): only firewall rules kept forged frames out of encrypted overlays.
    hosts.process(1).kill();
    all["host1"].shell("nft flush ruleset");
    assert_eq!(accepted_frames(&all, &["outside", "new0", "new1", "host0"]), [""; 0]);
}
