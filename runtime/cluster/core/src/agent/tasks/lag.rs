//! Keeps a host that is behind or cut off from using up the restart attempts of its tasks.

use http::StatusCode;

use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::network::NetworkAgent;

/// The status of a step for which the store did not respond in time. The engine passes it on from a claim.
const UNCONFIRMED: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

/// Runs a step. If it lacks an image, overlay or key, runs it again once the view and the engine have caught up.
pub(super) async fn despite_lag<F: Future<Output = Result<(), ClusterError>>>(
    agent: &AgentState,
    network: &NetworkAgent,
    step: impl Fn() -> F,
) -> Result<(), ClusterError> {
    let message = match step().await {
        Err(ClusterError::Unavailable(message)) => message,
        result => return result,
    };
    if agent.store.catch_up().await.is_none() {
        return Err(ClusterError::Upstream(UNCONFIRMED, message));
    }
    network.flush().await;
    step().await
}

/// Whether the error of a create or start counts against the task. Otherwise the step is planned again.
pub(super) async fn fails_task(agent: &AgentState, error: &ClusterError) -> bool {
    if matches!(error, ClusterError::Upstream(UNCONFIRMED, _)) {
        // A full store is no lag, and the task shows its reason.
        agent.store.refuses_writes() && agent.store.has_majority_now().await
    } else {
        agent.store.catch_up().await.is_some()
    }
}
