//! Tests of membership change requests: the replies, their timing, and that there is exactly one.

use berth_replica::{
    ChangeError, Effect, Input, Limits, Member, Membership, Persist, RaftMembershipChange, Recovered, Replica,
    ReplicaConfig, ReplyError, RequestId, Role, SnapshotMeta,
};
use berth_store::{Key, Kind, Put, Store, Transaction};

fn new_replica(id: u64, voters: &[u64], recovered: Recovered) -> Replica {
    new_replica_with_limits(id, voters, recovered, Limits::default())
}

fn new_replica_with_limits(id: u64, voters: &[u64], recovered: Recovered, limits: Limits) -> Replica {
    let config = ReplicaConfig {
        id,
        voters: voters.to_vec(),
        incarnation: 7,
        seed: 1,
        limits,
    };
    Replica::new(config, recovered).expect("the replica starts")
}

/// Steps an input; disk writes complete immediately. Returns the other effects and the writes.
fn step(replica: &mut Replica, input: Input) -> (Vec<Effect>, Vec<Persist>) {
    let (mut effects, mut writes, mut inputs) = (Vec::new(), Vec::new(), vec![input]);
    while let Some(input) = inputs.pop() {
        for effect in replica.step(input, 0) {
            if let Effect::Persist(persist) = effect {
                inputs.push(Input::Persisted { number: persist.number });
                writes.push(persist);
            } else {
                effects.push(effect);
            }
        }
    }
    (effects, writes)
}

fn membership_change_input(id: u64, change: RaftMembershipChange) -> Input {
    Input::ChangeMembers {
        id: RequestId(id),
        change,
    }
}

fn membership_change_replies(effects: &[Effect]) -> Vec<(u64, Result<(), ChangeError>)> {
    let to_reply = |effect: &Effect| {
        if let Effect::ChangeReply(reply) = effect {
            return Some((reply.id.0, reply.outcome.clone()));
        }
        None
    };
    effects.iter().filter_map(to_reply).collect()
}

/// The leader of a single-member cluster.
fn single_member_leader() -> Replica {
    let mut replica = new_replica(1, &[1], Recovered::default());
    step(&mut replica, Input::Tick);
    assert_eq!(replica.status().role, Role::Leader);
    replica
}

#[test]
fn change_gets_one_reply_after_it_is_applied() {
    let mut leader = single_member_leader();
    let early = leader.step(
        membership_change_input(1, RaftMembershipChange::AddLearner(Member::with_id(2))),
        0,
    );
    assert!(membership_change_replies(&early).is_empty() && leader.pending_requests() == 1);
    let second = leader.step(
        membership_change_input(2, RaftMembershipChange::AddLearner(Member::with_id(3))),
        0,
    );
    assert_eq!(membership_change_replies(&second), [(2, Err(ChangeError::InProgress))]);
    let mut effects = Vec::new();
    for effect in early {
        if let Effect::Persist(persist) = effect {
            let number = persist.number;
            effects.extend(step(&mut leader, Input::Persisted { number }).0);
        }
    }
    assert_eq!(membership_change_replies(&effects), [(1, Ok(()))]);
    assert!(effects.iter().any(|effect| matches!(effect, Effect::MembershipChanged)));
    assert_eq!(leader.pending_requests(), 0);
    assert!(leader.membership().learners.contains(&2) && !leader.membership().is_voter(2));
    let late = step(
        &mut leader,
        membership_change_input(3, RaftMembershipChange::Promote { id: 2 }),
    )
    .0;
    let [(3, Err(ChangeError::NotCaughtUp { id: 2, matched: 0, .. }))] = membership_change_replies(&late)[..] else {
        panic!("{late:?}");
    };
    assert_eq!(
        membership_change_replies(
            &step(
                &mut leader,
                membership_change_input(4, RaftMembershipChange::Remove { id: 2 })
            )
            .0
        ),
        [(4, Ok(()))]
    );
    let again = step(
        &mut leader,
        membership_change_input(5, RaftMembershipChange::AddLearner(Member::with_id(2))),
    )
    .0;
    assert_eq!(
        membership_change_replies(&again),
        [(5, Err(ChangeError::Removed { id: 2 }))]
    );
    let last = step(
        &mut leader,
        membership_change_input(6, RaftMembershipChange::Remove { id: 1 }),
    )
    .0;
    assert_eq!(
        membership_change_replies(&last),
        [(6, Err(ChangeError::LastVoter { id: 1 }))]
    );
}

#[test]
fn the_only_voter_leads_right_after_a_restart_with_changes_in_its_log() {
    let mut leader = new_replica(1, &[1], Recovered::default());
    let mut recovered = Recovered::default();
    for input in [
        Input::Tick,
        membership_change_input(1, RaftMembershipChange::AddLearner(Member::with_id(2))),
    ] {
        for write in step(&mut leader, input).1 {
            recovered.entries.extend(write.entries);
            recovered.hard_state = write.hard_state.unwrap_or(recovered.hard_state);
        }
    }
    let mut restarted = new_replica(1, &[1], recovered);
    step(&mut restarted, Input::Tick);
    assert!(restarted.membership().learners.contains(&2));
    assert!(restarted.status().can_read_locally(), "{:?}", restarted.status());
}

#[test]
fn membership_change_commit_is_synced_immediately() {
    let mut leader = single_member_leader();
    let (_, writes) = step(
        &mut leader,
        membership_change_input(1, RaftMembershipChange::AddLearner(Member::with_id(2))),
    );
    let commit = leader.status().commit;
    let durable = writes.iter().filter(|write| write.must_sync);
    let commits = durable.filter_map(|write| write.hard_state.as_ref());
    assert!(commits.into_iter().any(|state| state.commit == commit));
}

#[test]
fn only_the_leader_changes_the_membership() {
    let mut follower = new_replica(2, &[1, 2, 3], Recovered::default());
    let refused = step(
        &mut follower,
        membership_change_input(1, RaftMembershipChange::Remove { id: 3 }),
    )
    .0;
    assert_eq!(
        membership_change_replies(&refused),
        [(1, Err(ChangeError::NotLeader { leader: 0 }))]
    );
}

#[test]
fn restart_infers_that_all_changes_but_the_last_are_committed() {
    let mut leader = single_member_leader();
    let (_, first) = step(
        &mut leader,
        membership_change_input(1, RaftMembershipChange::AddLearner(Member::with_id(2))),
    );
    let (_, second) = step(
        &mut leader,
        membership_change_input(2, RaftMembershipChange::AddLearner(Member::with_id(3))),
    );
    let mut entries = vec![berth_replica::Entry {
        index: 1,
        term: 1,
        ..Default::default()
    }];
    entries.extend([first, second].into_iter().flatten().flat_map(|write| write.entries));
    // Restart with two voters; a sole voter would elect itself and commit all entries, hiding which ones
    // recovery treats as committed.
    let recovered = Recovered {
        entries,
        ..Recovered::default()
    };
    let mut restarted = new_replica(1, &[1, 9], recovered);
    restarted.flush(0);
    assert!(restarted.membership().learners.contains(&2));
    assert!(!restarted.membership().learners.contains(&3));
}

#[test]
fn membership_is_restored_from_snapshot_and_old_snapshots_fall_back_to_voters() {
    let mut membership = Membership::bootstrap(&[1, 2]);
    membership.removed.insert(3);
    let start = |membership: Membership| {
        let meta = SnapshotMeta {
            index: 5,
            term: 2,
            voters: vec![1, 2],
            membership,
            ..SnapshotMeta::default()
        };
        let recovered = Recovered {
            snapshot: Some((meta, Store::new())),
            ..Recovered::default()
        };
        new_replica(1, &[1, 2, 3], recovered).membership().clone()
    };
    assert_eq!(start(membership.clone()), membership);
    assert_eq!(start(Membership::default()), Membership::bootstrap(&[1, 2]));
}

#[test]
fn removed_member_fails_pending_requests_and_stops() {
    let mut follower = new_replica(2, &[1, 2, 3], Recovered::default());
    let put = Put::file(Key::parse("/a").expect("a key"), b"x".to_vec());
    let id = RequestId(1);
    // Queue the requests in the same batch as the removal notice, so that they are still pending when it is handled.
    follower.queue(
        Input::Propose {
            id,
            command: Kind::Set(put).into(),
        },
        0,
    );
    follower.queue(Input::QuorumRead { id: RequestId(2) }, 0);
    follower.queue(Input::Removed { by: 1 }, 0);
    let effects = follower.flush(0);
    let written = effects.iter().any(
        |effect| matches!(effect, Effect::Reply(reply) if reply.id == id && matches!(reply.outcome, Err(ReplyError::TimedOut))),
    );
    let read = effects
        .iter()
        .any(|effect| matches!(effect, Effect::ReadFailed { id: RequestId(2), .. }));
    assert!(written && read, "{effects:?}");
    assert!(matches!(effects.last(), Some(Effect::Removed)));
    assert!(follower.step(Input::Tick, 0).is_empty());
}

/// Committing a command raises the cluster's feature level (the command set that all members support) to that
/// command's level. The level must survive a restart and reach a member that only receives a snapshot.
#[test]
fn feature_level_tracks_committed_commands_and_is_stored_in_snapshots() {
    let limits = Limits {
        snapshot_count: 3,
        ..Limits::default()
    };
    let mut leader = new_replica_with_limits(1, &[1], Recovered::default(), limits);
    step(&mut leader, Input::Tick);
    assert_eq!(leader.feature_level(), 1);
    let write = Kind::Set(Put::file(Key::parse("/a").expect("a key"), b"1".as_slice()));
    let propose = |id, kind: Kind| Input::Propose {
        id: RequestId(id),
        command: kind.into(),
    };
    step(&mut leader, propose(1, write.clone()));
    assert_eq!(leader.feature_level(), 1);
    let transaction = Kind::Transaction(Transaction {
        writes: vec![write],
        ..Transaction::default()
    });
    let (effects, _) = step(&mut leader, propose(2, transaction));
    assert_eq!(leader.feature_level(), 2);
    let saved = effects.into_iter().find_map(|effect| {
        if let Effect::TakeSnapshot { meta, store } = effect {
            Some((meta, *store))
        } else {
            None
        }
    });
    let (meta, store) = saved.expect("a snapshot");
    assert_eq!(meta.level, 2);
    assert_eq!(store.feature_level(), 1, "the level cannot be derived from the state");
    let recovered = Recovered {
        snapshot: Some((meta, store)),
        ..Recovered::default()
    };
    assert_eq!(new_replica(1, &[1], recovered).feature_level(), 2);
}

#[test]
fn learner_joining_a_single_member_gets_a_snapshot_although_none_was_saved() {
    let limits = Limits {
        catch_up_entries: 3,
        ..Limits::default()
    };
    let mut leader = new_replica_with_limits(1, &[1], Recovered::default(), limits);
    for id in 0..10 {
        let (id, command) = (RequestId(id), berth_store::Command::bump_index());
        step(&mut leader, Input::Propose { id, command });
    }
    assert_learner_gets_a_snapshot(leader);
}

#[test]
fn log_in_memory_does_not_outgrow_a_small_state() {
    let mut leader = single_member_leader();
    let write = Kind::Set(Put::file(Key::parse("/a").expect("a key"), [b'x'; 10_000].as_slice()));
    for id in 100..2_600 {
        let (id, command) = (RequestId(id), write.clone().into());
        step(&mut leader, Input::Propose { id, command });
    }
    assert_learner_gets_a_snapshot(leader);
}

#[test]
fn only_member_does_not_keep_a_large_state_in_its_log_too() {
    let mut leader = single_member_leader();
    for id in 100..2_600 {
        let key = Key::parse(format!("/{id}")).expect("a key");
        let command = Kind::Set(Put::file(key, [b'x'; 10_000].as_slice())).into();
        let id = RequestId(id);
        step(&mut leader, Input::Propose { id, command });
    }
    assert_learner_gets_a_snapshot(leader);
}

fn assert_learner_gets_a_snapshot(mut leader: Replica) {
    let mut effects = step(
        &mut leader,
        membership_change_input(10, RaftMembershipChange::AddLearner(Member::with_id(2))),
    )
    .0;
    let mut learner = new_replica(2, &[], Recovered::default());
    let mut snapshots = 0;
    for _ in 0..10 {
        let mut responses = Vec::new();
        for effect in std::mem::take(&mut effects) {
            assert!(!matches!(effect, Effect::TakeSnapshot { .. }));
            let input = if let Effect::SendSnapshot { message, store, .. } = effect {
                snapshots += 1;
                Input::Snapshot { message, store }
            } else if let Effect::Send(message) = effect {
                Input::Message(message)
            } else {
                continue;
            };
            let (sent, writes) = step(&mut learner, input);
            let after = writes.into_iter().flat_map(|write| write.send_after);
            responses.extend(sent.into_iter().chain(after.map(Effect::Send)));
        }
        for response in responses {
            if let Effect::Send(message) = response {
                effects.extend(step(&mut leader, Input::Message(message)).0);
            }
        }
        effects.extend(step(&mut leader, Input::Tick).0);
    }
    assert_eq!((snapshots, learner.store().digest()), (1, leader.store().digest()));
}
