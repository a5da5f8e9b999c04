//! Beside a firewall that drops what it does not know.

use std::net::Ipv4Addr;
use std::process::Command;

use super::{
    BridgeConfig, TABLE, ask, bridge, connect, endpoint, ensure_bridge, inside, is_out_of_reach, nft,
    on_a_host, published, serve,
};
use crate::firewall::{admit, retire};
use crate::nft::NetworkConfig;
use crate::published_ports::{PortRow, PublishedPorts};

fn iptables(line: &str) -> String {
    call("iptables", line)
}

pub(super) fn call(program: &str, line: &str) -> String {
    let done = Command::new(program).args(line.split(' ')).output();
    let done = done.expect("this test needs Debian's iptables");
    assert!(
        done.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&done.stderr)
    );
    String::from_utf8(done.stdout).unwrap()
}

#[test]
fn packets_of_containers_pass_and_the_owners_rules_count() {
    on_a_host(|| {
        let own = bridge();
        let networks = [NetworkConfig::new(own.clone())];
        ensure_bridge(&own).unwrap();
        nft::ensure_table(TABLE, &own).unwrap();
        admit(TABLE, &networks).unwrap();
        assert!(!nft::has_filter(2).unwrap(), "a host without iptables stays so");
        let uplink = BridgeConfig {
            name: "uplink0".to_owned(),
            address: Ipv4Addr::new(198, 51, 100, 1),
            prefix_len: 24,
            mtu: None,
        };
        ensure_bridge(&uplink).unwrap();
        let (web, neighbour) = (endpoint(&own, 2), endpoint(&uplink, 2));
        let (namespace, outside) = (connect(&web).unwrap(), connect(&neighbour).unwrap());
        serve(&namespace, 80);
        serve(&outside, 80);
        nft::publish(TABLE, &[published(Ipv4Addr::UNSPECIFIED, 8000, web.address, 80)]).unwrap();
        // As docker leaves it.
        iptables("-P FORWARD DROP");
        iptables("-N DOCKER-USER");
        iptables("-A FORWARD -j DOCKER-USER");
        let before = iptables("-S");
        assert!(inside(&namespace, || is_out_of_reach(neighbour.address, 80)));
        for _ in 0..2 {
            admit(TABLE, &networks).unwrap();
        }
        inside(&namespace, || ask(neighbour.address, 80)).unwrap();
        inside(&outside, || ask(uplink.address, 8000)).unwrap();
        assert!(
            inside(&outside, || is_out_of_reach(web.address, 80)),
            "not published"
        );
        iptables("-I DOCKER-USER -d 198.51.100.2 -j DROP");
        assert!(inside(&namespace, || is_out_of_reach(neighbour.address, 80)));
        iptables("-F DOCKER-USER");
        // Docker starts again, and comes first.
        iptables("-D FORWARD -j DOCKER-USER");
        iptables("-A FORWARD -j DOCKER-USER");
        admit(TABLE, &networks).unwrap();
        let forward = iptables("-S FORWARD");
        assert!(
            forward.find("-j DOCKER-USER") < forward.find("-j BERTH"),
            "{forward}"
        );
        retire(TABLE).unwrap();
        retire(TABLE).unwrap();
        assert_eq!(iptables("-S"), before);
    });
}

/// `systemctl restart nftables` begins with this.
#[test]
fn what_goes_with_all_rules_of_the_host_comes_back() {
    on_a_host(|| {
        let networks = [NetworkConfig::new(bridge())];
        ensure_bridge(&networks[0].bridge).unwrap();
        nft::ensure_networks(TABLE, &networks).unwrap();
        let (own, ports) = (endpoint(&networks[0].bridge, 2), PublishedPorts::new(TABLE));
        let port = |number| published(Ipv4Addr::UNSPECIFIED, number, own.address, 80);
        let at = published(Ipv4Addr::LOCALHOST, 8000, own.address, 80);
        let all = [port(8000), port(8001), at];
        ports.publish(&all.map(PortRow::from)).unwrap();
        let guards = nft::Guards::find().unwrap();
        let place = tempfile::tempdir().unwrap();
        guards.keep(place.path());
        assert!(nft::is_whole(TABLE, &networks).unwrap());
        assert_eq!(ports.restore().unwrap(), 0);
        call("nft", "flush ruleset");
        assert!(!nft::is_whole(TABLE, &networks).unwrap());
        ports.unpublish(&[PortRow::from(port(8001))]).unwrap();
        nft::ensure_networks(TABLE, &networks).unwrap();
        // As the next engine does it.
        let kept = nft::Guards::kept(place.path());
        assert_eq!(kept, guards);
        kept.restore().unwrap();
        assert_eq!(ports.restore().unwrap(), 2);
        assert_eq!(nft::list_published(TABLE).unwrap(), [port(8000), at]);
        // Forwarding was off before there was an engine: the host still routes nothing of others.
        let tables = call("nft", "list tables");
        assert!(tables.contains("table inet berth_forwarding\n"), "{tables}");
        // Rules that somebody has added stay; some that are missing are noticed.
        call("nft", &format!("add rule inet {TABLE} forward counter"));
        assert!(nft::is_whole(TABLE, &networks).unwrap());
        call("nft", &format!("flush chain inet {TABLE} raw"));
        assert!(!nft::is_whole(TABLE, &networks).unwrap());
    });
}

#[test]
fn packets_of_ipv6_pass_too() {
    on_a_host(|| {
        let (own, plain) = (bridge(), NetworkConfig::new(bridge()));
        let six = NetworkConfig {
            ipv6: Some(("fd00::1".parse().unwrap(), 64)),
            ..plain.clone()
        };
        call("ip6tables", "-P FORWARD DROP");
        let before = call("ip6tables", "-S");
        admit(TABLE, &[plain]).unwrap();
        assert_eq!(call("ip6tables", "-S"), before, "no network has it");
        admit(TABLE, &[six]).unwrap();
        let rules = call("ip6tables", "-S");
        for way in ["-i", "-o"] {
            assert!(
                rules.contains(&format!("{way} {} -j ACCEPT", own.name)),
                "{rules}"
            );
        }
        retire(TABLE).unwrap();
        assert_eq!(call("ip6tables", "-S"), before);
    });
}

#[test]
fn rules_of_others_tell_which_interfaces_they_know() {
    on_a_host(|| {
        let named = |name| {
            let rules = nft::OtherRules::of("firewalld").unwrap();
            rules.map(|rules| rules.name(name))
        };
        assert_eq!(named("berth0"), None, "there is no such table");
        call("nft", "add table inet firewalld");
        call("nft", "add chain inet firewalld forward");
        assert_eq!(named("berth0"), Some(false));
        call("nft", "add rule inet firewalld forward iifname berth0 accept");
        assert_eq!((named("berth0"), named("berth")), (Some(true), Some(false)));
    });
}
