//! Tests for the nftables sets that list the networks, and for the host subnet cache.

use std::net::Ipv4Addr;

use super::super::{HostSubnets, taken_subnets};
use super::firewall::run_command;
use super::{BridgeConfig, TABLE, in_host_netns, nft};
use crate::nft::NetworkConfig;

/// Generates networks of every kind, with two prefix lengths per IP family.
fn nth_test_network(number: u16) -> NetworkConfig {
    let ipv6 = (
        [0xfd00, number, 0, 0, 0, 0, 0, 1].into(),
        [64, 61][usize::from(number % 2)],
    );
    NetworkConfig {
        bridge: BridgeConfig {
            name: format!("br-{number}"),
            address: Ipv4Addr::from(0x0a00_0001 + (u32::from(number) << 8)),
            prefix_len: [24, 27][usize::from(number % 2)],
            mtu: None,
        },
        internal: number % 5 == 4,
        masquerade: number % 7 != 6,
        ipv6: (number % 3 == 2).then_some(ipv6),
    }
}

/// The tokens of `nft list table`, sorted so that the order of sets and elements does not matter.
pub(super) fn sorted_table_tokens() -> Vec<String> {
    let table = run_command("nft", &format!("list table inet {TABLE}"));
    let tokens = table.split([',', ' ', '\t', '\n']).filter(|token| !token.is_empty());
    let mut tokens: Vec<String> = tokens.map(str::to_owned).collect();
    tokens.sort();
    tokens
}

#[test]
#[ignore = "needs root"]
fn a_thousand_networks_need_no_more_rules_than_ten() {
    in_host_netns(|| {
        let networks: Vec<_> = (0..1000).map(nth_test_network).collect();
        let rules = || run_command("nft", &format!("--terse list table inet {TABLE}"));
        (1..=10).for_each(|count| nft::add_network(TABLE, &networks[..count], &nft::ClusterState::default()).unwrap());
        let few = rules();
        (11..=1000)
            .for_each(|count| nft::add_network(TABLE, &networks[..count], &nft::ClusterState::default()).unwrap());
        assert_eq!(rules(), few);
        assert!(nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        let one_by_one = sorted_table_tokens();
        nft::remove_table(TABLE).unwrap();
        nft::ensure_networks(TABLE, &networks).unwrap();
        assert!(
            sorted_table_tokens() == one_by_one,
            "adding all networks at once gives the same table"
        );
        nft::ensure_networks(TABLE, &networks[..999]).unwrap();
        assert!(
            !sorted_table_tokens().contains(&"\"br-999\"".to_owned()) && one_by_one.contains(&"\"br-999\"".to_owned())
        );
        assert!(!nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
    });
}

#[test]
#[ignore = "needs root"]
fn table_survives_nft_save_and_load() {
    in_host_netns(|| {
        let networks: Vec<_> = (0..10).map(nth_test_network).collect();
        nft::ensure_networks(TABLE, &networks).unwrap();
        let (before, file) = (sorted_table_tokens(), tempfile::NamedTempFile::new().unwrap());
        std::fs::write(&file, run_command("nft", "list ruleset")).unwrap();
        run_command("nft", "flush ruleset");
        run_command("nft", &format!("-f {}", file.path().display()));
        assert!(nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        assert_eq!(sorted_table_tokens(), before);
        run_command("nft", &format!("flush set inet {TABLE} hidden_27"));
        assert!(!nft::is_intact(TABLE, &networks, &nft::ClusterState::default()).unwrap());
        nft::ensure_networks(TABLE, &networks).unwrap();
        assert_eq!(sorted_table_tokens(), before);
    });
}

#[test]
#[ignore = "needs root"]
fn subnet_cache_tracks_every_change() {
    in_host_netns(|| {
        let sorted = |taken: Vec<super::super::UsedSubnet>| {
            let subnets = taken.iter().map(|subnet| (subnet.address, subnet.prefix_len));
            subnets.collect::<std::collections::BTreeSet<_>>()
        };
        let many = tempfile::NamedTempFile::new().unwrap();
        let routes =
            (0..5_000).map(|number| format!("route add {}/32 dev two\n", Ipv4Addr::from(0x0b00_0000 + number)));
        std::fs::write(&many, routes.collect::<String>()).unwrap();
        let overflowing_batch = format!("-batch {}", many.path().display());
        let mut cache = HostSubnets::default();
        for change in [
            "link add one up type bridge",
            "link add two up type bridge",
            "address add 10.1.0.1/24 dev one",
            "address add 10.2.0.1/24 dev two",
            "route add 10.3.0.0/16 via 10.1.0.9",
            "link set one down",
            "link set one up",
            "route add 10.4.0.0/16 via 10.1.0.9",
            "address del 10.1.0.1/24 dev one",
            "route add 10.5.0.0/16 nexthop via 10.2.0.8 nexthop via 10.2.0.9",
            "route add 10.6.0.0/16 dev one",
            "link del one",
            "route add 10.7.0.0/16 dev two table 7",
            &overflowing_batch,
            "route del 11.0.0.1/32",
            "link set two down",
        ] {
            run_command("ip", change);
            assert_eq!(
                sorted(cache.used_subnets().unwrap()),
                sorted(taken_subnets().unwrap()),
                "after {change}"
            );
        }
    });
}
