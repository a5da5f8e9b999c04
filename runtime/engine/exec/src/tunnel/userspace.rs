//! WireGuard in user space, between a TUN device and a UDP socket. boringtun implements the protocol for one peer;
//! this module finds the peer of each packet and follows its endpoint.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use rustix::io::Errno;

use super::datagrams::{Datagrams, Path};
use super::key::Key;
use super::protocol::{KEEPALIVE_INTERVAL_SECONDS, PeerConfig, Peers, inner_address};

/// How often WireGuard's timers are checked. The shortest is five seconds.
const TIMER_INTERVAL: Duration = Duration::from_millis(250);
/// Each check visits all peers, so each one adds this to the interval, which stays below two seconds.
const TIMER_INTERVAL_PER_PEER: Duration = Duration::from_millis(10);

/// Enough for all peers at once. Beyond it, a sender must first prove its address with a cookie.
const MAX_HANDSHAKES_PER_SECOND: u64 = 256;

/// After this many packets, the other direction and the engine get their turn.
const MAX_PACKETS_PER_TURN: usize = 128;

/// No IP packet is larger.
const MAX_PACKET_BYTES: usize = 64 * 1024;

/// WireGuard's header and authentication tag.
const OVERHEAD_BYTES: usize = 32;

/// A WireGuard interface.
pub(super) struct Device {
    private_key: StaticSecret,
    public_key: PublicKey,
    tun: OwnedFd,
    udp: Datagrams,
    peers: BTreeMap<u8, Peer>,
    limiter: RateLimiter,
    next_timer: Instant,
    input: Vec<u8>,
    /// Larger than `input` by the overhead, because boringtun panics if its output does not fit.
    output: Vec<u8>,
}

struct Peer {
    config: PeerConfig,
    /// That of the last authenticated datagram, or the advertised one.
    path: Path,
    protocol: Box<Tunn>,
    /// About when the last packet was sent. boringtun's own keepalive would ignore that.
    sent_at: Instant,
}

impl Device {
    pub(super) fn new(private_key: Key, tun: OwnedFd, udp: OwnedFd) -> Self {
        let private_key = StaticSecret::from(private_key);
        let public_key = PublicKey::from(&private_key);
        Self {
            private_key,
            public_key,
            tun,
            udp: Datagrams::new(udp),
            peers: BTreeMap::new(),
            limiter: RateLimiter::new(&public_key, MAX_HANDSHAKES_PER_SECOND),
            next_timer: Instant::now(),
            input: vec![0; MAX_PACKET_BYTES],
            output: vec![0; MAX_PACKET_BYTES + OVERHEAD_BYTES],
        }
    }

    /// The TUN device and the UDP socket.
    pub(super) fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.tun.as_fd(), self.udp.as_fd()]
    }

    /// The time until [`Self::work`] is due even without packets.
    pub(super) fn timeout(&self) -> Duration {
        self.next_timer.saturating_duration_since(Instant::now())
    }

    /// Replaces the peers. Unchanged ones keep their sessions and paths.
    pub(super) fn set_peers(&mut self, wanted: &Peers) {
        self.peers
            .retain(|number, peer| wanted.get(number) == Some(&peer.config));

        // `limiter` has admitted whatever reaches a peer. A second limit would respond to unauthenticated datagrams.
        let unlimited = Arc::new(RateLimiter::new(&self.public_key, u64::MAX));
        for (&number, &config) in wanted {
            self.peers.entry(number).or_insert_with(|| {
                let preshared_key = None;
                let persistent_keepalive = None;
                let mut protocol = Box::new(Tunn::new(
                    self.private_key.clone(),
                    config.key.into(),
                    preshared_key,
                    persistent_keepalive,
                    number.into(),
                    Some(Arc::clone(&unlimited)),
                ));
                let path = Path {
                    remote: config.endpoint,
                    local: None,
                };

                // The peer may still be sending in a session of an earlier process.
                let force_resend = false;
                send(
                    &mut self.udp,
                    path,
                    protocol.format_handshake_initiation(&mut self.output, force_resend),
                );
                Peer {
                    config,
                    path,
                    protocol,
                    sent_at: Instant::now(),
                }
            });
        }

        self.udp.flush();
    }

    /// Handles due timers and one turn of packets. Fails if the TUN device was deleted.
    pub(super) fn work(&mut self, has_packets: bool, has_datagrams: bool) -> io::Result<()> {
        if self.timeout().is_zero() {
            self.run_timers();
        }
        if has_datagrams {
            self.receive_datagrams();
        }
        // The kernel responds to many packets while they are being written.
        if has_packets || has_datagrams {
            self.encrypt_packets()?;
        }
        self.udp.flush();
        Ok(())
    }

    /// Runs each peer's WireGuard timers, starts a new handshake with an expired peer, and sends the keepalives that
    /// are due.
    fn run_timers(&mut self) {
        let now = Instant::now();
        let count = u32::try_from(self.peers.len()).unwrap_or_default();
        self.next_timer = now + TIMER_INTERVAL + TIMER_INTERVAL_PER_PEER * count;
        self.limiter.reset_count();

        for Peer {
            config,
            path,
            protocol,
            sent_at,
        } in self.peers.values_mut()
        {
            send(&mut self.udp, *path, protocol.update_timers(&mut self.output));
            // boringtun gives up after 90 s, but a host behind a NAT is reachable only if it keeps trying.
            if protocol.is_expired() {
                *path = Path {
                    remote: config.endpoint,
                    local: None,
                };
                let force_resend = false;
                send(
                    &mut self.udp,
                    *path,
                    protocol.format_handshake_initiation(&mut self.output, force_resend),
                );
            } else if now.saturating_duration_since(*sent_at).as_secs() >= u64::from(KEEPALIVE_INTERVAL_SECONDS) {
                *sent_at = now;
                send(&mut self.udp, *path, protocol.encapsulate(&[], &mut self.output));
            }
        }
    }

    fn encrypt_packets(&mut self) -> io::Result<()> {
        for _ in 0..MAX_PACKETS_PER_TURN {
            let packet = match rustix::io::read(&self.tun, &mut self.input[..]) {
                Err(Errno::AGAIN | Errno::INTR) => break,
                length => &self.input[..length?],
            };
            if let Some(IpAddr::V4(destination)) = Tunn::dst_address(packet)
                && let Some(peer) = self.peers.get_mut(&destination.octets()[3])
            {
                peer.sent_at = self.next_timer;
                send(
                    &mut self.udp,
                    peer.path,
                    peer.protocol.encapsulate(packet, &mut self.output),
                );
            }
        }
        Ok(())
    }

    fn receive_datagrams(&mut self) {
        let mut input = std::mem::take(&mut self.input);
        let mut count = 0;
        while count < MAX_PACKETS_PER_TURN
            && let Some((path, datagrams)) = self.udp.receive(&mut input)
        {
            count += datagrams.len().max(1);
            for datagram in datagrams {
                self.decrypt(path, datagram);
            }
        }
        self.input = input;
    }

    /// Handles one datagram. `None` if it is dropped.
    fn decrypt(&mut self, path: Path, datagram: &[u8]) -> Option<()> {
        let sender = Some(path.remote.ip());
        let packet = match self.limiter.verify_packet(sender, datagram, &mut self.output) {
            Ok(packet) => packet,
            // Under load, the limiter asks the sender to prove its address with a cookie.
            Err(cookie) => {
                send(&mut self.udp, path, cookie);
                return None;
            }
        };
        let number = self.claimed_peer(&packet)?;
        let peer = self.peers.get_mut(&number)?;

        match peer.protocol.decapsulate(sender, datagram, &mut self.output) {
            TunnResult::Done => {}
            TunnResult::WriteToNetwork(response) => self.udp.push(path, response),
            TunnResult::WriteToTunnelV4(packet, source) if source == inner_address(number) => {
                rustix::io::write(&self.tun, packet).ok()?;
            }
            TunnResult::WriteToTunnelV4(..) | TunnResult::WriteToTunnelV6(..) | TunnResult::Err(_) => return None,
        }

        match packet {
            // A cookie does not prove that its sender has the peer's key.
            Packet::PacketCookieReply(_) => {}
            Packet::HandshakeInit(_) => peer.path = path,
            Packet::HandshakeResponse(_) | Packet::PacketData(_) => {
                peer.path = path;
                // The session is confirmed: send the packets that have waited for it.
                while send(
                    &mut self.udp,
                    path,
                    peer.protocol.decapsulate(None, &[], &mut self.output),
                ) {}
            }
        }
        Some(())
    }

    /// The number of the peer that a datagram claims to come from.
    fn claimed_peer(&self, packet: &Packet<'_>) -> Option<u8> {
        let session = match packet {
            Packet::HandshakeInit(initiation) => {
                let key = parse_handshake_anon(&self.private_key, &self.public_key, initiation)
                    .ok()?
                    .peer_static_public;
                return self
                    .peers
                    .iter()
                    .find_map(|(number, peer)| (peer.config.key == key).then_some(*number));
            }
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        // boringtun counts a peer's sessions in the lowest byte.
        (session >> 8).try_into().ok()
    }
}

/// Queues the result's datagram, and returns whether it has one.
fn send(udp: &mut Datagrams, path: Path, result: TunnResult<'_>) -> bool {
    let TunnResult::WriteToNetwork(datagram) = result else {
        return false;
    };
    udp.push(path, datagram);
    true
}
