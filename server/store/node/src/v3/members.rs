//! The `Cluster` service and `MoveLeader`.
//!
//! Every new member starts as a Raft learner and is promoted automatically once caught up. Only a member
//! explicitly added as a learner waits for manual promotion and is reported as one.

use super::call::{Call, require_root};
use super::failure::RpcFailure;
use crate::api::client_urls::{is_local, members_for, with_host_of};
use crate::api::member_urls::validate_and_sort_urls;
use crate::membership::{ChangeOutcome, MembershipChange};
use berth_etcd3::cluster::{
    Member, MemberAddRequest, MemberAddResponse, MemberId, MemberListRequest, MemberUpdateRequest, MembersResponse,
};
use berth_etcd3::maintenance::MoveLeaderRequest;
use berth_etcd3::{Done, Error};
use berth_grpc::Code;
use berth_store::V3Write;

pub(super) async fn list(call: Call, request: MemberListRequest) -> Result<MembersResponse, RpcFailure> {
    if request.linearizable {
        call.wait_for_quorum_read().await?;
    }
    Ok(members_response(&call))
}

pub(super) async fn add(call: Call, request: MemberAddRequest) -> Result<MemberAddResponse, RpcFailure> {
    call.authorize(require_root).await?;
    let peer_urls = parse_peer_urls(&request.peer_urls)?;
    let id = crate::random::random().map_err(|_| Error::Stopped)?.max(1);
    if request.is_learner {
        call.admin_write(V3Write::MarkManualLearner(id)).await?;
    }
    let MembersResponse { header, members } = change_membership(&call, MembershipChange::Add { id, peer_urls }).await?;
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(MemberAddResponse {
        header,
        member,
        members,
    })
}

pub(super) async fn remove(call: Call, MemberId { id }: MemberId) -> Result<MembersResponse, RpcFailure> {
    call.authorize(require_root).await?;
    change_membership(&call, MembershipChange::Remove { id }).await
}

pub(super) async fn update(call: Call, request: MemberUpdateRequest) -> Result<MembersResponse, RpcFailure> {
    call.authorize(require_root).await?;
    let (id, peer_urls) = (request.id, parse_peer_urls(&request.peer_urls)?);
    change_membership(&call, MembershipChange::Move { id, peer_urls }).await
}

pub(super) async fn promote(call: Call, MemberId { id }: MemberId) -> Result<MembersResponse, RpcFailure> {
    call.authorize(require_root).await?;
    call.wait_for_quorum_read().await?;
    if !call.app.handle.cluster.membership().contains(id) {
        return Err(Error::MemberNotFound.into());
    }
    if !is_learner(&call, id) {
        return Err(Error::MemberNotLearner.into());
    }
    let outcome = call
        .app
        .handle
        .change_membership(MembershipChange::Promote { id })
        .await;
    check_outcome(outcome, |_| Error::LearnerNotReady.into()).map(|()| members_response(&call))
}

pub(super) async fn move_leader(call: Call, request: MoveLeaderRequest) -> Result<Done, RpcFailure> {
    let (_, published) = call.authorize(require_root).await?;
    if published.status.leader != published.status.id {
        return Err(Error::NotLeader.into());
    }
    drop(published);
    let id = Some(request.target_id);
    match call.app.handle.change_membership(MembershipChange::Lead { id }).await {
        ChangeOutcome::Unknown => Err(Error::BadLeaderTransferee.into()),
        outcome @ (ChangeOutcome::Made
        | ChangeOutcome::Again
        | ChangeOutcome::Gone
        | ChangeOutcome::UrlTaken
        | ChangeOutcome::IdTaken
        | ChangeOutcome::Unsafe(_)
        | ChangeOutcome::Open) => check_outcome(outcome, |_| Error::BadLeaderTransferee.into()),
    }?;
    Ok(Done { header: call.header() })
}

/// Whether the member was explicitly added as a learner, and so stays one until a client promotes it.
pub(super) fn is_learner(call: &Call, id: u64) -> bool {
    let handle = &call.app.handle;
    handle.cluster.membership().learners.contains(&id) && handle.latest_state().view.needs_manual_promotion(id)
}

fn members_response(call: &Call) -> MembersResponse {
    let cluster = &call.app.handle.cluster;
    let links = cluster.links();
    let members = members_for(&call.app, call.credentials()).into_iter().map(|member| {
        let is_down = links.get(&member.id).is_some_and(|link| !link.is_up());
        let peer_url = member.peer_urls.first().filter(|_| is_down);
        let client_urls = member.client_urls.iter().map(|url| {
            peer_url
                .and_then(|peer_url| replace_loopback_host(url, peer_url))
                .unwrap_or_else(|| url.clone())
        });
        Member {
            id: member.id,
            is_learner: is_learner(call, member.id),
            client_urls: client_urls.collect(),
            name: member.name,
            peer_urls: member.peer_urls,
        }
    });
    MembersResponse {
        // Report revision 0, because the member list is not part of the versioned keyspace.
        header: Some(call.header_at(0)),
        members: members.collect(),
    }
}

/// Replaces a loopback client URL's host with that of the member's peer URL. All cluster hosts advertise
/// the same loopback URL, so `etcdctl endpoint health --cluster` would otherwise reach the local member
/// instead of one that is down.
fn replace_loopback_host(client_url: &str, peer_url: &str) -> Option<String> {
    with_host_of(client_url, peer_url).filter(|_| is_local(client_url))
}

fn parse_peer_urls(texts: &[String]) -> Result<Vec<String>, Error> {
    validate_and_sort_urls(texts.iter().map(|text| text.trim()).collect()).map_err(|_| Error::MemberBadUrls)
}

async fn change_membership(call: &Call, change: MembershipChange) -> Result<MembersResponse, RpcFailure> {
    call.check_has_leader()?;
    let on_unsafe = |reason| {
        RpcFailure::new(
            Code::FailedPrecondition,
            format!("membership change rejected: {reason}"),
        )
    };
    check_outcome(call.app.handle.change_membership(change).await, on_unsafe).map(|()| members_response(call))
}

fn check_outcome(outcome: ChangeOutcome, on_unsafe: impl FnOnce(String) -> RpcFailure) -> Result<(), RpcFailure> {
    Err(match outcome {
        ChangeOutcome::Made => return Ok(()),
        ChangeOutcome::Unsafe(reason) => return Err(on_unsafe(reason)),
        ChangeOutcome::Unknown | ChangeOutcome::Gone => Error::MemberNotFound,
        ChangeOutcome::UrlTaken => Error::PeerUrlExists,
        ChangeOutcome::IdTaken => Error::MemberExists,
        ChangeOutcome::Again | ChangeOutcome::Open => Error::Timeout,
    }
    .into())
}
