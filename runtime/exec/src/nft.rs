//! The engine's nftables table: address translation and the rules that keep it safe. Containers only add elements.

mod expression;
mod forwarding;
mod names;
mod published;
mod six;
mod transaction;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use expression::Expression::{
    Accept, CameFrom, Drop, Established, From, GoesTo, Ipv4, Masquerade, To, ToHost, TranslateByAddress,
    TranslateByPort, Translated,
};
use expression::{Expression, Test};
pub(crate) use forwarding::Guards;
pub(crate) use names::{lead_names, lead_services};
pub use published::Published;
use published::{ANYWHERE, MAPS, SOMEWHERE};
use transaction::{Hook, Owner, Transaction, elements, open, owner};

use crate::netlink::{
    BridgeConfig, NetworkError, Protocol, Socket, check_interface, check_name, forget_datagrams, mask,
};

/// Names of tables may be longer; this is enough to tell engines apart.
const TABLE_NAME_LIMIT: usize = 64;

const LOOPBACK: &str = "lo";
const LOOPBACK_NETWORK: [u8; 4] = [127, 0, 0, 0];
const LOOPBACK_PREFIX: u8 = 8;

const RAW: Hook = hook("filter", 0, -300);
const INCOMING: Hook = hook("nat", 0, -100);
const OUTGOING: Hook = hook("nat", 3, -100);
const LEAVING: Hook = hook("nat", 4, 100);
const FORWARD: Hook = hook("filter", 2, 0);

const fn hook(kind: &'static str, number: u32, priority: i32) -> Hook {
    Hook {
        kind,
        number,
        priority,
    }
}

/// Makes sure that the table `inet TABLE` serves this bridge, and that the host forwards. Ports that are published
/// stay so.
///
/// # Errors
/// When a table of that name is not one of berth's, or the kernel refuses.
pub fn ensure_table(table: &str, bridge: &BridgeConfig) -> Result<(), NetworkError> {
    ensure_networks(table, &[NetworkConfig::new(bridge.clone())])
}

/// A bridge, and what its containers may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The bridge.
    pub bridge: BridgeConfig,
    /// Nothing goes out of the network or comes in.
    pub internal: bool,
    /// What goes out has an address of the host.
    pub masquerade: bool,
    /// The bridge's IPv6 address and the length of its prefix, in bits.
    pub ipv6: Option<(std::net::Ipv6Addr, u8)>,
}

impl NetworkConfig {
    /// An ordinary network.
    #[must_use]
    pub fn new(bridge: BridgeConfig) -> Self {
        Self {
            bridge,
            internal: false,
            masquerade: true,
            ipv6: None,
        }
    }

    fn subnet(&self) -> ([u8; 4], u32) {
        (self.bridge.network().octets(), mask(self.bridge.prefix_len))
    }
}

/// The same for several networks: those that are not among them are served no more.
///
/// # Errors
/// When a table of that name is not one of berth's, or the kernel refuses.
pub fn ensure_networks(table: &str, networks: &[NetworkConfig]) -> Result<(), NetworkError> {
    check_name("nftables table", table, TABLE_NAME_LIMIT)?;
    for network in networks {
        check_interface(&network.bridge.name)?;
    }
    let mut socket = open()?;
    refuse_foreign(&mut socket, table)?;
    let mut transaction = Transaction::new(table);
    transaction.table();
    transaction.map(&ANYWHERE);
    transaction.map(&SOMEWHERE);
    let six = six::rules(networks);
    six.maps().for_each(|map| transaction.map(map));
    for (name, hook, rules) in chains(networks, &six) {
        transaction.chain(name, hook, &rules);
    }
    transaction
        .commit(&mut socket)
        .map_err(NetworkError::kernel(format!(
            "making the nftables table {table:?}"
        )))?;
    forwarding::switch_on(&mut socket, &forwarding::IPV4)?;
    if six.is_needed() {
        forwarding::switch_on(&mut socket, &forwarding::IPV6)?;
    }
    Ok(())
}

/// Adds the rules of one more network. Those of the others are not written again: with hundreds of them that would take longer
/// than all else.
///
/// # Errors
/// When the kernel refuses.
pub(crate) fn add_network(
    table: &str,
    before: &[NetworkConfig],
    network: &NetworkConfig,
) -> Result<(), NetworkError> {
    let all = || [before, std::slice::from_ref(network)].concat();
    let brings_ipv6 = network.ipv6.is_some() && before.iter().all(|other| other.ipv6.is_none());
    let Some(own) = before.first().filter(|_| !brings_ipv6) else {
        return ensure_networks(table, &all());
    };
    check_interface(&network.bridge.name)?;
    let one = std::slice::from_ref(network);
    let six = six::rules(one);
    let mut transaction = Transaction::new(table);
    transaction.prepend("raw", &open_to(own, one));
    transaction.append("raw", &[hidden(one), six.raw].concat());
    transaction.append("leaving", &[leaving(one), six.leaving].concat());
    if network.internal {
        transaction.prepend("forward", &forward(one));
    } else {
        transaction.append("forward", &forward(one));
    }
    if let Err(error) = transaction.commit(&mut open()?) {
        tracing::debug!(%error, "the table is made anew");
        return ensure_networks(table, &all());
    }
    forwarding::switch_on(&mut open()?, &forwarding::IPV4)
}

type Chain = (&'static str, Hook, Vec<Vec<Expression>>);

/// All chains of the table.
fn chains(networks: &[NetworkConfig], six: &six::Rules) -> [Chain; 5] {
    let with = |four: Vec<Vec<Expression>>, six: &[Vec<Expression>]| [four, six.to_vec()].concat();
    [
        ("raw", RAW, with(raw(networks), &six.raw)),
        ("incoming", INCOMING, with(translation(), &six.translation)),
        ("outgoing", OUTGOING, with(translation(), &six.translation)),
        ("leaving", LEAVING, with(leaving(networks), &six.leaving)),
        ("forward", FORWARD, forward(networks)),
    ]
}

/// Whether the table has as many rules as these networks need: somebody may have emptied it, or all tables of the host. More
/// rules are their owner's.
pub(crate) fn is_whole(table: &str, networks: &[NetworkConfig]) -> Result<bool, NetworkError> {
    let chains = chains(networks, &six::rules(networks));
    let wanted: usize = chains.iter().map(|(_, _, rules)| rules.len()).sum();
    let found = transaction::count_rules(&mut open()?, table);
    found
        .map(|found| found >= wanted)
        .map_err(NetworkError::kernel(format!(
            "reading the rules of nftables table {table:?}"
        )))
}

/// Packets that must not come in at all, before anything is translated.
fn raw(networks: &[NetworkConfig]) -> Vec<Vec<Expression>> {
    let loopback = mask(LOOPBACK_PREFIX);
    // The bridges route to 127.0.0.0/8; without this, neighbours would reach what listens there.
    let mut rules = vec![vec![
        Ipv4,
        CameFrom(LOOPBACK.to_owned(), Test::IsNot),
        To(LOOPBACK_NETWORK, loopback),
        Drop,
    ]];
    if let Some((own, others)) = networks.split_first() {
        rules.extend(open_to(own, others));
    }
    rules.extend(hidden(networks));
    rules
}

/// What the host serves on the address of the engine's own network is for the others too.
fn open_to(own: &NetworkConfig, others: &[NetworkConfig]) -> Vec<Vec<Expression>> {
    let open = others.iter().filter(|network| !network.internal);
    let rules = open.map(|network| {
        vec![
            Ipv4,
            CameFrom(network.bridge.name.clone(), Test::Is),
            To(own.bridge.address.octets(), u32::MAX),
            Accept,
        ]
    });
    rules.collect()
}

/// Containers are reached by their published ports only. Where they go out with their own addresses, answers come to those, and
/// the chain of forwarded packets tells them from the rest.
fn hidden(networks: &[NetworkConfig]) -> Vec<Vec<Expression>> {
    let hidden = networks
        .iter()
        .filter(|network| network.masquerade || network.internal);
    let rules = hidden.map(|network| {
        let (address, mask) = network.subnet();
        vec![
            Ipv4,
            CameFrom(network.bridge.name.clone(), Test::IsNot),
            CameFrom(LOOPBACK.to_owned(), Test::IsNot),
            To(address, mask),
            Drop,
        ]
    });
    rules.collect()
}

/// The port of one address goes before that of all addresses.
fn translation() -> Vec<Vec<Expression>> {
    vec![
        vec![Ipv4, ToHost, TranslateByAddress(SOMEWHERE.name)],
        vec![Ipv4, ToHost, TranslateByPort(ANYWHERE.name)],
    ]
}

/// Sources that the other side could not answer get an address of the host.
fn leaving(networks: &[NetworkConfig]) -> Vec<Vec<Expression>> {
    let loopback = mask(LOOPBACK_PREFIX);
    let mut rules = Vec::new();
    for network in networks {
        let bridge = || network.bridge.name.clone();
        let (address, mask) = network.subnet();
        if network.masquerade && !network.internal {
            rules.push(vec![
                Ipv4,
                From(address, mask),
                GoesTo(bridge(), Test::IsNot),
                Masquerade,
            ]);
        }
        rules.push(vec![
            Ipv4,
            From(LOOPBACK_NETWORK, loopback),
            GoesTo(bridge(), Test::Is),
            Masquerade,
        ]);
        // By address, not by interface: a bridged packet has the bridge on both sides only sometimes.
        rules.push(vec![
            Ipv4,
            From(address, mask),
            To(address, mask),
            Translated,
            Masquerade,
        ]);
    }
    rules
}

/// New connections go out of a bridge, or come in by a translation. What is internal comes first: no other network's
/// rule lets it pass then.
fn forward(networks: &[NetworkConfig]) -> Vec<Vec<Expression>> {
    let mut rules = Vec::new();
    for network in networks.iter().filter(|network| network.internal) {
        let bridge = || network.bridge.name.clone();
        rules.push(vec![
            CameFrom(bridge(), Test::Is),
            GoesTo(bridge(), Test::IsNot),
            Drop,
        ]);
        rules.push(vec![
            GoesTo(bridge(), Test::Is),
            CameFrom(bridge(), Test::IsNot),
            Drop,
        ]);
    }
    for network in networks.iter().filter(|network| !network.internal) {
        let bridge = || network.bridge.name.clone();
        let to_bridge = || GoesTo(bridge(), Test::Is);
        rules.push(vec![to_bridge(), Established, Accept]);
        rules.push(vec![to_bridge(), Translated, Accept]);
        rules.push(vec![to_bridge(), CameFrom(bridge(), Test::IsNot), Drop]);
    }
    rules
}

/// Whether the host has a table in which `iptables` filters packets.
pub(crate) fn has_filter(family: u8) -> Result<bool, NetworkError> {
    transaction::has_filter(&mut open()?, family)
        .map_err(NetworkError::kernel("looking up the table of iptables"))
}

/// The rules of a table, which may be anybody's.
#[derive(Debug)]
pub(crate) struct OtherRules(Vec<Vec<u8>>);

impl OtherRules {
    /// None without such a table.
    pub(crate) fn of(table: &str) -> Result<Option<Self>, NetworkError> {
        let rules = transaction::rules(&mut open()?, table).map_err(NetworkError::kernel(format!(
            "reading the rules of nftables table {table:?}"
        )))?;
        Ok(rules.map(Self))
    }

    /// Whether one of them names an interface.
    pub(crate) fn name(&self, interface: &str) -> bool {
        // A rule compares with the whole name, so there is an end to it.
        let wanted = [interface.as_bytes(), b"\0"].concat();
        let mut rules = self.0.iter();
        rules.any(|rule| rule.windows(wanted.len()).any(|part| part == wanted))
    }
}

/// A number that changes with every change of the host's rules.
pub(crate) fn generation() -> Result<Option<u32>, NetworkError> {
    transaction::generation(&mut open()?).map_err(NetworkError::kernel("looking for changed rules"))
}

fn refuse_foreign(socket: &mut Socket, table: &str) -> Result<Owner, NetworkError> {
    let found = owner(socket, table).map_err(NetworkError::kernel(format!(
        "looking up nftables table {table:?}"
    )))?;
    match found {
        Owner::Foreign => Err(NetworkError::TableTaken {
            name: table.to_owned(),
        }),
        Owner::Nobody | Owner::Ours => Ok(found),
    }
}

/// Removes the table with all published ports. A table that is not there is no error, and forwarding stays on.
///
/// # Errors
/// When the table is not one of berth's, or the kernel refuses.
pub fn remove_table(table: &str) -> Result<(), NetworkError> {
    check_name("nftables table", table, TABLE_NAME_LIMIT)?;
    let mut socket = open()?;
    match refuse_foreign(&mut socket, table)? {
        Owner::Ours | Owner::Foreign => {
            let mut transaction = Transaction::new(table);
            transaction.delete_table();
            transaction
                .commit(&mut socket)
                .map_err(NetworkError::kernel(format!(
                    "removing the nftables table {table:?}"
                )))?;
        }
        Owner::Nobody => {}
    }
    Ok(())
}

/// Ports of one transaction: the kernel takes no longer message at once.
const AT_ONCE: usize = 2048;

/// Publishes ports, all or none. One that is published as asked for already is left alone.
///
/// # Errors
/// [`NetworkError::PortTaken`] when the port of the host leads to another container.
pub fn publish(table: &str, ports: &[Published]) -> Result<(), NetworkError> {
    for (number, some) in ports.chunks(AT_ONCE).enumerate() {
        if let Err(error) = publish_some(table, some) {
            if let Err(error) = unpublish(table, &ports[..number * AT_ONCE]) {
                tracing::error!(%error, "ports that came to nothing are still published");
            }
            return Err(error);
        }
    }
    for ipv6 in [false, true] {
        let datagrams = ports
            .iter()
            .filter(|port| port.protocol == Protocol::Udp && port.host_address.is_ipv6() == ipv6);
        let datagrams = datagrams.map(|port| port.host_port).collect();
        if let Err(error) = forget_datagrams(&datagrams, ipv6) {
            // A kernel that tracks nothing has nothing to forget.
            tracing::debug!(%error, "old flows to a published port");
        }
    }
    Ok(())
}

fn publish_some(table: &str, ports: &[Published]) -> Result<(), NetworkError> {
    let mut socket = open()?;
    let mut transaction = Transaction::new(table);
    for map in MAPS {
        transaction.add(map, &of_map(ports.iter(), map.name));
    }
    let Err(error) = transaction.commit(&mut socket) else {
        return Ok(());
    };
    if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::EBUSY)) {
        let there = list(&mut socket, table, &MAPS)?.into_iter();
        let there: BTreeMap<_, Published> = there.map(|port| (place(&port), port)).collect();
        let taken = ports
            .iter()
            .find(|port| there.get(&place(port)).is_some_and(|other| other != *port));
        if let Some(port) = taken {
            return Err(NetworkError::PortTaken {
                address: port.host_address,
                port: port.host_port,
            });
        }
    }
    Err(NetworkError::kernel(format!(
        "publishing ports in the nftables table {table:?}"
    ))(error))
}

/// What only one container can have.
fn place(port: &Published) -> (Protocol, IpAddr, u16) {
    (port.protocol, port.host_address, port.host_port)
}

fn of_map<'a>(ports: impl Iterator<Item = &'a Published>, map: &str) -> Vec<transaction::Element> {
    ports
        .filter(|port| port.map().name == map)
        .map(Published::element)
        .collect()
}

/// Takes ports back; what is not published, or leads to another container now, is left alone.
///
/// # Errors
/// When the kernel refuses.
pub fn unpublish(table: &str, ports: &[Published]) -> Result<(), NetworkError> {
    if ports.is_empty() {
        return Ok(());
    }
    let mut socket = open()?;
    let maps: Vec<_> = MAPS
        .into_iter()
        .filter(|map| ports.iter().any(|port| port.map().name == map.name))
        .collect();
    let mut there = list(&mut socket, table, &maps)?;
    let ports: BTreeSet<&Published> = ports.iter().collect();
    there.retain(|port| ports.contains(port));
    for some in there.chunks(AT_ONCE) {
        let mut transaction = Transaction::new(table);
        for map in &maps {
            transaction.remove(map, &of_map(some.iter(), map.name));
        }
        transaction
            .commit(&mut socket)
            .map_err(NetworkError::kernel(format!(
                "taking back ports in the nftables table {table:?}"
            )))?;
    }
    Ok(())
}

/// All published ports of the table, in order; none when there is no table.
///
/// # Errors
/// When the kernel refuses.
pub fn list_published(table: &str) -> Result<Vec<Published>, NetworkError> {
    list(&mut open()?, table, &MAPS)
}

fn list(
    socket: &mut Socket,
    table: &str,
    maps: &[&transaction::Map],
) -> Result<Vec<Published>, NetworkError> {
    let mut found = Vec::new();
    for map in maps {
        match elements(socket, table, map) {
            Ok(elements) => found.extend(elements.iter().filter_map(Published::read)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                return Err(NetworkError::kernel(format!(
                    "listing the nftables table {table:?}"
                ))(error));
            }
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Takes back every port of the container with these addresses, also those that nobody remembers.
///
/// # Errors
/// When the kernel refuses.
pub fn unpublish_addresses(table: &str, addresses: &[IpAddr]) -> Result<(), NetworkError> {
    let mut ports = list_published(table)?;
    ports.retain(|port| addresses.contains(&port.address));
    unpublish(table, &ports)
}

/// Makes a table as somebody else would.
#[cfg(test)]
pub(crate) fn make_foreign_table(table: &str) -> io::Result<()> {
    let mut transaction = Transaction::new(table);
    transaction.foreign_table();
    transaction.commit(&mut open().map_err(io::Error::other)?)
}
