//! The cluster info request, which a joining member uses to fetch the member list.

use crate::peers::frame::{self, FrameError, FrameKind, HandshakeRejected, PROTOCOL_VERSION_RANGE, RejectReason};
use crate::peers::listener::{self, InboundError};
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

/// Timeout for a complete cluster info request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A request for the member list, sent as a connection's first frame instead of the peer handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterInfoRequest {
    pub(crate) protocol: String,
    pub(crate) versions: (u16, u16),
}

/// The membership as known to the responding member; empty if it has none yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterInfo {
    pub(crate) cluster: u64,
    /// The initial cluster token, if known.
    pub(crate) token: Option<String>,
    pub(crate) members: Vec<MemberInfo>,
    /// Whether the cluster has a leader, and thus a quorum.
    #[serde(default)]
    pub(crate) led: bool,
}

/// A member in a cluster info response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberInfo {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) client_urls: Vec<String>,
    /// The peer URLs that the member reported in its latest handshake with the responding member. They can be
    /// newer than `peer_urls`, which cannot be updated without a leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) heard_urls: Vec<String>,
}

impl From<MemberInfo> for Member {
    fn from(info: MemberInfo) -> Member {
        Member {
            id: info.id,
            name: info.name,
            peer_urls: info.peer_urls,
            client_urls: info.client_urls,
        }
    }
}

/// Fetches the cluster info from a peer URL.
pub(crate) async fn fetch_cluster_info(url: &str, tls: Option<&Arc<Tls>>) -> Result<ClusterInfo, LinkError> {
    match timeout(REQUEST_TIMEOUT, request_cluster_info(url, tls)).await {
        Ok(info) => info,
        Err(_) => Err(LinkError::Timeout),
    }
}

/// Asks reachable peers for the current URLs of member `id`. Needed when it and this member both changed
/// address: neither can dial the other, and without contact with the leader the new address never arrives
/// through the log.
pub(super) async fn discover_peer_urls(cluster: Arc<Cluster>, id: u64) {
    let (known, mut found) = (cluster.direct_peer_urls(id), Vec::new());
    for link in cluster.links().values().filter(|link| link.id != id && link.is_up()) {
        if let Some(url) = cluster.peer_urls(link.id).first()
            && let Ok(info) = fetch_cluster_info(url, cluster.tls.as_ref()).await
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
    let mut discovered_urls = locked(&cluster.discovered_urls);
    discovered_urls.retain(|other, _| cluster.is_member(*other));
    discovered_urls.insert(id, found);
}

async fn request_cluster_info(url: &str, tls: Option<&Arc<Tls>>) -> Result<ClusterInfo, LinkError> {
    let mut socket = PeerStream::connect(url, tls).await?;
    let mut bytes = Vec::new();
    let request = ClusterInfoRequest {
        protocol: frame::Hello::protocol_name(),
        versions: PROTOCOL_VERSION_RANGE,
    };
    frame::append_json_frame(&mut bytes, FrameKind::Question, &request);
    wire::send(&mut socket, &bytes).await?;
    let kind = frame::read(&mut socket, &mut bytes).await?;
    if kind == FrameKind::Refuse {
        let refuse: HandshakeRejected = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
        return Err(LinkError::Refused(refuse.reason));
    }
    if kind != FrameKind::ClusterInfo {
        return Err(FrameError::Unexpected(kind).into());
    }
    Ok(serde_json::from_slice(&bytes).map_err(FrameError::Document)?)
}

/// Responds to a cluster info request.
pub(crate) async fn serve(
    socket: &mut (impl AsyncWrite + Unpin),
    cluster: &Cluster,
    payload: &[u8],
) -> Result<(), InboundError> {
    let request: ClusterInfoRequest = serde_json::from_slice(payload).map_err(FrameError::Document)?;
    let mut bytes = Vec::new();
    if request.protocol != frame::Hello::protocol_name()
        || request.versions.0 > PROTOCOL_VERSION_RANGE.1
        || request.versions.1 < PROTOCOL_VERSION_RANGE.0
    {
        let reason = RejectReason::Version;
        frame::append_json_frame(&mut bytes, FrameKind::Refuse, &HandshakeRejected { reason });
        listener::write_response(socket, &bytes).await?;
        return Err(InboundError::Refused(reason));
    }
    frame::append_json_frame(&mut bytes, FrameKind::ClusterInfo, &cluster.info_for_joining_member());
    listener::write_response(socket, &bytes).await
}
