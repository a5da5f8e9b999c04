//! Forwards a membership change to the leader: one request and one response on a dedicated connection.

use crate::membership::{ChangeOutcome, MembershipChange};
use crate::peers::frame::{self, FrameError, FrameKind, StreamKind};
use crate::peers::listener::{self, InboundError};
use crate::peers::{Cluster, sender, wire};
use crate::requests::Request;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Timeout for the request frame, which directly follows the handshake.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrently forwarded changes; further ones wait.
pub(crate) const MAX_IN_FLIGHT: usize = 8;

/// Sends a change to the leader. An unsent request can be retried; a sent request with no response has an
/// unknown outcome.
pub(crate) async fn send_to_leader(
    cluster: &Arc<Cluster>,
    leader: u64,
    request: &MembershipChange,
    limit: Duration,
) -> ChangeOutcome {
    let Some(link) = cluster.links().get(&leader).map(Arc::clone) else {
        return ChangeOutcome::Again;
    };
    let Ok(_permit) = cluster.change_permits.acquire().await else {
        return ChangeOutcome::Again;
    };
    let mut socket = match sender::connect(cluster, &link, StreamKind::MembershipChange).await {
        Ok(socket) => socket,
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::debug!(member = %format_args!("{leader:x}"), error, "cannot connect to the leader");
            return ChangeOutcome::Again;
        }
    };
    match timeout(limit, send_and_await_outcome(&mut socket, request)).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => {
            tracing::warn!(member = %format_args!("{leader:x}"), %error, "no response from the leader");
            ChangeOutcome::Open
        }
        Err(_) => ChangeOutcome::Open,
    }
}

async fn send_and_await_outcome(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &MembershipChange,
) -> Result<ChangeOutcome, FrameError> {
    let mut bytes = Vec::new();
    frame::append_json_frame(&mut bytes, FrameKind::MembershipChange, request);
    wire::send(socket, &bytes).await?;
    let kind = frame::read(socket, &mut bytes).await?;
    if kind != FrameKind::Verdict {
        return Err(FrameError::Unexpected(kind));
    }
    Ok(serde_json::from_slice(&bytes)?)
}

/// Handles a membership change forwarded by a peer.
pub(crate) async fn serve(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    cluster: &Cluster,
) -> Result<(), InboundError> {
    let mut bytes = Vec::new();
    let kind = listener::read_frame(socket, &mut bytes, REQUEST_TIMEOUT).await?;
    if kind != FrameKind::MembershipChange {
        return Err(FrameError::Unexpected(kind).into());
    }
    let request: MembershipChange = serde_json::from_slice(&bytes).map_err(FrameError::Document)?;
    // No timeout is needed: the replica has its own, and a stopped event loop drops the reply channel.
    let outcome = cluster.submit_change(request).await;
    bytes.clear();
    frame::append_json_frame(&mut bytes, FrameKind::Verdict, &outcome);
    listener::write_response(socket, &bytes).await
}

impl Cluster {
    /// Submits a change to the local replica.
    pub(crate) async fn submit_change(&self, request: MembershipChange) -> ChangeOutcome {
        let (reply_tx, outcome) = oneshot::channel();
        if !self.inbox.try_submit(Request::Change { request, reply_tx }) {
            return ChangeOutcome::Again;
        }
        outcome.await.unwrap_or(ChangeOutcome::Open)
    }
}
