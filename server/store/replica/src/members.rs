//! Cluster membership: the members, their roles and the IDs of removed members. This is replicated state,
//! changed only by committed conf change entries and included in every snapshot.

use crate::error::CodecError;
use raft::eraftpb::ConfState;
use std::collections::{BTreeMap, BTreeSet};

mod encoding;

/// Maximum length of a member name.
pub(crate) const MAX_NAME_BYTES: usize = 256;
/// Maximum number of peer URLs, and of client URLs, per member.
pub(crate) const MAX_URLS: usize = 8;
/// Maximum length of a URL.
pub(crate) const MAX_URL_BYTES: usize = 512;

/// A member's replicated attributes. Raft needs only the ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member ID: never 0, and never reused after the member is removed.
    pub id: u64,
    /// The member's name; empty until the member has started.
    pub name: String,
    /// URLs for peer traffic.
    pub peer_urls: Vec<String>,
    /// URLs for client traffic; empty until the member has started.
    pub client_urls: Vec<String>,
}

impl Member {
    /// Creates a member with only an ID.
    pub fn with_id(id: u64) -> Member {
        Member {
            id,
            ..Member::default()
        }
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        let urls = [&self.peer_urls, &self.client_urls];
        let within_limits =
            |urls: &&Vec<String>| urls.len() <= MAX_URLS && urls.iter().all(|url| url.len() <= MAX_URL_BYTES);
        self.name.len() <= MAX_NAME_BYTES && urls.iter().all(within_limits)
    }
}

/// A requested membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftMembershipChange {
    /// Adds a non-voting member. Every added member starts as a learner.
    AddLearner(Member),
    /// Promotes a caught-up learner to voter.
    Promote {
        /// ID of the learner to promote.
        id: u64,
    },
    /// Permanently removes a member.
    Remove {
        /// ID of the member to remove.
        id: u64,
    },
    /// Atomically promotes a caught-up learner and permanently removes a voter.
    Replace {
        /// ID of the voter to remove.
        old: u64,
        /// ID of the learner to promote in the removed voter's place.
        new: u64,
    },
    /// Updates a member's name and URLs.
    Update(Member),
}

/// The membership as of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Membership {
    /// The voting members.
    pub voters: BTreeSet<u64>,
    /// The non-voting members.
    pub learners: BTreeSet<u64>,
    /// During joint consensus: the old voter set, whose majority is also required.
    pub outgoing: BTreeSet<u64>,
    /// Outgoing voters that will become learners.
    pub learners_next: BTreeSet<u64>,
    /// Whether joint consensus is left automatically.
    pub auto_leave: bool,
    /// The attributes of all voters and learners.
    pub members: BTreeMap<u64, Member>,
    /// IDs of removed members; never reused.
    pub removed: BTreeSet<u64>,
}

impl Membership {
    /// The initial membership of a new cluster.
    pub fn bootstrap(voters: &[u64]) -> Membership {
        Membership {
            voters: voters.iter().copied().collect(),
            members: voters.iter().map(|id| (*id, Member::with_id(*id))).collect(),
            ..Membership::default()
        }
    }

    /// Whether the membership is still unknown, as on a joining member.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// Whether `id` is a voter or a learner.
    pub fn contains(&self, id: u64) -> bool {
        self.is_voter(id) || self.learners.contains(&id) || self.learners_next.contains(&id)
    }

    /// Whether `id` is currently a voter.
    pub fn is_voter(&self, id: u64) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether the cluster is in joint consensus.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the members matching `predicate` form a majority of each voter set.
    pub fn is_quorum(&self, predicate: impl Fn(u64) -> bool) -> bool {
        let majority = |set: &BTreeSet<u64>| set.iter().filter(|id| predicate(**id)).count() > set.len() / 2;
        majority(&self.voters) && (!self.is_joint() || majority(&self.outgoing))
    }

    /// Encodes the membership for a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode_membership(self)
    }

    /// Decodes and validates a membership.
    pub fn decode(bytes: &[u8]) -> Result<Membership, CodecError> {
        let membership = encoding::read_membership(bytes).ok_or(CodecError::Membership)?;
        if membership.is_valid() {
            Ok(membership)
        } else {
            Err(CodecError::Membership)
        }
    }

    /// Whether this is a valid Raft configuration; raft-rs would panic on an invalid one.
    pub(crate) fn is_valid(&self) -> bool {
        let sets = [&self.voters, &self.learners, &self.outgoing, &self.learners_next];
        let voting = |id: &u64| self.is_voter(*id);
        let known = |id: &u64| *id != 0 && self.members.contains_key(id) && !self.removed.contains(id);
        sets.iter().all(|set| set.iter().all(known))
            && self
                .members
                .iter()
                .all(|(id, member)| self.contains(*id) && member.id == *id)
            && !self.learners.iter().any(voting)
            && self.learners_next.is_subset(&self.outgoing)
            && self.learners_next.is_disjoint(&self.voters)
            && (self.is_joint() || !self.auto_leave)
            && (!self.voters.is_empty() || self.members.is_empty())
    }

    pub(crate) fn conf_state(&self) -> ConfState {
        let list = |set: &BTreeSet<u64>| set.iter().copied().collect();
        ConfState {
            voters: list(&self.voters),
            learners: list(&self.learners),
            voters_outgoing: list(&self.outgoing),
            learners_next: list(&self.learners_next),
            auto_leave: self.auto_leave,
        }
    }

    /// Builds a membership from Raft's `ConfState` alone; the members have only IDs.
    pub(crate) fn from_conf_state(conf: &ConfState) -> Membership {
        let mut membership = Membership::default();
        membership.set_roles(conf);
        let sets = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
        for id in sets.into_iter().flatten() {
            membership.members.insert(*id, Member::with_id(*id));
        }
        membership
    }

    /// Applies Raft's new `ConfState`; members no longer in it are permanently removed.
    pub(crate) fn apply_conf_state(&mut self, conf: &ConfState) {
        self.set_roles(conf);
        let members = std::mem::take(&mut self.members);
        for (id, member) in members {
            if self.contains(id) {
                self.members.insert(id, member);
            } else {
                self.removed.insert(id);
            }
        }
    }

    fn set_roles(&mut self, conf: &ConfState) {
        let set = |list: &[u64]| list.iter().copied().collect();
        self.voters = set(&conf.voters);
        self.learners = set(&conf.learners);
        self.outgoing = set(&conf.voters_outgoing);
        self.learners_next = set(&conf.learners_next);
        self.auto_leave = conf.auto_leave;
    }
}

impl RaftMembershipChange {
    /// The member that this change removes, if any.
    pub(crate) fn removed_member(&self) -> Option<u64> {
        match self {
            RaftMembershipChange::Remove { id } | RaftMembershipChange::Replace { old: id, .. } => Some(*id),
            RaftMembershipChange::AddLearner(_)
            | RaftMembershipChange::Promote { .. }
            | RaftMembershipChange::Update(_) => None,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encoding::encode_change(self)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<RaftMembershipChange> {
        encoding::read_change(bytes)
    }
}

#[cfg(test)]
mod tests;
