//! Tests for member attributes, handshake validation and the send queues.

use super::frame::{self, FrameKind, Hello, MemberAttributes, RejectReason, StreamKind};
use super::sender::{self, LinkError};
use super::wire::PeerStream;
use super::{Cluster, Link, Peers, Timeouts, outbox};
use crate::clock::Clock;
use crate::disk::{Disk, Identity, NewMember};
use berth_replica::{Entry, Member, Membership, Message, MessageType, decode_message};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

fn member(id: u64, name: &str, clients: &[&str]) -> Member {
    Member {
        id,
        name: name.to_owned(),
        // A deliberately unreachable peer URL: nothing listens on this port.
        peer_urls: vec![format!("http://127.0.0.1:{id}")],
        client_urls: clients.iter().map(|url| (*url).to_owned()).collect(),
    }
}

fn cluster(dir: &TempDir) -> Arc<Cluster> {
    let new_member = NewMember {
        identity: Some(Identity { member: 1, cluster: 7 }),
        initial_members: vec![member(1, "a", &[]), member(2, "b", &[]), member(3, "c", &[])],
        ..NewMember::default()
    };
    let opened = Disk::open(dir.path(), &new_member).expect("a data directory");
    let (wake, _) = sync_channel(1);
    let own = member(0, "a", &["http://c1"]);
    let timeouts = Timeouts {
        change: Duration::ZERO,
        election_ms: 0,
    };
    let cluster = Cluster::new(
        opened.origin,
        own,
        opened.known_peers,
        opened.claim_marker,
        wake,
        Clock::new(),
        timeouts,
    );
    cluster.membership.store(Arc::new(Membership::bootstrap(&[1, 2, 3])));
    Arc::new(cluster)
}

fn hello(change: impl FnOnce(&mut Hello)) -> Hello {
    let mut hello = Hello {
        protocol: Hello::protocol_name(),
        versions: (1, 9),
        cluster: 7,
        from: 2,
        to: 1,
        birth: 5,
        stream: StreamKind::Control,
        about: MemberAttributes::from_member(&member(2, "b", &["http://c2"])),
        led: false,
    };
    change(&mut hello);
    hello
}

#[test]
fn handshake_rejects_mismatches_and_replaced_data_dir() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let validate = |change: fn(&mut Hello)| cluster.validate_hello(hello(change));
    assert_eq!(validate(|hello| hello.cluster = 8), Err(RejectReason::Cluster));
    assert_eq!(validate(|hello| hello.to = 3), Err(RejectReason::Address));
    assert_eq!(validate(|hello| hello.from = 1), Err(RejectReason::Address));
    assert_eq!(validate(|hello| hello.versions = (90, 99)), Err(RejectReason::Version));
    assert_eq!(validate(|hello| hello.versions = (1, 3)), Err(RejectReason::Version));
    assert_eq!(validate(|hello| hello.protocol.clear()), Err(RejectReason::Version));
    assert_eq!(validate(|_| ()), Ok(4));
    assert_eq!(validate(|hello| hello.birth = 6), Err(RejectReason::OtherData));
    assert_eq!(validate(|_| ()), Ok(4));
    drop(cluster);
    // Known peers and initial members survive a restart.
    let opened = Disk::open(dir.path(), &NewMember::default()).expect("a data directory");
    assert_eq!(opened.known_peers.verify_member(2, 6).ok(), Some(false));
    assert_eq!(opened.origin.identity.member, 1);
    assert_eq!(opened.origin.initial_members[2].name, "c");
}

/// Simulates a member restored from a backup while its peers keep running.
#[test]
fn only_foreign_cluster_with_leader_can_claim_member() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let validate = |change: fn(&mut Hello)| cluster.validate_hello(hello(change));
    assert_eq!(validate(|hello| hello.led = true), Ok(4));
    assert_eq!(validate(|hello| hello.cluster = 8), Err(RejectReason::Cluster));
    assert!(!cluster.is_listed_by_foreign_cluster());
    assert_eq!(
        validate(|hello| (hello.cluster, hello.led) = (8, true)),
        Err(RejectReason::Cluster)
    );
    assert!(cluster.is_listed_by_foreign_cluster() && !cluster.serves_clients());
    // Once the member's own cluster has a leader, a handshake from another cluster is treated as a
    // misconfigured URL, and clients are still served.
    cluster.on_leader_change(true);
    assert!(cluster.serves_clients());
    validate(|hello| (hello.cluster, hello.led) = (8, true)).expect_err("another cluster");
    assert!(cluster.serves_clients());
    assert!(cluster.build_hello(2, StreamKind::Bulk).led);
}

#[test]
fn self_reported_attributes_are_published() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let names = |cluster: &Cluster| {
        let members = cluster.members().into_iter();
        members
            .map(|member| (member.name, member.client_urls.len()))
            .collect::<Vec<_>>()
    };
    let known = |name: &str, urls| (name.to_owned(), urls);
    assert_eq!(names(&cluster), [known("a", 1), known("b", 0), known("c", 0)]);
    cluster.validate_hello(hello(|_| ())).expect("handshake accepted");
    let listed = cluster.members_for_clients().into_iter();
    let urls: Vec<usize> = listed.map(|member| member.client_urls.len()).collect();
    assert_eq!(urls, [1, 1, 0], "client URLs are listed before they are published");
    let mut membership = Membership::bootstrap(&[1, 2, 3]);
    for id in [1, 2] {
        let next = cluster.member_with_unpublished_attributes().expect("not published");
        assert_eq!(next.id, id);
        membership.members.insert(id, next);
        cluster.membership.store(Arc::new(membership.clone()));
    }
    assert_eq!(cluster.member_with_unpublished_attributes(), None);
    assert_eq!(names(&cluster), [known("a", 1), known("b", 1), known("c", 0)]);
}

#[test]
fn dynamic_addresses_use_reported_peer_urls() {
    let dir = tempfile::tempdir().expect("a directory");
    let before = member(2, "b", &["http://c2"]);
    for moves in [false, true] {
        let cluster = Arc::into_inner(cluster(&dir))
            .expect("the only reference")
            .with_dynamic_addresses(moves);
        let mut membership = Membership::bootstrap(&[1, 2, 3]);
        membership
            .members
            .insert(1, cluster.member_with_unpublished_attributes().expect("not published"));
        membership.members.insert(2, before.clone());
        cluster.membership.store(Arc::new(membership.clone()));
        let moved = ["http://127.0.0.1:22".to_owned()];
        let moved_hello = hello(|hello| hello.about.peer_urls = moved.to_vec());
        cluster.validate_hello(moved_hello).expect("handshake accepted");
        let both = [moved[0].clone(), before.peer_urls[0].clone()];
        let wanted = if moves { &both[..] } else { &before.peer_urls };
        assert_eq!(cluster.peer_urls(2), wanted);
        assert_eq!(
            cluster
                .member_with_unpublished_attributes()
                .is_some_and(|next| next.peer_urls == moved),
            moves
        );
        // Another member's address is not reassigned until that member reports its new one.
        let other = Member {
            peer_urls: moved.to_vec(),
            ..member(3, "c", &[])
        };
        membership.members.insert(3, other);
        cluster.membership.store(Arc::new(membership));
        assert_eq!(cluster.member_with_unpublished_attributes(), None);
    }
}

#[test]
fn peer_is_dialed_at_our_old_address_after_swap() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = Arc::into_inner(cluster(&dir))
        .expect("the only reference")
        .with_dynamic_addresses(true);
    let (old, new) = ("http://127.0.0.1:21", "http://127.0.0.1:22");
    cluster.local_member.peer_urls = vec![new.to_owned()];
    let mut membership = Membership::bootstrap(&[1, 2]);
    for (id, name, url) in [(1, "a", old), (2, "b", new)] {
        let recorded = Member {
            peer_urls: vec![url.to_owned()],
            ..member(id, name, &[])
        };
        membership.members.insert(id, recorded);
    }
    cluster.membership.store(Arc::new(membership));
    assert_eq!(cluster.peer_urls(2), [new, old]);
}

#[test]
fn undeliverable_messages_are_dropped_and_peer_reported_unreachable() {
    let dir = tempfile::tempdir().expect("a directory");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut peers = Peers::new(cluster(&dir), runtime.handle().clone());
    peers.sync_membership(&Membership::bootstrap(&[1, 2, 3]));
    let append = || {
        let mut message = Message {
            from: 1,
            to: 2,
            entries: vec![Entry::default()],
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgAppend);
        message
    };
    peers.take_unreachable();
    for _ in 0..10_000 {
        peers.send(append());
    }
    assert!(peers.take_unreachable().contains(&2));
    assert!(!peers.is_reachable(2));
    let link = peers.cluster().links()[&2].clone();
    assert!(link.stats().failed >= 10_000);
    assert_eq!(link.queued_bytes.load(Ordering::Relaxed), 0);
}

/// The socket fills up repeatedly, which exercises direct, partial and queued writes.
#[test]
fn messages_to_slow_peer_arrive_intact_and_in_order() {
    const MESSAGE_COUNT: u64 = 3_000;
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (sender, receiver) = runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let sender = TcpStream::connect(address).await.expect("a connection");
        (sender, listener.accept().await.expect("the other end").0)
    });
    let link = Arc::new(Link::new(2));
    let (outbox, mut outbox_rx) = outbox::new(64);
    let task = {
        let link = Arc::clone(&link);
        runtime.spawn(async move {
            let socket = PeerStream::Plain(sender);
            sender::write_loop(socket, &cluster, &link, StreamKind::Bulk, &mut outbox_rx).await
        })
    };
    let reader = runtime.spawn(async move {
        let mut socket = BufReader::new(receiver);
        let (mut payload, mut pong) = (Vec::new(), Vec::new());
        let mut next = 0;
        while next < MESSAGE_COUNT {
            let kind = frame::read(&mut socket, &mut payload).await.expect("a frame");
            if kind == FrameKind::Ping {
                pong.clear();
                frame::append_frame(&mut pong, FrameKind::Pong, &payload);
                socket.write_all(&pong).await.expect("pong sent");
                continue;
            }
            assert_eq!(kind, FrameKind::Message);
            assert_eq!(decode_message(&payload).expect("a message").index, next);
            next += 1;
        }
    });
    for index in 0..MESSAGE_COUNT {
        let data = vec![7; usize::try_from(index % 40).expect("small") * 500];
        link.queued_bytes.fetch_add(data.len(), Ordering::Relaxed);
        let message = || Message {
            index,
            entries: vec![Entry {
                data: data.clone().into(),
                ..Entry::default()
            }],
            ..Message::default()
        };
        while outbox.send(message(), data.len(), &link).is_err() {
            assert!(!task.is_finished(), "the sender task exited early");
            std::thread::yield_now();
        }
    }
    runtime.block_on(reader).expect("all were read");
    assert_eq!(link.queued_bytes.load(Ordering::Relaxed), 0);
    drop(outbox);
    let result = runtime.block_on(task).expect("the sender task finished");
    // The test's reading side may disconnect first, so a frame error is also acceptable.
    assert!(matches!(result, Ok(()) | Err(LinkError::Frame(_))), "{result:?}");
}

/// The serialized `StreamKind` names are part of the peer protocol, so they must not change between versions.
#[test]
fn stream_kind_wire_names_are_stable() {
    let all = [
        StreamKind::Control,
        StreamKind::Bulk,
        StreamKind::Snapshot,
        StreamKind::MembershipChange,
    ];
    let names = serde_json::to_string(&all).unwrap();
    assert_eq!(names, r#"["control","bulk","image","wish"]"#);
}
