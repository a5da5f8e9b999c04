//! The service `Cluster`.

use crate::ResponseHeader;

messages! {
    /// A member of the cluster.
    Member {
        1 id as "ID": uint64, 2 name: string, 3 peer_urls as "peerURLs": (many string),
        4 client_urls as "clientURLs": (many string), 5 is_learner as "isLearner": bool,
    }

    /// Adds a member.
    MemberAddRequest { 1 peer_urls as "peerURLs": (many string), 2 is_learner as "isLearner": bool, }

    /// The new member, and all.
    MemberAddResponse { 1 header: (one ResponseHeader), 2 member: (one Member), 3 members: (many Member), }

    /// Names a member: to remove it, or to promote it.
    MemberId { 1 id as "ID": uint64, }

    /// Gives a member other URLs.
    MemberUpdateRequest { 1 id as "ID": uint64, 2 peer_urls as "peerURLs": (many string), }

    /// Asks for the members.
    MemberListRequest { 1 linearizable: bool, }

    /// All members: the answer to a list, a removal, an update and a promotion.
    MembersResponse { 1 header: (one ResponseHeader), 2 members: (many Member), }
}
