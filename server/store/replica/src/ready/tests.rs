//! Follower tests: behaviour while a snapshot is being written, and which appends get a response.

use super::Consensus;
use crate::config::{Limits, Recovered, ReplicaConfig};
use crate::log::Log;
use berth_store::Store;
use raft::StateRole;
use raft::eraftpb::{ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata};

const VOTERS: [u64; 3] = [1, 2, 3];

/// Creates member 2 of a three-member cluster.
fn follower() -> Consensus {
    let config = ReplicaConfig {
        id: 2,
        voters: VOTERS.to_vec(),
        incarnation: 1,
        seed: 1,
        limits: Limits::default(),
    };
    let (log, _) = Log::recover(&config.voters, Recovered::default()).expect("an empty log");
    Consensus::start(&config, log).expect("a valid configuration")
}

/// Returns a follower that is still writing the leader's snapshot (index 9) to disk, and the sequence number
/// of that write.
fn follower_installing_snapshot() -> (Consensus, u64) {
    let mut consensus = follower();
    let conf_state = Some(ConfState {
        voters: VOTERS.to_vec(),
        ..ConfState::default()
    });
    let metadata = Some(SnapshotMetadata {
        conf_state,
        index: 9,
        term: 3,
        level: 2,
    });
    let mut message = Message {
        from: 1,
        to: 2,
        term: 3,
        snapshot: Some(Snapshot {
            data: Vec::new(),
            metadata,
        }),
        ..Message::default()
    };
    message.set_msg_type(MessageType::MsgSnapshot);
    consensus.step_snapshot(message, Box::default());
    let mut number = None;
    while let Some(ready) = consensus.next_ready().expect("no fatal error") {
        let issued = ready.persist.filter(|persist| persist.snapshot.is_some());
        number = number.or(issued.map(|persist| persist.number));
    }
    (consensus, number.expect("a Persist carries the snapshot"))
}

#[test]
fn a_member_does_not_campaign_before_its_snapshot_is_durable() {
    let (mut consensus, number) = follower_installing_snapshot();
    let max_ticks = 2 * Limits::default().election_ticks;
    (0..max_ticks).for_each(|_| consensus.tick());
    assert_eq!(consensus.status(0).role, StateRole::Follower);
    let (meta, store) = consensus.on_persisted(number).expect("the snapshot is due");
    assert_eq!((meta.index, store.digest()), (9, Store::new().digest()));
    consensus.advance_applied(meta.index);
    (0..max_ticks).for_each(|_| consensus.tick());
    assert_eq!(consensus.status(9).role, StateRole::PreCandidate);
}

/// Delivers a term 1 `MsgAppend` from the leader. Returns the `index` and `commit` fields of each response.
fn deliver_append(consensus: &mut Consensus, index: u64, entries: Vec<Entry>, commit: u64) -> Vec<(u64, u64)> {
    let mut message = Message {
        from: 1,
        to: 2,
        term: 1,
        log_term: u64::from(index > 0),
        index,
        entries,
        commit,
        ..Message::default()
    };
    message.set_msg_type(MessageType::MsgAppend);
    consensus.step(message);
    let mut answers = Vec::new();
    while let Some(ready) = consensus.next_ready().expect("no fatal error") {
        answers.extend(ready.send);
        if let Some(persist) = ready.persist {
            consensus.on_persisted(persist.number);
            answers.extend(persist.send_after);
        }
        if let Some(last) = ready.committed.last() {
            consensus.advance_applied(last.index);
        }
    }
    answers
        .iter()
        .filter(|response| response.get_msg_type() == MessageType::MsgAppendResponse)
        .map(|response| (response.index, response.commit))
        .collect()
}

#[test]
fn commit_only_append_gets_no_response() {
    let mut consensus = follower();
    let entry = |index| Entry {
        term: 1,
        index,
        ..Entry::default()
    };
    assert_eq!(deliver_append(&mut consensus, 0, vec![entry(1)], 0), [(1, 0)]);
    assert_eq!(deliver_append(&mut consensus, 1, Vec::new(), 1), []);
    assert_eq!(consensus.status(1).commit, 1);
    // A repeated append does get a response, because it means that the leader missed the first one.
    assert_eq!(deliver_append(&mut consensus, 1, Vec::new(), 1), [(1, 1)]);
    assert_eq!(deliver_append(&mut consensus, 1, vec![entry(2)], 1), [(2, 1)]);
}
