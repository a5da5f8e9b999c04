//! Tests of membership encoding and validation.

use super::{Member, Membership, RaftMembershipChange};

fn sample_membership() -> Membership {
    let mut membership = Membership::bootstrap(&[1, 2, 3]);
    let learner = Member {
        id: 4,
        name: "infra4".to_owned(),
        peer_urls: vec!["http://10.0.0.4:2380".to_owned()],
        client_urls: vec!["http://10.0.0.4:2379".to_owned(), String::new()],
    };
    membership.members.insert(4, learner);
    membership.learners.insert(4);
    membership.removed.insert(9);
    membership
}

#[test]
fn memberships_and_changes_round_trip() {
    let membership = sample_membership();
    assert_eq!(Membership::decode(&membership.encode()).unwrap(), membership);
    assert_eq!(
        Membership::decode(&Membership::default().encode()).unwrap(),
        Membership::default()
    );
    let member = membership.members[&4].clone();
    for change in [
        RaftMembershipChange::AddLearner(member.clone()),
        RaftMembershipChange::Promote { id: 4 },
        RaftMembershipChange::Remove { id: u64::MAX },
        RaftMembershipChange::Replace { old: 1, new: 4 },
        RaftMembershipChange::Update(member),
    ] {
        assert_eq!(RaftMembershipChange::decode(&change.encode()), Some(change));
    }
}

#[test]
fn corrupt_encoding_is_rejected() {
    let bytes = sample_membership().encode();
    assert!((0..bytes.len()).all(|length| Membership::decode(&bytes[..length]).is_err()));
    assert!(Membership::decode(&[bytes.as_slice(), &[0]].concat()).is_err());
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] = 0xff;
        // Only check that decoding does not panic: some corruptions decode to a different but valid membership.
        drop(Membership::decode(&damaged));
    }
}

#[test]
fn memberships_that_would_panic_raft_are_rejected() {
    let is_rejected = |mutate: fn(&mut Membership)| {
        let mut membership = sample_membership();
        mutate(&mut membership);
        Membership::decode(&membership.encode()).is_err()
    };
    assert!(is_rejected(|membership| {
        membership.learners.insert(1);
    }));
    assert!(is_rejected(|membership| {
        membership.learners_next.insert(1);
    }));
    assert!(is_rejected(|membership| membership.auto_leave = true));
    assert!(is_rejected(|membership| {
        membership.voters.insert(7);
    }));
    assert!(is_rejected(|membership| {
        membership.removed.insert(1);
    }));
    assert!(is_rejected(|membership| membership.voters.clear()));
    assert!(is_rejected(|membership| {
        membership.members.insert(0, Member::with_id(0));
    }));
}

#[test]
fn joint_quorum_needs_both_majorities() {
    let mut membership = Membership::bootstrap(&[1, 2, 3]);
    assert!(membership.is_quorum(|id| id < 3));
    assert!(!membership.is_quorum(|id| id < 2));
    membership.outgoing = [3, 4, 5].into();
    assert!(!membership.is_quorum(|id| id < 4));
    assert!(membership.is_quorum(|id| id != 1 && id != 5));
}
