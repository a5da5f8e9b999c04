//! The fuzz target `tunnel`: a [`Device`] with two peers. Socket pairs stand in for its TUN device and its UDP socket.
//!
//! The input is a series of [`Record`]s, since a fuzzer cannot encrypt. The properties are:
//! - A peer's packet is delivered, unchanged, exactly if it is IPv4, complete and from that peer's own address.
//! - A peer's datagram moves only its own path.
//! - Forged, altered and replayed datagrams deliver nothing and move no path. Only under load do they get a response,
//!   which is smaller.
//! - A local packet goes only to the peer that its destination names.
//! - A batch splits into the datagrams that were queued, and stays within the kernel's limits.
//! - An ICMP packet counts for a host exactly if it is that host's reply to one of our probes.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use berth_wire::network::{Cidr, Probe};
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Tunn, TunnResult};
use boringtun::x25519::PublicKey;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};

use super::{Device, MAX_HANDSHAKES_PER_SECOND, MAX_PACKET_BYTES, OVERHEAD_BYTES};
use crate::tunnel::datagrams::{Batch, Path};
use crate::tunnel::key::{Key, public_key};
use crate::tunnel::probe::read_reply;
use crate::tunnel::protocol::{PeerConfig, Peers};

/// Further records are ignored, so that an input stays fast.
const MAX_RECORDS: usize = 32;

/// A record with a handshake takes as long as a hundred others. Further ones are ignored.
const MAX_HANDSHAKE_RECORDS: usize = 2;

const DEVICE_KEY: Key = [9; 32];

/// The port of the peers' advertised endpoints, and that of the stranger. No record has either.
const ADVERTISED_PORT: u16 = 1000;
const STRANGER_PORT: u16 = 2000;

thread_local! {
    /// Sessions are expensive, so all inputs share them. No timer runs, so they never expire.
    static NETWORK: RefCell<Network> = RefCell::new(Network::new());
}

/// Checks the module's properties.
///
/// # Panics
/// If one does not hold.
pub fn check(mut input: &[u8]) {
    NETWORK.with_borrow_mut(|network| {
        network.reset();

        let mut handshakes = 0;
        for record in std::iter::from_fn(|| Record::take(&mut input)).take(MAX_RECORDS) {
            if record.kind.is_ascii_uppercase() {
                handshakes += 1;
                if handshakes > MAX_HANDSHAKE_RECORDS {
                    continue;
                }
            }
            network.play(&record);
        }
    });
}

/// One event: a byte each for its kind, its sender and the length of its payload, and then the payload.
struct Record<'a> {
    /// See [`Network::play`].
    kind: u8,
    /// The sender's port. Its lowest bit also chooses the peer, and its highest pads the packet.
    sender: u8,
    payload: &'a [u8],
}

impl<'a> Record<'a> {
    fn take(input: &mut &'a [u8]) -> Option<Self> {
        let (&[kind, sender, length], rest) = input.split_first_chunk::<3>()?;
        let (payload, rest) = rest.split_at(rest.len().min(length.into()));
        *input = rest;
        Some(Self { kind, sender, payload })
    }

    fn packet(&self) -> Vec<u8> {
        let mut packet = self.payload.to_vec();
        if self.sender >= 0x80 {
            packet.resize(MAX_PACKET_BYTES - OVERHEAD_BYTES, 0);
        }
        packet
    }

    /// Flips the bits of `datagram` that are set in the payload.
    fn alter(&self, datagram: &[u8]) -> Vec<u8> {
        let mut altered = datagram.to_vec();
        for (byte, mask) in altered.iter_mut().zip(self.payload) {
            *byte ^= mask;
        }
        altered
    }
}

/// The other end of a tunnel.
struct Host {
    number: u8,
    key: Key,
    protocol: Tunn,
    output: Vec<u8>,
    /// The last handshake message in each direction, which anybody on the path can record.
    sent_handshake: Vec<u8>,
    received_handshake: Vec<u8>,
}

impl Host {
    fn new(number: u8) -> Self {
        let private_key = [number; 32];
        let key = public_key(&private_key);
        let unlimited = Arc::new(RateLimiter::new(&key.into(), u64::MAX));
        let device = PublicKey::from(public_key(&DEVICE_KEY));
        Self {
            number,
            key,
            protocol: Tunn::new(private_key.into(), device, None, None, 0, Some(unlimited)),
            output: vec![0; MAX_PACKET_BYTES + OVERHEAD_BYTES],
            sent_handshake: Vec::new(),
            received_handshake: Vec::new(),
        }
    }

    fn initiate(&mut self) -> Vec<u8> {
        let force_resend = true;
        let result = self
            .protocol
            .format_handshake_initiation(&mut self.output, force_resend);
        datagram_of(result).expect("a forced handshake starts")
    }

    fn respond(&mut self, datagram: &[u8]) -> Option<Vec<u8>> {
        let is_handshake = matches!(datagram, [1 | 2, ..]);
        if is_handshake {
            self.received_handshake = datagram.to_vec();
        }
        datagram_of(self.protocol.decapsulate(None, datagram, &mut self.output))
    }

    fn encrypt(&mut self, packet: &[u8]) -> Vec<u8> {
        datagram_of(self.protocol.encapsulate(packet, &mut self.output)).expect("the host has a session")
    }

    fn decrypt(&mut self, datagram: &[u8]) -> Option<Vec<u8>> {
        let TunnResult::WriteToTunnelV4(packet, _) = self.protocol.decapsulate(None, datagram, &mut self.output) else {
            return None;
        };
        Some(packet.to_vec())
    }
}

/// What the device has written.
struct Effects {
    delivered: Vec<Vec<u8>>,
    sent: Vec<Vec<u8>>,
}

struct Network {
    device: Device,
    /// The other end of the TUN device.
    kernel: OwnedFd,
    /// The other end of the UDP socket.
    wire: OwnedFd,
    peers: [Host; 2],
    /// A valid initiation from a key that is no peer's.
    unknown_initiation: Vec<u8>,
    buffer: Vec<u8>,
}

impl Network {
    fn new() -> Self {
        // This type keeps the boundaries of messages, and ignores their addresses.
        let pair = || {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).expect("a socket pair opens")
        };
        let (tun, kernel) = pair();
        let (udp, wire) = pair();
        let mut network = Self {
            device: Device::new(DEVICE_KEY, tun, udp),
            kernel,
            wire,
            peers: [Host::new(1), Host::new(2)],
            unknown_initiation: Host::new(3).initiate(),
            buffer: vec![0; MAX_PACKET_BYTES + OVERHEAD_BYTES],
        };

        let advertised = path_from(ADVERTISED_PORT);
        let endpoint = advertised.remote;
        let mut configs = Peers::new();
        for &Host { number, key, .. } in &network.peers {
            configs.insert(number, PeerConfig { key, endpoint });
        }
        network.device.set_peers(&configs);

        let initiations = network.take_effects().sent;
        assert_eq!(initiations.len(), network.peers.len());
        for (index, initiation) in initiations.iter().enumerate() {
            let response = network.peers[index].respond(initiation);
            network.finish_handshake(index, advertised, response.expect("the peer responds"));
        }
        network
    }

    /// Undoes what the previous input has changed.
    fn reset(&mut self) {
        self.limit_handshakes(MAX_HANDSHAKES_PER_SECOND);
        for peer in self.device.peers.values_mut() {
            peer.path = path_from(ADVERTISED_PORT);
        }
    }

    fn limit_handshakes(&mut self, per_second: u64) {
        self.device.limiter = RateLimiter::new(&self.device.public_key, per_second);
    }

    /// The kinds in upper case involve a handshake.
    fn play(&mut self, record: &Record<'_>) {
        let index = usize::from(record.sender & 1);
        let path = path_from(record.sender.into());
        match record.kind {
            b'd' => self.send_from_peer(index, path, &record.packet()),
            b't' => self.send_from_kernel(&record.packet()),
            b'a' => self.send_altered_packet(index, record),
            b'c' => self.send_forged_cookie(index, record),
            b'b' => check_batches(record.payload),
            b'p' => check_probe_reply(record.payload),
            b'I' => {
                let initiation = self.peers[index].initiate();
                self.finish_handshake(index, path, initiation);
            }
            b'R' => self.respond_to_device(index, path),
            b'H' => self.expect_ignored(&record.alter(&self.peers[index].sent_handshake)),
            b'U' => self.expect_ignored(&record.alter(&self.unknown_initiation)),
            b'L' => self.replay_under_load(index),
            _ => self.expect_ignored(&record.packet()),
        }
    }

    fn paths(&self) -> Vec<Path> {
        self.device.peers.values().map(|peer| peer.path).collect()
    }

    fn take_effects(&mut self) -> Effects {
        self.device.udp.flush();

        let mut drain = |socket: &OwnedFd| {
            let mut messages = Vec::new();
            while let Ok(length) = rustix::io::read(socket, &mut self.buffer[..]) {
                messages.push(self.buffer[..length].to_vec());
            }
            messages
        };
        Effects {
            delivered: drain(&self.kernel),
            sent: drain(&self.wire),
        }
    }

    fn receive(&mut self, path: Path, datagram: &[u8]) -> Effects {
        self.device.decrypt(path, datagram);
        self.take_effects()
    }

    /// Sends a datagram that must change nothing, and returns the responses.
    fn send_from_stranger(&mut self, datagram: &[u8]) -> Vec<Vec<u8>> {
        let paths = self.paths();
        let effects = self.receive(path_from(STRANGER_PORT), datagram);
        assert!(effects.delivered.is_empty(), "a stranger's packet was delivered");
        assert_eq!(self.paths(), paths, "a stranger moved a path");
        effects.sent
    }

    fn expect_ignored(&mut self, datagram: &[u8]) {
        let responses = self.send_from_stranger(datagram);
        assert!(responses.is_empty(), "a stranger got a response");
    }

    fn send_from_peer(&mut self, index: usize, path: Path, packet: &[u8]) {
        let own_address = [169, 254, 77, self.peers[index].number];
        let expected = complete_ipv4(packet).filter(|_| packet[12..16] == own_address);
        let mut paths = self.paths();
        let is_keepalive = packet.is_empty();
        if expected.is_some() || is_keepalive {
            paths[index] = path;
        }

        let datagram = self.peers[index].encrypt(packet);
        let effects = self.receive(path, &datagram);
        assert_eq!(effects.delivered, Vec::from_iter(expected));
        assert!(effects.sent.is_empty(), "a packet got a response");
        assert_eq!(self.paths(), paths);

        self.expect_ignored(&datagram);
    }

    fn send_from_kernel(&mut self, packet: &[u8]) {
        rustix::io::write(&self.kernel, packet).expect("the TUN device has space");
        self.device.encrypt_packets().expect("the TUN device is open");
        let sent = self.take_effects().sent;

        let recipient = self.peers.iter_mut().find(|peer| {
            let is_ipv4 = packet.len() >= 20 && packet[0] >> 4 == 4;
            is_ipv4 && packet[19] == peer.number
        });
        let Some(recipient) = recipient else {
            assert!(sent.is_empty(), "a packet for no peer was sent");
            return;
        };
        assert_eq!(sent.len(), 1);
        assert_eq!(recipient.decrypt(&sent[0]).as_deref(), complete_ipv4(packet));
    }

    fn send_altered_packet(&mut self, index: usize, record: &Record<'_>) {
        // With its header and tag, this is as long as a cookie, which it can thus be turned into.
        let mut packet = [0; 32];
        packet[..4].copy_from_slice(&[0x45, 0, 0, 32]);
        packet[12..16].copy_from_slice(&[169, 254, 77, self.peers[index].number]);

        let datagram = self.peers[index].encrypt(&packet);
        let altered = record.alter(&datagram);
        if altered != datagram {
            self.expect_ignored(&altered);
        }

        // If the original were held back, libFuzzer could learn it from the comparison above, and send it as a stranger.
        let effects = self.receive(self.paths()[index], &datagram);
        assert_eq!(effects.delivered, [packet], "a forgery has displaced the original");
    }

    /// A valid cookie takes only the peer's public key and a recorded handshake.
    fn send_forged_cookie(&mut self, index: usize, record: &Record<'_>) {
        let peer = &self.peers[index];
        let overloaded = RateLimiter::new(&peer.key.into(), 0);
        let sender = Some(Ipv4Addr::LOCALHOST.into());
        let result = overloaded.verify_packet(sender, &peer.received_handshake, &mut self.buffer);
        let cookie = result.err().and_then(datagram_of).expect("the limiter makes a cookie");
        self.expect_ignored(&record.alter(&cookie));
    }

    fn replay_under_load(&mut self, index: usize) {
        let handshake = self.peers[index].sent_handshake.clone();
        self.limit_handshakes(0);
        let responses = self.send_from_stranger(&handshake);
        self.limit_handshakes(MAX_HANDSHAKES_PER_SECOND);

        assert_eq!(responses.len(), 1);
        assert!(responses[0].len() < handshake.len(), "a flood is amplified");
    }

    fn respond_to_device(&mut self, index: usize, path: Path) {
        let peer = &mut self.peers[index];
        let session = self.device.peers.get_mut(&peer.number).expect("the peer is configured");
        let force_resend = true;
        let result = session
            .protocol
            .format_handshake_initiation(&mut self.buffer, force_resend);
        let response = datagram_of(result).and_then(|initiation| peer.respond(&initiation));
        self.finish_handshake(index, path, response.expect("the peer responds"));
    }

    /// Sends a peer's handshake message, and relays what follows from it.
    fn finish_handshake(&mut self, index: usize, path: Path, message: Vec<u8>) {
        let mut paths = self.paths();
        paths[index] = path;

        let sent = self.receive(path, &message).sent;
        assert_eq!(sent.len(), 1);
        assert_eq!(self.paths(), paths);
        self.peers[index].sent_handshake = message;

        if let Some(keepalive) = self.peers[index].respond(&sent[0]) {
            self.receive(path, &keepalive);
        }
    }
}

fn path_from(port: u16) -> Path {
    Path {
        remote: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
        local: None,
    }
}

fn datagram_of(result: TunnResult<'_>) -> Option<Vec<u8>> {
    let TunnResult::WriteToNetwork(datagram) = result else {
        return None;
    };
    Some(datagram.to_vec())
}

/// An IPv4 packet without its padding. `None` for another version, or if bytes are missing.
fn complete_ipv4(packet: &[u8]) -> Option<&[u8]> {
    let header = packet.first_chunk::<20>().filter(|header| header[0] >> 4 == 4)?;
    packet.get(..usize::from(u16::from_be_bytes([header[2], header[3]])))
}

/// Queues one datagram for each two bytes, which choose its path and its size.
fn check_batches(payload: &[u8]) {
    let mut batch = Batch::default();
    let mut queued = Vec::new();
    for (filler, pair) in (0_u8..).zip(payload.chunks_exact(2)) {
        let path = path_from((pair[0] & 1).into());
        let datagram = vec![filler; 1 + usize::from(pair[0] >> 1) * 16 + usize::from(pair[1])];
        if !batch.accepts(path, &datagram) {
            check_batch(&std::mem::take(&mut batch), &std::mem::take(&mut queued));
        }
        batch.push(path, &datagram);
        queued.push((path, datagram));
    }
    check_batch(&batch, &queued);
}

fn check_batch(batch: &Batch, queued: &[(Path, Vec<u8>)]) {
    let Some((path, size)) = batch.shape else {
        assert!(queued.is_empty(), "datagrams were lost");
        return;
    };
    let segments = Vec::from_iter(batch.bytes.chunks(size).map(|segment| (path, segment.to_vec())));
    assert_eq!(segments, queued);

    // These are Linux's `UDP_MAX_SEGMENTS` before 6.9, and the largest payload of UDP over IPv4.
    assert!(segments.len() <= 64 && batch.bytes.len() <= 65_507);
}

fn check_probe_reply(packet: &[u8]) {
    let range = Cidr::new(Ipv4Addr::new(10, 208, 0, 0), 13);
    let header_length = packet.first().map_or(0, |first| usize::from(first % 16) * 4);
    let expected = match (packet.get(12..16), packet.get(header_length..)) {
        (Some(&[10, 208, 0, peer]), Some(&[0, _, _, _, b'i', b'd', high, low, ..])) => Some(Probe {
            peer,
            sequence: u16::from_be_bytes([high, low]),
            size: 1400,
        }),
        _ => None,
    };
    assert_eq!(read_reply(range, *b"id", packet, 1400), expected);
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("tunnel", 2_000, super::check);
    }
}
