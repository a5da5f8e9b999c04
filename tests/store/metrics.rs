//! Checks that a cluster's `/metrics` and `/health`, which dashboards and probes rely on, are accurate.

use std::time::Duration;

use berth_harness::{Cluster, Scratch, V3JsonClient, until};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(30);

fn scrape_metrics(cluster: &Cluster, at: usize) -> String {
    cluster.request(at, "GET", "/metrics", "").unwrap().text()
}

/// The value of the first metric line with this prefix.
fn metric_value(page: &str, sample: &str) -> f64 {
    let line = page.lines().find(|line| line.starts_with(sample));
    let line = line.unwrap_or_else(|| panic!("no {sample} in:\n{page}"));
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Minimum metric values on the leader of a three-member cluster after some writes.
const MIN_METRIC_VALUES: [(&str, f64); 21] = [
    ("etcd_server_has_leader ", 1.0),
    ("etcd_server_is_leader ", 1.0),
    ("etcd_server_leader_changes_seen_total ", 1.0),
    ("etcd_server_proposals_committed_total ", 20.0),
    ("etcd_server_proposals_applied_total ", 20.0),
    ("etcd_server_proposals_pending ", 0.0),
    ("etcd_server_proposals_failed_total ", 0.0),
    ("etcd_server_health_success ", 1.0),
    ("etcd_disk_wal_fsync_duration_seconds_count ", 5.0),
    ("etcd_disk_wal_write_bytes_total ", 1_000.0),
    ("etcd_network_active_peers{Local=", 1.0),
    ("etcd_network_peer_sent_bytes_total{To=", 1_000.0),
    ("etcd_network_peer_received_bytes_total{From=", 100.0),
    ("etcd_network_peer_sent_failures_total{To=", 0.0),
    ("etcd_network_peer_round_trip_time_seconds_count{To=", 1.0),
    ("berth_raft_term ", 1.0),
    ("berth_raft_member_votes{member=", 1.0),
    ("berth_raft_commit_index ", 20.0),
    ("berth_raft_last_index ", 20.0),
    ("berth_disk_has_room ", 1.0),
    ("berth_log_write_seconds ", 0.0),
];

#[test]
fn exports_raft_disk_and_peer_metrics_and_accurate_health() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    for number in 0..20 {
        let target = format!("/v2/keys/k{number}");
        cluster.request(leader, "PUT", &target, "value=1").unwrap();
    }
    let metrics = scrape_metrics(&cluster, leader);
    for (sample, min) in MIN_METRIC_VALUES {
        assert!(metric_value(&metrics, sample) >= min, "{sample} in:\n{metrics}");
    }
    // Each metric has exactly one `# TYPE` line.
    let mut names: Vec<&str> = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next())
        .collect();
    let all = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), all, "{metrics}");
    for other in [(leader + 1) % 3, (leader + 2) % 3] {
        cluster.kill(other);
    }
    until("an unhealthy member", TIMEOUT, || {
        let health = cluster.request(leader, "GET", "/health", "").ok()?;
        (health.status == 503).then(|| assert_eq!(health.text(), "{\"health\":\"false\"}\n"))
    });
    until("no leader any more", TIMEOUT, || {
        let metrics = scrape_metrics(&cluster, leader);
        let failures: f64 = ["no_leader", "no_quorum"]
            .iter()
            .map(|reason| metric_value(&metrics, &format!("berth_health_failures_total{{reason=\"{reason}\"}}")))
            .sum();
        assert!(
            failures >= 1.0 && metric_value(&metrics, "etcd_server_health_failures ") >= 1.0,
            "{metrics}"
        );
        (metric_value(&metrics, "etcd_server_has_leader ") < 1.0).then_some(())
    });
    until("no active peers", TIMEOUT, || {
        let metrics = scrape_metrics(&cluster, leader);
        let mut active = metrics
            .lines()
            .filter(|line| line.starts_with("etcd_network_active_peers{"));
        active.all(|line| line.ends_with(" 0")).then_some(())
    });
}

/// Every series in etcd's monitoring mixin (3.5 and later) and in the rules and dashboards of its website (2.3 and later).
const PUBLISHED_SERIES: &[&str] = &[
    "etcd_debugging_mvcc_db_total_size_in_bytes",
    "etcd_disk_backend_commit_duration_seconds_bucket",
    "etcd_disk_wal_fsync_duration_seconds_bucket",
    "etcd_grpc_requests_failed_total",
    "etcd_grpc_total",
    "etcd_grpc_unary_requests_duration_seconds_bucket",
    "etcd_http_failed_total",
    "etcd_http_received_total",
    "etcd_http_successful_duration_second_bucket",
    "etcd_http_successful_duration_seconds_bucket",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_network_client_grpc_received_bytes_total",
    "etcd_network_client_grpc_sent_bytes_total",
    "etcd_network_member_round_trip_time_seconds_bucket",
    "etcd_network_peer_received_bytes_total",
    "etcd_network_peer_round_trip_time_seconds_bucket",
    "etcd_network_peer_sent_bytes_total",
    "etcd_network_peer_sent_failures_total",
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen_total",
    "etcd_server_proposal_failed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_failed_total",
    "etcd_server_proposals_pending",
    "etcd_server_quota_backend_bytes",
    "etcd_wal_fsync_durations_seconds_bucket",
    "grpc_server_handled_total",
    "grpc_server_handling_seconds_bucket",
    "grpc_server_started_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
];

#[test]
fn series_of_etcd_alerts_and_dashboards_are_exported_or_explained() {
    let scratch = Scratch::new();
    let flags = [&FAST_ELECTION_FLAGS[..], &["--metrics", "extensive"]].concat();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &flags);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/metrics.md")).unwrap();
    let table = manual
        .split_once("| missing series |")
        .unwrap()
        .1
        .split("\n\n")
        .next()
        .unwrap();
    let page = scrape_metrics(&cluster, leader);
    for name in PUBLISHED_SERIES {
        let is_exported = page.lines().any(|line| line.split([' ', '{']).next() == Some(name));
        let is_explained = table.contains(&format!("`{}`", name.trim_end_matches("_bucket")));
        assert_ne!(is_exported, is_explained, "{name}");
    }
    V3JsonClient::new(cluster.client(leader)).put("k", "1").unwrap();
    let value = |cluster: &Cluster, sample: &str| metric_value(&scrape_metrics(cluster, leader), sample);
    let put = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    for sample in [
        format!("sum{{{put}}}"),
        format!("count{{{put}}}"),
        format!("bucket{{{put},le=\"+Inf\"}}"),
    ] {
        let sample = format!("grpc_server_handling_seconds_{sample}");
        until(&sample, TIMEOUT, || (value(&cluster, &sample) > 0.0).then_some(()));
    }
    let failed = format!("grpc_server_handled_total{{grpc_code=\"Unavailable\",{put}}}");
    assert!(value(&cluster, &failed) < 1.0);
    // etcdMembersDown needs this counter to keep rising while a member is down.
    let lost = (leader + 1) % 3;
    let failures = format!(
        "etcd_network_peer_sent_failures_total{{To=\"{}\"}}",
        cluster.member_id(leader, lost)
    );
    let before = value(&cluster, &failures);
    cluster.kill(lost);
    until(&failures, TIMEOUT, || {
        (value(&cluster, &failures) > before + 5.0).then_some(())
    });
}
