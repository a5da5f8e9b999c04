//! The chains of the table, and their rules.
//!
//! IPv6 rules are added only if a network has IPv6, since the kernel may lack it. Traffic to `::1` or a
//! link-local host address goes to the socket that reserves the port, because the kernel never routes it to
//! another interface.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;

use super::NetworkConfig;
use super::expression::Expression::{
    Accept, DnatByAddress, DnatByAddress6, DnatByPort, DnatByPort6, Drop, Established, From, In, Ipv4, Ipv6,
    LoopbackInput, Masquerade, NotIn, To, To6, ToHost, Translated,
};
use super::expression::Field::{self, Destination, Source};
use super::expression::{Comparison, Expression, Prefix};
use super::published::{ADDRESS_MAP, ADDRESS_MAP6, WILDCARD_MAP, WILDCARD_MAP6};
use super::sets::{self, Set};
use super::transaction::Hook;
use super::{FORWARD_HOOK, OUTPUT_HOOK, POSTROUTING_HOOK, PREROUTING_HOOK, RAW_PREROUTING_HOOK};
use crate::netlink::ipv4_netmask;

const LOOPBACK_NETWORK: [u8; 4] = [127, 0, 0, 0];
const LOOPBACK_PREFIX_LEN: u8 = 8;

const LINK_LOCAL_NETWORK: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);
const LINK_LOCAL_PREFIX_LEN: u8 = 10;

pub(super) type Rules = Vec<Vec<Expression>>;

/// A chain and its rules.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Chain {
    pub(super) name: String,
    /// `None` if packets get here only from other chains.
    pub(super) hook: Option<Hook>,
    pub(super) rules: Rules,
}

impl Chain {
    pub(super) fn new(name: &str, hook: Option<Hook>, rules: Rules) -> Self {
        let name = name.to_owned();
        Self { name, hook, rules }
    }
}

/// Builds the chains that every engine has. `networks[0]` must be the default network.
pub(super) fn build_chains(networks: &[NetworkConfig]) -> Vec<Chain> {
    let prefixes = sets::distinct_prefix_lengths(networks);
    let translation = dnat_rules(has_ipv6(networks));
    let mut chains = [
        ("raw", RAW_PREROUTING_HOOK, vec![protect_loopback_rule()]),
        ("incoming", PREROUTING_HOOK, translation.clone()),
        ("outgoing", OUTPUT_HOOK, translation),
        ("leaving", POSTROUTING_HOOK, Vec::new()),
        ("forward", FORWARD_HOOK, Vec::new()),
    ];
    if let (Some(own), [(.., raw), _, _, (.., leaving), (.., forward)]) = (networks.first(), &mut chains) {
        raw.extend(block_direct_access(own, &prefixes));
        *leaving = masquerade_rules(&prefixes);
        *forward = isolation_rules();
    }
    chains
        .map(|(name, hook, rules)| Chain::new(name, Some(hook), rules))
        .into()
}

pub(super) fn has_ipv6(networks: &[NetworkConfig]) -> bool {
    networks.iter().any(|network| network.ipv6.is_some())
}

fn match_ip_family(prefix: Prefix) -> Expression {
    match prefix {
        Prefix::V4(_) => Ipv4,
        Prefix::V6(_) => Ipv6,
    }
}

/// Drops non-loopback traffic to 127.0.0.0/8. With `route_localnet` on the bridges, it could otherwise reach
/// the host's loopback services.
fn protect_loopback_rule() -> Vec<Expression> {
    vec![
        Ipv4,
        To(LOOPBACK_NETWORK, ipv4_netmask(LOOPBACK_PREFIX_LEN)),
        LoopbackInput(Comparison::IsNot),
        Drop,
    ]
}

/// Drops direct traffic to container addresses, so that only published ports are reachable. Must run before DNAT.
fn block_direct_access(default_network: &NetworkConfig, prefixes: &BTreeSet<Prefix>) -> Rules {
    // Let containers on any non-internal network reach host services at the default bridge's address.
    let mut rules = vec![vec![
        Ipv4,
        To(default_network.bridge.address.octets(), u32::MAX),
        In(vec![Field::In], Set::Open),
        Accept,
    ]];
    for &prefix in prefixes {
        let mut rule = vec![
            match_ip_family(prefix),
            LoopbackInput(Comparison::IsNot),
            In(vec![Destination(prefix)], Set::Hidden(prefix)),
            NotIn(vec![Destination(prefix), Field::In], Set::OnBridge(prefix)),
        ];
        if matches!(prefix, Prefix::V6(_)) {
            // Do not drop traffic to the gateway address, which belongs to the host.
            rule.push(NotIn(vec![Destination(Prefix::SINGLE_IPV6_ADDRESS)], Set::Gateways6));
        }
        rule.push(Drop);
        rules.push(rule);
    }
    rules
}

/// The DNAT rules. A mapping for a specific host address takes precedence over a wildcard mapping.
fn dnat_rules(has_ipv6: bool) -> Rules {
    let mut rules = vec![
        vec![Ipv4, ToHost, DnatByAddress(ADDRESS_MAP.name)],
        vec![Ipv4, ToHost, DnatByPort(WILDCARD_MAP.name)],
    ];
    let ipv6_rule = |translate| {
        vec![
            Ipv6,
            ToHost,
            To6(Ipv6Addr::LOCALHOST, 128, Comparison::IsNot),
            To6(LINK_LOCAL_NETWORK, LINK_LOCAL_PREFIX_LEN, Comparison::IsNot),
            translate,
        ]
    };
    if has_ipv6 {
        rules.extend([DnatByAddress6(ADDRESS_MAP6.name), DnatByPort6(WILDCARD_MAP6.name)].map(ipv6_rule));
    }
    rules
}

/// Masquerades packets whose source address the receiver could not reply to.
fn masquerade_rules(prefixes: &BTreeSet<Prefix>) -> Rules {
    let mut rules = vec![vec![
        Ipv4,
        From(LOOPBACK_NETWORK, ipv4_netmask(LOOPBACK_PREFIX_LEN)),
        In(vec![Field::Out], Set::Bridges),
        Masquerade,
    ]];
    for &prefix in prefixes {
        rules.push(vec![
            match_ip_family(prefix),
            In(vec![Source(prefix)], Set::Masqueraded(prefix)),
            NotIn(vec![Source(prefix), Field::Out], Set::OnBridge(prefix)),
            Masquerade,
        ]);
        // Masquerade DNATed traffic within one subnet (hairpin NAT). Match by address, because a bridged
        // packet does not always have the bridge as both input and output interface.
        rules.push(vec![
            match_ip_family(prefix),
            Translated,
            In(vec![Source(prefix), Destination(prefix)], Set::SameSubnet(prefix)),
            Masquerade,
        ]);
    }
    rules
}

/// The rules that isolate networks: new connections may leave a bridge, but enter only through DNAT. The drop
/// rules for internal networks come first, so that no accept rule overrides them.
fn isolation_rules() -> Rules {
    let crosses = || NotIn(vec![Field::In, Field::Out], Set::SameBridge);
    let to_open = || In(vec![Field::Out], Set::Open);
    vec![
        vec![In(vec![Field::In], Set::Internal), crosses(), Drop],
        vec![In(vec![Field::Out], Set::Internal), crosses(), Drop],
        vec![Established, Accept],
        vec![Translated, Accept],
        vec![to_open(), crosses(), Drop],
    ]
}
