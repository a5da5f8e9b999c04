//! API handlers for Docker's services and tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Query};
use axum::routing::{get, post};
use berth_cluster_model::deployers::project_of_service;
use berth_cluster_model::report::{docker, spec_warnings};
use berth_cluster_model::services::commands::{self, ResolvedSpec};
use berth_cluster_model::services::deploys::order;
use berth_cluster_model::services::https::password;
use berth_cluster_model::services::parse::parse_spec;
use berth_cluster_model::services::protection;
use berth_cluster_model::services::stopping::set_stopped;
use berth_cluster_model::services::writers::{check_scale, writer_warnings};
use berth_cluster_model::{CommandError, State};
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::maps::CollectMap as _;
use berth_wire::message::{Message, Remedies, texts_and_remedies};
use berth_wire::transaction::Transaction;
use http::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::network::taken_port_warnings;
use super::specs::{self, ImageResolver, SpecRequest, messages, new_service_id};
use super::{ApiResult, BoolQueryParam, InCluster, json_response, parse, parse_filters};
use crate::caller::Limit;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now_nanos;
use crate::router::versions::{Pull, REGISTRY_AUTH_HEADER};
use crate::state::view::View;

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new()
        .route("/services", get(list))
        // A route of its own for `/services/create` would hide a service of that name.
        .route("/services/{id}", get(inspect).post(create).delete(remove))
        .route("/services/{id}/update", post(update))
        .route("/berth/services/{id}/stop", post(stop))
        .route("/berth/services/{id}/start", post(start))
        .route("/tasks", get(list_tasks))
        .route("/tasks/{id}", get(inspect_task))
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ReadQuery {
    filters: String,
    status: BoolQueryParam,
    insert_defaults: BoolQueryParam,
}

async fn list(InCluster(joined): InCluster, limit: Limit, Query(query): Query<ReadQuery>) -> ApiResult {
    let view = joined.agent.with_refused_reports(joined.store.services_view().await?);
    json_list(docker::list_services_of(
        &view,
        limit.projects(),
        &parse_filters(&query.filters)?,
        query.status.0,
    )?)
}

async fn inspect(
    InCluster(joined): InCluster,
    Path(reference): Path<String>,
    Query(query): Query<ReadQuery>,
    headers: HeaderMap,
) -> ApiResult {
    let view = joined.store.services_view().await?;
    let service = view.find_service(&reference)?;
    let mut document = docker::service_document(&view, service, query.insert_defaults.0);

    // Docker's client asks for the defaults whenever it shows a spec.
    if super::is_docker_cli(&headers) && !query.insert_defaults.0 {
        specs::add_image_id(&view, service, &mut document["Spec"]);
    }

    // Clients compare networks by their IDs, as in `service update --network-rm host`.
    if let Some(target) = first_builtin_target(&mut document) {
        let networks = builtin_networks(&joined).await?;
        if let Some((id, _)) = networks.into_iter().find(|(_, name)| name == target) {
            *target = id;
        }
    }
    json_response(&document)
}

/// The place at which a service's document names the network `host` or `bridge`.
fn first_builtin_target(document: &mut Value) -> Option<&mut String> {
    let attachments = document.pointer_mut("/Spec/TaskTemplate/Networks")?.as_array_mut()?;
    for attachment in attachments {
        if let Some(Value::String(target)) = attachment.get_mut("Target")
            && is_builtin(target)
        {
            return Some(target);
        }
    }
    None
}

async fn list_tasks(
    InCluster(joined): InCluster,
    limit: Limit,
    Query(query): Query<ReadQuery>,
    headers: HeaderMap,
) -> ApiResult {
    let view = joined.agent.with_refused_reports(joined.store.services_view().await?);
    let is_docker_cli = super::is_docker_cli(&headers);
    let mut filters = parse_filters(&query.filters)?;
    if limit.0.is_some() && !select_own_services(&view, &limit, filters.entry("service".to_owned()).or_default())? {
        return json_response(&[(); 0]);
    }
    let response =
        json_list(docker::list_tasks(&view, &filters, is_docker_cli)?.map(|task| with_time_of_loss(&view, task)));
    if is_docker_cli {
        tokio::time::sleep(docker::poll_delay(&view, &filters, now_nanos())).await;
    }
    response
}

/// Checks the references of the filter `service`, or else fills it with the caller's services. Returns whether it has
/// any, since an empty filter selects all.
fn select_own_services(state: &State, limit: &Limit, references: &mut Vec<String>) -> Result<bool, ClusterError> {
    for reference in references.iter() {
        let service = state.services.find(reference).ok();
        if !limit.sees(service.and_then(|service| project_of_service(service))) {
            return Err(ClusterError::not_found(format!("service {reference} not found")));
        }
    }

    if references.is_empty() {
        let own = state
            .services
            .live()
            .filter(|service| limit.sees(project_of_service(service)));
        references.extend(own.map(|service| service.id.to_string()));
    }
    Ok(!references.is_empty())
}

/// Serializes one document at a time: the trees of a whole list would take about ten times its text.
fn json_list(documents: impl Iterator<Item = Value>) -> ApiResult {
    let mut text = String::from("[");
    for document in documents {
        if text.len() > 1 {
            text.push(',');
        }
        text.push_str(&json_response(&document)?);
    }
    Ok(text + "]")
}

async fn inspect_task(InCluster(joined): InCluster, Path(reference): Path<String>) -> ApiResult {
    let view = joined.agent.with_refused_reports(joined.store.services_view().await?);
    let found = docker::find_task(&view, &reference);
    if found.is_err()
        && let Some(removed) = joined.agent.tasks.logged.document(&reference)
    {
        return json_response(&removed);
    }

    let task = docker::task_document(&view, found?);
    json_response(&with_time_of_loss(&view, task))
}

/// A lost host's task changes its state without a report, at a time that only the view knows.
fn with_time_of_loss(view: &View, mut task: Value) -> Value {
    let [host_field, short_id] = ["NodeID", "ID"].map(|field| task[field].as_str().unwrap_or_default());
    if let Some(host) = HostId::from_field(host_field)
        && let Some(age) = view.down_for(&host)
        && docker::find_task(view, short_id).is_ok_and(|found| found.is_on_lost_host(view) && !found.has_ended())
    {
        let time = now_nanos() - i64::try_from(age.as_nanos()).unwrap_or_default();
        task["Status"]["Timestamp"] = berth_wire::clock::render(time).into();
    }
    task
}

async fn create(
    InCluster(joined): InCluster,
    Path(action): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, String), ClusterError> {
    if action != "create" {
        return Err(ClusterError::not_found("page not found"));
    }

    // The spec is prepared from the cached state, which must have been loaded.
    joined.store.services_view().await?;
    let id = new_service_id()?;
    let command = |state: &State, deploy: &ResolvedSpec| commands::create_service(state, &id, deploy);
    let warnings = deploy_spec(&joined, &id, &headers, &body, &command).await?;
    Ok((
        StatusCode::CREATED,
        json_response(&WrittenService::new(Some(&id), warnings))?,
    ))
}

/// The response to the creation or update of a service.
#[derive(Serialize)]
struct WrittenService<'a> {
    /// Only for a new service.
    #[serde(rename = "ID", skip_serializing_if = "Option::is_none")]
    id: Option<&'a ServiceId>,
    #[serde(rename = "Warnings")]
    warnings: Vec<String>,
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    remedies: Remedies,
}

impl<'a> WrittenService<'a> {
    fn new(id: Option<&'a ServiceId>, warnings: Vec<Message>) -> Self {
        let (warnings, remedies) = texts_and_remedies(warnings);
        Self { id, warnings, remedies }
    }
}

#[derive(Debug, Deserialize)]
struct UpdateQuery {
    version: u64,
    #[serde(default)]
    rollback: String,
}

async fn update(
    InCluster(joined): InCluster,
    Path(reference): Path<String>,
    Query(UpdateQuery { version, rollback }): Query<UpdateQuery>,
    headers: HeaderMap,
    body: Bytes,
) -> ApiResult {
    let id = find_id(&joined, &reference).await?;

    let warnings = match rollback.as_str() {
        "" | "none" => {
            let command = |state: &State, deploy: &ResolvedSpec| {
                check_scale(state, &id, &deploy.parsed)?;
                commands::update_service(state, &id, version, deploy)
            };
            deploy_spec(&joined, &id, &headers, &body, &command).await?
        }
        "previous" => {
            // Only the state before the rollback shows which password stays.
            let kept_password = password::rollback_warning(&joined.store.snapshot(), &id);

            let decide = |state: &State| commands::roll_back_service(state, &id, version, None, now_nanos());
            joined.store.commit_guarded(&decide).await?;

            [writer_warnings(&joined.store.snapshot(), &id), messages(kept_password)].concat()
        }
        other => {
            return Err(ClusterError::bad_request(format!(
                "unrecognized rollback option {other}"
            )));
        }
    };

    json_response(&WrittenService::new(None, warnings))
}

async fn remove(InCluster(joined): InCluster, Path(reference): Path<String>) -> Result<(), ClusterError> {
    let id = find_id(&joined, &reference).await?;
    let decide = |state: &State| {
        let removal = protection::remove_service(state, &id, None, now_nanos())?;
        Ok(order::after_removal(state, state.services.find(id.as_str())?, removal))
    };
    joined.store.commit_guarded(&decide).await
}

async fn stop(InCluster(joined): InCluster, Path(reference): Path<String>) -> ApiResult {
    let decide = |state: &State| set_stopped(state, &reference, true, now_nanos());
    joined.store.commit_guarded(&decide).await?;
    json_response(&Value::Null)
}

async fn start(InCluster(joined): InCluster, Path(reference): Path<String>) -> ApiResult {
    let decide = |state: &State| set_stopped(state, &reference, false, now_nanos());
    joined.store.commit_guarded(&decide).await?;
    json_response(&Value::Null)
}

async fn find_id(joined: &JoinedHost, reference: &str) -> Result<ServiceId, ClusterError> {
    let view = joined.store.services_view().await?;
    Ok(view.find_service(reference)?.id.clone())
}

type DeployCommand<'a> = dyn Fn(&State, &ResolvedSpec) -> Result<Transaction, CommandError> + Sync + 'a;

/// Validates the spec in `body` for the service `id`, resolves its image, and commits the transaction that `command`
/// builds from it. `command` runs once as a dry run, and again for each attempt to commit. Returns warnings for the
/// client.
async fn deploy_spec(
    joined: &Arc<JoinedHost>,
    id: &ServiceId,
    headers: &HeaderMap,
    body: &Bytes,
    command: &DeployCommand<'_>,
) -> Result<Vec<Message>, ClusterError> {
    let mut request = read_spec(joined, body).await?;
    let before = joined.store.snapshot();
    let service = before.services.all.get(id).map(|service| &*service.value);
    if let Some(service) = service {
        request.read_edit(&before, service, super::is_docker_cli(headers));
    }

    // A dry run reports conflicts before the pull, which can take minutes.
    let dry_run = request.spec.prepare(&before, now_nanos())?;
    let parsed = &dry_run.parsed;
    specs::check_label_names(&before, id, parsed)?;
    command(&before.state, &dry_run)?;
    super::https::check_certificate(joined, &before, id, parsed).await?;

    let resolver = ImageResolver::new(Arc::clone(joined), BTreeMap::new());
    let pull = Pull::WithLogin(headers.get(REGISTRY_AUTH_HEADER).and_then(|login| login.to_str().ok()));
    let images = request
        .resolve_images(&resolver, &before, service, parsed, pull)
        .await?;
    request.spec.images = images.resolved;
    let port_warnings = taken_port_warnings(joined, id, &parsed.settings.ingress).await;

    // Each attempt parses the spec again, since the networks and secrets that it names may have changed.
    let decide = |state: &State| command(state, &request.spec.prepare(state, now_nanos())?);
    joined.store.commit_guarded(&decide).await?;

    let after = joined.store.snapshot();
    Ok([
        images.warnings,
        request.ignored_log_options(),
        messages(port_warnings),
        spec_warnings(&before, &after, id, parsed),
        messages(joined.store.warnings(&after, &joined.identity.id)),
    ]
    .concat())
}

/// Reads a request's body and checks its binds. Other errors in the spec are left for its preparation.
async fn read_spec(joined: &JoinedHost, body: &Bytes) -> Result<SpecRequest, ClusterError> {
    let mut request = SpecRequest::new(parse(body)?)?;
    request.spec.builtin_networks = builtin_networks(joined).await?;

    let parsed = parse_spec(
        &joined.store.snapshot(),
        &request.spec.spec,
        &request.spec.builtin_networks,
    );
    match parsed {
        Ok(parsed) => specs::check_binds(joined, &parsed).await?,
        // Another host may just have created the overlay.
        Err(CommandError::NotFound(_)) => joined.network.refresh().await,
        Err(_) => {}
    }
    Ok(request)
}

/// The names `host` and `bridge` by their IDs on this host, which Docker's client sends in their place.
async fn builtin_networks(joined: &JoinedHost) -> Result<BTreeMap<String, String>, ClusterError> {
    let networks = joined.engines.local().networks().await?.into_iter();
    let builtin = networks.filter(|network| is_builtin(&network.name));
    Ok(builtin.map(|network| (network.id, network.name)).collect_map())
}

fn is_builtin(network: &str) -> bool {
    matches!(network, "host" | "bridge")
}
