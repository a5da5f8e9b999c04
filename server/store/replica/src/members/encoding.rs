//! Binary encoding of members, changes and memberships: a version byte, then big-endian integers and
//! length-prefixed lists.

use super::{MAX_NAME_BYTES, MAX_URL_BYTES, MAX_URLS, Member, Membership, RaftMembershipChange};
use std::collections::BTreeSet;

const ENCODING_VERSION: u8 = 1;

/// Maximum length of a decoded list of member IDs. No cluster has this many, so a longer list indicates corruption.
const MAX_IDS: u64 = 1 << 20;

fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_be_bytes());
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    put_u64(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

fn put_string_list(out: &mut Vec<u8>, texts: &[String]) {
    put_u64(out, texts.len() as u64);
    texts.iter().for_each(|text| put_string(out, text));
}

fn put_ids(out: &mut Vec<u8>, ids: &BTreeSet<u64>) {
    put_u64(out, ids.len() as u64);
    ids.iter().for_each(|id| put_u64(out, *id));
}

fn put_member(out: &mut Vec<u8>, member: &Member) {
    put_u64(out, member.id);
    put_string(out, &member.name);
    put_string_list(out, &member.peer_urls);
    put_string_list(out, &member.client_urls);
}

pub(super) fn encode_membership(membership: &Membership) -> Vec<u8> {
    let mut out = vec![ENCODING_VERSION, u8::from(membership.auto_leave)];
    for ids in [
        &membership.voters,
        &membership.learners,
        &membership.outgoing,
        &membership.learners_next,
        &membership.removed,
    ] {
        put_ids(&mut out, ids);
    }
    put_u64(&mut out, membership.members.len() as u64);
    membership
        .members
        .values()
        .for_each(|member| put_member(&mut out, member));
    out
}

pub(super) fn encode_change(change: &RaftMembershipChange) -> Vec<u8> {
    let mut out = vec![ENCODING_VERSION];
    match change {
        RaftMembershipChange::AddLearner(member) => {
            out.push(1);
            put_member(&mut out, member);
        }
        RaftMembershipChange::Promote { id } => {
            out.push(2);
            put_u64(&mut out, *id);
        }
        RaftMembershipChange::Remove { id } => {
            out.push(3);
            put_u64(&mut out, *id);
        }
        RaftMembershipChange::Replace { old, new } => {
            out.push(4);
            put_u64(&mut out, *old);
            put_u64(&mut out, *new);
        }
        RaftMembershipChange::Update(member) => {
            out.push(5);
            put_member(&mut out, member);
        }
    }
    out
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(count)?;
        self.rest = rest;
        Some(taken)
    }

    fn read_byte(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    fn read_u64(&mut self) -> Option<u64> {
        Some(u64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }

    fn read_length(&mut self, limit: u64) -> Option<usize> {
        let count = self.read_u64().filter(|count| *count <= limit)?;
        usize::try_from(count).ok()
    }

    fn read_string(&mut self, limit: usize) -> Option<String> {
        let count = self.read_length(limit as u64)?;
        String::from_utf8(self.take(count)?.to_vec()).ok()
    }

    fn read_urls(&mut self) -> Option<Vec<String>> {
        let count = self.read_length(MAX_URLS as u64)?;
        (0..count).map(|_| self.read_string(MAX_URL_BYTES)).collect()
    }

    fn read_ids(&mut self) -> Option<BTreeSet<u64>> {
        let count = self.read_length(MAX_IDS)?;
        let ids: BTreeSet<u64> = (0..count).map(|_| self.read_u64()).collect::<Option<_>>()?;
        (ids.len() == count).then_some(ids)
    }

    fn read_member(&mut self) -> Option<Member> {
        Some(Member {
            id: self.read_u64()?,
            name: self.read_string(MAX_NAME_BYTES)?,
            peer_urls: self.read_urls()?,
            client_urls: self.read_urls()?,
        })
    }

    fn check_version(&mut self) -> Option<()> {
        (self.read_byte()? == ENCODING_VERSION).then_some(())
    }

    fn require_end_of_input<T>(self, value: T) -> Option<T> {
        self.rest.is_empty().then_some(value)
    }
}

pub(super) fn read_membership(bytes: &[u8]) -> Option<Membership> {
    let mut reader = Reader { rest: bytes };
    reader.check_version()?;
    let auto_leave = match reader.read_byte()? {
        0 => false,
        1 => true,
        _ => return None,
    };
    let mut membership = Membership {
        auto_leave,
        voters: reader.read_ids()?,
        learners: reader.read_ids()?,
        outgoing: reader.read_ids()?,
        learners_next: reader.read_ids()?,
        removed: reader.read_ids()?,
        ..Membership::default()
    };
    for _ in 0..reader.read_length(MAX_IDS)? {
        let member = reader.read_member()?;
        membership.members.insert(member.id, member);
    }
    reader.require_end_of_input(membership)
}

pub(super) fn read_change(bytes: &[u8]) -> Option<RaftMembershipChange> {
    let mut reader = Reader { rest: bytes };
    reader.check_version()?;
    let change = match reader.read_byte()? {
        1 => RaftMembershipChange::AddLearner(reader.read_member()?),
        2 => RaftMembershipChange::Promote { id: reader.read_u64()? },
        3 => RaftMembershipChange::Remove { id: reader.read_u64()? },
        4 => RaftMembershipChange::Replace {
            old: reader.read_u64()?,
            new: reader.read_u64()?,
        },
        5 => RaftMembershipChange::Update(reader.read_member()?),
        _ => return None,
    };
    reader.require_end_of_input(change)
}
