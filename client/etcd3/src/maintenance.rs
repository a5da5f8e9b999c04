//! The service `Maintenance`, and gRPC's own `Health`.

use crate::ResponseHeader;

enumerations! {
    /// What an alarm is about.
    AlarmType { None "NONE", NoSpace "NOSPACE", Corrupt "CORRUPT" }
    /// What is done with alarms.
    AlarmAction { Get "GET", Activate "ACTIVATE", Deactivate "DEACTIVATE" }
    /// Whether a server serves.
    ServingStatus { Unknown "UNKNOWN", Serving "SERVING", NotServing "NOT_SERVING" }
}

messages! {
    /// Lists, raises or disarms alarms.
    AlarmRequest { 1 action: (named AlarmAction), 2 member_id as "memberID": uint64, 3 alarm: (named AlarmType), }

    /// An alarm of a member.
    AlarmMember { 1 member_id as "memberID": uint64, 2 alarm: (named AlarmType), }

    /// The alarms that a request was about.
    AlarmResponse { 1 header: (one ResponseHeader), 2 alarms: (many AlarmMember), }

    /// How a member is doing.
    StatusResponse {
        1 header: (one ResponseHeader), 2 version: string, 3 db_size as "dbSize": int64, 4 leader: uint64,
        5 raft_index as "raftIndex": uint64, 6 raft_term as "raftTerm": uint64,
        7 raft_applied_index as "raftAppliedIndex": uint64, 8 errors: (many string),
        9 db_size_in_use as "dbSizeInUse": int64, 10 is_learner as "isLearner": bool,
    }

    /// The hash of all that a member stores.
    HashResponse { 1 header: (one ResponseHeader), 2 hash: uint32, }

    /// Asks for the hash of the history up to a revision; 0 is the newest.
    HashKvRequest { 1 revision: int64, }

    /// The hash of the history.
    HashKvResponse { 1 header: (one ResponseHeader), 2 hash: uint32, 3 compact_revision: int64, 4 hash_revision: int64, }

    /// A piece of a snapshot.
    SnapshotResponse { 1 header: (one ResponseHeader), 2 remaining_bytes: uint64, 3 blob: bytes, }

    /// Lets another member lead.
    MoveLeaderRequest { 1 target_id as "targetID": uint64, }

    /// The answer to a health check.
    HealthCheckResponse { 1 status: (named ServingStatus), }
}
