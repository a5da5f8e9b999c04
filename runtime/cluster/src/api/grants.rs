//! `berth access grant`, `ls` and `revoke`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::routing::{delete, get};
use berth_scheduler::grants::{self, Grant, GrantResponse};
use berth_wire::cluster::HostDocument;
use berth_wire::transaction::Transaction;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{ApiResult, InCluster, json_response, parse};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::membership::protection::Protection;
use crate::membership::store_flags::ClientPorts;
use crate::state::change_rejected_error;
use crate::state::commit::{is_conflict, write_error};
use crate::state::view::QuorumView;

/// How long a host may take to serve a new grant, before the command warns about it.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);
/// After this many conflicts with other writers, the command fails.
const MAX_ATTEMPTS: usize = 5;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/berth/grants", get(list).post(add))
        .route("/berth/grants/{name}", delete(revoke))
        .route("/berth/certificates/{fingerprint}/warnings", get(local_warnings))
}

async fn read(joined: &JoinedHost) -> Result<QuorumView, ClusterError> {
    let view = QuorumView::read(&joined.store.client).await;
    view.map_err(|error| ClusterError::unavailable(format!("the cluster's store: {}", error.chain())))
}

async fn commit(
    joined: &JoinedHost,
    decide: impl Fn(&QuorumView) -> Result<Transaction, ClusterError>,
) -> Result<(), ClusterError> {
    for _ in 0..MAX_ATTEMPTS {
        let view = read(joined).await?;
        match joined.store.client.transaction(&decide(&view)?).await {
            Err(error) if is_conflict(&error) => {}
            outcome => return outcome.map(drop).map_err(|error| write_error(&error)),
        }
    }
    Err(change_rejected_error())
}

async fn list(InCluster(joined): InCluster) -> ApiResult {
    let view = read(&joined).await?;
    let mut all: Vec<&Grant> = view.grants.values().map(|grant| &**grant).collect();
    all.sort_by_key(|grant| (&grant.name, grant.expires));
    json_response(&all)
}

async fn add(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let grant: Grant = parse(&body)?;
    commit(&joined, |view| {
        if view.is_rotating_ca {
            let message = "the cluster's CA is being replaced: berth up --new-authority must succeed first";
            return Err(ClusterError::Conflict(message.to_owned()));
        }
        Ok(grants::add(view, &grant, now())?)
    })
    .await?;
    let mut calls = JoinSet::new();
    for host in joined.store.snapshot().hosts.values() {
        calls.spawn(warnings_of(
            Arc::clone(&joined),
            Arc::clone(host),
            grant.fingerprint.clone(),
        ));
    }
    let mut warnings = calls.join_all().await.concat();
    warnings.sort();
    json_response(&GrantResponse {
        ca: joined.identity.dir.ca_certificate()?,
        address: joined.identity.local_config().address,
        warnings,
    })
}

async fn revoke(InCluster(joined): InCluster, Path(name): Path<String>) -> ApiResult {
    json_response(&commit(&joined, |view| Ok(grants::revoke(view, &name)?)).await?)
}

async fn warnings_of(joined: Arc<JoinedHost>, host: Arc<HostDocument>, fingerprint: String) -> Vec<String> {
    let target = format!("/berth/certificates/{fingerprint}/warnings");
    let response = joined.engines.get(&host.id, &target, 2 * OPEN_TIMEOUT).await;
    let warnings = response.ok().and_then(|response| response.json().ok());
    let warnings = warnings.unwrap_or_else(|| vec!["no response, so its ports may be closed".to_owned()]);
    warnings
        .iter()
        .map(|text| format!("host {:?}: {text}", host.name))
        .collect()
}

/// Waits until this host serves a grant, and lists what its holder should know.
async fn local_warnings(
    State(cluster): State<Arc<Cluster>>,
    InCluster(joined): InCluster,
    Path(fingerprint): Path<String>,
) -> ApiResult {
    let mut status = joined.access.subscribe();
    let admitted = status.wait_for(|status| status.admitted.contains(&fingerprint));
    let mut warnings = match timeout(OPEN_TIMEOUT, admitted).await {
        Ok(Ok(status)) => status.problems.clone(),
        Ok(Err(_)) | Err(_) => vec!["does not accept the grant yet: check its log and its clock".to_owned()],
    };
    if cluster.settings.client_ports == ClientPorts::Network
        && Protection::read(&joined.store.client, false).await?.admits_anonymous()
    {
        warnings.push("serves keys without any grant or password: restrict its --listen-client to loopback".to_owned());
    }
    json_response(&warnings)
}
