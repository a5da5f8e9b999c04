//! The `Lease` service.

use super::call::{Call, ReadConsistency, allow_any_user};
use super::failure::RpcFailure;
use super::inbound::RpcRequestBody;
use super::outbound::Reply;
use crate::metrics::Metrics;
use berth_etcd3::lease::{
    LeaseGrantRequest, LeaseId, LeaseLeasesResponse, LeaseResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use berth_etcd3::{Done, Empty, Error};
use berth_mvcc::{Keyspace, Lease, Span};
use berth_replica::LeaseQuery;
use berth_store::{Access, CallerPermissions, V3Write};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use std::sync::Arc;

/// Maximum concurrent renewals per keep-alive stream. Further requests stay unread in the connection.
const MAX_CONCURRENT_RENEWALS: usize = 256;

/// Memory counted for each lease renewal in flight.
const RENEWAL_OVERHEAD_BYTES: usize = 1 << 10;

pub(super) async fn grant(call: Call, request: LeaseGrantRequest) -> Result<LeaseResponse, RpcFailure> {
    create_lease(&call, request).await
}

pub(super) async fn create_lease(call: &Call, request: LeaseGrantRequest) -> Result<LeaseResponse, RpcFailure> {
    let id = match request.id {
        0 => (crate::random::random().map_err(|_| Error::Stopped)? >> 1)
            .max(1)
            .cast_signed(),
        id => id,
    };
    // As in etcd, a lease must outlast an election: the minimum TTL is 1.5 election timeouts, rounded up to seconds.
    let min_ttl = (call.app.handle.cluster.timeouts.election_ms * 3).div_ceil(2_000);
    let ttl = request.ttl.max(min_ttl.cast_signed());
    let (caller, _) = call.authorize(allow_any_user).await?;
    let header = Some(call.write(caller, V3Write::Grant { id, ttl }).await?.header);
    Ok(LeaseResponse { header, id, ttl })
}

pub(super) async fn revoke(call: Call, LeaseId { id }: LeaseId) -> Result<Done, RpcFailure> {
    // Such a permission is not checked again at apply time, so it needs the lease's current keys.
    if call.is_limited_by_connection() {
        call.wait_for_quorum_read().await?;
    }
    let (caller, _) = call
        .authorize(|permissions: &CallerPermissions<'_>, keyspace: &Keyspace| permissions.check_lease(id, keyspace))
        .await?;
    Ok(call
        .write(caller, V3Write::Revoke(id))
        .await?
        .into_header_only_response())
}

pub(super) fn keep_alive(call: Call, inbound: RpcRequestBody) -> Reply {
    let call = Arc::new(call);
    let requests = stream::try_unfold(
        (inbound, call.connection_memory().track_memory(0)),
        async |(mut inbound, mut buffer)| {
            let request = inbound.next::<LeaseId>(&mut buffer).await?;
            Ok(request.map(|request| (request, (inbound, buffer))))
        },
    );
    let renewing = Arc::clone(&call);
    let renewals = requests.map_ok(move |request| renew(Arc::clone(&renewing), request.id));
    call.respond_streaming(renewals.try_buffered(MAX_CONCURRENT_RENEWALS).boxed())
}

/// Renews a lease. A missing lease is reported as TTL 0, not as an error.
async fn renew(call: Arc<Call>, id: i64) -> Result<Bytes, RpcFailure> {
    let _renewal = call.connection_memory().track_memory(RENEWAL_OVERHEAD_BYTES);
    call.client.pace_streamed_request().await;
    // etcd lets any user renew any lease.
    let is_user = !call.is_limited_by_connection();
    let may_renew = |permissions: &CallerPermissions<'_>, keyspace: &Keyspace| {
        if is_user {
            Ok(())
        } else {
            permissions.check_lease(id, keyspace)
        }
    };
    call.authorize(may_renew).await?;
    query_leader(&call, id, true).await?;
    Metrics::add(&call.shared().v3.counts.renewals, 1);
    let ttl = call
        .app
        .handle
        .latest_state()
        .view
        .v3()
        .lease(id)
        .map_or(0, |lease| lease.ttl);
    let header = call.header();
    Ok(call.encoding.encode_streamed(&LeaseResponse { header, id, ttl }))
}

/// Asks the leader for a lease's remaining milliseconds, renewing it if `renews` is set. The caller must then
/// check in the local store that the lease exists.
async fn query_leader(call: &Call, lease: i64, renews: bool) -> Result<u64, RpcFailure> {
    call.check_has_leader()?;
    Ok(call.app.handle.lease_read(LeaseQuery { lease, renews }).await??)
}

pub(super) async fn time_to_live(
    call: Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, RpcFailure> {
    let LeaseTimeToLiveRequest { id, keys: with_keys } = request;
    let left_ms = query_leader(&call, id, false).await?;
    let may_read = |permissions: &CallerPermissions<'_>, keyspace: &Keyspace| {
        let mut keys = keyspace
            .lease(id)
            .filter(|_| with_keys)
            .into_iter()
            .flat_map(Lease::keys);
        keys.try_for_each(|key| permissions.check(Span::new(key, b""), Access::Read))
    };
    let (_, published) = call.authorize(may_read).await?;
    let lease = published.view.v3().lease(id);
    let keys = lease.filter(|_| with_keys).into_iter().flat_map(Lease::keys);
    // Round the lease's remaining time down: right after a renewal it is reported as the TTL minus one, as in etcd.
    let left = |lease: &Lease| (left_ms / 1_000).cast_signed().min(lease.ttl - 1);
    Ok(LeaseTimeToLiveResponse {
        header: call.header(),
        id,
        ttl: lease.map_or(-1, left),
        granted_ttl: lease.map_or(0, |lease| lease.ttl),
        keys: keys
            .filter_map(|key| Some(published.view.v3().get(key)?.to_key_value().key))
            .collect(),
    })
}

pub(super) async fn leases(call: Call, _: Empty) -> Result<LeaseLeasesResponse, RpcFailure> {
    let (caller, published) = call.read(ReadConsistency::Linearizable, allow_any_user).await?;
    let hidden = call.hidden_keys(&caller, &published);
    let is_visible = |lease: &Lease| hidden.is_empty() || !lease.keys().any(|key| hidden.contains(key));

    let leases = published.view.v3().leases().filter(|(_, lease)| is_visible(lease));
    Ok(LeaseLeasesResponse {
        header: call.header(),
        leases: leases.map(|(id, _)| LeaseId { id }).collect(),
    })
}
