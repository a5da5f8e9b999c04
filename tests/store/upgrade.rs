//! Tests clusters in which some members use a newer peer protocol version, or have no version in common.
//!
//! No newer release exists yet, so it is simulated: a proxy in front of a member rewrites incoming handshakes
//! to advertise a higher version and extra fields.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use berth_harness::{Cluster, Lan, Scratch, need_root, run, until};
use serde_json::{Value, json};

use crate::recorder::{assert_history_consistent, record_history};
use crate::{FAST_ELECTION_FLAGS, berth};

/// The members' Raft peer port. The proxies that rewrite protocol versions listen on `PROXY_PORT`.
const PEER_PORT: u16 = 2380;
const PROXY_PORT: u16 = 12_380;
/// Peer protocol frame types whose payload includes the sender's supported version range: the handshake
/// (`HELLO_FRAME`) and the cluster information request (`QUERY_FRAME`).
const HELLO_FRAME: u8 = 1;
const QUERY_FRAME: u8 = 13;
/// Frame header size: length, checksum and kind.
const HEADER_BYTES: usize = 9;
/// Timeout for a fault to take effect.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The Castagnoli checksum, bit by bit.
fn crc32c(bytes: impl Iterator<Item = u8>) -> u32 {
    let step = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    !bytes.fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(byte), |crc, _| step(crc)))
}

fn encode_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap();
    let sum = crc32c(std::iter::once(kind).chain(payload.iter().copied()));
    let header = [length.to_be_bytes(), sum.to_be_bytes()].concat();
    [&header[..], &[kind], payload].concat()
}

/// A proxy that rewrites the protocol versions that connecting peers advertise.
struct VersionProxy {
    /// The lowest peer protocol version to advertise in rewritten handshakes.
    min_version: u16,
    max_version: u16,
    rewritten: AtomicU64,
}

impl VersionProxy {
    /// Starts the proxy in a host's network namespace and redirects the member's incoming peer traffic to it.
    fn open(lan: &Lan, host: u8, versions: (u16, u16)) -> Arc<VersionProxy> {
        let proxy = Arc::new(VersionProxy {
            min_version: versions.0,
            max_version: versions.1,
            rewritten: AtomicU64::new(0),
        });
        let (own, name) = (Arc::clone(&proxy), lan.host_netns(host));
        let address = SocketAddr::new(lan.address(host), PEER_PORT);
        let (ready, opened) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let namespace = std::fs::File::open(format!("/run/netns/{name}")).unwrap();
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let listener = TcpListener::bind(("0.0.0.0", PROXY_PORT)).unwrap();
            ready.send(()).unwrap();
            for caller in listener.incoming().map_while(Result::ok) {
                let proxy = Arc::clone(&own);
                std::thread::spawn(move || proxy.relay(caller, address));
            }
        });
        opened.recv_timeout(TIMEOUT).unwrap();
        let rule = format!(
            "netns exec {} iptables -t nat -A PREROUTING -p tcp --dport {PEER_PORT} -j REDIRECT --to-ports {PROXY_PORT}",
            lan.host_netns(host)
        );
        let result = run(Command::new("ip").args(rule.split_whitespace()), TIMEOUT);
        assert_eq!(result.code, 0, "{}", result.stderr);
        proxy
    }

    /// Relays a peer connection until either side disconnects, rewriting only the protocol versions in its
    /// handshake frame.
    fn relay(&self, mut caller: TcpStream, member: SocketAddr) -> Option<()> {
        let mut header = [0; HEADER_BYTES];
        caller.read_exact(&mut header).ok()?;
        let length = u32::from_be_bytes(*header.first_chunk()?);
        let mut payload = vec![0; usize::try_from(length).ok()?];
        caller.read_exact(&mut payload).ok()?;
        let kind = header[HEADER_BYTES - 1];
        if kind == HELLO_FRAME || kind == QUERY_FRAME {
            payload = self.rewrite_handshake(&payload);
            self.rewritten.fetch_add(1, Ordering::Relaxed);
        }
        let mut member = TcpStream::connect_timeout(&member, TIMEOUT).ok()?;
        member.write_all(&encode_frame(kind, &payload)).ok()?;
        let (mut back, mut to) = (member.try_clone().ok()?, caller.try_clone().ok()?);
        std::thread::spawn(move || {
            let _ended = std::io::copy(&mut back, &mut to);
            let _closed = to.shutdown(std::net::Shutdown::Both);
        });
        let _ended = std::io::copy(&mut caller, &mut member);
        member.shutdown(std::net::Shutdown::Both).ok()
    }

    fn rewrite_handshake(&self, payload: &[u8]) -> Vec<u8> {
        let mut handshake: Value = serde_json::from_slice(payload).unwrap();
        handshake["versions"] = json!([self.min_version, self.max_version]);
        handshake["features"] = json!(["what nobody knows yet"]);
        if handshake["about"].is_object() {
            handshake["about"]["zone"] = json!("a");
        }
        handshake.to_string().into_bytes()
    }
}

#[test]
fn rolling_upgrade_to_newer_peer_protocol() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "300"]].concat();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &flags);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let history = record_history(&cluster.clients(), 17, |_| {
            for at in 0..3 {
                cluster.stop(at);
                let proxy = VersionProxy::open(&lan, u8::try_from(at).unwrap(), (4, 5));
                cluster.restart(at);
                cluster.wait_all_healthy();
                until("handshakes from upgraded members", TIMEOUT, || {
                    (proxy.rewritten.load(Ordering::Relaxed) >= 2).then_some(())
                });
            }
            // Also force an election among the upgraded members.
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.restart(leader);
            cluster.wait_all_healthy();
        });
        assert_history_consistent(&history, &cluster);
        for at in 0..3 {
            assert!(
                !cluster.log(at).contains("no common protocol version"),
                "{}",
                cluster.log(at)
            );
        }
    });
}

#[test]
fn incompatible_member_is_rejected_with_reason_and_cluster_keeps_working() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.member_endpoints(), &FAST_ELECTION_FLAGS);
    lan.run_in_bridge_netns(|| {
        cluster.wait_all_healthy();
        let old = 2;
        cluster.stop(old);
        let proxy = VersionProxy::open(&lan, u8::try_from(old).unwrap(), (90, 99));
        cluster.restart(old);
        until("handshakes with an incompatible version", TIMEOUT, || {
            (proxy.rewritten.load(Ordering::Relaxed) >= 2).then_some(())
        });
        until("the reason", TIMEOUT, || {
            let logged = (0..2).any(|at| cluster.log(at).contains("no common protocol version"));
            logged.then_some(())
        });
        until("a write of the others", TIMEOUT, || {
            crate::workload::put_key(cluster.client(0), "/newer", "1")
        });
        assert_ne!(cluster.current_leader(), Some(old));
    });
}
