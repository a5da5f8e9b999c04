//! Who is in the cluster: the question of one who is about to join it, and the answer.

use crate::peers::frame::{self, FrameError, Kind, Reason, Refuse, VERSIONS};
use crate::peers::listener::{self, CallError};
use crate::peers::sender::LinkError;
use crate::peers::wire::{self, PeerStream};
use crate::peers::{Cluster, locked};
use crate::tls::Tls;
use berth_replica::Member;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWrite;
use tokio::time::timeout;

/// A question and its answer take no longer.
const ASK_TIME: Duration = Duration::from_secs(2);

/// The first frame of a connection that only asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Question {
    pub(crate) protocol: String,
    pub(crate) versions: (u16, u16),
}

/// The answer: the membership as the member that was asked knows it; empty if it does not know it yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterInfo {
    pub(crate) cluster: u64,
    /// Of the forming of the cluster, where that is known.
    pub(crate) token: Option<String>,
    pub(crate) members: Vec<MemberInfo>,
    /// It has a leader, so a majority of it lives. Members of early versions do not say it.
    #[serde(default)]
    pub(crate) led: bool,
}

/// A member in an answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberInfo {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    /// The peer URLs that it has given the member that was asked. Without a leader the membership cannot follow them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) heard_urls: Vec<String>,
}

impl From<MemberInfo> for Member {
    fn from(known: MemberInfo) -> Member {
        Member {
            id: known.id,
            name: known.name,
            peer_urls: known.peer_urls,
            client_urls: known.client_urls,
        }
    }
}

/// Asks the member at a URL.
pub(crate) async fn ask(url: &str, tls: Option<&Arc<Tls>>) -> Result<ClusterInfo, LinkError> {
    match timeout(ASK_TIME, exchange(url, tls)).await {
        Ok(info) => info,
        Err(_) => Err(LinkError::Silent),
    }
}

/// Asks the members that can be reached where another one is. If it and this one have both got new addresses, neither can call the
/// other, and without the leader this one does not read the new address in the log.
pub(super) async fn look_up(cluster: Arc<Cluster>, id: u64) {
    let (known, mut found) = (cluster.own_peer_urls(id), Vec::new());
    for link in cluster
        .links()
        .values()
        .filter(|link| link.id != id && link.is_up())
    {
        if let Some(url) = cluster.peer_urls(link.id).first()
            && let Ok(info) = ask(url, cluster.tls.as_ref()).await
            && info.cluster == cluster.identity.cluster
        {
            let member = info.members.into_iter().filter(|member| member.id == id);
            found.extend(
                member
                    .flat_map(|member| member.heard_urls.into_iter().chain(member.peer_urls))
                    .filter(|url| !known.contains(url)),
            );
        }
    }
    found.dedup();
    let mut looked_up = locked(&cluster.looked_up);
    looked_up.retain(|other, _| cluster.is_member(*other));
    looked_up.insert(id, found);
}

async fn exchange(url: &str, tls: Option<&Arc<Tls>>) -> Result<ClusterInfo, LinkError> {
    let mut socket = PeerStream::connect(url, tls).await?;
    let mut bytes = Vec::new();
    let question = Question {
        protocol: frame::Hello::protocol(),
        versions: VERSIONS,
    };
    frame::put_document(&mut bytes, Kind::Question, &question);
    wire::send(&mut socket, &bytes).await?;
    let kind = frame::read(&mut socket, &mut bytes).await?;
    if kind == Kind::Refuse {
        let refuse: Refuse = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
        return Err(LinkError::Refused(refuse.reason));
    }
    if kind != Kind::ClusterInfo {
        return Err(FrameError::Unexpected(kind).into());
    }
    Ok(serde_json::from_slice(&bytes).map_err(FrameError::Document)?)
}

/// Answers a question.
pub(crate) async fn answer(
    socket: &mut (impl AsyncWrite + Unpin),
    cluster: &Cluster,
    payload: &[u8],
) -> Result<(), CallError> {
    let question: Question = serde_json::from_slice(payload).map_err(FrameError::Document)?;
    let mut bytes = Vec::new();
    if question.protocol != frame::Hello::protocol()
        || question.versions.0 > VERSIONS.1
        || question.versions.1 < VERSIONS.0
    {
        let reason = Reason::Version;
        frame::put_document(&mut bytes, Kind::Refuse, &Refuse { reason });
        listener::answer(socket, &bytes).await?;
        return Err(CallError::Refused(reason));
    }
    frame::put_document(&mut bytes, Kind::ClusterInfo, &cluster.info());
    listener::answer(socket, &bytes).await
}
