//! `/metrics` in Prometheus text format: the metrics that etcd v2 dashboards expect, plus Berth's own.

use crate::api::AppState;
use crate::metrics::{Metrics, UNHEALTHY_REASONS};
use crate::pages::process::ProcessStats;
use crate::peers::PeerStats;
use crate::version::{COMPATIBLE_ETCD_CLUSTER_VERSION, COMPATIBLE_ETCD_VERSION};
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use berth_replica::Role;
use berth_wire::prometheus::{CONTENT_TYPE, Page, seconds};
use http::header;
use std::sync::Arc;

/// Serves `/metrics`. Accepts any HTTP method, as etcd does.
pub(crate) async fn serve_metrics(State(app): State<Arc<AppState>>) -> Response {
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], collect(app).await).into_response()
}

pub(crate) async fn collect(app: Arc<AppState>) -> String {
    let slot = app.scrapes.take(1).await;
    let text = berth_futures::spawn_blocking(move || (render(&app, &ProcessStats::read()), slot).0);
    text.await.unwrap_or_default()
}

fn render(app: &AppState, process: &ProcessStats) -> String {
    let mut page = Page::default();
    write_server_metrics(app, &mut page);
    write_wal_metrics(app, &mut page);
    write_store_metrics(app, &mut page);
    super::metrics_v3::write_metrics(app, &mut page);
    write_process_metrics(app, process, &mut page);
    write_berth_state_metrics(app, &mut page);
    write_voter_metrics(app, &mut page);
    write_berth_traffic_metrics(app, &mut page);
    write_health_metrics(app, &mut page);
    super::probes::write_metrics(app, &mut page);
    write_peer_connectivity_metrics(app, &mut page);
    write_network_metrics(app, &mut page);
    if let Some(write_extra) = app.extra_metrics {
        write_extra(&mut page);
    }
    page.into_text()
}

/// Server and Raft metrics.
fn write_server_metrics(app: &AppState, page: &mut Page) {
    let status = app.handle.latest_state().status;
    let counters = &app.handle.shared.metrics;
    let leads = u64::from(status.role == Role::Leader);
    let has_leader = u64::from(status.leader != 0);
    page.gauge("etcd_server_has_leader", "Whether a leader exists.", has_leader);
    page.gauge("etcd_server_is_leader", "Whether this member is the leader.", leads);
    let changes = Metrics::get(&counters.leader_changes);
    page.counter("etcd_server_leader_changes_seen_total", "Leader changes seen.", changes);

    page.gauge(
        "etcd_server_proposals_committed_total",
        "The last committed log entry.",
        status.commit,
    );
    page.gauge(
        "etcd_server_proposals_applied_total",
        "The last applied log entry.",
        status.applied,
    );
    let pending = Metrics::get(&counters.pending);
    page.gauge("etcd_server_proposals_pending", "Pending proposals.", pending);
    let failed = Metrics::get(&counters.failed_writes);
    page.counter("etcd_server_proposals_failed_total", "Failed proposals.", failed);

    let mut info = |name: &str, help: &str, label: &str, value: &str| {
        page.head("gauge", name, help);
        page.sample(name, &[(label, value)], 1);
    };
    let version = "The release of etcd that this is compatible with.";
    info(
        "etcd_server_version",
        version,
        "server_version",
        COMPATIBLE_ETCD_VERSION,
    );
    let cluster = "The cluster version that this is compatible with.";
    info(
        "etcd_cluster_version",
        cluster,
        "cluster_version",
        // etcd reports the cluster version in this metric without the patch number.
        COMPATIBLE_ETCD_CLUSTER_VERSION.trim_end_matches(".0"),
    );
    info("etcd_server_id", "The member's id.", "server_id", &app.member_id);
}

/// WAL metrics.
fn write_wal_metrics(app: &AppState, page: &mut Page) {
    let disk = &app.handle.metrics;
    let name = "etcd_disk_wal_fsync_duration_seconds";
    page.head("histogram", name, "WAL fsync latency.");
    page.times(name, &[], 1_000, disk.total_fsync_us(), &disk.fsync_histogram());
}

/// Health check and disk metrics, under etcd's names and Berth's.
fn write_health_metrics(app: &AppState, page: &mut Page) {
    let counters = &app.handle.shared.metrics;
    let get = Metrics::get;
    let healthy = get(&counters.healthy);
    page.counter("etcd_server_health_success", "Successful health checks.", healthy);
    let name = "etcd_server_health_failures";
    let failures = counters.unhealthy.iter().map(get).sum::<u64>();
    page.counter(name, "Failed health checks.", failures);

    let name = "berth_health_failures_total";
    page.head("counter", name, "Failed health checks, by reason.");
    for (reason, count) in UNHEALTHY_REASONS.iter().zip(&counters.unhealthy) {
        page.sample(name, &[("reason", reason)], get(count));
    }

    let written = app.handle.metrics.bytes_written();
    page.gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", written);
    let write = seconds(
        counters
            .current_wal_write_ms(app.handle.clock.now())
            .saturating_mul(1_000),
    );
    page.gauge(
        "berth_log_write_seconds",
        "Duration of the WAL write in progress.",
        write,
    );

    page.certificate_ends(
        app.certificates
            .iter()
            .map(|expiry| (expiry.port(), expiry.expiry_unix_seconds())),
    );

    if let Ok(disk) = rustix::fs::statvfs(&app.data_dir) {
        page.gauge(
            "berth_store_disk_free_bytes",
            "Free space for the data directory.",
            disk.f_bavail * disk.f_frsize,
        );
        page.gauge(
            "berth_store_disk_size_bytes",
            "Size of its file system.",
            disk.f_blocks * disk.f_frsize,
        );
    }
    let has_space = u64::from(app.handle.has_disk_space());
    page.gauge(
        "berth_disk_has_room",
        "Whether the WAL has disk space to grow.",
        has_space,
    );

    for (name, help, value) in [
        ("images_total", "Snapshots saved.", get(&counters.snapshots)),
        (
            "failed_images_total",
            "Snapshots that failed to save.",
            get(&counters.failed_snapshots),
        ),
        ("backups_total", "Backups started.", get(&counters.backups)),
    ] {
        page.counter(&format!("berth_{name}"), help, value);
    }
    let took = seconds(get(&counters.snapshots_us));
    page.counter("berth_images_seconds_total", "Total time spent saving snapshots.", took);
}

/// A per-peer counter: name, help text, label name and getter.
type PeerCounter = (&'static str, &'static str, &'static str, fn(&PeerStats) -> u64);

/// Peer traffic under etcd's metric names. Omitted for a single-member cluster.
fn write_network_metrics(app: &AppState, page: &mut Page) {
    let links = app.handle.cluster.links();
    if links.is_empty() {
        return;
    }
    let peers: Vec<(String, bool, PeerStats)> = links
        .iter()
        .map(|(id, link)| (format!("{id:x}"), link.is_up(), link.stats()))
        .collect();

    let name = "etcd_network_active_peers";
    page.head("gauge", name, "Whether a peer is connected.");
    for (id, up, _) in &peers {
        let labels = [("Local", app.member_id.as_str()), ("Remote", id)];
        page.sample(name, &labels, u64::from(*up));
    }

    let counters: [PeerCounter; 3] = [
        ("sent_bytes_total", "Bytes sent to a member.", "To", |stats| {
            stats.sent_bytes
        }),
        (
            "received_bytes_total",
            "Bytes received from a member.",
            "From",
            |stats| stats.received_bytes,
        ),
        (
            "sent_failures_total",
            "Messages to a member that were dropped.",
            "To",
            |stats| stats.failed,
        ),
    ];
    for (name, help, label, value) in counters {
        let name = format!("etcd_network_peer_{name}");
        page.head("counter", &name, help);
        for (id, _, stats) in &peers {
            page.sample(&name, &[(label, id)], value(stats));
        }
    }

    let name = "etcd_network_peer_round_trip_time_seconds";
    page.head("histogram", name, "Round-trip time to a peer.");
    for (id, _, stats) in &peers {
        page.times(name, &[("To", id)], 100, stats.total_us, &stats.histogram);
    }
}

/// v2 store metrics, under etcd's names.
fn write_store_metrics(app: &AppState, page: &mut Page) {
    let counters = &app.handle.shared.metrics;
    let stats = app.handle.latest_state().view.stats();
    let reads = [
        ("reads_total", "Successful reads.", &counters.gets),
        ("reads_failed_total", "Failed reads.", &counters.failed_gets),
    ];
    for (name, help, count) in reads {
        let name = format!("etcd_debugging_store_{name}");
        page.head("counter", &name, help);
        page.sample(&name, &[("action", "get")], Metrics::get(count));
    }

    let writes = [
        ("set", stats.sets),
        ("create", stats.creates),
        ("update", stats.updates),
        ("delete", stats.deletes),
        ("compareAndSwap", stats.swaps),
        ("compareAndDelete", stats.compare_deletes),
    ];
    let name = "etcd_debugging_store_writes_total";
    page.head("counter", name, "Successful writes.");
    for (action, count) in writes {
        page.sample(name, &[("action", action)], count.success);
    }

    let name = "etcd_debugging_store_writes_failed_total";
    page.head("counter", name, "Writes rejected by the store.");
    for (action, count) in writes {
        page.sample(name, &[("action", action)], count.fail);
    }

    let expired = "Expired keys.";
    page.counter("etcd_debugging_store_expires_total", expired, stats.expired);
    let requests = Metrics::get(&counters.watch_requests);
    page.counter(
        "etcd_debugging_store_watch_requests_total",
        "Watch requests received.",
        requests,
    );
    let open = Metrics::get(&counters.watchers);
    page.gauge("etcd_debugging_store_watchers", "Open watches.", open);
}

fn write_process_metrics(app: &AppState, process: &ProcessStats, page: &mut Page) {
    page.counter("process_cpu_seconds_total", "Total CPU time.", process.cpu_seconds);
    let started = app.started.as_nanosecond() / 1_000_000;
    page.gauge(
        "process_start_time_seconds",
        "Process start time, in seconds since the Unix epoch.",
        format_args!("{}.{:03}", started / 1_000, started % 1_000),
    );
    for (name, help, value) in [
        ("resident_memory_bytes", "Memory in use.", process.resident_bytes),
        ("virtual_memory_bytes", "Address space in use.", process.virtual_bytes),
        ("open_fds", "Open file descriptors.", process.open_descriptors),
        (
            "max_fds",
            "The limit of open file descriptors.",
            process.max_descriptors,
        ),
    ] {
        page.gauge(&format!("process_{name}"), help, value);
    }
}

/// Raft and store state, under Berth's metric names.
fn write_berth_state_metrics(app: &AppState, page: &mut Page) {
    let published = app.handle.latest_state();
    let (status, view) = (published.status, &published.view);
    let leads = u64::from(status.role == Role::Leader);
    for (name, help, value) in [
        ("raft_is_leader", "Whether this member is the leader.", leads),
        ("raft_term", "The current term.", status.term),
        ("raft_applied_index", "The last applied log entry.", status.applied),
        ("raft_commit_index", "The last committed log entry.", status.commit),
        ("raft_last_index", "The last log entry.", status.last),
        ("store_index", "The index of the last change.", view.index()),
        (
            "store_nodes",
            "Keys and directories, including hidden ones.",
            view.len() as u64,
        ),
    ] {
        page.gauge(&format!("berth_{name}"), help, value);
    }
}

/// Voter status of each member.
fn write_voter_metrics(app: &AppState, page: &mut Page) {
    let membership = app.handle.cluster.membership();
    if membership.is_empty() {
        return;
    }
    let name = "berth_raft_member_votes";
    page.head(
        "gauge",
        name,
        "Whether a member is a voter; new members are learners until they catch up.",
    );
    for id in membership.members.keys().filter(|id| membership.contains(**id)) {
        let votes = u64::from(membership.is_voter(*id));
        page.sample(name, &[("member", &format!("{id:x}"))], votes);
    }
}

/// Peer connectivity metrics. Omitted for a single-member cluster.
fn write_peer_connectivity_metrics(app: &AppState, page: &mut Page) {
    let links = app.handle.cluster.links();
    if links.is_empty() {
        return;
    }
    page.head("gauge", "berth_peer_reached", "Whether a peer is reachable.");
    for (id, link) in links.iter() {
        page.sample(
            "berth_peer_reached",
            &[("to", &format!("{id:x}"))],
            u64::from(link.is_up()),
        );
    }
    let name = "berth_peer_round_trip_seconds";
    page.head("gauge", name, "Latest round-trip time to a peer.");
    for (id, link) in links.iter() {
        page.sample(name, &[("to", &format!("{id:x}"))], link.stats().current / 1_000.0);
    }
    let name = "berth_peer_dropped_total";
    page.head("counter", name, "Messages to a member that were dropped.");
    for (id, link) in links.iter() {
        page.sample(name, &[("to", &format!("{id:x}"))], link.stats().failed);
    }
}

/// Request, WAL, memory and connection metrics, under Berth's names.
fn write_berth_traffic_metrics(app: &AppState, page: &mut Page) {
    let counters = &app.handle.shared.metrics;
    let disk = &app.handle.metrics;
    let get = Metrics::get;

    for (name, help, value) in [
        ("store_gets_total", "Successful reads.", get(&counters.gets)),
        ("store_failed_gets_total", "Failed reads.", get(&counters.failed_gets)),
        ("store_writes_total", "Writes accepted.", get(&counters.writes)),
        (
            "store_refused_writes_total",
            "Writes rejected.",
            get(&counters.refused_writes),
        ),
        ("log_batches_total", "Writes to the log.", get(&counters.batches)),
        (
            "log_entries_total",
            "Entries written to the log.",
            get(&counters.entries),
        ),
        ("log_fsyncs_total", "WAL fsyncs.", disk.fsync_count()),
        ("log_bytes_total", "Bytes written to the log.", disk.bytes_written()),
        (
            "http_cut_connections_total",
            "Connections closed for being slow or to reclaim memory.",
            get(&counters.evicted_connections),
        ),
        (
            "http_refused_connections_total",
            "Connections rejected by the per-address limit.",
            get(&counters.refused_connections),
        ),
    ] {
        page.counter(&format!("berth_{name}"), help, value);
    }

    for (name, help, value) in [
        (
            "memory_budget_bytes",
            "Memory budget of the store.",
            app.handle.shared.limits.memory,
        ),
        (
            "memory_clients_bytes",
            "Memory held for connections, requests and responses.",
            app.handle.shared.budget.used_bytes() as u64,
        ),
        (
            "memory_keys_bytes",
            "Memory of the keys of both APIs.",
            app.handle.latest_state().view.memory_bytes(),
        ),
        (
            "memory_keys_limit_bytes",
            "Share of the budget for the keys.",
            app.handle.shared.budget.shares.keys,
        ),
        ("store_watchers", "Open watches.", get(&counters.watchers)),
        ("http_connections", "Open connections.", get(&counters.connections)),
        (
            "http_waiting_bytes",
            "Bytes of responses and events buffered for slow readers.",
            app.handle.shared.backlog.bytes() as u64,
        ),
        (
            "log_last_fsync_microseconds",
            "How long the last sync took.",
            disk.last_fsync_us(),
        ),
    ] {
        page.gauge(&format!("berth_{name}"), help, value);
    }
}
