//! Members of which some speak a newer version of the peers' protocol, and members that speak none that this one knows.
//!
//! A newer program does not exist yet, so it is played on the wire: what others say to a member when they call it passes a
//! door that makes of it what a newer program would say. It speaks one more version, and says more about itself.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::Duration;

use berth_harness::{Cluster, Lan, Response, Scratch, V3, need_root, run, until};
use serde_json::{Value, json};

use crate::recorder::{check, recorded};
use crate::{QUICK, berth};

/// Members listen here, and the doors there.
const PEER_PORT: u16 = 2380;
const DOOR_PORT: u16 = 12_380;
/// The frames that tell of versions: of a caller, and of one that only asks.
const HELLO: u8 = 1;
const QUESTION: u8 = 13;
/// Length, checksum, kind.
const HEADER: usize = 9;
/// Longest wait for what a fault leads to.
const LONGEST: Duration = Duration::from_secs(30);

/// The Castagnoli checksum, bit by bit.
fn crc32c(bytes: impl Iterator<Item = u8>) -> u32 {
    let step = |crc: u32| (crc >> 1) ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
    !bytes.fold(!0, |crc, byte| {
        (0..8).fold(crc ^ u32::from(byte), |crc, _| step(crc))
    })
}

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap();
    let sum = crc32c(std::iter::once(kind).chain(payload.iter().copied()));
    let head = [length.to_be_bytes(), sum.to_be_bytes()].concat();
    [&head[..], &[kind], payload].concat()
}

/// What callers say of themselves at a door.
struct Door {
    /// The lowest and the highest version that they speak.
    lowest: u16,
    highest: AtomicU16,
    passed: AtomicU64,
}

impl Door {
    /// Opens it at a host: what comes to its member comes here first. The thread stands at that host.
    fn open(lan: &Lan, host: u8, versions: (u16, u16)) -> Arc<Door> {
        let door = Arc::new(Door {
            lowest: versions.0,
            highest: AtomicU16::new(versions.1),
            passed: AtomicU64::new(0),
        });
        let (own, name) = (Arc::clone(&door), lan.host(host));
        let address = SocketAddr::new(lan.address(host), PEER_PORT);
        let (ready, opened) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let namespace = std::fs::File::open(format!("/run/netns/{name}")).unwrap();
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            let listener = TcpListener::bind(("0.0.0.0", DOOR_PORT)).unwrap();
            ready.send(()).unwrap();
            for caller in listener.incoming().map_while(Result::ok) {
                let door = Arc::clone(&own);
                std::thread::spawn(move || door.pass(caller, address));
            }
        });
        opened.recv_timeout(LONGEST).unwrap();
        let rule = format!(
            "netns exec {} iptables -t nat -A PREROUTING -p tcp --dport {PEER_PORT} -j REDIRECT --to-ports {DOOR_PORT}",
            lan.host(host)
        );
        let made = run(Command::new("ip").args(rule.split_whitespace()), LONGEST);
        assert_eq!(made.code, 0, "{}", made.stderr);
        door
    }

    /// The first frame is changed, the rest goes through as it is. Whoever breaks off ends it.
    fn pass(&self, mut caller: TcpStream, member: SocketAddr) -> Option<()> {
        let mut head = [0; HEADER];
        caller.read_exact(&mut head).ok()?;
        let length = u32::from_be_bytes(*head.first_chunk()?);
        let mut payload = vec![0; usize::try_from(length).ok()?];
        caller.read_exact(&mut payload).ok()?;
        let kind = head[HEADER - 1];
        if kind == HELLO || kind == QUESTION {
            payload = self.newer(&payload);
            self.passed.fetch_add(1, Ordering::Relaxed);
        }
        let mut member = TcpStream::connect_timeout(&member, LONGEST).ok()?;
        member.write_all(&frame(kind, &payload)).ok()?;
        let (mut back, mut to) = (member.try_clone().ok()?, caller.try_clone().ok()?);
        std::thread::spawn(move || {
            let _ended = std::io::copy(&mut back, &mut to);
            let _closed = to.shutdown(std::net::Shutdown::Both);
        });
        let _ended = std::io::copy(&mut caller, &mut member);
        member.shutdown(std::net::Shutdown::Both).ok()
    }

    fn newer(&self, payload: &[u8]) -> Vec<u8> {
        let mut said: Value = serde_json::from_slice(payload).unwrap();
        said["versions"] = json!([self.lowest, self.highest.load(Ordering::Relaxed)]);
        said["features"] = json!(["what nobody knows yet"]);
        if said["about"].is_object() {
            said["about"]["zone"] = json!("a");
        }
        said.to_string().into_bytes()
    }
}

#[test]
fn members_are_upgraded_one_after_the_other_to_a_newer_version_of_the_protocol() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let flags = [&QUICK[..], &["--snapshot-count", "300"]].concat();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &flags);
    lan.within(|| {
        cluster.wait_all();
        let history = recorded(&cluster.clients(), 17, |_| {
            for at in 0..3 {
                cluster.stop(at);
                let door = Door::open(&lan, u8::try_from(at).unwrap(), (1, 4));
                cluster.restart(at);
                cluster.wait_all();
                until("calls of newer members", LONGEST, || {
                    (door.passed.load(Ordering::Relaxed) >= 2).then_some(())
                });
            }
            // An election among them, too.
            let leader = cluster.leader();
            cluster.kill(leader);
            cluster.restart(leader);
            cluster.wait_all();
        });
        check(&history, &cluster);
        for at in 0..3 {
            assert!(
                !cluster.log(at).contains("no version of the protocol"),
                "{}",
                cluster.log(at)
            );
        }
    });
}

/// Asks a member for two writes in one step.
fn transact(cluster: &Cluster, at: usize) -> Response {
    let body = r#"{"writes":[{"action":"set","key":"/a"},{"action":"set","key":"/b"}]}"#;
    cluster.ask_json(at, "POST", "/berth/transaction", body)
}

#[test]
fn transactions_are_taken_once_the_last_member_is_upgraded() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let doors: Vec<_> = (0..3).map(|at| Door::open(&lan, at, (1, 1))).collect();
    let flags = [&QUICK[..], &["--snapshot-count", "20"]].concat();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &flags);
    lan.within(|| {
        cluster.wait_all();
        for at in 0..3 {
            let answer = transact(&cluster, at);
            assert_eq!(answer.status, 503, "{}", answer.text());
            assert!(
                answer.text().contains("does not know transactions"),
                "{}",
                answer.text()
            );
        }
        assert!(crate::workload::put(cluster.client(0), "/single", "1").is_some());
        for (at, door) in doors.iter().enumerate() {
            cluster.stop(at);
            door.highest.store(2, Ordering::Relaxed);
            cluster.restart(at);
            cluster.wait_all();
        }
        // At each of them, so that two forward it to the leader.
        for at in 0..3 {
            until("a transaction", LONGEST, || {
                (transact(&cluster, at).status == 200).then_some(())
            });
        }
        // Who starts while another is away has not heard of that one, but knows what was written, though that went into snapshots.
        for number in 0..50 {
            assert!(crate::workload::put(cluster.client(0), "/single", &number.to_string()).is_some());
        }
        cluster.kill(2);
        cluster.stop(0);
        cluster.restart(0);
        cluster.wait_healthy(0);
        until("a transaction without a member", LONGEST, || {
            (transact(&cluster, 0).status == 200).then_some(())
        });
    });
}

#[test]
fn v3_is_served_once_the_last_member_is_upgraded() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let doors: Vec<_> = (0..3).map(|at| Door::open(&lan, at, (1, 2))).collect();
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &QUICK);
    lan.within(|| {
        cluster.wait_all();
        for at in 0..3 {
            let refusal = V3::new(cluster.client(at)).put("k", "1").unwrap_err();
            assert_eq!(refusal, "etcdserver: not capable");
        }
        for (at, door) in doors.iter().enumerate() {
            cluster.stop(at);
            door.highest.store(3, Ordering::Relaxed);
            cluster.restart(at);
            cluster.wait_all();
        }
        until("a put", LONGEST, || V3::new(cluster.client(0)).put("k", "1").ok());
        // Who starts while another is away has not heard of that one, but its log proves that all know v3.
        cluster.kill(2);
        cluster.stop(0);
        cluster.restart(0);
        until("a put without a member", LONGEST, || {
            V3::new(cluster.client(0)).put("k", "2").ok()
        });
    });
}

#[test]
fn a_member_that_speaks_no_known_version_is_refused_with_the_reason_and_harms_nobody() {
    need_root();
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, 3);
    let mut cluster = Cluster::start_at(&berth(), &scratch, lan.places(), &QUICK);
    lan.within(|| {
        cluster.wait_all();
        let old = 2;
        cluster.stop(old);
        let door = Door::open(&lan, u8::try_from(old).unwrap(), (90, 99));
        cluster.restart(old);
        until("calls in another version", LONGEST, || {
            (door.passed.load(Ordering::Relaxed) >= 2).then_some(())
        });
        until("the reason", LONGEST, || {
            let told = (0..2).any(|at| {
                cluster
                    .log(at)
                    .contains("no version of the protocol is spoken by both")
            });
            told.then_some(())
        });
        until("a write of the others", LONGEST, || {
            crate::workload::put(cluster.client(0), "/newer", "1")
        });
        assert_ne!(cluster.leader_now(), Some(old));
    });
}
