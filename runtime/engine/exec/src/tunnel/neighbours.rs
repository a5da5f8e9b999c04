//! The VXLAN device's permanent entries: ARP maps a host's address to its MAC address, and the forwarding
//! database (FDB) maps that to a UDP address.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use berth_linux::netlink::message::read_u32;
use berth_wire::network::{HostNetwork, Mode, host_mac};
use libc::{
    NDA_DST, NDA_IFINDEX, NDA_LLADDR, NDA_PORT, NTF_SELF, NUD_PERMANENT, RTM_DELNEIGH, RTM_GETNEIGH, RTM_NEWNEIGH,
};

use super::links::{octets, read_ip};
use super::protocol::inner_address;
use super::{AF_INET, CREATE_OR_REPLACE, send_all};
use crate::netlink::route::ifinfomsg_header;
use crate::netlink::{Message, Socket, find_attribute};

const AF_BRIDGE: u8 = 7;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// `AF_INET` for ARP, `AF_BRIDGE` for the FDB.
    family: u8,
    mac: [u8; 6],
    address: IpAddr,
    /// Set only if it differs from the device's port, which is how the kernel reports it.
    port: Option<u16>,
}

/// Makes both tables match the peers. Returns whether anything differed.
pub(super) fn reconcile(socket: &mut Socket, device: u32, network: &HostNetwork) -> io::Result<bool> {
    let request = |header: &[u8]| Message::new(RTM_GETNEIGH, 0).fixed_header(header);
    // Each table has its own way to limit a dump to one device.
    let arp = socket.dump(|| request(&header(AF_INET, 0, 0, 0)).attribute(NDA_IFINDEX, &device.to_ne_bytes()))?;
    let fdb = socket.dump(|| request(&ifinfomsg_header(AF_BRIDGE, device, 0)))?;
    let found: BTreeSet<_> = arp
        .iter()
        .chain(&fdb)
        .filter_map(|reply| Entry::read(&reply.payload, device))
        .collect();
    let wanted = wanted(network);
    let removals = found
        .difference(&wanted)
        .map(|entry| entry.request(RTM_DELNEIGH, 0, device));
    let additions = wanted
        .difference(&found)
        .map(|entry| entry.request(RTM_NEWNEIGH, CREATE_OR_REPLACE, device));
    send_all(socket, removals.chain(additions))
}

fn wanted(network: &HostNetwork) -> BTreeSet<Entry> {
    let mut entries = BTreeSet::new();
    for (&number, peer) in &network.peers {
        let mac = host_mac(number);
        let mut add = |family, address, port| {
            entries.insert(Entry {
                family,
                mac,
                address,
                port,
            })
        };
        add(AF_INET, network.range.nth(number.into()).into(), None);
        if network.mode != Mode::Plain {
            add(AF_BRIDGE, inner_address(number).into(), None);
        } else if peer.endpoint.is_ipv4() == network.endpoint.is_ipv4() {
            // A VXLAN device has one address family. Probes report peers of the other as unreachable.
            let port = peer.endpoint.port();
            add(
                AF_BRIDGE,
                peer.endpoint.ip(),
                (port != network.endpoint.port()).then_some(port),
            );
        }
    }
    entries
}

/// Encodes `ndmsg`.
fn header(family: u8, device: u32, state: u16, flags: u8) -> Vec<u8> {
    let [first, second] = state.to_ne_bytes();
    [[family, 0, 0, 0], device.to_ne_bytes(), [first, second, flags, 0]].concat()
}

impl Entry {
    fn read(payload: &[u8], device: u32) -> Option<Self> {
        let (header, parts) = payload.split_at_checked(12)?;
        if read_u32(header, 4)? != device || u16::from_ne_bytes([header[8], header[9]]) & NUD_PERMANENT == 0 {
            return None;
        }
        Some(Self {
            family: header[0],
            mac: find_attribute(parts, NDA_LLADDR)?.try_into().ok()?,
            address: read_ip(find_attribute(parts, NDA_DST)?)?,
            port: find_attribute(parts, NDA_PORT).and_then(|port| port.try_into().ok().map(u16::from_be_bytes)),
        })
    }

    fn request(&self, kind: u16, flags: u16, device: u32) -> Message {
        let owner = if self.family == AF_BRIDGE { NTF_SELF } else { 0 };
        let request = Message::new(kind, flags)
            .fixed_header(&header(self.family, device, NUD_PERMANENT, owner))
            .attribute(NDA_LLADDR, &self.mac)
            .attribute(NDA_DST, &octets(self.address));
        match self.port {
            Some(port) => request.attribute(NDA_PORT, &port.to_be_bytes()),
            None => request,
        }
    }
}
