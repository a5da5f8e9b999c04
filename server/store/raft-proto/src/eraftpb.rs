//! The messages and their accessors. Fields that raft-rs reads by name are public, as in generated code.

use std::mem;
use std::sync::LazyLock;

use prost::Enumeration;
use prost::bytes::Bytes;

/// The type of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum EntryType {
    /// Data for the state machine.
    EntryNormal = 0,
    /// The entry's data is an encoded [`ConfChange`].
    EntryConfChange = 1,
    /// The entry's data is an encoded [`ConfChangeV2`].
    EntryConfChangeV2 = 2,
}

/// The type of a Raft message.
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

/// How a configuration change uses joint consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum ConfChangeTransition {
    /// Changes the configuration in one step where that is safe, and by joint consensus otherwise.
    Auto = 0,
    /// Uses joint consensus and leaves it automatically.
    Implicit = 1,
    /// Uses joint consensus and leaves it when an empty change is proposed.
    Explicit = 2,
}

/// The operation of a configuration change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum ConfChangeType {
    /// Adds a voter, or promotes a learner.
    AddNode = 0,
    /// Removes a member.
    RemoveNode = 1,
    /// Adds a non-voting learner.
    AddLearnerNode = 2,
}

/// A Raft log entry.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Entry {
    /// The kind of entry, as an [`EntryType`] value.
    #[prost(enumeration = "EntryType", tag = "1")]
    pub entry_type: i32,
    /// The term in which the entry was created.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The log index.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The command to apply. Reference-counted, because Raft clones it for the log, for each follower and for applying.
    #[prost(bytes = "bytes", tag = "4")]
    pub data: Bytes,
    /// Opaque context set by the proposer.
    #[prost(bytes = "bytes", tag = "6")]
    pub context: Bytes,
    /// Deprecated `sync_log` flag of raft-rs, which may still appear in old log entries.
    #[prost(bool, tag = "5")]
    pub sync_log: bool,
}

/// A snapshot's log position and configuration.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct SnapshotMetadata {
    /// The configuration at the snapshot's index.
    #[prost(message, optional, tag = "1")]
    pub conf_state: Option<ConfState>,
    /// Index of the last included entry.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// Term of the last included entry.
    #[prost(uint64, tag = "3")]
    pub term: u64,
    /// Berth extension: the feature level (command set version) that all members are known to support at the
    /// snapshot's index.
    #[prost(uint32, tag = "100")]
    pub level: u32,
}

/// A snapshot of the state machine.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Snapshot {
    /// The serialized state.
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    /// The snapshot's index, term and configuration.
    #[prost(message, optional, tag = "2")]
    pub metadata: Option<SnapshotMetadata>,
}

/// A Raft message between members.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Message {
    /// The kind of message, as a [`MessageType`] value.
    #[prost(enumeration = "MessageType", tag = "1")]
    pub msg_type: i32,
    /// ID of the receiving member.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// ID of the sending member.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// The sender's term.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// The term of the entry at `index`, after which `entries` follow.
    #[prost(uint64, tag = "5")]
    pub log_term: u64,
    /// A log index whose meaning depends on the message type.
    #[prost(uint64, tag = "6")]
    pub index: u64,
    /// Entries to append or to propose.
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<Entry>,
    /// The commit index.
    #[prost(uint64, tag = "8")]
    pub commit: u64,
    /// The term of the entry at the commit index.
    #[prost(uint64, tag = "15")]
    pub commit_term: u64,
    /// A snapshot for a follower that is too far behind to catch up from the log.
    #[prost(message, optional, tag = "9")]
    pub snapshot: Option<Snapshot>,
    /// The minimum index of the snapshot that a follower requests.
    #[prost(uint64, tag = "13")]
    pub request_snapshot: u64,
    /// Whether the request was rejected.
    #[prost(bool, tag = "10")]
    pub reject: bool,
    /// The index from which the leader should retry after a rejected append.
    #[prost(uint64, tag = "11")]
    pub reject_hint: u64,
    /// Opaque context, echoed in the response.
    #[prost(bytes = "vec", tag = "12")]
    pub context: Vec<u8>,
    /// The legacy unsigned form of `priority`.
    #[prost(uint64, tag = "14")]
    pub deprecated_priority: u64,
    /// The sender's election priority.
    #[prost(int64, tag = "16")]
    pub priority: i64,
}

/// Raft state that must be persisted before responding.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct HardState {
    /// The current term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The member voted for in this term, or 0.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// The commit index.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// The Raft configuration: voters and learners.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfState {
    /// The voting members.
    #[prost(uint64, repeated, tag = "1")]
    pub voters: Vec<u64>,
    /// The non-voting members.
    #[prost(uint64, repeated, tag = "2")]
    pub learners: Vec<u64>,
    /// Voters of the outgoing configuration; empty outside joint consensus.
    #[prost(uint64, repeated, tag = "3")]
    pub voters_outgoing: Vec<u64>,
    /// Members that become learners on leaving joint consensus.
    #[prost(uint64, repeated, tag = "4")]
    pub learners_next: Vec<u64>,
    /// Whether joint consensus is left automatically.
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

/// A legacy single-member configuration change, superseded by [`ConfChangeV2`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChange {
    /// The kind of change, as a [`ConfChangeType`] value.
    #[prost(enumeration = "ConfChangeType", tag = "2")]
    pub change_type: i32,
    /// The member's ID.
    #[prost(uint64, tag = "3")]
    pub node_id: u64,
    /// Opaque context set by the proposer.
    #[prost(bytes = "vec", tag = "4")]
    pub context: Vec<u8>,
    /// The ID of this change.
    #[prost(uint64, tag = "1")]
    pub id: u64,
}

/// One member's change within a [`ConfChangeV2`].
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChangeSingle {
    /// The kind of change, as a [`ConfChangeType`] value.
    #[prost(enumeration = "ConfChangeType", tag = "1")]
    pub change_type: i32,
    /// The member's ID.
    #[prost(uint64, tag = "2")]
    pub node_id: u64,
}

/// A configuration change for any number of members.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ConfChangeV2 {
    /// How the change uses joint consensus, as a [`ConfChangeTransition`] value.
    #[prost(enumeration = "ConfChangeTransition", tag = "1")]
    pub transition: i32,
    /// The changes. An empty list leaves joint consensus.
    #[prost(message, repeated, tag = "2")]
    pub changes: Vec<ConfChangeSingle>,
    /// Opaque context set by the proposer.
    #[prost(bytes = "vec", tag = "3")]
    pub context: Vec<u8>,
}

/// Generates the accessors that raft-rs calls, by field kind.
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
    // An unknown enum value means unvalidated input. Panic rather than treat it as another variant.
    (@choice $field:ident $type:ty, $get:ident) => {
        #[doc = concat!("The field `", stringify!($field), "`.")]
        ///
        /// # Panics
        /// Panics if the field holds an unknown enum value, so validate messages from the network first.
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
    /// Whether the snapshot is empty (index 0).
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

    /// Existing logs and peers depend on this encoding. The expected bytes come from `protoc --encode`.
    #[test]
    fn encoding_matches_upstream_raft_proto() {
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
            8, 7, 64, 5, 74, 12, 18, 10, 10, 8, 10, 2, 1, 2, 18, 2, 172, 2, 120, 1, 128, 1, 255, 255, 255, 255, 255,
            255, 255, 255, 255, 1,
        ];
        assert_eq!(message.encode_to_vec(), bytes);
    }

    #[test]
    fn missing_fields_read_as_defaults() {
        let message = Message::default();
        assert!(message.get_snapshot().is_empty());
        assert_eq!(
            message.get_snapshot().get_metadata().get_conf_state(),
            &ConfState::default()
        );
    }

    #[test]
    #[should_panic(expected = "msg_type")]
    fn unknown_message_type_panics() {
        let message = Message {
            msg_type: 77,
            ..Message::default()
        };
        let _ = message.get_msg_type();
    }
}
