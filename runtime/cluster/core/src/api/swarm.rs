//! `docker swarm init`, `join`, `join-token` and `leave`, which `berth cluster init`, `join` and `leave` use too.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query, State};
use berth_cluster_model::StoredHostSettings;
use berth_wire::cluster::Availability;
use berth_wire::message;
use berth_wire::message::{Fragment, Message, Remedies, texts_and_remedies};
use berth_wire::network::NetworkSetting;
use berth_wire::operations::MembershipNotes;
use http::{HeaderMap, header};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::node_filters::{MANAGER, role};
use super::swarm_options::{SwarmRequest, address_pool, check_host, check_spec, effective_spec, unsupported};
use super::{ApiResult, BoolQueryParam, InCluster, json_response, parse};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::local_host::CA_CERT_FILE;
use crate::membership::store_flags;
use crate::state::view::host_port;

impl Cluster {
    /// The `Swarm` section of `docker info`, from the cached cluster state; `None` outside a cluster.
    #[must_use]
    pub fn swarm_info(&self) -> Option<Value> {
        let joined = self.joined()?;
        let view = joined.store.snapshot();
        let managers = view.hosts.iter().filter(|(id, _)| role(&view, id) == MANAGER);
        let managers: Vec<Value> = managers
            .map(|(id, host)| json!({ "NodeID": id, "Addr": host_port(&host.address, host.port) }))
            .collect();

        let mut remedies = Remedies::default();
        let error = remedies.record_and_render(joined.store.require_synced().err());
        let mut warnings = Vec::new();
        warnings.extend(
            store_flags::conflicts(&view)
                .iter()
                .map(|conflict| remedies.record_and_render(conflict)),
        );
        warnings.extend(berth_cluster_model::budget::warning(&view).map(|warning| remedies.record_and_render(warning)));
        for warning in joined.store.warnings(&view, &joined.identity.id) {
            warnings.push(remedies.record_and_render(warning));
        }
        warnings.extend_from_slice(&joined.monitor.ignored_options.borrow());

        let mut section = json!({
            "NodeID": joined.identity.id, "NodeAddr": joined.identity.local_config().address,
            // `ControlAvailable` is true even on a worker, because every host serves the whole API.
            "LocalNodeState": "active", "ControlAvailable": true, "Error": error,
            "Nodes": view.hosts.len(), "Managers": managers.len(), "RemoteManagers": managers,
            "Cluster": cluster_document(), "Warnings": warnings,
        });
        if !remedies.is_empty() {
            section["remedies"] = json!(remedies);
        }
        Some(section)
    }
}

/// Warns in the log and in `docker info`, since Docker's client prints nothing of these routes' responses.
pub(super) fn warn_about_ignored(joined: &JoinedHost, options: &[&'static str]) {
    for option in options {
        let warning = format!("the swarm option {option} has no effect in Berth");
        tracing::warn!("{warning}");
        joined.monitor.ignored_options.send_modify(|all| {
            all.retain(|known| *known != warning);
            all.push(warning);
        });
    }
}

/// The cluster as Docker describes it, without the join tokens.
fn cluster_document() -> Value {
    json!({
        "ID": "berth", "Version": { "Index": 1 }, "CreatedAt": "0001-01-01T00:00:00Z", "UpdatedAt": "0001-01-01T00:00:00Z",
        "Spec": effective_spec(),
    })
}

/// Handles `swarm init`: creates a cluster, and responds with this host's ID. On a host that is in one,
/// `--force-new-cluster` restores its quorum instead.
pub(super) async fn init(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    let request: SwarmRequest = parse(&body)?;
    check_host(&request)?;
    let ignored_options = check_spec(&request.spec)?;
    let pool = address_pool(&request)?;

    if request.force_new_cluster
        && let Some(joined) = cluster.joined()
    {
        let config = joined.identity.local_config();
        // The client may omit its address, or repeat the current one with or without the port.
        let unchanged_addresses = [String::new(), host_port(&config.address, config.port), config.address];
        if pool.is_some() || !unchanged_addresses.contains(&request.advertise_addr) {
            let reason = "the cluster keeps its addresses, so omit --advertise-addr and --default-addr-pool";
            return Err(unsupported("--force-new-cluster with other addresses", reason));
        }

        Box::pin(cluster.restore_quorum(&joined, &[])).await?;
        warn_about_ignored(&joined, &ignored_options);
        set_availability(&cluster, &request).await?;
        return json_response(&joined.identity.id);
    }

    // Berth's own client sends `BerthNetwork`, and Docker's an address pool.
    let network = Option::<NetworkSetting>::deserialize(&request.berth_network)
        .map_err(|error| ClusterError::bad_request(format!("invalid BerthNetwork: {error}")))?;
    let id = cluster
        .create_cluster(&request.listen_addr, &request.advertise_addr, network.or(pool).as_ref())
        .await?;

    if let Some(joined) = cluster.joined() {
        warn_about_ignored(&joined, &ignored_options);
    }
    set_availability(&cluster, &request).await?;
    json_response(&id)
}

pub(super) async fn join(State(cluster): State<Arc<Cluster>>, body: Bytes) -> ApiResult {
    let request: SwarmRequest = parse(&body)?;
    check_host(&request)?;
    let response = notes_response(Vec::new(), &cluster.join(&parse(&body)?).await?);
    set_availability(&cluster, &request).await?;
    response
}

/// Applies `--availability` to a host that has just joined.
async fn set_availability(cluster: &Cluster, request: &SwarmRequest) -> Result<(), ClusterError> {
    let wanted = Availability::deserialize(&request.availability).unwrap_or_default();
    let Some(joined) = cluster.joined().filter(|_| wanted != Availability::Active) else {
        return Ok(());
    };
    let change =
        |settings: &mut StoredHostSettings| std::mem::replace(&mut settings.host.availability, wanted) != wanted;
    let changed = joined.store.change_settings(&joined.identity.id, None, change).await;
    changed.map_err(|error| {
        ClusterError::unavailable(message!("the host is in the cluster, but may be active: {}", error))
    })
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct LeaveQuery {
    force: BoolQueryParam,
    discard_services: BoolQueryParam,
}

pub(super) async fn leave(
    State(cluster): State<Arc<Cluster>>,
    Query(query): Query<LeaveQuery>,
    headers: HeaderMap,
) -> ApiResult {
    let report = cluster.leave(query.force.0, query.discard_services.0).await?;
    let response = notes_response(report.notes.iter().map(Message::from).collect(), &report.warnings);

    // An error is the only part of this response that Docker's CLI prints.
    if report.is_exposed && super::is_docker_cli(&headers) {
        return Err(ClusterError::Conflict(message!(
            "this node has left the swarm, but {}",
            Message::join(&report.warnings, "; ")
        )));
    }
    response
}

/// The response to a join, leave or removal. Its warnings are also logged, since Docker's clients ignore the body.
pub(super) fn notes_response(mut notes: Vec<Message>, warnings: &[impl Fragment]) -> ApiResult {
    for warning in warnings.iter().map(Fragment::to_message) {
        tracing::warn!("{}", warning.text());
        notes.push(message!("warning: {}", warning));
    }
    let (notes, remedies) = texts_and_remedies(notes);
    json_response(&MembershipNotes { notes, remedies })
}

/// The response of `GET /swarm`.
#[derive(Serialize)]
struct SwarmDocument {
    #[serde(flatten)]
    cluster: Value,
    #[serde(rename = "TLSInfo")]
    tls_info: Value,
    #[serde(rename = "JoinTokens")]
    join_tokens: Value,
}

pub(super) async fn inspect(State(cluster): State<Arc<Cluster>>, InCluster(joined): InCluster) -> ApiResult {
    let token = cluster.issue_join_token(false).await?;
    json_response(&json!(SwarmDocument {
        cluster: cluster_document(),
        tls_info: json!({ "TrustRoot": joined.identity.dir.read(CA_CERT_FILE)? }),
        // Every host joins as a manager.
        join_tokens: json!({ "Worker": token, "Manager": token }),
    }))
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct UpdateQuery {
    rotate_worker_token: BoolQueryParam,
    rotate_manager_token: BoolQueryParam,
    #[serde(rename = "rotateManagerUnlockKey")]
    new_unlock_key: BoolQueryParam,
}

/// Handles a swarm update. Only join token rotation has an effect.
pub(super) async fn update(
    State(cluster): State<Arc<Cluster>>,
    InCluster(joined): InCluster,
    Query(query): Query<UpdateQuery>,
    body: Bytes,
) -> ApiResult {
    if query.new_unlock_key.0 {
        return Err(unsupported("unlock-key --rotate", "a cluster is never locked"));
    }
    if !body.is_empty() {
        warn_about_ignored(&joined, &check_spec(&parse(&body)?)?);
    }
    if query.rotate_worker_token.0 || query.rotate_manager_token.0 {
        cluster.issue_join_token(true).await?;
    }
    json_response(&())
}

pub(super) async fn unlock(_: InCluster) -> ApiResult {
    Err(ClusterError::conflict("swarm is not locked"))
}

/// Responds like a swarm without `--autolock`.
pub(super) async fn unlock_key(_: InCluster) -> ApiResult {
    json_response(&json!({ "UnlockKey": "" }))
}

pub(super) async fn rotate_ca(State(cluster): State<Arc<Cluster>>, _: InCluster) -> ApiResult {
    json_response(&cluster.rotate_ca().await?)
}

pub(super) async fn keep_copy(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    json_response(&Box::pin(cluster.keep_copy()).await?)
}

/// Responds with a message, or with null if there is nothing to advise.
pub(super) async fn get_silence_advice(InCluster(joined): InCluster, headers: HeaderMap) -> ApiResult {
    let advice = joined.silence_advice(&joined.transport).await;
    if headers
        .get(header::ACCEPT)
        .is_some_and(|kind| kind == "application/json")
    {
        return json_response(&advice);
    }
    // Older Docker clients expect a bare string.
    json_response(&advice.map(Message::into_text))
}
