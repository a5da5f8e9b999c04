//! Tests for each validation error, and for entry encoding round trips.

use super::{
    ChangeValidationContext, ConfEntry, MAX_MEMBERS, decode, decode_membership_change, encode,
    leave_joint_consensus_entry, validate_change,
};
use crate::entry::ProposalId;
use crate::error::ChangeError;
use crate::members::{Member, Membership, RaftMembershipChange};

/// Voters 1 to 3, learner 4, and removed member 9.
fn membership() -> Membership {
    let mut membership = Membership::bootstrap(&[1, 2, 3]);
    membership.members.insert(4, Member::with_id(4));
    membership.members.get_mut(&2).unwrap().peer_urls = vec!["http://b:1".to_owned()];
    membership.learners.insert(4);
    membership.removed.insert(9);
    membership
}

/// Validates a change on leader 1, whose log has 1000 entries; the learner has `caught_up` of them.
fn validate(
    change: &RaftMembershipChange,
    membership: &Membership,
    up: &[u64],
    caught_up: u64,
) -> Result<(), ChangeError> {
    let view = ChangeValidationContext {
        membership,
        matched: &|id| if id == 4 { caught_up } else { 1_000 },
        alive: &|id| up.contains(&id),
        leader: 1,
        promotion_percent: 90,
    };
    validate_change(change, &view)
}

fn add_learner(id: u64, url: &str) -> RaftMembershipChange {
    RaftMembershipChange::AddLearner(Member {
        peer_urls: vec![url.to_owned()],
        ..Member::with_id(id)
    })
}

#[test]
fn validates_additions() {
    let all = [1, 2, 3, 4];
    assert_eq!(validate(&add_learner(5, "http://e:1"), &membership(), &all, 0), Ok(()));
    for (id, url, error) in [
        (9, "http://e:1", ChangeError::Removed { id: 9 }),
        (4, "http://e:1", ChangeError::Exists { id: 4 }),
        (0, "http://e:1", ChangeError::Exists { id: 0 }),
        (
            5,
            "http://b:1",
            ChangeError::PeerUrlExists {
                url: "http://b:1".to_owned(),
            },
        ),
        (5, &"x".repeat(2_000), ChangeError::TooLarge { id: 5 }),
    ] {
        assert_eq!(validate(&add_learner(id, url), &membership(), &all, 0), Err(error));
    }
    let many: Vec<u64> = (1..=MAX_MEMBERS as u64).collect();
    let full = validate(&add_learner(99, "http://e:1"), &Membership::bootstrap(&many), &all, 0);
    assert_eq!(full, Err(ChangeError::TooMany { limit: MAX_MEMBERS }));
}

#[test]
fn validates_promotions() {
    let promote = |id| RaftMembershipChange::Promote { id };
    assert_eq!(validate(&promote(4), &membership(), &[1, 2, 4], 900), Ok(()));
    let lagging = ChangeError::NotCaughtUp {
        id: 4,
        matched: 899,
        needed: 900,
    };
    assert_eq!(validate(&promote(4), &membership(), &[1, 2, 4], 899), Err(lagging));
    let inactive = ChangeError::NotCaughtUp {
        id: 4,
        matched: 1_000,
        needed: 900,
    };
    assert_eq!(validate(&promote(4), &membership(), &[1, 2, 3], 1_000), Err(inactive));
    let voter = Err(ChangeError::NotALearner { id: 2 });
    assert_eq!(validate(&promote(2), &membership(), &[1, 2, 3], 1_000), voter);
    let unknown = Err(ChangeError::Unknown { id: 7 });
    assert_eq!(validate(&promote(7), &membership(), &[1, 2, 3], 1_000), unknown);
    let removed = Err(ChangeError::Removed { id: 9 });
    assert_eq!(validate(&promote(9), &membership(), &[1, 2, 3], 1_000), removed);
    // Only one of the three current voters is up, so there is no quorum.
    let risk = Err(ChangeError::QuorumAtRisk { up: 1, needed: 2 });
    assert_eq!(validate(&promote(4), &membership(), &[1, 4], 1_000), risk);
}

#[test]
fn validates_removals() {
    let remove = |id| RaftMembershipChange::Remove { id };
    assert_eq!(validate(&remove(3), &membership(), &[1, 2], 0), Ok(()));
    assert_eq!(validate(&remove(4), &membership(), &[1], 0), Ok(()));
    // Removing voter 2 is rejected: both remaining voters would be needed for a quorum, and voter 3 is down.
    let risk = Err(ChangeError::QuorumAtRisk { up: 1, needed: 2 });
    assert_eq!(validate(&remove(2), &membership(), &[1, 2], 0), risk);
    assert_eq!(
        validate(&remove(7), &membership(), &[1, 2], 0),
        Err(ChangeError::Unknown { id: 7 })
    );
    assert_eq!(
        validate(&remove(9), &membership(), &[1, 2], 0),
        Err(ChangeError::Removed { id: 9 })
    );
    let last = validate(&remove(1), &Membership::bootstrap(&[1]), &[1], 0);
    assert_eq!(last, Err(ChangeError::LastVoter { id: 1 }));
}

#[test]
fn validates_replacements_and_updates() {
    let replace = |old, new| RaftMembershipChange::Replace { old, new };
    assert_eq!(validate(&replace(3, 4), &membership(), &[1, 2, 4], 900), Ok(()));
    let no_voter = Err(ChangeError::NotAVoter { id: 4 });
    assert_eq!(validate(&replace(4, 4), &membership(), &[1, 2, 4], 900), no_voter);
    let no_learner = Err(ChangeError::NotALearner { id: 2 });
    assert_eq!(validate(&replace(3, 2), &membership(), &[1, 2, 4], 900), no_learner);
    let lagging = Err(ChangeError::NotCaughtUp {
        id: 4,
        matched: 1,
        needed: 900,
    });
    assert_eq!(validate(&replace(3, 4), &membership(), &[1, 2, 4], 1), lagging);
    let risk = Err(ChangeError::QuorumAtRisk { up: 1, needed: 2 });
    assert_eq!(validate(&replace(3, 4), &membership(), &[1, 4], 900), risk);
    let moved = |id| {
        RaftMembershipChange::Update(Member {
            peer_urls: vec!["http://b:1".to_owned()],
            ..Member::with_id(id)
        })
    };
    assert_eq!(validate(&moved(2), &membership(), &[1], 0), Ok(()));
    let taken = Err(ChangeError::PeerUrlExists {
        url: "http://b:1".to_owned(),
    });
    assert_eq!(validate(&moved(3), &membership(), &[1], 0), taken);
    assert_eq!(
        validate(&moved(8), &membership(), &[1], 0),
        Err(ChangeError::Unknown { id: 8 })
    );
}

#[test]
fn entries_round_trip_and_reject_truncation() {
    let origin = ProposalId {
        incarnation: 3,
        sequence: 7,
    };
    for change in [
        add_learner(5, "http://e:1"),
        RaftMembershipChange::Replace { old: 1, new: 4 },
    ] {
        let entry = encode(origin, &change, &membership());
        assert_eq!(decode_membership_change(&entry), Some(Some(change.clone())));
        let Ok(ConfEntry::Change {
            origin: found, before, ..
        }) = decode(&entry)
        else {
            panic!("{entry:?} does not decode");
        };
        assert_eq!(found, origin);
        let is_addition = matches!(change, RaftMembershipChange::AddLearner(_));
        assert_eq!(before, is_addition.then(|| Box::new(membership())));
        for length in 0..entry.context.len() {
            let mut truncated = entry.clone();
            truncated.context.truncate(length);
            assert!(decode(&truncated).is_err(), "{length}");
        }
    }
    assert_eq!(decode_membership_change(&leave_joint_consensus_entry()), Some(None));
    assert_eq!(decode_membership_change(&raft::eraftpb::Entry::default()), None);
}
