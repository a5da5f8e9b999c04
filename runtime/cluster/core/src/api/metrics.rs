//! The listener of `--metrics-addr`: metrics of the engine, the cluster and the store, and the scrape
//! targets of all hosts for Prometheus's HTTP service discovery.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use berth_cluster_model::budget;
use berth_cluster_model::report::metrics::{gauges_by_service, write_backups};
use berth_wire::cluster::Availability;
use berth_wire::prometheus::{CONTENT_TYPE, Page};
use bytes::Bytes;
use http::{HeaderMap, Method, header};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::net::{TcpListener, UnixStream};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::overview::{HostOverview, Overview};
use crate::cluster::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::local_host::CA_CERT_FILE;
use crate::identity::machine::{now, now_nanos};
use crate::membership::monitor::{FIRST_BUCKET_MICROS, disk_space};
use crate::state::view::{View, host_port};
use crate::transport::http::send_request;

/// A further connection closes the oldest one, so that idle clients cannot block a scrape.
const MAX_CONNECTIONS: usize = 32;
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Timeout for a connection, which carries one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// After this time a scrape omits the engine's metrics. Prometheus waits 10 s by default.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Cluster {
    /// Serves `/metrics`, `/metrics/store` and `/targets`, in a cluster or not. Never returns.
    pub async fn serve_metrics(self: Arc<Self>, listener: TcpListener) {
        let router = Router::new()
            .route("/metrics", get(host_metrics))
            .route("/metrics/store", get(store_metrics))
            .route("/targets", get(targets))
            .with_state(self);
        let mut open = VecDeque::<AbortHandle>::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            };
            open.retain(|task| !task.is_finished());
            if open.len() >= MAX_CONNECTIONS
                && let Some(oldest) = open.pop_front()
            {
                oldest.abort();
            }

            let connection = http1::Builder::new()
                .keep_alive(false)
                .max_buf_size(MAX_HEADER_BYTES)
                .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router.clone()));
            open.push_back(berth_futures::spawn(timeout(CONNECTION_TIMEOUT, connection)).abort_handle());
        }
    }

    async fn engine_metrics(&self) -> Option<Bytes> {
        let socket = UnixStream::connect(&self.settings.engine).await.ok()?;
        let response = send_request(socket, Method::GET, "/metrics", Bytes::new(), ENGINE_TIMEOUT)
            .await
            .ok()?;
        Some(response.error_for_status().ok()?.body)
    }
}

async fn store_metrics(State(cluster): State<Arc<Cluster>>) -> Result<Response, ClusterError> {
    let text = cluster.store_control.metrics();
    let text = text.ok_or_else(|| ClusterError::unavailable("this host runs no member of the store"))?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], text.await?).into_response())
}

async fn host_metrics(State(cluster): State<Arc<Cluster>>) -> Response {
    let (engine, problems) = tokio::join!(cluster.engine_metrics(), cluster.prompt_problem_list());
    let mut page = Page::default();
    page.gauge(
        "berth_engine_up",
        "Whether the engine responds.",
        u8::from(engine.is_some()),
    );
    if let Some(disk) = disk_space(&cluster.settings.data_dir) {
        page.gauge("berth_disk_free_bytes", "Free space for the data directory.", disk.free);
        page.gauge(
            "berth_disk_size_bytes",
            "Size of the data directory's file system.",
            disk.total,
        );
    }
    super::problems::write_gauge(&problems, &mut page);
    if let Some(joined) = cluster.joined() {
        write_cluster_metrics(&joined, &mut page);
        joined.network.write_metrics(&mut page);
        joined.https.write_metrics(&mut page);
    }

    let text = [page.into_text().as_bytes(), &engine.unwrap_or_default()].concat();
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
}

/// Writes what this host knows about itself, and the cluster's state if it has a majority.
fn write_cluster_metrics(joined: &JoinedHost, page: &mut Page) {
    let overview = Overview::current(joined);
    let has_quorum = overview.is_some();
    page.gauge(
        "berth_cluster_has_quorum",
        "Whether this host can write to the store.",
        u8::from(has_quorum),
    );
    if let Some(expiry) = joined.monitor.certificate_expiry(CA_CERT_FILE) {
        page.gauge(
            "berth_cluster_ca_expiry_seconds",
            "Expiry of the cluster CA, in Unix seconds.",
            expiry,
        );
    }

    let name = "berth_cluster_move_duration_seconds";
    page.head(
        "histogram",
        name,
        "Time until a moved container was ready on its new host.",
    );
    for (kind, durations) in ["planned", "failover"]
        .into_iter()
        .zip(*joined.monitor.durations.borrow())
    {
        page.times(
            name,
            &[("kind", kind)],
            FIRST_BUCKET_MICROS,
            durations.sum_micros,
            &durations.counts,
        );
    }

    // Without a quorum, omit the cluster-wide metrics: they would be outdated, and contradict those of other hosts.
    if let Some(overview) = overview {
        write_host_states(&overview, page);
        write_host_resources(&overview, page);
        write_containers(&overview, page);
        write_services(&overview.view, page);
        joined.https.write_route_metrics(&overview.view, page);
        write_backups(&overview.view, now(), page);
        write_state_size(&overview.view, page);
    }
}

fn write_state_size(view: &View, page: &mut Page) {
    let used = budget::used_bytes(view);
    page.gauge(
        "berth_cluster_state_bytes",
        "Estimated memory of the cluster's state.",
        used,
    );
    if let Some((limit, _)) = budget::limit(view) {
        page.gauge(
            "berth_cluster_state_limit_bytes",
            "Size beyond which deploys are refused.",
            limit,
        );
    }
}

fn write_host_states(overview: &Overview, page: &mut Page) {
    let state = |host: &HostOverview| match (host.state, host.details.row.settings.availability) {
        ("ready", Availability::Pause) => "paused",
        ("ready", Availability::Drain) => "drained",
        (state, _) => state,
    };
    let name = "berth_cluster_hosts";
    page.head("gauge", name, "Hosts by state.");
    for wanted in ["ready", "paused", "drained", "stopped", "lost"] {
        page.sample(
            name,
            &[("state", wanted)],
            overview.hosts.iter().filter(|host| state(host) == wanted).count(),
        );
    }

    let name = "berth_cluster_host_state";
    page.head("gauge", name, "Always 1; the label has the host's state.");
    for host in &overview.hosts {
        page.sample(
            name,
            &[("host", &host.details.row.host.name), ("state", state(host))],
            1,
        );
    }
}

fn write_host_resources(overview: &Overview, page: &mut Page) {
    let mut write = |name: &str, help: &str, value: &dyn Fn(&HostOverview) -> Option<u64>| {
        let name = format!("berth_cluster_host_{name}");
        page.head("gauge", &name, help);
        for host in overview.hosts.iter().filter(|host| host.state == "ready") {
            if let Some(value) = value(host) {
                page.sample(&name, &[("host", &host.details.row.host.name)], value);
            }
        }
    };

    let status = |host: &HostOverview| overview.view.status.get(&host.id);
    write("disk_free_bytes", "Free disk space.", &|host| {
        Some(host.details.disk?.free)
    });
    write("disk_size_bytes", "Size of the disk.", &|host| {
        Some(host.details.disk?.total)
    });
    write("memory_free_bytes", "Available memory.", &|host| {
        Some(status(host)?.memory_free)
    });
    write(
        "certificate_expiry_seconds",
        "Expiry of the host certificate, in Unix seconds.",
        &|host| status(host)?.monitoring.certificate_expiry,
    );
}

fn write_containers(overview: &Overview, page: &mut Page) {
    let mut counts = BTreeMap::<(&str, &str), u64>::new();
    for container in overview.containers() {
        let host_name = container.host.map_or("", |host| overview.view.host_name(host));
        *counts.entry((host_name, container.state)).or_default() += 1;
    }
    let name = "berth_cluster_containers";
    page.head("gauge", name, "Containers by host and state.");
    for ((host, state), count) in counts {
        page.sample(name, &[("host", host), ("state", state)], count);
    }

    let placed = || overview.view.containers.values();
    let waiting = placed().filter_map(|container| overview.wait_reason(container)).count();
    page.gauge(
        "berth_cluster_containers_waiting",
        "Containers that wait for a host.",
        waiting,
    );
    let moving = placed().filter(|container| container.is_moving()).count();
    page.gauge("berth_cluster_containers_moving", "Containers that are moving.", moving);
}

fn write_services(view: &View, page: &mut Page) {
    let mut families = BTreeMap::<_, Vec<_>>::new();
    for (service, gauges) in gauges_by_service(view, now_nanos()) {
        for (name, help, value) in gauges {
            families.entry((name, help)).or_default().push((service, value));
        }
    }
    for ((name, help), samples) in families {
        page.head("gauge", name, help);
        for (service, value) in samples {
            page.sample(name, &[("service", service)], value);
        }
    }
}

/// Lists the addresses that Prometheus should scrape. Lost hosts are among them, so that it reports them as down.
async fn targets(State(cluster): State<Arc<Cluster>>, headers: HeaderMap) -> Result<Response, ClusterError> {
    let mut groups = Vec::new();
    if let Some(joined) = cluster.joined() {
        // Fail rather than list nothing: after an error, Prometheus keeps its last list.
        let view = joined.last_known_view().await;
        let view = view.ok_or_else(|| ClusterError::unavailable("no member of the store responds"))?;

        for (id, host) in &view.hosts {
            let Some(listener) = view.status.get(id).and_then(|status| status.monitoring.metrics_address) else {
                continue;
            };
            // Another host's loopback address would lead to the wrong machine.
            if listener.ip().is_loopback() && *id != joined.identity.id {
                continue;
            }
            let address = if listener.ip().is_unspecified() {
                host_port(&host.address, listener.port())
            } else {
                listener.to_string()
            };
            groups.extend(target_groups(&address, &host.name, host.is_member));
        }
    } else if let Some(address) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) {
        // A single host runs its own store, and is reachable where Prometheus has just reached it.
        let is_member = true;
        groups.extend(target_groups(address, &cluster.settings.host_name, is_member));
    }

    let body = Value::from(groups).to_string();
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// A host's entries in the list of targets: one for itself, and one for its member of the store.
fn target_groups(address: &str, host_name: &str, is_member: bool) -> Vec<Value> {
    let mut groups = vec![json!({ "targets": [address], "labels": { "instance": host_name } })];
    if is_member {
        // etcd's own alert rules select the jobs with "etcd" in their name.
        let labels = json!({ "instance": host_name, "job": "berth-etcd", "__metrics_path__": "/metrics/store" });
        groups.push(json!({ "targets": [address], "labels": labels }));
    }
    groups
}
