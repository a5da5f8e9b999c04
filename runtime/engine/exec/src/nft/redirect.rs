//! Rules inside a container's network namespace that redirect DNS, keys and linked-service traffic to the
//! engine's sockets.

use std::net::Ipv4Addr;

use super::expression::Expression::{self, DnatByAddress, Ipv4, ReplaceDestinationPort, ReplaceSourcePort};
use super::published::{ADDRESS_MAP, PortForward};
use super::transaction::{Hook, TableOwner, Transaction, list_chains_and_sets, open_netfilter_socket, table_owner};
use super::{OUTPUT_HOOK, base_chain_hook};
use crate::netlink::{NetworkError, Protocol};

/// Names of the nftables tables inside a container's network namespace. A container with `CAP_NET_ADMIN` can
/// modify them.
const DNS_TABLE: &str = "berth_names";
const SERVICES_TABLE: &str = "berth_services";
const KEYS_TABLE: &str = "berth_keys";
/// The real port follows, for the next engine to read.
const KEYS_CHAIN_PREFIX: &str = "requests_to_";

/// The hooks next to the socket, so that conntrack and the container's own firewall see only the advertised port.
const LAST_INPUT_HOOK: Hook = base_chain_hook("filter", 1, 1000);
const FIRST_OUTPUT_HOOK: Hook = base_chain_hook("filter", 3, -1000);

const DNS_PORT: u16 = 53;

/// Redirects port 53 of `address` to these ports in the calling thread's network namespace, replacing earlier
/// redirects.
pub(crate) fn redirect_dns(address: Ipv4Addr, udp_port: u16, tcp_port: u16) -> Result<(), NetworkError> {
    let ports = [(Protocol::Udp, udp_port), (Protocol::Tcp, tcp_port)].map(|(protocol, port)| PortForward {
        protocol,
        host_address: address.into(),
        host_port: DNS_PORT,
        address: address.into(),
        port,
    });
    replace_redirects(DNS_TABLE, &ports, "redirecting the container's DNS traffic")
}

/// Redirects the ports of linked services in the calling thread's network namespace, replacing earlier redirects.
pub(crate) fn redirect_services(ports: &[PortForward]) -> Result<(), NetworkError> {
    replace_redirects(
        SERVICES_TABLE,
        ports,
        "redirecting the container's traffic to linked services",
    )
}

/// The real port in the stateless rules of [`redirect_keys`], if the calling thread's network namespace has them.
pub(crate) fn redirected_keys_port() -> Result<Option<u16>, NetworkError> {
    let (chains, _) = list_chains_and_sets(&mut open_netfilter_socket()?, KEYS_TABLE)
        .map_err(NetworkError::kernel("reading the rules of the keys socket"))?;
    Ok(chains
        .iter()
        .find_map(|name| name.strip_prefix(KEYS_CHAIN_PREFIX)?.parse().ok()))
}

/// Redirects a TCP port of `address` in the calling thread's network namespace, replacing an earlier redirect.
///
/// The rules are stateless, since DNAT would make the kernel track all of the container's connections.
pub(crate) fn redirect_keys(address: Ipv4Addr, advertised: u16, real: u16) -> Result<(), NetworkError> {
    const DOING: &str = "redirecting the container's traffic to the keys socket";
    let mut socket = open_netfilter_socket()?;
    let mut transaction = Transaction::new(KEYS_TABLE);
    if table_owner(&mut socket, KEYS_TABLE).map_err(NetworkError::kernel(DOING))? != TableOwner::Missing {
        transaction.delete_table();
    }
    let (to, from) = (
        Expression::To(address.octets(), u32::MAX),
        Expression::From(address.octets(), u32::MAX),
    );
    let requests = vec![Ipv4, to, ReplaceDestinationPort(advertised, real)];
    let responses = vec![Ipv4, from, ReplaceSourcePort(real, advertised)];
    transaction.ensure_table();
    transaction.replace_chain(&format!("{KEYS_CHAIN_PREFIX}{real}"), LAST_INPUT_HOOK, &[requests]);
    transaction.replace_chain("responses", FIRST_OUTPUT_HOOK, &[responses]);
    transaction.commit(&mut socket).or_else(|error| {
        // A kernel may forbid rules that write to packets in a user namespace.
        tracing::debug!(%error, "using DNAT for the keys socket");
        let forward = PortForward {
            protocol: Protocol::Tcp,
            host_address: address.into(),
            host_port: advertised,
            address: address.into(),
            port: real,
        };
        replace_redirects(KEYS_TABLE, &[forward], DOING)
    })
}

fn replace_redirects(table: &str, ports: &[PortForward], doing: &'static str) -> Result<(), NetworkError> {
    let mut socket = open_netfilter_socket()?;
    let mut transaction = Transaction::new(table);
    // After a deletion, closing the socket waits for an RCU grace period.
    if table_owner(&mut socket, table).map_err(NetworkError::kernel(doing))? != TableOwner::Missing {
        transaction.delete_table();
    }
    transaction.ensure_table();
    transaction.ensure_map(&ADDRESS_MAP);
    transaction.replace_chain("outgoing", OUTPUT_HOOK, &[vec![Ipv4, DnatByAddress(ADDRESS_MAP.name)]]);
    let elements: Vec<_> = ports.iter().map(PortForward::map_element).collect();
    transaction.add_map_elements(&ADDRESS_MAP, &elements);
    transaction.commit(&mut socket).map_err(NetworkError::kernel(doing))
}
