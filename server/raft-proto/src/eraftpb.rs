//! The messages and their accessors. Fields that raft-rs reads by name are public, as in generated code.

use std::mem;
use std::sync::LazyLock;

use prost::Enumeration;
use prost::bytes::Bytes;

/// What an entry of the log carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum EntryType {
    /// Data for the state machine.
    EntryNormal = 0,
    /// A [`ConfChange`].
    EntryConfChange = 1,
    /// A [`ConfChangeV2`].
    EntryConfChangeV2 = 2,
}

/// What a message says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
#[allow(missing_docs, reason = "the names are those of the Raft paper and of raft-rs")]
pub enum MessageType {
    MsgHup = 0,
    MsgBeat = 1,
    MsgPropose = 2,
    MsgAppend = 3,
    MsgAppendResponse = 4,
    MsgRequestVote = 5,
    MsgRequestVoteResponse = 6,
    MsgSnapshot = 7,
    MsgHeartbeat = 8,
    MsgHeartbeatResponse = 9,
    MsgUnreachable = 10,
    MsgSnapStatus = 11,
    MsgCheckQuorum = 12,
    MsgTransferLeader = 13,
    MsgTimeoutNow = 14,
    MsgReadIndex = 15,
    MsgReadIndexResp = 16,
    MsgRequestPreVote = 17,
    MsgRequestPreVoteResponse = 18,
}

/// How a change of the membership is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum ConfChangeTransition {
    /// In one step where that is safe, by joint consensus otherwise.
    Auto = 0,
    /// By joint consensus, which ends by itself.
    Implicit = 1,
    /// By joint consensus, which an empty change ends.
    Explicit = 2,
}

/// What a change does with a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum ConfChangeType {
    /// It votes from then on.
    AddNode = 0,
    /// It is no member any more.
    RemoveNode = 1,
    /// It receives the log without a vote.
    AddLearnerNode = 2,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Entry {
    /// An [`EntryType`].
    #[prost(enumeration = "EntryType", tag = "1")]
    pub entry_type: i32,
    /// The term of the leader that made it.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Its place in the log.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// What is to be applied. Clones share it: Raft makes one for the log, for each follower, and to apply it.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
    /// What the proposer wants to find with it.
    #[prost(bytes = "bytes", tag = "6")]
    pub context: Bytes,
    /// Not in use any more; old logs may have it.
    #[prost(bool, tag = "5")]
    pub sync_log: bool,
}

/// Where in the log a snapshot stands.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SnapshotMetadata {
    /// The members at that place.
    #[prost(message, optional, tag = "1")]
    pub conf_state: Option<ConfState>,
    /// The last entry that it holds.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// That entry's term.
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// Berth's own: the level of the commands that all members know, as the log proved it up to that place. Members of earlier
    /// versions skip it.
    #[prost(uint32, tag = "100")]
    pub level: u32,
}

/// The state machine at one place of the log.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Snapshot {
    /// The state.
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    /// The place.
    #[prost(message, optional, tag = "2")]
    pub metadata: Option<SnapshotMetadata>,
}

/// What one member sends to another.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Message {
    /// A [`MessageType`].
    #[prost(enumeration = "MessageType", tag = "1")]
    pub msg_type: i32,
    /// The receiver.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// The sender.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// The sender's term.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// The term of the entry at `index`, after which `entries` follow.
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    /// A place in the log; which one depends on the type.
    #[prost(uint64, tag = "6")]
    pub index: u64,
    /// Entries to append or to propose.
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<Entry>,
    /// The last entry that is known to be committed.
    #[prost(uint64, tag = "8")]
    pub commit: u64,
    /// That entry's term.
    #[prost(uint64, tag = "15")]
    pub commit_term: u64,
    /// A snapshot, for who is too far behind for entries.
    #[prost(message, optional, tag = "9")]
    pub snapshot: Option<Snapshot>,
    /// A follower asks for a snapshot of at least this place.
    #[prost(uint64, tag = "13")]
    pub request_snapshot: u64,
    /// The answer is no.
    #[prost(bool, tag = "10")]
    pub reject: bool,
    /// Where the leader may go on after a no.
    #[prost(uint64, tag = "11")]
    pub reject_hint: u64,
    /// What the asker wants to find in the answer.
    #[prost(bytes = "vec", tag = "12")]
    pub context: Vec<u8>,
    /// The priority as it was before it could be negative.
    #[prost(uint64, tag = "14")]
    pub deprecated_priority: u64,
    /// How much the sender is to be preferred as leader.
    #[prost(int64, tag = "16")]
    pub priority: i64,
}

/// What a member must not forget between two answers.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct HardState {
    /// Its term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// For whom it voted in that term, 0 for nobody.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// The last entry that it knows to be committed.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// The members.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfState {
    /// Who votes.
    #[prost(uint64, repeated, tag = "1")]
    pub voters: Vec<u64>,
    /// Who receives the log without a vote.
    #[prost(uint64, repeated, tag = "2")]
    pub learners: Vec<u64>,
    /// Who voted before; empty outside of joint consensus.
    #[prost(uint64, repeated, tag = "3")]
    pub voters_outgoing: Vec<u64>,
    /// Who becomes a learner when joint consensus ends.
    #[prost(uint64, repeated, tag = "4")]
    pub learners_next: Vec<u64>,
    /// Joint consensus ends by itself.
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

/// A change of one member, as logs before [`ConfChangeV2`] have it.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChange {
    /// A [`ConfChangeType`].
    #[prost(enumeration = "ConfChangeType", tag = "2")]
    pub change_type: i32,
    /// The member.
    #[prost(uint64, tag = "3")]
    pub node_id: u64,
    /// What the proposer wants to find with it.
    #[prost(bytes = "vec", tag = "4")]
    pub context: Vec<u8>,
    /// The change's own number.
    #[prost(uint64, tag = "1")]
    pub id: u64,
}

/// A change of one member.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChangeSingle {
    /// A [`ConfChangeType`].
    #[prost(enumeration = "ConfChangeType", tag = "1")]
    pub change_type: i32,
    /// The member.
    #[prost(uint64, tag = "2")]
    pub node_id: u64,
}

/// A change of any number of members.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChangeV2 {
    /// A [`ConfChangeTransition`].
    #[prost(enumeration = "ConfChangeTransition", tag = "1")]
    pub transition: i32,
    /// What changes; nothing ends joint consensus.
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<ConfChangeSingle>,
    /// What the proposer wants to find with it.
    #[prost(bytes = "vec", tag = "3")]
    pub context: Vec<u8>,
}

/// The accessors that raft-rs calls, by the kind of the field.
macro_rules! accessors {
    ($message:ident: $($kind:ident $field:ident: $type:ty = $($name:ident),+;)+) => {
        impl $message {
            $(accessors!(@$kind $field $type, $($name),+);)+
        }
    };
    (@number $field:ident $type:ty, $get:ident, $set:ident) => {
        #[doc = concat!("The field `", stringify!($field), "`.")]
        #[inline]
        #[must_use]
        pub fn $get(&self) -> $type {
            self.$field
        }
        #[doc = concat!("Sets the field `", stringify!($field), "`.")]
        #[inline]
        pub fn $set(&mut self, value: $type) {
            self.$field = value;
        }
    };
    // A number without a name came from elsewhere and was not looked at: going on would take it for another one.
    (@choice $field:ident $type:ty, $get:ident) => {
        #[doc = concat!("The field `", stringify!($field), "`.")]
        ///
        /// # Panics
        /// When the number has no name: who takes messages from elsewhere checks them first.
        #[inline]
        #[must_use]
        pub fn $get(&self) -> $type {
            match <$type>::try_from(self.$field) {
                Ok(value) => value,
                Err(unknown) => panic!("{}: {unknown}", stringify!($field)),
            }
        }
    };
    (@list $field:ident $type:ty, $get:ident, $set:ident, $change:ident, $take:ident) => {
        #[doc = concat!("The field `", stringify!($field), "`.")]
        #[inline]
        #[must_use]
        pub fn $get(&self) -> &[$type] {
            &self.$field
        }
        #[doc = concat!("Sets the field `", stringify!($field), "`.")]
        #[inline]
        pub fn $set(&mut self, value: Vec<$type>) {
            self.$field = value;
        }
        #[doc = concat!("The field `", stringify!($field), "`, to change it.")]
        #[inline]
        pub fn $change(&mut self) -> &mut Vec<$type> {
            &mut self.$field
        }
        #[doc = concat!("Takes the field `", stringify!($field), "` out.")]
        #[inline]
        pub fn $take(&mut self) -> Vec<$type> {
            mem::take(&mut self.$field)
        }
    };
    (@shared $field:ident $type:ty, $get:ident, $take:ident) => {
        #[doc = concat!("The field `", stringify!($field), "`.")]
        #[inline]
        #[must_use]
        pub fn $get(&self) -> &[u8] {
            &self.$field
        }
        #[doc = concat!("Takes the field `", stringify!($field), "` out.")]
        #[inline]
        pub fn $take(&mut self) -> $type {
            mem::take(&mut self.$field)
        }
    };
    (@part $field:ident $type:ty, $get:ident, $set:ident, $change:ident, $take:ident) => {
        #[doc = concat!("The field `", stringify!($field), "`, an empty one where there is none.")]
        #[inline]
        #[must_use]
        pub fn $get(&self) -> &$type {
            static EMPTY: LazyLock<$type> = LazyLock::new(Default::default);
            self.$field.as_ref().unwrap_or(&EMPTY)
        }
        #[doc = concat!("Sets the field `", stringify!($field), "`.")]
        #[inline]
        pub fn $set(&mut self, value: $type) {
            self.$field = Some(value);
        }
        #[doc = concat!("The field `", stringify!($field), "`, to change it.")]
        #[inline]
        pub fn $change(&mut self) -> &mut $type {
            self.$field.get_or_insert_default()
        }
        #[doc = concat!("Takes the field `", stringify!($field), "` out.")]
        #[inline]
        pub fn $take(&mut self) -> $type {
            self.$field.take().unwrap_or_default()
        }
    };
}

accessors! { Entry:
    choice entry_type: EntryType = get_entry_type;
    number term: u64 = get_term, set_term;
    number index: u64 = get_index, set_index;
    shared data: Bytes = get_data, take_data;
    shared context: Bytes = get_context, take_context;
}

accessors! { SnapshotMetadata:
    part conf_state: ConfState = get_conf_state, set_conf_state, mut_conf_state, take_conf_state;
    number index: u64 = get_index, set_index;
    number term: u64 = get_term, set_term;
}

accessors! { Snapshot:
    list data: u8 = get_data, set_data, mut_data, take_data;
    part metadata: SnapshotMetadata = get_metadata, set_metadata, mut_metadata, take_metadata;
}

accessors! { Message:
    choice msg_type: MessageType = get_msg_type;
    number index: u64 = get_index, set_index;
    number term: u64 = get_term, set_term;
    number commit: u64 = get_commit, set_commit;
    number priority: i64 = get_priority, set_priority;
    list entries: Entry = get_entries, set_entries, mut_entries, take_entries;
    list context: u8 = get_context, set_context, mut_context, take_context;
    part snapshot: Snapshot = get_snapshot, set_snapshot, mut_snapshot, take_snapshot;
}

accessors! { ConfState:
    list voters: u64 = get_voters, set_voters, mut_voters, take_voters;
    list learners: u64 = get_learners, set_learners, mut_learners, take_learners;
    list voters_outgoing: u64 =
        get_voters_outgoing, set_voters_outgoing, mut_voters_outgoing, take_voters_outgoing;
    list learners_next: u64 = get_learners_next, set_learners_next, mut_learners_next, take_learners_next;
}

accessors! { ConfChange:
    choice change_type: ConfChangeType = get_change_type;
    list context: u8 = get_context, set_context, mut_context, take_context;
}

accessors! { ConfChangeSingle:
    choice change_type: ConfChangeType = get_change_type;
}

accessors! { ConfChangeV2:
    choice transition: ConfChangeTransition = get_transition;
    list changes: ConfChangeSingle = get_changes, set_changes, mut_changes, take_changes;
    list context: u8 = get_context, set_context, mut_context, take_context;
}

impl Snapshot {
    /// Whether it stands for no place of the log.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.get_metadata().index == 0
    }
}

impl<Voters, Learners> From<(Voters, Learners)> for ConfState
where
    Voters: IntoIterator<Item = u64>,
    Learners: IntoIterator<Item = u64>,
{
    fn from((voters, learners): (Voters, Learners)) -> Self {
        Self {
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    /// Logs on disk and other members have these bytes, which `protoc --encode` wrote.
    #[test]
    fn bytes_are_those_of_the_published_crate() {
        let entry = Entry {
            entry_type: EntryType::EntryConfChangeV2 as i32,
            term: 3,
            index: 300,
            data: vec![7, 8].into(),
            context: vec![9].into(),
            sync_log: true,
        };
        let bytes = [8, 2, 16, 3, 24, 172, 2, 34, 2, 7, 8, 40, 1, 50, 1, 9];
        assert_eq!(entry.encode_to_vec(), bytes);
        assert_eq!(Entry::decode(&bytes[..]), Ok(entry));

        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.set_commit(5);
        message.commit_term = 1;
        message.set_priority(-1);
        let metadata = message.mut_snapshot().mut_metadata();
        metadata.set_conf_state(([1, 2], [300]).into());
        let bytes = [
            8, 7, 64, 5, 74, 12, 18, 10, 10, 8, 10, 2, 1, 2, 18, 2, 172, 2, 120, 1, 128, 1, 255, 255, 255,
            255, 255, 255, 255, 255, 255, 1,
        ];
        assert_eq!(message.encode_to_vec(), bytes);
    }

    #[test]
    fn what_is_missing_reads_as_empty() {
        let message = Message::default();
        assert!(message.get_snapshot().is_empty());
        assert_eq!(
            message.get_snapshot().get_metadata().get_conf_state(),
            &ConfState::default()
        );
    }

    #[test]
    #[should_panic(expected = "msg_type")]
    fn a_kind_without_a_name_is_not_taken_for_another() {
        let message = Message {
            msg_type: 77,
            ..Message::default()
        };
        let _ = message.get_msg_type();
    }
}
