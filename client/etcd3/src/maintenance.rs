//! Messages of the etcd v3 `Maintenance` service and the standard gRPC `Health` service.

use crate::ResponseHeader;

enumerations! {
    /// The type of an alarm.
    AlarmType { None "NONE", NoSpace "NOSPACE", Corrupt "CORRUPT" }
    /// The action of an alarm request.
    AlarmAction { Get "GET", Activate "ACTIVATE", Deactivate "DEACTIVATE" }
    /// The status reported by a gRPC health check.
    ServingStatus { Unknown "UNKNOWN", Serving "SERVING", NotServing "NOT_SERVING" }
}

messages! {
    /// Lists, raises or disarms alarms.
    AlarmRequest { 1 action: (named AlarmAction), 2 member_id as "memberID": uint64, 3 alarm: (named AlarmType), }

    /// An alarm of a member.
    AlarmMember { 1 member_id as "memberID": uint64, 2 alarm: (named AlarmType), }

    /// The alarms that were listed, raised or disarmed.
    AlarmResponse { 1 header: (one ResponseHeader), 2 alarms: (many AlarmMember), }

    /// A member's status.
    StatusResponse {
        1 header: (one ResponseHeader), 2 version: string, 3 db_size as "dbSize": int64, 4 leader: uint64,
        5 raft_index as "raftIndex": uint64, 6 raft_term as "raftTerm": uint64,
        7 raft_applied_index as "raftAppliedIndex": uint64, 8 errors: (many string),
        9 db_size_in_use as "dbSizeInUse": int64, 10 is_learner as "isLearner": bool,
    }

    /// The hash of a member's entire store.
    HashResponse { 1 header: (one ResponseHeader), 2 hash: uint32, }

    /// Requests the hash of the key history up to a revision; 0 means the latest.
    HashKvRequest { 1 revision: int64, }

    /// The hash of the key history.
    HashKvResponse { 1 header: (one ResponseHeader), 2 hash: uint32, 3 compact_revision: int64, 4 hash_revision: int64, }

    /// A chunk of a snapshot.
    SnapshotResponse { 1 header: (one ResponseHeader), 2 remaining_bytes: uint64, 3 blob: bytes, }

    /// Transfers leadership to another member.
    MoveLeaderRequest { 1 target_id as "targetID": uint64, }

    /// The response to a health check.
    HealthCheckResponse { 1 status: (named ServingStatus), }
}
