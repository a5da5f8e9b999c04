//! A change of the membership on its way to the leader: one connection, one question, one answer.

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

/// The change follows the hello at once.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Changes on their way at a time; further ones wait.
pub(crate) const MAX_IN_FLIGHT: usize = 8;

/// Asks the leader. What was not sent may be asked again; what was, and got no answer, may have been done.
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
            tracing::debug!(member = %format_args!("{leader:x}"), error, "the leader cannot be asked");
            return ChangeOutcome::Again;
        }
    };
    match timeout(limit, exchange(&mut socket, request)).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => {
            tracing::warn!(member = %format_args!("{leader:x}"), %error, "no answer from the leader");
            ChangeOutcome::Open
        }
        Err(_) => ChangeOutcome::Open,
    }
}

async fn exchange(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &MembershipChange,
) -> Result<ChangeOutcome, FrameError> {
    let mut bytes = Vec::new();
    frame::put_json(&mut bytes, FrameKind::MembershipChange, request);
    wire::send(socket, &bytes).await?;
    let kind = frame::read(socket, &mut bytes).await?;
    if kind != FrameKind::Verdict {
        return Err(FrameError::Unexpected(kind));
    }
    Ok(serde_json::from_slice(&bytes)?)
}

/// Takes another member's request.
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
    // The replica answers in its own time, and a loop that has ended answers with its end.
    let outcome = cluster.submit_change(request).await;
    bytes.clear();
    frame::put_json(&mut bytes, FrameKind::Verdict, &outcome);
    listener::write_response(socket, &bytes).await
}

impl Cluster {
    /// Gives a change to this member's own replica.
    pub(crate) async fn submit_change(&self, request: MembershipChange) -> ChangeOutcome {
        let (reply_tx, outcome) = oneshot::channel();
        if !self.inbox.try_submit(Request::Change { request, reply_tx }) {
            return ChangeOutcome::Again;
        }
        outcome.await.unwrap_or(ChangeOutcome::Open)
    }
}
