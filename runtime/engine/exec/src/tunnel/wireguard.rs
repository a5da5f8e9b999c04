//! Configures the kernel's WireGuard through generic netlink, as `linux/wireguard.h` describes.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use super::key::Key;
use super::protocol::{KEEPALIVE_INTERVAL_SECONDS, PeerConfig, Peers, inner_address};
use super::send_all;
use crate::netlink::{Message, Socket, attributes, find_attribute};

const GENL_ID_CTRL: u16 = 16;
const GENL_HDRLEN: usize = 4;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

const WG_GENL_NAME: &str = "wireguard";
const WG_GENL_VERSION: u8 = 1;
const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;
const WGDEVICE_A_IFNAME: u16 = 2;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;
const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;
const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;

const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// Sets the key and the port, which the device binds when it goes up.
pub(super) fn set_identity(socket: &mut Socket, device: &str, private_key: &Key, port: u16) -> io::Result<()> {
    let request = request(family_id(socket, WG_GENL_NAME)?, WG_CMD_SET_DEVICE, device)
        .attribute(WGDEVICE_A_PRIVATE_KEY, private_key)
        .attribute(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes());
    socket.request(request)
}

/// Makes the device's peers match `wanted`, and returns whether any differed. A peer that is as in `previous` is
/// not touched, so it keeps the endpoint that WireGuard has learned behind a NAT.
pub(super) fn set_peers(socket: &mut Socket, device: &str, previous: &Peers, wanted: &Peers) -> io::Result<bool> {
    let family = family_id(socket, WG_GENL_NAME)?;
    let replies = socket.dump(|| request(family, WG_CMD_GET_DEVICE, device))?;
    let found: BTreeSet<Key> = replies.iter().flat_map(|reply| peer_keys(&reply.payload)).collect();
    let keys = wanted.values().map(|peer| peer.key).collect();
    let start = || request(family, WG_CMD_SET_DEVICE, device);
    let removals = found
        .difference(&keys)
        .map(|key| with_peer(start(), key, WGPEER_F_REMOVE_ME, |peer| peer));
    let updates = wanted
        .iter()
        .filter(|(number, peer)| previous.get(number) != Some(peer) || !found.contains(&peer.key))
        .map(|(number, peer)| with_update(start(), *number, peer));
    send_all(socket, removals.chain(updates))
}

/// The message type of a generic netlink family.
fn family_id(socket: &mut Socket, name: &str) -> io::Result<u16> {
    let request = Message::new(GENL_ID_CTRL, 0).fixed_header(&[CTRL_CMD_GETFAMILY, 1, 0, 0]);
    let replies = socket.get(request.string_attribute(CTRL_ATTR_FAMILY_NAME, name))?;
    let id = replies.iter().find_map(|reply| {
        find_attribute(reply.payload.get(GENL_HDRLEN..)?, CTRL_ATTR_FAMILY_ID)?
            .try_into()
            .ok()
    });
    Ok(u16::from_ne_bytes(id.ok_or(io::ErrorKind::InvalidData)?))
}

fn request(family: u16, command: u8, device: &str) -> Message {
    Message::new(family, 0)
        .fixed_header(&[command, WG_GENL_VERSION, 0, 0])
        .string_attribute(WGDEVICE_A_IFNAME, device)
}

fn with_peer(request: Message, key: &Key, flags: u32, fill: impl FnOnce(Message) -> Message) -> Message {
    request.nested(WGDEVICE_A_PEERS, |peers| {
        peers.nested(0, |peer| {
            fill(
                peer.attribute(WGPEER_A_PUBLIC_KEY, key)
                    .attribute(WGPEER_A_FLAGS, &flags.to_ne_bytes()),
            )
        })
    })
}

fn with_update(request: Message, number: u8, config: &PeerConfig) -> Message {
    let allowed = |entry: Message| {
        entry
            .attribute(WGALLOWEDIP_A_FAMILY, &AF_INET.to_ne_bytes())
            .attribute(WGALLOWEDIP_A_IPADDR, &inner_address(number).octets())
            .attribute(WGALLOWEDIP_A_CIDR_MASK, &[32])
    };
    with_peer(request, &config.key, WGPEER_F_REPLACE_ALLOWEDIPS, |peer| {
        peer.attribute(WGPEER_A_ENDPOINT, &sockaddr(config.endpoint))
            .attribute(
                WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL,
                &KEEPALIVE_INTERVAL_SECONDS.to_ne_bytes(),
            )
            .nested(WGPEER_A_ALLOWEDIPS, |list| list.nested(0, allowed))
    })
}

fn peer_keys(payload: &[u8]) -> impl Iterator<Item = Key> {
    let peers = find_attribute(payload.get(GENL_HDRLEN..).unwrap_or_default(), WGDEVICE_A_PEERS);
    attributes(peers.unwrap_or_default())
        .filter_map(|(_, peer)| find_attribute(peer, WGPEER_A_PUBLIC_KEY)?.try_into().ok())
}

/// Encodes `sockaddr_in` or `sockaddr_in6`. The kernel silently ignores an endpoint of any other size.
fn sockaddr(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address {
        SocketAddr::V4(address) => [&AF_INET.to_ne_bytes()[..], &port, &address.ip().octets(), &[0; 8]].concat(),
        SocketAddr::V6(address) => {
            let scope = address.scope_id().to_ne_bytes();
            [
                &AF_INET6.to_ne_bytes()[..],
                &port,
                &[0; 4],
                &address.ip().octets(),
                &scope,
            ]
            .concat()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::Family;

    #[test]
    fn families_are_found_by_name() {
        let mut socket = Socket::open(Family::Generic).unwrap();
        assert_eq!(family_id(&mut socket, "nlctrl").unwrap(), GENL_ID_CTRL);
    }

    #[test]
    fn peers_are_encoded_as_the_kernel_lists_them() {
        for (endpoint, size) in [
            ("192.0.2.1:258", size_of::<libc::sockaddr_in>()),
            ("[2001:db8::1]:258", size_of::<libc::sockaddr_in6>()),
        ] {
            let peer = PeerConfig {
                key: [7; 32],
                endpoint: endpoint.parse().unwrap(),
            };
            let address = sockaddr(peer.endpoint);
            assert_eq!((address.len(), address[2], address[3]), (size, 1, 2));
            let message = with_update(request(30, WG_CMD_SET_DEVICE, "bw"), 3, &peer).finish(1, 0);
            assert!(peer_keys(&message[16..]).eq([peer.key]));
        }
    }
}
