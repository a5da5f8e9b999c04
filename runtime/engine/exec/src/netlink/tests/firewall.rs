//! Tests for coexistence with a host firewall that drops by default.

use std::net::Ipv4Addr;
use std::process::Command;
use std::thread;

use super::{
    BridgeConfig, TABLE, create_bridged_namespace, ensure_bridge, in_host_netns, is_unreachable, nft, run_in_netns,
    source_ip_seen_by_server, spawn_peer_address_server, tcp_port_forward, test_bridge_config, test_endpoint,
};
use crate::firewall::{allow_networks, remove_rules};
use crate::nft::NetworkConfig;
use crate::published_ports::{PublishedPorts, PublishedRange};

fn iptables(line: &str) -> String {
    run_command("iptables", line)
}

pub(super) fn run_command(program: &str, line: &str) -> String {
    let output = Command::new(program).args(line.split(' ')).output();
    let output = output.expect("this test needs Debian's iptables");
    assert!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs root"]
fn container_traffic_is_allowed_after_docker_user_rules() {
    in_host_netns(|| {
        let own = test_bridge_config();
        let networks = [NetworkConfig::new(own.clone())];
        ensure_bridge(&own).unwrap();
        nft::ensure_table(TABLE, &own).unwrap();
        allow_networks(TABLE, &networks, None).unwrap();
        assert!(
            !nft::has_iptables_filter_table(2).unwrap(),
            "no iptables filter table is created"
        );
        let uplink = BridgeConfig {
            name: "uplink0".to_owned(),
            address: Ipv4Addr::new(198, 51, 100, 1),
            prefix_len: 24,
            mtu: None,
        };
        ensure_bridge(&uplink).unwrap();
        let (web, neighbour) = (test_endpoint(&own, 2), test_endpoint(&uplink, 2));
        let (namespace, outside) = (
            create_bridged_namespace(&web).unwrap(),
            create_bridged_namespace(&neighbour).unwrap(),
        );
        spawn_peer_address_server(&namespace, 80);
        spawn_peer_address_server(&outside, 80);
        nft::publish(TABLE, &[tcp_port_forward(Ipv4Addr::UNSPECIFIED, 8000, web.address, 80)]).unwrap();
        // The rules that Docker sets up.
        iptables("-P FORWARD DROP");
        iptables("-N DOCKER-USER");
        iptables("-A FORWARD -j DOCKER-USER");
        let before = iptables("-S");
        assert!(run_in_netns(&namespace, || is_unreachable(neighbour.address, 80)));
        for _ in 0..2 {
            allow_networks(TABLE, &networks, None).unwrap();
        }
        run_in_netns(&namespace, || source_ip_seen_by_server(neighbour.address, 80)).unwrap();
        run_in_netns(&outside, || source_ip_seen_by_server(uplink.address, 8000)).unwrap();
        assert!(
            run_in_netns(&outside, || is_unreachable(web.address, 80)),
            "not published"
        );
        iptables("-I DOCKER-USER -d 198.51.100.2 -j DROP");
        assert!(run_in_netns(&namespace, || is_unreachable(neighbour.address, 80)));
        iptables("-F DOCKER-USER");
        // Simulate Docker adding its jump again after a restart; it must still precede ours.
        iptables("-D FORWARD -j DOCKER-USER");
        iptables("-A FORWARD -j DOCKER-USER");
        allow_networks(TABLE, &networks, None).unwrap();
        let forward = iptables("-S FORWARD");
        assert!(forward.find("-j DOCKER-USER") < forward.find("-j BERTH"), "{forward}");
        remove_rules(TABLE).unwrap();
        remove_rules(TABLE).unwrap();
        assert_eq!(iptables("-S"), before);
    });
}

/// Simulates `systemctl restart nftables`, which runs `flush ruleset` and so deletes Berth's rules.
#[test]
#[ignore = "needs root"]
fn rules_are_restored_after_flush_ruleset() {
    in_host_netns(|| {
        let networks = [NetworkConfig::new(test_bridge_config())];
        ensure_bridge(&networks[0].bridge).unwrap();
        nft::ensure_networks(TABLE, &networks).unwrap();
        let (own, ports) = (test_endpoint(&networks[0].bridge, 2), PublishedPorts::new(TABLE));
        let port = |number| tcp_port_forward(Ipv4Addr::UNSPECIFIED, number, own.address, 80);
        let at = tcp_port_forward(Ipv4Addr::LOCALHOST, 8000, own.address, 80);
        let all = [port(8000), port(8001), at];
        ports.publish(&all.map(PublishedRange::from)).unwrap();
        let guards = nft::ForwardingFilterTables::find().unwrap();
        let dir = tempfile::tempdir().unwrap();
        guards.save(dir.path());
        assert!(nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        assert_eq!(ports.restore().unwrap(), 0);
        run_command("nft", "flush ruleset");
        assert!(!nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        ports.unpublish(&[PublishedRange::from(port(8001))]).unwrap();
        nft::ensure_networks(TABLE, &networks).unwrap();
        // Restore the nftables tables that restrict IP forwarding, as a restarted engine would.
        let kept = nft::ForwardingFilterTables::load_saved(dir.path());
        assert_eq!(kept, guards);
        kept.restore().unwrap();
        assert_eq!(ports.restore().unwrap(), 2);
        assert_eq!(nft::list_published(TABLE).unwrap(), [port(8000), at]);
        // IP forwarding was off before the engine started, so the table that blocks forwarding of
        // non-container traffic must be restored too.
        let tables = run_command("nft", "list tables");
        assert!(tables.contains("table inet berth_forwarding\n"), "{tables}");
        // `is_intact` tolerates extra nftables rules but detects missing ones.
        run_command("nft", &format!("add rule inet {TABLE} forward counter"));
        assert!(nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        run_command("nft", &format!("flush chain inet {TABLE} raw"));
        assert!(!nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
    });
}

#[test]
#[ignore = "needs root"]
fn ipv6_traffic_is_allowed() {
    in_host_netns(|| {
        let (own, plain) = (test_bridge_config(), NetworkConfig::new(test_bridge_config()));
        let six = NetworkConfig {
            ipv6: Some(("fd00::1".parse().unwrap(), 64)),
            ..plain.clone()
        };
        run_command("ip6tables", "-P FORWARD DROP");
        let before = run_command("ip6tables", "-S");
        allow_networks(TABLE, &[plain], None).unwrap();
        assert_eq!(run_command("ip6tables", "-S"), before, "no network has IPv6");
        allow_networks(TABLE, &[six], None).unwrap();
        let rules = run_command("ip6tables", "-S");
        for direction in ["-i", "-o"] {
            assert!(
                rules.contains(&format!("{direction} {} -j ACCEPT", own.name)),
                "{rules}"
            );
        }
        remove_rules(TABLE).unwrap();
        assert_eq!(run_command("ip6tables", "-S"), before);
    });
}

#[test]
#[ignore = "needs root"]
fn detects_interfaces_named_in_foreign_rules() {
    in_host_netns(|| {
        let named = |name| {
            let rules = nft::TableRules::read("firewalld").unwrap();
            rules.map(|rules| rules.mentions(name))
        };
        assert_eq!(named("berth0"), None, "there is no such table");
        run_command("nft", "add table inet firewalld");
        run_command("nft", "add chain inet firewalld forward");
        assert_eq!(named("berth0"), Some(false));
        run_command("nft", "add rule inet firewalld forward iifname berth0 accept");
        assert_eq!((named("berth0"), named("berth")), (Some(true), Some(false)));
    });
}

/// A port that stayed would lead to the next container with that address.
#[test]
#[ignore = "needs root"]
fn concurrent_removals_leave_no_port_published() {
    in_host_netns(|| {
        nft::ensure_table(TABLE, &test_bridge_config()).unwrap();
        let ports = &PublishedPorts::new(TABLE);
        let range = |number: u8| PublishedRange {
            first: tcp_port_forward(
                Ipv4Addr::LOCALHOST,
                1_000 + 100 * u16::from(number),
                [172, 29, 0, number],
                80,
            ),
            more: 99,
        };
        ports.publish(&Vec::from_iter((0..64).map(range))).unwrap();
        thread::scope(|scope| {
            for number in 0..32 {
                scope.spawn(move || ports.unpublish(&[range(number)]).unwrap());
                scope.spawn(move || ports.unpublish_addresses(&[range(32 + number).first.address]).unwrap());
            }
        });
        assert_eq!(nft::list_published(TABLE).unwrap(), []);
    });
}
