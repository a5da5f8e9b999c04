//! Messages of the etcd v3 `Lease` service.

use crate::ResponseHeader;

messages! {
    /// Creates a lease. If the ID is 0, the store chooses one.
    LeaseGrantRequest { 1 ttl as "TTL": int64, 2 id as "ID": int64, }

    /// The response to a lease grant or keep-alive.
    LeaseResponse { 1 header: (one ResponseHeader), 2 id as "ID": int64, 3 ttl as "TTL": int64, }

    /// Identifies a lease in keep-alive, revoke and list messages.
    LeaseId { 1 id as "ID": int64, }

    /// Requests a lease's remaining TTL.
    LeaseTimeToLiveRequest { 1 id as "ID": int64, 2 keys: bool, }

    /// A lease's remaining TTL; -1 if the lease does not exist.
    LeaseTimeToLiveResponse {
        1 header: (one ResponseHeader), 2 id as "ID": int64, 3 ttl as "TTL": int64, 4 granted_ttl as "grantedTTL": int64,
        5 keys: (many bytes),
    }

    /// The response that lists the IDs of all leases.
    LeaseLeasesResponse { 1 header: (one ResponseHeader), 2 leases: (many LeaseId), }
}
