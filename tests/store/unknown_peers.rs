//! Non-members that connect to the peer port cannot crowd out real members, whatever ID they claim.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use berth_harness::{Cluster, Scratch, request, until};
use nix::sys::socket::{self, AddressFamily, SockFlag, SockType, SockaddrIn, bind};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);

const HELLO_FRAME: u8 = 1;
const ACCEPT_FRAME: u8 = 2;
const MESSAGE_FRAME: u8 = 6;
const QUERY_FRAME: u8 = 13;
const QUERY_RESPONSE_FRAME: u8 = 14;

/// Number of fake peer IDs that the test connects with; more than a member keeps track of.
const UNKNOWN_PEER_COUNT: u64 = 4_200;

fn crc32c(bytes: &[u8]) -> u32 {
    let step = |crc: u32, byte: &u8| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| {
            let low = crc & 1;
            (crc >> 1) ^ (low * 0x82f6_3b78)
        })
    };
    !bytes.iter().fold(!0, step)
}

/// Encodes a peer protocol frame: length, checksum of kind and payload, kind, payload.
fn encode_frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut summed = vec![kind];
    summed.extend_from_slice(payload);
    let mut bytes = u32::try_from(payload.len()).unwrap().to_be_bytes().to_vec();
    bytes.extend_from_slice(&crc32c(&summed).to_be_bytes());
    bytes.extend(summed);
    bytes
}

/// Connects and sends one frame. Returns the kind and payload of the response, if any.
fn exchange_frame(at: SocketAddr, bytes: &[u8]) -> Option<(u8, Vec<u8>)> {
    let mut socket = TcpStream::connect(at).ok()?;
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(bytes).ok()?;
    let mut header = [0; 9];
    socket.read_exact(&mut header).ok()?;
    let length = u32::from_be_bytes([header[0], header[1], header[2], header[3]]);
    let mut payload = vec![0; usize::try_from(length).unwrap()];
    socket.read_exact(&mut payload).ok()?;
    Some((header[8], payload))
}

/// Asks a peer port for the cluster ID and the ID of member `name`. Non-members may ask too; the cluster ID
/// is also in every client response.
fn query_cluster_and_member_id(at: SocketAddr, name: &str) -> (u64, u64) {
    let query = br#"{"protocol":"berth-peer","versions":[4,4]}"#;
    let (kind, payload) = exchange_frame(at, &encode_frame(QUERY_FRAME, query)).expect("a response");
    assert_eq!(kind, QUERY_RESPONSE_FRAME);
    let told: serde_json::Value = serde_json::from_slice(&payload).unwrap();
    let members = told["members"].as_array().unwrap().iter();
    let mut matching = members.filter(|member| member["name"] == name);
    let id = matching.next().expect("the member")["id"].as_u64().unwrap();
    (told["cluster"].as_u64().unwrap(), id)
}

#[test]
fn unknown_peers_are_not_persisted_and_do_not_block_joins() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let at = cluster.members()[0].peer;
    let (id, to) = until("the member's name", TIMEOUT, || {
        let listed = request(cluster.client(0), "GET", "/v2/members", &[], b"").ok()?.json();
        let named = listed["members"].as_array()?.iter().all(|member| member["name"] != "");
        named.then(|| query_cluster_and_member_id(at, "m0"))
    });
    for peer_id in 1..=UNKNOWN_PEER_COUNT {
        let hello = format!(
            "{{\"protocol\":\"berth-peer\",\"versions\":[4,4],\"cluster\":{id},\"from\":{peer_id},\"to\":{to},\
             \"birth\":{peer_id},\"stream\":\"control\",\"about\":{{\"name\":\"x\",\"peer_urls\":[],\"client_urls\":[]}}}}"
        );
        let response_kind = exchange_frame(at, &encode_frame(HELLO_FRAME, hello.as_bytes())).map(|(kind, _)| kind);
        assert_eq!(response_kind, Some(ACCEPT_FRAME), "unknown peer {peer_id}");
    }
    let saved = std::fs::read_to_string(cluster.members()[0].data.join("acquaintances")).unwrap();
    assert_eq!(saved.matches("met ").count(), 2, "{saved}");
    // A new member can still connect to all others and publish its name and URLs.
    let added = cluster.join(&scratch, 0);
    cluster.wait_voter(added);
    until("the new member's name", TIMEOUT, || {
        let listed = request(cluster.client(0), "GET", "/v2/members", &[], b"").ok()?.json();
        let named = |member: &serde_json::Value| member["name"] == "m3" && member["clientURLs"][0].is_string();
        listed["members"].as_array()?.iter().any(named).then_some(())
    });
    until("the new member in the file", TIMEOUT, || {
        let saved = std::fs::read_to_string(cluster.members()[0].data.join("acquaintances")).ok()?;
        (saved.matches("met ").count() == 3).then_some(())
    });
}

#[test]
fn idle_or_oversized_connections_do_not_block_members() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let at = cluster.members()[0].peer;
    // Announce an 8 MiB frame of a type that only members may send. The connection must be closed without
    // waiting for the payload.
    let mut large = encode_frame(MESSAGE_FRAME, b"");
    large[..4].copy_from_slice(&(8_u32 << 20).to_be_bytes());
    let mut socket = TcpStream::connect(at).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
    socket.write_all(&large).unwrap();
    assert_eq!(
        socket.read(&mut [0]).unwrap_or(0),
        0,
        "the member is waiting for the payload"
    );
    // Idle connections from another IP address do not use up the members' connection slots.
    let silent: Vec<_> = (0..200)
        .map(|_| {
            let caller = socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
            let from = SockaddrIn::new(127, 0, 0, 9, 0);
            let SocketAddr::V4(to) = at else { panic!("{at}") };
            bind(caller.as_raw_fd(), &from).unwrap();
            let to = SockaddrIn::from(to);
            // Ignore errors: the member immediately closes peer connections that exceed its per-address limit.
            let _ = socket::connect(caller.as_raw_fd(), &to);
            caller
        })
        .collect();
    // Despite the idle connections from another IP address, the peer port still responds to the address that
    // the real members use.
    query_cluster_and_member_id(at, "m0");
    drop(silent);
}
