//! What is known about members, who is let in, and what a queue drops.

use super::frame::{self, Hello, Kind, MemberAttributes, Reason, Stream};
use super::sender::{self, LinkError};
use super::wire::PeerStream;
use super::{Cluster, Link, Peers, Timeouts, outbox};
use crate::clock::Clock;
use crate::disk::{Disk, Identity, NewMember};
use berth_replica::{Entry, Member, Message, MessageType, Roster, decode_message};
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
        // Nothing listens there.
        peer_urls: vec![format!("http://127.0.0.1:{id}")],
        client_urls: clients.iter().map(|url| (*url).to_owned()).collect(),
    }
}

fn cluster(dir: &TempDir) -> Arc<Cluster> {
    let new_member = NewMember {
        identity: Some(Identity {
            member: 1,
            cluster: 7,
        }),
        founders: vec![member(1, "a", &[]), member(2, "b", &[]), member(3, "c", &[])],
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
        opened.claim_note,
        wake,
        Clock::new(),
        timeouts,
    );
    cluster.roster.store(Arc::new(Roster::founding(&[1, 2, 3])));
    Arc::new(cluster)
}

fn hello(change: impl FnOnce(&mut Hello)) -> Hello {
    let mut hello = Hello {
        protocol: Hello::protocol(),
        versions: (1, 9),
        cluster: 7,
        from: 2,
        to: 1,
        birth: 5,
        stream: Stream::Control,
        about: MemberAttributes::of(&member(2, "b", &["http://c2"])),
        led: false,
    };
    change(&mut hello);
    hello
}

#[test]
fn calls_are_judged_and_a_member_without_its_data_is_not_let_in_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let judge = |change: fn(&mut Hello)| cluster.judge(hello(change));
    assert_eq!(judge(|hello| hello.cluster = 8), Err(Reason::Cluster));
    assert_eq!(judge(|hello| hello.to = 3), Err(Reason::Address));
    assert_eq!(judge(|hello| hello.from = 1), Err(Reason::Address));
    assert_eq!(judge(|hello| hello.versions = (90, 99)), Err(Reason::Version));
    assert_eq!(judge(|hello| hello.protocol.clear()), Err(Reason::Version));
    assert_eq!(judge(|_| ()), Ok(4));
    assert_eq!(judge(|hello| hello.birth = 6), Err(Reason::OtherData));
    assert_eq!(judge(|_| ()), Ok(4));
    drop(cluster);
    // That is known after a restart too, and the founders are.
    let opened = Disk::open(dir.path(), &NewMember::default()).expect("a data directory");
    assert_eq!(opened.known_peers.meet(2, 6).ok(), Some(false));
    assert_eq!(opened.origin.identity.member, 1);
    assert_eq!(opened.origin.founders[2].name, "c");
}

/// As a member that was restored from a backup, while the others go on without it.
#[test]
fn a_living_cluster_that_misses_this_member_is_told_from_a_dead_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let judge = |change: fn(&mut Hello)| cluster.judge(hello(change));
    assert_eq!(judge(|hello| hello.led = true), Ok(4));
    assert_eq!(judge(|hello| hello.cluster = 8), Err(Reason::Cluster));
    assert!(!cluster.is_claimed());
    assert_eq!(
        judge(|hello| (hello.cluster, hello.led) = (8, true)),
        Err(Reason::Cluster)
    );
    assert!(cluster.is_claimed() && !cluster.serves_clients());
    // It has a majority of its own: whoever calls has the wrong URL.
    cluster.led(true);
    assert!(cluster.serves_clients());
    judge(|hello| (hello.cluster, hello.led) = (8, true)).expect_err("another cluster");
    assert!(cluster.serves_clients());
    assert!(cluster.hello(2, Stream::Bulk).led);
}

#[test]
fn what_members_say_about_themselves_is_to_be_published() {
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
    cluster.judge(hello(|_| ())).expect("let in");
    let listed = cluster.listed().into_iter();
    let urls: Vec<usize> = listed.map(|member| member.client_urls.len()).collect();
    assert_eq!(urls, [1, 1, 0], "clients hear of them before they are published");
    let mut roster = Roster::founding(&[1, 2, 3]);
    for id in [1, 2] {
        let next = cluster.unpublished().expect("not published");
        assert_eq!(next.id, id);
        roster.members.insert(id, next);
        cluster.roster.store(Arc::new(roster.clone()));
    }
    assert_eq!(cluster.unpublished(), None);
    assert_eq!(names(&cluster), [known("a", 1), known("b", 1), known("c", 0)]);
}

#[test]
fn members_that_may_move_are_called_where_they_say() {
    let dir = tempfile::tempdir().expect("a directory");
    let before = member(2, "b", &["http://c2"]);
    for moves in [false, true] {
        let cluster = Arc::into_inner(cluster(&dir))
            .expect("nobody else has it")
            .with_moves(moves);
        let mut roster = Roster::founding(&[1, 2, 3]);
        roster
            .members
            .insert(1, cluster.unpublished().expect("not published"));
        roster.members.insert(2, before.clone());
        cluster.roster.store(Arc::new(roster.clone()));
        let moved = ["http://127.0.0.1:22".to_owned()];
        let said = hello(|hello| hello.about.peer_urls = moved.to_vec());
        cluster.judge(said).expect("let in");
        let both = [moved[0].clone(), before.peer_urls[0].clone()];
        let wanted = if moves { &both[..] } else { &before.peer_urls };
        assert_eq!(cluster.peer_urls(2), wanted);
        assert_eq!(
            cluster.unpublished().is_some_and(|next| next.peer_urls == moved),
            moves
        );
        // An address that another member had waits until that one has said where it is.
        let other = Member {
            peer_urls: moved.to_vec(),
            ..member(3, "c", &[])
        };
        roster.members.insert(3, other);
        cluster.roster.store(Arc::new(roster));
        assert_eq!(cluster.unpublished(), None);
    }
}

#[test]
fn a_member_whose_address_this_one_has_is_also_called_at_the_old_address_of_this_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut cluster = Arc::into_inner(cluster(&dir))
        .expect("the only reference")
        .with_moves(true);
    let (old, new) = ("http://127.0.0.1:21", "http://127.0.0.1:22");
    cluster.own.peer_urls = vec![new.to_owned()];
    let mut roster = Roster::founding(&[1, 2]);
    for (id, name, url) in [(1, "a", old), (2, "b", new)] {
        let recorded = Member {
            peer_urls: vec![url.to_owned()],
            ..member(id, name, &[])
        };
        roster.members.insert(id, recorded);
    }
    cluster.roster.store(Arc::new(roster));
    assert_eq!(cluster.peer_urls(2), [new, old]);
}

#[test]
fn what_cannot_be_sent_is_dropped_and_told_once_a_tick() {
    let dir = tempfile::tempdir().expect("a directory");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut peers = Peers::new(cluster(&dir), runtime.handle().clone());
    peers.follow(&Roster::founding(&[1, 2, 3]));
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
    assert!(!peers.reaches(2));
    let link = peers.cluster().links()[&2].clone();
    assert!(link.figures().failed >= 10_000);
    assert_eq!(link.waiting.load(Ordering::Relaxed), 0);
}

/// The socket is full again and again, so that frames leave in all ways: at once, in two parts, and by the queue.
#[test]
fn messages_to_a_slow_member_come_whole_and_in_order() {
    const MESSAGES: u64 = 3_000;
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
    let (outbox, mut outlet) = outbox::new(64);
    let task = {
        let link = Arc::clone(&link);
        runtime.spawn(async move {
            let socket = PeerStream::Plain(sender);
            sender::feed(socket, &cluster, &link, Stream::Bulk, &mut outlet).await
        })
    };
    let reader = runtime.spawn(async move {
        let mut socket = BufReader::new(receiver);
        let (mut payload, mut pong) = (Vec::new(), Vec::new());
        let mut next = 0;
        while next < MESSAGES {
            let kind = frame::read(&mut socket, &mut payload).await.expect("a frame");
            if kind == Kind::Ping {
                pong.clear();
                frame::put(&mut pong, Kind::Pong, &payload);
                socket.write_all(&pong).await.expect("an answer");
                continue;
            }
            assert_eq!(kind, Kind::Message);
            assert_eq!(decode_message(&payload).expect("a message").index, next);
            next += 1;
        }
    });
    for index in 0..MESSAGES {
        let data = vec![7; usize::try_from(index % 40).expect("small") * 500];
        link.waiting.fetch_add(data.len(), Ordering::Relaxed);
        let message = || Message {
            index,
            entries: vec![Entry {
                data: data.clone().into(),
                ..Entry::default()
            }],
            ..Message::default()
        };
        while outbox.send(message(), data.len(), &link).is_err() {
            assert!(!task.is_finished(), "nobody sends any more");
            std::thread::yield_now();
        }
    }
    runtime.block_on(reader).expect("all were read");
    assert_eq!(link.waiting.load(Ordering::Relaxed), 0);
    drop(outbox);
    let fed = runtime.block_on(task).expect("it ended");
    // The reader left first.
    assert!(matches!(fed, Ok(()) | Err(LinkError::Frame(_))), "{fed:?}");
}

#[test]
fn commands_wait_until_all_members_are_known_to_understand_them() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = cluster(&dir);
    let missing = || cluster.without_level(2, 1);
    assert_eq!(missing().as_deref(), Some("b"), "nobody was met yet");
    assert_eq!(cluster.without_level(2, 2), None, "the log proves it");
    assert_eq!(
        cluster.without_level(3, 2).as_deref(),
        Some("b"),
        "not of a later level"
    );
    cluster.judge(hello(|_| ())).expect("let in");
    assert_eq!(missing().as_deref(), Some("c"));
    let third = |highest| hello(|hello| (hello.from, hello.birth, hello.versions) = (3, 9, (1, highest)));
    assert_eq!(cluster.judge(third(1)), Ok(1));
    assert_eq!(missing().as_deref(), Some("c"), "of an early version");
    cluster.judge(third(2)).expect("upgraded");
    assert_eq!(missing(), None);
    cluster.judge(third(1)).expect("let in");
    assert_eq!(
        missing().as_deref(),
        Some("c"),
        "it went back to the early version"
    );
    let proved = cluster.without_level(2, 2);
    assert_eq!(
        proved.as_deref(),
        Some("c"),
        "what it says counts more than the log"
    );
}

/// Members of other versions read them.
#[test]
fn kinds_of_connections_keep_their_names() {
    let all = [
        Stream::Control,
        Stream::Bulk,
        Stream::Snapshot,
        Stream::MembershipChange,
    ];
    let names = serde_json::to_string(&all).unwrap();
    assert_eq!(names, r#"["control","bulk","image","wish"]"#);
}
