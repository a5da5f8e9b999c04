//! Routes under `/berth/hosts` on the store's client port: host data for the web UI, and member health. The engine's
//! sockets serve the same data to `berth ui`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::routing::get;
use berth_cluster_model::deployers::project_of_container;
use berth_cluster_model::report::explain_placement;
use berth_cluster_model::{Container, StoredStatus};
use berth_futures::boxed;
use berth_wire::cluster::PlacementRow;
use berth_wire::docker::{ContainerInspect, ContainerStats};
use berth_wire::grants::Projects;
use berth_wire::history::TimelineQuery;
use berth_wire::https::RouteReport;
use berth_wire::ids::{ContainerId, HostId, TaskId};
use berth_wire::message::{Message, Remedies};
use berth_wire::network::NetworkReport;
use berth_wire::problems::{Problem, ProblemKind, ProblemList};
use berth_wire::usage::UsageQuery;
use http::Request;
use http_body_util::Full;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::concealment::concealed_json;
use super::overview::{ContainerOverview, HostOverview, Overview, WHY_COMMAND};
use super::{ApiResult, json_response};
use crate::cluster::problems::logs::demultiplex;
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::state::view::host_port;
use crate::transport::engines::Engines;
use crate::transport::http::{send, url_encode};
use crate::transport::tls::{PeerService, peer_has_host_id};

const JSON_CONTENT_TYPE: &str = "application/json";
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// Number of log lines shown.
const LOG_TAIL_LINES: u32 = 500;
/// Timeout for fetching container logs.
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, a container is shown without its addresses and the cause of its failure.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a member's health check, which itself takes up to a second.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time, a host's further replicas are shown without their usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// A page of the UI's table. Further replicas are shown without their usage.
const MAX_MEASURED_TASKS: usize = 100;
/// A chart has at most this many points, which gives a day those of five minutes, and a month those of two hours.
const CHART_POINTS: u32 = 400;

/// One sample of a task's resources. Two of them give its share of a CPU.
#[derive(Debug, Serialize)]
struct Usage {
    id: ContainerId,
    /// By its host's clock, as in RFC 3339.
    time: String,
    cpu_nanoseconds: u64,
    /// In bytes and without inactive page cache, as in `docker stats`.
    memory: u64,
    memory_limit: u64,
}

#[derive(Debug, Deserialize)]
struct DataQuery {
    #[serde(default)]
    path: String,
}

pub(super) fn routes() -> Router<Arc<Cluster>> {
    Router::new().route("/berth/ui", get(data_with_details))
}

/// Whoever reaches this route can read any log anyway. A log is returned as a JSON string.
async fn data_with_details(State(cluster): State<Arc<Cluster>>, Query(query): Query<DataQuery>) -> ApiResult {
    let found = boxed(cluster.web_ui_data(&query.path, true, None)).await;
    let missing = || ClusterError::not_found(format!("the web UI has no data at {:?}", query.path));
    let (kind, body) = found.ok_or_else(missing)?;
    let text = String::from_utf8_lossy(&body).into_owned();
    if kind == JSON_CONTENT_TYPE {
        Ok(text)
    } else {
        json_response(&text)
    }
}

impl Cluster {
    /// Serves web UI data, as a content type and a body; `None` for an unknown path. Without `may_see_secrets`, there
    /// are no logs, and reasons are redacted. With `projects`, there is nothing of any other. Outside a
    /// cluster, only the first four paths exist.
    ///
    /// | path | response |
    /// |---|---|
    /// | `problems` | what needs a person |
    /// | `history/SINCE` | what has happened since a time in Unix seconds |
    /// | `marks/SINCE` | the same without the frequent kinds |
    /// | `usage/KIND/NAME/SECONDS` | the usage of a host, service or container in the last seconds |
    /// | empty | hosts with their containers |
    /// | `summary` | problems, hosts, expected services, the network and the routes |
    /// | `containers`, `containers/ID` | all containers; one by its full or short ID, with its placement and moves |
    /// | `stacks` | all services and jobs, with their tasks |
    /// | `overview` | each stack's release and backups |
    /// | `stacks/NAME/releases` | all releases of a stack |
    /// | `services/NAME/usage` | the CPU time and memory of a service's running tasks |
    /// | `backups` | the state of the backups |
    /// | `https` | the state of the routes |
    /// | `HOST/logs/ID`, `HOST/logs/ID/SINCE` | the end of a container's log |
    /// | `NAME/health` | that member's `/health` result, or `unknown` |
    pub async fn web_ui_data(
        &self,
        path: &str,
        may_see_secrets: bool,
        projects: Option<&Projects>,
    ) -> Option<(&'static str, Vec<u8>)> {
        let (kind, body) = boxed(self.find_data(path, may_see_secrets, projects)).await?;
        match projects {
            Some(projects) if kind == JSON_CONTENT_TYPE => {
                Some((kind, concealed_json(&self.joined()?.store.snapshot(), projects, body)))
            }
            Some(_) | None => Some((kind, body)),
        }
    }

    async fn find_data(
        &self,
        path: &str,
        may_see_secrets: bool,
        projects: Option<&Projects>,
    ) -> Option<(&'static str, Vec<u8>)> {
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        match parts[..] {
            ["problems"] => json_body(&boxed(self.problem_list(may_see_secrets, projects)).await),
            ["history" | "marks", since] => {
                let query = TimelineQuery {
                    since: since.parse().ok()?,
                    until: None,
                    sparse: parts[0] == "marks",
                };
                json_body(&boxed(self.timeline(query, may_see_secrets, projects)).await)
            }
            ["usage", kind, name, seconds] => {
                let query = UsageQuery {
                    since: now().saturating_sub(seconds.parse().ok()?),
                    rows: CHART_POINTS,
                    kind: Some(serde_json::from_value(kind.into()).ok()?),
                    name: name.to_owned(),
                    ..UsageQuery::default()
                };
                json_body(&boxed(self.usage_report(query, projects)).await.ok()?)
            }
            _ => boxed(self.cluster_data(&parts, may_see_secrets, projects)).await,
        }
    }

    async fn cluster_data(
        &self,
        parts: &[&str],
        may_see_secrets: bool,
        projects: Option<&Projects>,
    ) -> Option<(&'static str, Vec<u8>)> {
        let joined = self.joined()?;
        let overview = async || Overview {
            shows_details: may_see_secrets,
            projects: projects.cloned(),
            ..Overview::current_or_probed(&joined).await
        };

        if projects.is_some_and(|projects| !is_within(&joined.store.snapshot(), projects, parts)) {
            return None;
        }

        match parts[..] {
            [] => json_body(&hosts_with_containers(&joined, may_see_secrets).await?),
            ["stacks", name, "releases"] => json_body(&overview().await.releases(name)),
            ["services", name, "usage"] => json_body(&measure(&joined, &overview().await, name).await?),
            [host, "logs", container] if may_see_secrets => {
                let since_epoch = "0";
                read_log(&joined, &HostId::new(host), container, since_epoch).await
            }
            [host, "logs", container, since] if may_see_secrets => {
                read_log(&joined, &HostId::new(host), container, since).await
            }
            [name, "health"] => json_body(&member_health(&joined, name).await?),

            ["summary"] => {
                let problem_list = boxed(self.problem_list(may_see_secrets, projects)).await;
                json_body(&summary(&joined, &overview().await, &problem_list))
            }
            ["https"] => json_body(&overview().await.https(&joined)),
            ["backups"] => json_body(&overview().await.backups()),
            ["overview"] => json_body(&overview().await.stack_overviews()),
            ["stacks"] => json_body(&without_labels(json!(overview().await.stacks()))),
            ["containers"] => json_body(&overview().await.containers()),
            ["containers", reference] => json_body(&container_details(&joined, &overview().await, reference).await?),
            _ => None,
        }
    }
}

/// The allowlist of paths for a grant of some projects. [`Overview`] leaves the others out of its lists.
fn is_within(state: &berth_cluster_model::State, projects: &Projects, parts: &[&str]) -> bool {
    match parts {
        ["stacks", name, "releases"] => projects.contains(name),
        [_, "logs", reference] | [_, "logs", reference, _] => {
            // Problems and the history have short IDs. The engine must find no other container by one.
            let ids = state.services.tasks.keys().map(TaskId::as_str);
            let ids = ids.chain(state.containers.keys().map(ContainerId::as_str));
            let mut meant = ids.filter(|id| [id, StoredStatus::short_id(id)].contains(reference));
            meant
                .next()
                .is_some_and(|id| projects.owns(project_of_container(state, id)))
        }
        ["summary" | "https" | "overview" | "stacks" | "containers"]
        | ["containers", _]
        | ["services", _, "usage"]
        | [_, "health"] => true,
        _ => false,
    }
}

/// The response at the empty path.
async fn hosts_with_containers(joined: &JoinedHost, may_read_logs: bool) -> Option<Value> {
    let view = joined.last_known_view().await?;
    let mut hosts = Vec::new();
    for row in view.host_table_rows(&joined.identity.id) {
        let host = HostId::new(&row.host.id);
        // Omit commands and labels, which may contain secrets.
        let containers = view.containers_remaining_on(&host).map(|entry| {
            json!({ "id": entry.id, "names": entry.names, "image": entry.image, "state": entry.state,
                "created": entry.created, "ports": entry.ports })
        });
        hosts.push(json!({ "row": row, "list": containers.collect::<Vec<Value>>() }));
    }
    Some(json!({ "hosts": hosts, "logs": may_read_logs }))
}

/// The response at `NAME/health`. `None` makes the client check the health of the local store member instead.
async fn member_health(joined: &JoinedHost, name: &str) -> Option<Value> {
    if let Ok(Some(is_healthy)) = timeout(HEALTH_TIMEOUT, is_healthy(joined, name)).await {
        return Some(json!({ "health": is_healthy.to_string() }));
    }
    if name == joined.identity.name() || !joined.store.snapshot().is_synced {
        return None;
    }
    Some(json!({ "health": "unknown" }))
}

/// The response at `summary`.
#[derive(Serialize)]
struct Summary<'a> {
    is_current: bool,
    /// Whether the client may read logs.
    logs: bool,
    hosts: &'a [HostOverview],
    problem_list: &'a ProblemList,
    down_services: BTreeSet<String>,
    services: Vec<Value>,
    has_stacks: bool,
    routes: &'a [RouteReport],
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<NetworkReport>,
    /// The commands that the texts of all its parts advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    remedies: Remedies,
}

/// The response at `containers/ID`.
#[derive(Serialize)]
struct ContainerDetails<'a> {
    /// Its `remedies` are those of all texts here.
    #[serde(flatten)]
    row: ContainerOverview<'a>,
    /// Why the container does not work.
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<String>,
    /// Empty unless it runs and its host responds.
    addresses: Vec<NetworkAddress>,
    placement: Option<PlacementRow>,
    moves: Vec<Value>,
}

/// A container's IP address on one network.
#[derive(Serialize)]
struct NetworkAddress {
    network: String,
    address: String,
}

fn summary(joined: &JoinedHost, overview: &Overview, problem_list: &ProblemList) -> Value {
    let mut https = overview.https(joined);
    let mut network = overview.network();
    let mut remedies = std::mem::take(&mut https.remedies);
    if let Some(network) = &mut network {
        remedies.take_from(&mut network.remedies);
    }

    let summary = Summary {
        is_current: overview.is_current,
        logs: overview.shows_details,
        hosts: &overview.hosts,
        problem_list,
        down_services: down_services(overview, problem_list),
        services: overview.services(),
        has_stacks: overview.view.services.live().next().is_some(),
        routes: &https.routes,
        network,
        remedies,
    };
    json!(summary)
}

/// The names of the services that do not serve. The list alone does not say that of those that a problem affects.
fn down_services(overview: &Overview, list: &ProblemList) -> BTreeSet<String> {
    if list.problems.is_empty() {
        return BTreeSet::new();
    }

    // A crash loop is an outage also in the moments in which a task runs.
    let is_outage = |problem: &&Problem| problem.kind == ProblemKind::ServiceDown;
    let listed = list
        .problems
        .iter()
        .filter(is_outage)
        .map(|problem| problem.subject.name.clone());

    let without_replicas = overview.stacks().into_iter().filter(|service| service.is_down);
    listed
        .chain(without_replicas.map(|service| service.name.clone()))
        .collect()
}

fn json_body(document: &impl serde::Serialize) -> Option<(&'static str, Vec<u8>)> {
    Some((JSON_CONTENT_TYPE, serde_json::to_vec(document).ok()?))
}

fn without_labels(mut services: Value) -> Value {
    for service in services.as_array_mut().into_iter().flatten() {
        if let Some(fields) = service.as_object_mut() {
            fields.remove("labels");
        }
    }
    services
}

/// Asks all hosts at once.
async fn measure(joined: &JoinedHost, overview: &Overview, service_name: &str) -> Option<Vec<Usage>> {
    let mut requests = JoinSet::new();
    for (host, ids) in running_tasks_by_host(overview, service_name)? {
        requests.spawn(boxed(measure_on_host(Arc::clone(&joined.engines), host, ids)));
    }
    let mut all = Vec::new();
    while let Some(samples) = requests.join_next().await {
        all.extend(samples.unwrap_or_default());
    }
    Some(all)
}

fn running_tasks_by_host(overview: &Overview, service_name: &str) -> Option<BTreeMap<HostId, Vec<TaskId>>> {
    let service = overview
        .stacks()
        .into_iter()
        .find(|service| service.name == service_name)?;
    let tasks = service.tasks.into_iter().filter_map(|task| {
        let host = HostId::from_field(&task.host_id)?;
        let is_running = matches!(task.state.as_str(), "starting" | "running") && overview.view.is_host_ready(&host);
        is_running.then(|| (host, TaskId::new(&task.id)))
    });
    let mut by_host: BTreeMap<HostId, Vec<TaskId>> = BTreeMap::new();
    for (host, task) in tasks.take(MAX_MEASURED_TASKS) {
        by_host.entry(host).or_default().push(task);
    }
    Some(by_host)
}

/// One request after the other, so that they share the pooled connection.
async fn measure_on_host(engines: Arc<Engines>, host: HostId, ids: Vec<TaskId>) -> Vec<Usage> {
    let mut samples = Vec::new();
    let measuring = async {
        for id in ids {
            let target = format!("/containers/{id}/stats?stream=0&one-shot=1");
            let Ok(response) = engines.get(&host, &target, USAGE_TIMEOUT).await else {
                return;
            };
            let stats = response
                .error_for_status()
                .ok()
                .and_then(|ok| ok.json::<ContainerStats>().ok());
            samples.extend(stats.and_then(usage_of));
        }
    };
    timeout(USAGE_TIMEOUT, measuring).await.unwrap_or_default();
    samples
}

/// `None` for a container that does not run.
fn usage_of(stats: ContainerStats) -> Option<Usage> {
    let memory = stats.memory_stats;
    let inactive = memory
        .stats
        .get("total_inactive_file")
        .or(memory.stats.get("inactive_file"));
    (memory.limit > 0).then_some(Usage {
        id: ContainerId::new(&stats.id),
        time: stats.read,
        cpu_nanoseconds: stats.cpu_stats.cpu_usage.total_usage,
        memory: memory.usage.saturating_sub(inactive.copied().unwrap_or_default()),
        memory_limit: memory.limit,
    })
}

/// `reference` is a full ID, or the short one that problems and the history have.
async fn container_details(joined: &JoinedHost, overview: &Overview, reference: &str) -> Option<Value> {
    let mut rows = overview.containers();
    rows.retain(|row| [row.id.as_str(), StoredStatus::short_id(row.id.as_str())].contains(&reference));
    let id = &rows.first()?.id.clone();

    // During a move, two hosts list the container.
    let active = overview.view.containers.get(id).and_then(Container::active_host);
    let mut row = rows
        .into_iter()
        .max_by_key(|row| active.is_some() && row.host == active)?;

    let inspected = inspect(joined, &row).await;
    let cause = failure_cause(overview, id, inspected.as_ref());
    let mut placement = explain_placement(&overview.view, id);
    if let Some(placement) = &mut placement {
        // The page shows only the texts. Their values would repeat what is withheld of those.
        (placement.volume, placement.left_data) = (None, None);
        (placement.waits_reason, placement.stays_reason) = (None, None);
        let texts = [&mut placement.fail_over, &mut placement.waits, &mut placement.stays];
        let texts = texts.into_iter().chain(&mut placement.reasons);
        overview.redact_report(WHY_COMMAND, texts, &mut placement.remedies);
        row.remedies.take_from(&mut placement.remedies);
    }

    Some(json!(ContainerDetails {
        cause: cause.map(|cause| row.remedies.record_and_render(overview.redact(WHY_COMMAND, cause))),
        row,
        addresses: inspected.map(addresses_of).unwrap_or_default(),
        placement,
        moves: overview.moves(id),
    }))
}

/// `None` if the container is on no host that responds.
async fn inspect(joined: &JoinedHost, row: &ContainerOverview<'_>) -> Option<ContainerInspect> {
    if ["pending", "unknown"].contains(&row.state) {
        return None;
    }
    let target = format!("/containers/{}/json", row.id);
    let response = joined.engines.get(row.host?, &target, INSPECT_TIMEOUT).await.ok()?;
    response.error_for_status().ok()?.json().ok()
}

fn addresses_of(inspected: ContainerInspect) -> Vec<NetworkAddress> {
    let mut addresses = Vec::new();
    for (network, endpoint) in inspected.network_settings.networks {
        for address in [endpoint.ip_address, endpoint.global_ipv6_address] {
            if !address.is_empty() {
                let network = network.clone();
                addresses.push(NetworkAddress { network, address });
            }
        }
    }
    addresses
}

/// Why a container does not work. The store has that for an ended task, and for any other only its engine.
fn failure_cause(overview: &Overview, id: &ContainerId, inspected: Option<&ContainerInspect>) -> Option<Message> {
    let task = overview.view.services.task(&TaskId::of_container(id));
    if let Some(task) = task.filter(|task| task.has_ended()) {
        let report = task.report.filter(|report| !report.error.is_empty())?;
        return Some(Message::received(&report.error, &report.remedies));
    }
    let inspected = inspected?;
    berth_wire::causes::describe(&inspected.state).map(|cause| inspected.remedies.message(&cause))
}

async fn read_log(joined: &JoinedHost, host: &HostId, reference: &str, since: &str) -> Option<(&'static str, Vec<u8>)> {
    if !reference.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let since = url_encode(since);
    let target =
        format!("/containers/{reference}/logs?stdout=1&stderr=1&timestamps=1&tail={LOG_TAIL_LINES}&since={since}");
    let response = joined.engines.get(host, &target, LOGS_TIMEOUT).await.ok()?;
    response
        .status
        .is_success()
        .then(|| (TEXT_CONTENT_TYPE, demultiplex(&response.body)))
}

/// Checks a host's store member via the peer port, since its client port is loopback-only. Returns `None` if
/// it does not respond.
async fn is_healthy(joined: &JoinedHost, name: &str) -> Option<bool> {
    let view = joined.store.snapshot();
    let (id, host) = view.hosts.iter().find(|(_, host)| host.name == name)?;
    let address = host_port(&host.address, host.port);
    let stream = joined.transport.dial(&address, PeerService::Store).await.ok()?;
    if !peer_has_host_id(&stream, id) {
        return Some(false);
    }
    let request = Request::get("/health")
        .header(berth_wire::cluster::HOSTS_KEY, joined.identity.local_config().key)
        .body(Full::default())
        .ok()?;
    let response = send(stream, request, HEALTH_TIMEOUT).await.ok()?;
    Some(response.status.is_success())
}
