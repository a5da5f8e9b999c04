//! The service `Lease`.

use crate::ResponseHeader;

messages! {
    /// Makes a lease; the store chooses its id where that is 0.
    LeaseGrantRequest { 1 ttl as "TTL": int64, 2 id as "ID": int64, }

    /// The answer to a grant, and to a renewal.
    LeaseResponse { 1 header: (one ResponseHeader), 2 id as "ID": int64, 3 ttl as "TTL": int64, }

    /// Names a lease: to renew it, to revoke it, or in a list.
    LeaseId { 1 id as "ID": int64, }

    /// Asks how long a lease still lives.
    LeaseTimeToLiveRequest { 1 id as "ID": int64, 2 keys: bool, }

    /// How long a lease still lives; -1 if there is none.
    LeaseTimeToLiveResponse {
        1 header: (one ResponseHeader), 2 id as "ID": int64, 3 ttl as "TTL": int64, 4 granted_ttl as "grantedTTL": int64,
        5 keys: (many bytes),
    }

    /// All leases.
    LeaseLeasesResponse { 1 header: (one ResponseHeader), 2 leases: (many LeaseId), }
}
