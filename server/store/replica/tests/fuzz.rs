//! Fuzzes peer messages: any message that decodes is either rejected or stepped, and never causes a panic.

#![allow(
    clippy::unwrap_used,
    reason = "the lint spares test functions, but not what they call"
)]

#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;

use berth_replica::{
    Effect, Entry, Input, Limits, MAX_ENTRY_BYTES, MAX_MESSAGE_BYTES, Message, MessageType, Recovered, Replica,
    ReplicaConfig, RequestId, Role, decode_entry, decode_message, encode_entry, encode_message,
};
use berth_store::{Key, Kind, Put, Store, Transaction};
use mutate::{FuzzRng, Mutator, PrintInputOnPanic, ROUNDS, corpus, rounds};
use raft::eraftpb::{ConfState, Snapshot, SnapshotMetadata};

const VOTERS: [u64; 3] = [1, 2, 3];

/// The cluster is recreated after this many fuzzed messages, so that it does not stay stuck in an odd state.
const ROUNDS_PER_CLUSTER: u64 = 200;

fn new_replica(id: u64, incarnation: u64) -> Replica {
    let config = ReplicaConfig {
        id,
        voters: VOTERS.to_vec(),
        incarnation,
        seed: id,
        limits: Limits {
            snapshot_count: 40,
            catch_up_entries: 10,
            ..Limits::default()
        },
    };
    Replica::new(config, Recovered::default()).unwrap()
}

/// Three members on a lossless network, with a record of all messages sent.
struct Cluster {
    members: Vec<Replica>,
    now: u64,
    sent: Vec<Message>,
    /// The number of fatal errors reported by members.
    fatal_errors: u64,
    incarnations: u64,
}

impl Cluster {
    fn new() -> Cluster {
        Cluster {
            members: VOTERS.iter().map(|id| new_replica(*id, *id)).collect(),
            now: 0,
            sent: Vec::new(),
            fatal_errors: 0,
            incarnations: 3,
        }
    }

    fn index_of(id: u64) -> usize {
        usize::try_from(id - 1).unwrap()
    }

    fn recreate(&mut self, at: usize) {
        self.incarnations += 1;
        self.members[at] = new_replica(VOTERS[at], self.incarnations);
    }

    /// Steps one input on one member and returns the messages it sends. Disk writes complete immediately.
    fn step_member(&mut self, at: usize, input: Input) -> Vec<Message> {
        let mut out = Vec::new();
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for effect in self.members[at].step(input, self.now) {
                match effect {
                    Effect::Persist(persist) => {
                        out.extend(persist.send_after);
                        let number = persist.number;
                        inputs.push(Input::Persisted { number });
                    }
                    Effect::Send(message) => out.push(message),
                    Effect::SendSnapshot { message, index, .. } => {
                        let (to, delivered) = (message.to, true);
                        inputs.push(Input::SnapshotSent { to, index, delivered });
                        out.push(message);
                    }
                    Effect::TakeSnapshot { meta: mark, .. } => {
                        inputs.push(Input::SnapshotSaved { index: mark.index });
                    }
                    Effect::Fatal(_) => {
                        self.fatal_errors += 1;
                        self.recreate(at);
                        return Vec::new();
                    }
                    Effect::Reply(_)
                    | Effect::ReadReady { .. }
                    | Effect::LeaseReady { .. }
                    | Effect::PreCompactionKeyspace(_)
                    | Effect::Free(_)
                    | Effect::ReadFailed { .. }
                    | Effect::WatchOpened { .. }
                    | Effect::Notify { .. }
                    | Effect::WatchCleared { .. }
                    | Effect::Compact { .. }
                    | Effect::ChangeReply(_)
                    | Effect::MembershipChanged
                    | Effect::NotifyRemoved { .. }
                    | Effect::Removed
                    | Effect::LeaderChanged { .. } => {}
                }
            }
        }
        out
    }

    /// Delivers messages and their responses, up to a limit: members in an inconsistent state may exchange
    /// messages forever.
    fn deliver_messages(&mut self, messages: Vec<Message>) {
        let mut waiting = std::collections::VecDeque::from(messages);
        for _ in 0..200 {
            let Some(message) = waiting.pop_front() else { break };
            self.sent.push(message.clone());
            if let Some(at) = member_index(message.to) {
                waiting.extend(self.step_member(at, message_to_input(message)));
            }
        }
    }

    fn tick(&mut self) {
        self.now += 100;
        for at in 0..self.members.len() {
            let messages = self.step_member(at, Input::Tick);
            self.deliver_messages(messages);
        }
    }

    /// Runs an election, then writes and reads through each member.
    fn run_workload(&mut self) {
        for round in 0..60 {
            self.tick();
            let path = Key::parse(format!("/k/{}", round % 7)).unwrap();
            let mut kind = Kind::Set(Put::file(path, *b"value").with_ttl(round));
            if round % 4 == 0 {
                kind = Kind::Transaction(Transaction {
                    writes: vec![kind.clone(), kind],
                    ..Transaction::default()
                });
            }
            let command = kind.into();
            let at = Cluster::index_of(1 + round % 3);
            let id = RequestId(round);
            let messages = self.step_member(at, Input::Propose { id, command });
            self.deliver_messages(messages);
            let id = RequestId(1_000 + round);
            let messages = self.step_member(at, Input::QuorumRead { id });
            self.deliver_messages(messages);
        }
    }
}

fn member_index(to: u64) -> Option<usize> {
    (1..=3).contains(&to).then(|| Cluster::index_of(to))
}

fn message_to_input(message: Message) -> Input {
    if message.msg_type == MessageType::MsgSnapshot as i32 {
        let store = Box::new(Store::new());
        Input::Snapshot { message, store }
    } else {
        Input::Message(message)
    }
}

/// Valid messages of every type that members send.
fn valid_messages() -> Vec<Message> {
    let mut cluster = Cluster::new();
    cluster.run_workload();
    assert_eq!(cluster.fatal_errors, 0);
    let mut messages = cluster.sent;
    // Deduplicate, so that heartbeats do not outnumber messages with entries.
    messages.sort_by_key(|message| (message.msg_type, message.entries.len(), message.index));
    messages.dedup_by_key(|message| (message.msg_type, message.entries.len(), message.index % 7));
    let mut snapshot = Message {
        from: 1,
        to: 2,
        term: 2,
        snapshot: Some(build_snapshot(&VOTERS, 9, 2)),
        ..Message::default()
    };
    snapshot.set_msg_type(MessageType::MsgSnapshot);
    messages.push(snapshot);
    let kinds: std::collections::BTreeSet<i32> = messages.iter().map(|message| message.msg_type).collect();
    assert!(kinds.len() >= 9, "only {kinds:?}");
    messages
}

fn build_snapshot(voters: &[u64], index: u64, term: u64) -> Snapshot {
    let conf_state = Some(ConfState {
        voters: voters.to_vec(),
        ..ConfState::default()
    });
    let metadata = Some(SnapshotMetadata {
        conf_state,
        index,
        term,
        level: 2,
    });
    Snapshot {
        data: Vec::new(),
        metadata,
    }
}

fn mutate_number(rng: &mut FuzzRng, number: u64) -> u64 {
    match rng.below(4) {
        0 => number.wrapping_add(1),
        1 => number.wrapping_sub(1),
        2 => rng.next() % 80,
        _ => rng.boundary_value(),
    }
}

fn random_bytes(rng: &mut FuzzRng, bound: usize) -> Vec<u8> {
    (0..rng.below(bound)).map(|_| rng.byte()).collect()
}

/// Mutates one field, as a buggy or malicious member might.
fn mutate_message(rng: &mut FuzzRng, message: &mut Message, others: &[Message]) {
    match rng.below(17) {
        0 => message.term = mutate_number(rng, message.term),
        1 => message.index = mutate_number(rng, message.index),
        2 => message.log_term = mutate_number(rng, message.log_term),
        3 => message.commit = mutate_number(rng, message.commit),
        4 => message.commit_term = mutate_number(rng, message.commit_term),
        5 => message.reject_hint = mutate_number(rng, message.reject_hint),
        6 => message.reject = !message.reject,
        7 => message.msg_type = i32::from(rng.byte() % 22) - 1,
        8 => message.entries.clone_from(&rng.pick(others).entries),
        9 => message.entries.truncate(rng.below(message.entries.len() + 1)),
        10 => message.entries.reverse(),
        11 => message.entries.extend(rng.pick(others).entries.clone()),
        12 => message.context = random_bytes(rng, 40),
        13 => message.request_snapshot = rng.boundary_value(),
        14 => {
            let voters = *rng.pick::<&[u64]>(&[&VOTERS, &[2], &[], &[1, 2, 3, 4]]);
            message.snapshot = Some(build_snapshot(voters, rng.next() % 60, rng.next() % 6));
        }
        15 => message.priority = i64::from(rng.byte()),
        _ => mutate_entry(rng, message),
    }
}

fn mutate_entry(rng: &mut FuzzRng, message: &mut Message) {
    if message.entries.is_empty() {
        message.entries.push(Entry::default());
    }
    let at = rng.below(message.entries.len());
    let entry = &mut message.entries[at];
    match rng.below(5) {
        0 => entry.index = rng.boundary_value(),
        1 => entry.term = rng.boundary_value(),
        2 => entry.entry_type = i32::from(rng.byte() % 4),
        3 => entry.context.truncate(rng.below(17)),
        _ => entry.data = random_bytes(rng, 50).into(),
    }
}

/// Usually gives the message a valid sender, receiver, term and index; otherwise validation would drop it right away.
fn make_message_plausible(rng: &mut FuzzRng, message: &mut Message, cluster: &Cluster) {
    if rng.one_in(50) {
        (message.from, message.to) = (rng.boundary_value(), rng.boundary_value());
    } else if rng.one_in(2) {
        let leads = |id: &&u64| cluster.members[Cluster::index_of(**id)].status().role == Role::Leader;
        let leader = VOTERS.iter().find(leads).filter(|_| rng.one_in(2));
        message.to = *leader.unwrap_or(rng.pick(&VOTERS));
        message.from = 1 + (message.to + rng.next() % 2) % 3;
    }
    let Some(at) = member_index(message.to).filter(|_| message.term > 0 && !rng.one_in(4)) else {
        return;
    };
    let status = cluster.members[at].status();
    message.term = status.term + u64::from(rng.one_in(100));
    if rng.one_in(2) {
        message.index = status.last.wrapping_sub(rng.next() % 3);
        message.log_term = status.term;
        for (entry, after) in message.entries.iter_mut().zip(1..) {
            (entry.index, entry.term) = (message.index.wrapping_add(after), status.term);
        }
    }
}

#[test]
fn mutated_messages_never_cause_a_panic() {
    let valid_messages = valid_messages();
    let mut rng = FuzzRng::new("distorted messages");
    let mut cluster = Cluster::new();
    let (mut responses, mut to_leaders, mut fatal_errors) = (0_u64, 0_u64, 0);
    for round in 0..rounds(ROUNDS) {
        let mut message = rng.pick(&valid_messages).clone();
        for _ in 0..rng.below(4) {
            mutate_message(&mut rng, &mut message, &valid_messages);
        }
        make_message_plausible(&mut rng, &mut message, &cluster);
        let bytes = encode_message(&message);
        let _naming = PrintInputOnPanic { round, input: &bytes };
        assert_eq!(decode_message(&bytes).unwrap(), message);
        let at = member_index(message.to).unwrap_or(0);
        to_leaders += u64::from(cluster.members[at].status().role == Role::Leader);
        let messages = cluster.step_member(at, message_to_input(message));
        responses += messages.len() as u64;
        if rng.one_in(8) {
            // Occasionally deliver the member's responses to its peers, and occasionally advance time.
            cluster.deliver_messages(messages);
        }
        if rng.one_in(16) {
            cluster.tick();
        }
        cluster.sent.clear();
        if round % ROUNDS_PER_CLUSTER == 0 {
            fatal_errors += cluster.fatal_errors;
            cluster = Cluster::new();
            cluster.run_workload();
        }
    }
    println!("{responses} responses, {to_leaders} messages to leaders, {fatal_errors} fatal errors");
    assert!(responses > rounds(ROUNDS) / 50 && to_leaders > rounds(ROUNDS) / 50);
}

#[test]
fn corpus_messages_still_decode() {
    let mut cluster = Cluster::new();
    for (name, bytes) in corpus("message") {
        let decoded = decode_message(&bytes);
        assert_eq!(decoded.is_err(), name.starts_with("bad"), "{name}: {decoded:?}");
        if let Ok(message) = decoded {
            assert_eq!(encode_message(&message), bytes, "{name}");
            let at = member_index(message.to).unwrap_or(0);
            cluster.step_member(at, message_to_input(message));
        }
    }
}

#[test]
fn arbitrary_bytes_never_panic_a_decoder_or_a_member() {
    let valid_messages = valid_messages();
    let mut seeds: Vec<Vec<u8>> = valid_messages.iter().map(encode_message).collect();
    let entries = valid_messages.iter().flat_map(|message| &message.entries);
    seeds.extend(entries.map(encode_entry));
    let tokens: &[&[u8]] = &[
        b"\x08\x03",
        b"\x3a\x00",
        b"\xff\xff\xff\xff\x0f",
        b"\x4a\x00",
        b"\x12\x04",
    ];
    let mut inputs = Mutator::new("message", seeds, tokens, 4 << 10);
    let mut cluster = Cluster::new();
    let mut stepped = 0_u64;
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        if let Ok(entry) = decode_entry(&input) {
            assert_eq!(decode_entry(&encode_entry(&entry)).unwrap(), entry);
        }
        let Ok(message) = decode_message(&input) else {
            continue;
        };
        stepped += 1;
        let at = member_index(message.to).unwrap_or(0);
        cluster.step_member(at, message_to_input(message));
        if round % ROUNDS_PER_CLUSTER == 0 {
            cluster.recreate(inputs.rng.below(3));
            cluster.run_workload();
        }
    }
    println!("{stepped} decoded, {} fatal errors", cluster.fatal_errors);
    assert!(stepped > rounds(ROUNDS) / 10, "only {stepped} decoded");
}

#[test]
fn entry_and_message_size_limits_are_enforced() {
    let entry = |bytes: usize| {
        encode_entry(&Entry {
            data: vec![7; bytes].into(),
            ..Entry::default()
        })
    };
    let message = |bytes: usize| {
        encode_message(&Message {
            context: vec![7; bytes],
            ..Message::default()
        })
    };
    // Compute the payload sizes that encode to exactly the size limits. The encoding overhead is measured 64
    // bytes below each limit, where it is the same.
    let largest_entry = 2 * MAX_ENTRY_BYTES - 64 - entry(MAX_ENTRY_BYTES - 64).len();
    let largest_message = 2 * MAX_MESSAGE_BYTES - 64 - message(MAX_MESSAGE_BYTES - 64).len();
    for (delta, accepted) in [(-1, true), (0, true), (1, false)] {
        let bytes = entry(largest_entry.saturating_add_signed(delta));
        assert_eq!(bytes.len(), MAX_ENTRY_BYTES.saturating_add_signed(delta));
        assert_eq!(decode_entry(&bytes).is_ok(), accepted, "entry {delta}");
        let bytes = message(largest_message.saturating_add_signed(delta));
        assert_eq!(bytes.len(), MAX_MESSAGE_BYTES.saturating_add_signed(delta));
        assert_eq!(decode_message(&bytes).is_ok(), accepted, "message {delta}");
    }
}
