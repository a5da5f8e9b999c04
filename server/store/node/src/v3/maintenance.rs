//! Member status, alarms, and the standard gRPC health check.

use super::call::{Call, require_root};
use super::failure::RpcFailure;
use super::members::is_learner;
use super::outbound::Reply;
use crate::version::COMPATIBLE_ETCD_VERSION;
use berth_etcd3::maintenance::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, HealthCheckResponse, ServingStatus,
    StatusResponse,
};
use berth_etcd3::{Done, Empty, Error};
use berth_grpc::Code;
use futures_util::{StreamExt as _, stream};

/// Minimum reported database size, because etcdctl divides by it.
const MIN_DB_SIZE_BYTES: u64 = 4_096;

const HEALTHY_RESPONSE: HealthCheckResponse = HealthCheckResponse {
    status: ServingStatus::Serving as i32,
};

pub(super) async fn status(call: Call, _: Empty) -> Result<StatusResponse, RpcFailure> {
    let published = call.app.handle.latest_state();
    let (status, keyspace) = (published.status, published.view.v3());
    let mut errors = Vec::new();
    if status.leader == 0 {
        errors.push(Error::NoLeader.to_string());
    }
    if call.shared().v3.is_out_of_space(keyspace) || lacks_disk_or_memory(&call) {
        errors.push(format!("memberID:{} alarm:NOSPACE ", status.id));
    }
    let bytes = keyspace.bytes().max(MIN_DB_SIZE_BYTES).cast_signed();
    Ok(StatusResponse {
        header: Some(call.header_at(keyspace.revision())),
        version: COMPATIBLE_ETCD_VERSION.to_owned(),
        db_size: bytes,
        leader: status.leader,
        raft_index: status.commit,
        raft_term: status.term,
        raft_applied_index: status.applied,
        errors,
        db_size_in_use: bytes,
        is_learner: is_learner(&call, status.id),
    })
}

pub(super) async fn alarm(call: Call, request: AlarmRequest) -> Result<AlarmResponse, RpcFailure> {
    let disarms = match AlarmAction::of(request.action) {
        Some(AlarmAction::Get) => false,
        Some(AlarmAction::Deactivate) => call.authorize(require_root).await.map(|_| true)?,
        Some(AlarmAction::Activate) | None => {
            let text = "a client cannot raise an alarm: each member raises and clears its own";
            return Err(RpcFailure::new(Code::Unimplemented, text));
        }
    };
    call.wait_for_quorum_read().await?;
    let (published, shared) = (call.app.handle.latest_state(), &call.shared().v3);
    let keyspace = published.view.v3();
    let matches_type = [AlarmType::None as i32, AlarmType::NoSpace as i32].contains(&request.alarm);
    let mut is_reported = matches_type && (shared.has_alarm(keyspace) || lacks_disk_or_memory(&call));
    if disarms && is_reported {
        shared.disarm_nospace_alarm(keyspace);
        is_reported = !shared.is_out_of_space(keyspace) && !lacks_disk_or_memory(&call);
    }
    let own = AlarmMember {
        member_id: published.status.id,
        alarm: AlarmType::NoSpace as i32,
    };
    Ok(AlarmResponse {
        header: call.header(),
        alarms: is_reported.then_some(own).into_iter().collect(),
    })
}

/// The causes of `database space exceeded` other than the quota. They raise the same alarm, which is all that
/// `etcdctl endpoint health` checks beyond a read.
fn lacks_disk_or_memory(call: &Call) -> bool {
    !call.app.handle.has_disk_space() || !call.app.handle.has_memory_for_keys()
}

/// `Defragment` is a no-op: compaction already frees all reclaimable space.
pub(super) async fn defragment(call: Call, _: Empty) -> Result<Done, RpcFailure> {
    call.authorize(require_root).await?;
    Ok(Done { header: call.header() })
}

pub(super) async fn check_health(_: Call, _: Empty) -> Result<HealthCheckResponse, RpcFailure> {
    Ok(HEALTHY_RESPONSE)
}

pub(super) async fn watch_health(call: Call, _: Empty) -> Result<Reply, RpcFailure> {
    Ok(call.respond_streaming(
        stream::iter([Ok(call.encoding.encode_streamed(&HEALTHY_RESPONSE))]).chain(stream::pending()),
    ))
}
