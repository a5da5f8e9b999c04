//! The service `Cluster`, and the change of the leader.
//!
//! Every new member begins without a vote and gets one when it has caught up. Only one that a client added as a learner waits for
//! its promotion, and only such a one is shown as a learner.

use std::net::SocketAddr;

use super::call::{Call, root};
use super::failure::Failure;
use crate::membership::{MembershipChange, Verdict};
use crate::v2::members::checked_urls;
use berth_etcd3::cluster::{
    Member, MemberAddRequest, MemberAddResponse, MemberId, MemberListRequest, MemberUpdateRequest,
    MembersResponse,
};
use berth_etcd3::maintenance::MoveLeaderRequest;
use berth_etcd3::{Done, Error};
use berth_grpc::Code;
use berth_store::V3Write;

pub(super) async fn list(call: Call, request: MemberListRequest) -> Result<MembersResponse, Failure> {
    if request.linearizable {
        call.catch_up().await?;
    }
    Ok(all(&call))
}

pub(super) async fn add(call: Call, request: MemberAddRequest) -> Result<MemberAddResponse, Failure> {
    call.permit(root).await?;
    let peer_urls = urls(&request.peer_urls)?;
    let id = crate::random::random().map_err(|_| Error::Stopped)?.max(1);
    if request.is_learner {
        call.administer(V3Write::HoldLearner(id)).await?;
    }
    let MembersResponse { header, members } = change(&call, MembershipChange::Add { id, peer_urls }).await?;
    let member = members.iter().find(|member| member.id == id).cloned();
    Ok(MemberAddResponse {
        header,
        member,
        members,
    })
}

pub(super) async fn remove(call: Call, MemberId { id }: MemberId) -> Result<MembersResponse, Failure> {
    call.permit(root).await?;
    change(&call, MembershipChange::Remove { id }).await
}

pub(super) async fn update(call: Call, request: MemberUpdateRequest) -> Result<MembersResponse, Failure> {
    call.permit(root).await?;
    let (id, peer_urls) = (request.id, urls(&request.peer_urls)?);
    change(&call, MembershipChange::Move { id, peer_urls }).await
}

pub(super) async fn promote(call: Call, MemberId { id }: MemberId) -> Result<MembersResponse, Failure> {
    call.permit(root).await?;
    call.catch_up().await?;
    if !call.app.handle.cluster.roster().contains(id) {
        return Err(Error::MemberNotFound.into());
    }
    if !is_learner(&call, id) {
        return Err(Error::MemberNotLearner.into());
    }
    let verdict = call.app.handle.change(MembershipChange::Promote { id }).await;
    made(verdict, |_| Error::LearnerNotReady.into()).map(|()| all(&call))
}

pub(super) async fn move_leader(call: Call, request: MoveLeaderRequest) -> Result<Done, Failure> {
    let (_, published) = call.permit(root).await?;
    if published.status.leader != published.status.id {
        return Err(Error::NotLeader.into());
    }
    let id = Some(request.target_id);
    match call.app.handle.change(MembershipChange::Lead { id }).await {
        Verdict::Unknown => Err(Error::BadLeaderTransferee.into()),
        verdict @ (Verdict::Made
        | Verdict::Again
        | Verdict::Gone
        | Verdict::UrlTaken
        | Verdict::IdTaken
        | Verdict::Unsafe(_)
        | Verdict::Open) => made(verdict, |_| Error::BadLeaderTransferee.into()),
    }?;
    Ok(Done {
        header: call.header(),
    })
}

/// Whether a member waits for a client to promote it.
pub(super) fn is_learner(call: &Call, id: u64) -> bool {
    let handle = &call.app.handle;
    handle.cluster.roster().learners.contains(&id) && handle.published().view.holds_learner(id)
}

fn all(call: &Call) -> MembersResponse {
    let cluster = &call.app.handle.cluster;
    let links = cluster.links();
    let members = cluster.listed().into_iter().map(|member| {
        let is_down = links.get(&member.id).is_some_and(|link| !link.is_up());
        let peer_url = member.peer_urls.first().filter(|_| is_down);
        let client_urls = member.client_urls.iter().map(|url| {
            peer_url
                .and_then(|peer_url| at_host_of(url, peer_url))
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
        // The members have no revision.
        header: Some(call.header_at(0)),
        members: members.collect(),
    }
}

/// A client URL on loopback, with the host of a member's peer URL. All hosts of `berth up` advertise the same loopback URL, at
/// which `etcdctl endpoint health --cluster` would reach the local member instead of one that is down.
fn at_host_of(client_url: &str, peer_url: &str) -> Option<String> {
    let (scheme, address) = client_url.split_once("://")?;
    let address = address
        .trim_end_matches('/')
        .parse::<SocketAddr>()
        .ok()
        .filter(|address| address.ip().is_loopback())?;
    let (host, _) = peer_url.split_once("://")?.1.rsplit_once(':')?;
    Some(format!("{scheme}://{host}:{}", address.port()))
}

fn urls(texts: &[String]) -> Result<Vec<String>, Error> {
    checked_urls(texts.iter().map(|text| text.trim()).collect()).map_err(|_| Error::MemberBadUrls)
}

async fn change(call: &Call, change: MembershipChange) -> Result<MembersResponse, Failure> {
    call.check_led()?;
    let refused = |why| {
        Failure::new(
            Code::FailedPrecondition,
            format!("the change of members is refused: {why}"),
        )
    };
    made(call.app.handle.change(change).await, refused).map(|()| all(call))
}

fn made(verdict: Verdict, refused: impl FnOnce(String) -> Failure) -> Result<(), Failure> {
    Err(match verdict {
        Verdict::Made => return Ok(()),
        Verdict::Unsafe(why) => return Err(refused(why)),
        Verdict::Unknown | Verdict::Gone => Error::MemberNotFound,
        Verdict::UrlTaken => Error::PeerUrlExists,
        Verdict::IdTaken => Error::MemberExists,
        Verdict::Again | Verdict::Open => Error::Timeout,
    }
    .into())
}
