//! Messages of the etcd v3 `Cluster` service.

use crate::ResponseHeader;

messages! {
    /// A member of the cluster.
    Member {
        1 id as "ID": uint64, 2 name: string, 3 peer_urls as "peerURLs": (many string),
        4 client_urls as "clientURLs": (many string), 5 is_learner as "isLearner": bool,
    }

    /// Adds a member.
    MemberAddRequest { 1 peer_urls as "peerURLs": (many string), 2 is_learner as "isLearner": bool, }

    /// The added member and the full member list.
    MemberAddResponse { 1 header: (one ResponseHeader), 2 member: (one Member), 3 members: (many Member), }

    /// Identifies a member to remove or promote.
    MemberId { 1 id as "ID": uint64, }

    /// Updates a member's peer URLs.
    MemberUpdateRequest { 1 id as "ID": uint64, 2 peer_urls as "peerURLs": (many string), }

    /// Lists the members.
    MemberListRequest { 1 linearizable: bool, }

    /// The member list, returned by list, remove, update and promote requests.
    MembersResponse { 1 header: (one ResponseHeader), 2 members: (many Member), }
}
