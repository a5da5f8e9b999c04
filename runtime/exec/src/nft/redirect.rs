//! DNAT rules inside a container's network namespace that redirect DNS and linked-service traffic to the
//! engine's sockets.

use std::net::Ipv4Addr;

use super::OUTPUT_HOOK;
use super::expression::Expression::{DnatByAddress, Ipv4};
use super::published::{ADDRESS_MAP, PortForward};
use super::transaction::{Transaction, open_netfilter_socket};
use crate::netlink::{NetworkError, Protocol};

/// Names of the nftables tables inside a container's network namespace. A container with `CAP_NET_ADMIN` can
/// modify them.
const DNS_TABLE: &str = "berth_names";
const SERVICES_TABLE: &str = "berth_services";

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

fn replace_redirects(table: &str, ports: &[PortForward], doing: &'static str) -> Result<(), NetworkError> {
    let mut socket = open_netfilter_socket()?;
    let mut transaction = Transaction::new(table);
    transaction.ensure_table();
    transaction.delete_table();
    transaction.ensure_table();
    transaction.ensure_map(&ADDRESS_MAP);
    transaction.replace_chain("outgoing", OUTPUT_HOOK, &[vec![Ipv4, DnatByAddress(ADDRESS_MAP.name)]]);
    let elements: Vec<_> = ports.iter().map(PortForward::map_element).collect();
    transaction.add_map_elements(&ADDRESS_MAP, &elements);
    transaction.commit(&mut socket).map_err(NetworkError::kernel(doing))
}
