//! API handlers for the `docker node` and `berth hosts` commands.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use berth_cluster_model::StoredHostSettings;
use berth_wire::clock;
use berth_wire::cluster::{Availability, HostRow, HostSettings, SettingsChange};
use berth_wire::ids::HostId;
use berth_wire::message;
use serde::Deserialize;
use serde_json::{Value, json};

use super::node_filters::{self, MANAGER, WORKER};
use super::placement::host_settings_version;
use super::{ApiResult, BoolQueryParam, InCluster, json_response, parse, parse_filters};
use crate::cluster::Cluster;
use crate::error::ClusterError;
use crate::remedies;
use crate::state::view::{View, host_port};
use crate::transport::http::from_object;

pub(super) async fn list_hosts(State(cluster): State<Arc<Cluster>>) -> ApiResult {
    match cluster.joined() {
        Some(joined) => {
            let rows = joined.host_rows_with_voter_status().await.into_iter();
            json_response(&rows.map(|row| joined.host_details(row)).collect::<Vec<_>>())
        }
        None => json_response(&json!([])),
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct ListQuery {
    #[serde(default)]
    filters: String,
}

pub(super) async fn list(InCluster(joined): InCluster, Query(query): Query<ListQuery>) -> ApiResult {
    let mut rows = joined.host_rows_with_voter_status().await;
    let view = joined.last_known_view().await;
    let view = view.ok_or_else(|| ClusterError::unavailable("no member of the cluster's store responds"))?;
    node_filters::apply(&mut rows, &view, &parse_filters(&query.filters)?)?;
    json_response(&Value::Array(
        rows.iter().map(|row| to_docker_node(row, &view)).collect(),
    ))
}

pub(super) async fn inspect(InCluster(joined): InCluster, Path(reference): Path<String>) -> ApiResult {
    let stored = joined.host_row(&reference)?;
    joined.store.catch_up_on_settings(&HostId::new(&stored.host.id)).await;
    let current = joined
        .host_rows()
        .await
        .into_iter()
        .find(|row| row.host.id == stored.host.id);
    json_response(&to_docker_node(&current.unwrap_or(stored), &joined.store.snapshot()))
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(super) struct RemoveQuery {
    force: BoolQueryParam,
    /// Names, separated by commas.
    abandon_volumes: String,
}

/// Removes a host that will not come back.
pub(super) async fn remove(
    State(cluster): State<Arc<Cluster>>,
    InCluster(joined): InCluster,
    Path(reference): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> ApiResult {
    let row = joined.host_row(&reference)?;
    if row.is_own {
        return Err(ClusterError::bad_request(message!(
            "this is the host itself. Run there: {}",
            remedies::leave().on_host(&row.host.name)
        )));
    }
    let abandoned: Vec<&str> = query.abandon_volumes.split_terminator(',').collect();
    let removal = cluster.remove_host(&row.host, query.force.0, &abandoned);
    super::swarm::notes_response(Vec::new(), &removal.await?)
}

pub(super) async fn change_host(InCluster(joined): InCluster, Path(reference): Path<String>, body: Bytes) -> ApiResult {
    let host = joined.find_host_id(&reference)?;
    let change: SettingsChange = parse(&body)?;
    let apply = |stored: &mut StoredHostSettings| {
        let settings = &mut stored.host;
        settings.availability = change.availability.unwrap_or(settings.availability);
        for (name, value) in &change.labels {
            match value {
                Some(value) => settings.labels.insert(name.clone(), value.clone()),
                None => settings.labels.remove(name),
            };
        }
        change.availability.is_some()
    };
    json_response(&joined.store.change_settings(&host, None, apply).await?)
}

#[derive(Debug, Deserialize)]
pub(super) struct UpdateQuery {
    version: Option<u64>,
}

/// Docker's `NodeSpec`. Its fields are read one by one, so that each gets an error of its own.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeSpec {
    name: Value,
    role: Value,
    availability: Value,
    labels: Value,
}

/// Handles `docker node update`, which sends the full label set.
pub(super) async fn update(
    InCluster(joined): InCluster,
    Path(reference): Path<String>,
    Query(query): Query<UpdateQuery>,
    body: Bytes,
) -> ApiResult {
    let row = joined.host_row(&reference)?;
    let spec: NodeSpec = from_object(&parse(&body)?);

    // A spec without a role leaves the role as it is.
    let is_worker = match spec.role.as_str() {
        None => None,
        Some(role @ (MANAGER | WORKER)) => Some(role == WORKER),
        Some(_) => return Err(ClusterError::bad_request("role must be manager or worker")),
    };
    let availability: Availability = serde_json::from_value(spec.availability)
        .map_err(|_| ClusterError::bad_request("availability must be active, pause or drain"))?;
    let labels = serde_json::from_value::<Option<_>>(spec.labels)
        .map_err(|_| ClusterError::bad_request("label names and values must be strings"))?;
    let is_renamed = spec
        .name
        .as_str()
        .is_some_and(|name| !name.is_empty() && name != row.host.name);
    if is_renamed {
        super::swarm::warn_about_ignored(&joined, &["Name of a node"]);
    }

    let wanted = HostSettings {
        availability,
        labels: labels.unwrap_or_default(),
    };
    // Edits the stored settings, and returns whether the client has explicitly set the availability.
    let apply = |settings: &mut StoredHostSettings| {
        settings.is_worker = is_worker.unwrap_or(settings.is_worker);
        // `docker node update` always sends the availability, so treat it as set only if it changed.
        // Otherwise a no-op update of a drained host would move containers again, which only `berth drain`
        // may do.
        let has_new_availability = settings.host.availability != wanted.availability;
        settings.host = wanted.clone();
        has_new_availability
    };

    let host = HostId::new(&row.host.id);
    json_response(&joined.store.change_settings(&host, query.version, apply).await?)
}

/// A host as `docker node` shows it.
fn to_docker_node(row: &HostRow, view: &View) -> Value {
    let host = &row.host;
    let id = HostId::new(&host.id);
    // Read the host's settings and their version from the same snapshot of the cluster state, so that they match.
    let settings = view.settings.get(&id).map_or(&row.settings, |settings| &settings.host);

    let architecture = host
        .facts
        .get("architecture")
        .map_or(std::env::consts::ARCH, String::as_str);
    // Hosts report `GOARCH` names, while Swarm shows `uname` names.
    let architecture = architecture.replace("amd64", "x86_64").replace("arm64", "aarch64");
    let is_online = row.silent.is_none();
    let state = if is_online { "ready" } else { "down" };
    let role = node_filters::role(view, &id);
    let joined_at = clock::render(host.since.saturating_mul(1_000_000_000));

    let mut node = json!({
        "ID": id, "Version": { "Index": host_settings_version(view, &id) },
        "CreatedAt": joined_at, "UpdatedAt": joined_at,
        "Spec": { "Labels": settings.labels, "Role": role, "Availability": settings.availability },
        "Description": {
            "Hostname": host.name, "Platform": { "Architecture": architecture, "OS": "linux" },
            "Resources": { "NanoCPUs": i64::from(host.cpus) * 1_000_000_000, "MemoryBytes": host.memory },
            "Engine": { "EngineVersion": host.version, "Labels": host.labels, "Plugins": [] }, "TLSInfo": {},
        },
        "Status": { "State": state, "Addr": host.address },
    });

    if role == MANAGER {
        let runs_scheduler = view.scheduler.as_ref().is_some_and(|scheduler| scheduler.host == id);
        node["ManagerStatus"] = json!({
            "Leader": runs_scheduler,
            "Reachability": if is_online { "reachable" } else { "unreachable" },
            "Addr": host_port(&host.address, host.port),
        });
    }
    node
}
