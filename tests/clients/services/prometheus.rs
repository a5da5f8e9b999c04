//! Prometheus with `dockerswarm_sd_configs`, which joins tasks with their services, nodes and networks.

use std::path::Path;

use berth_harness::{Process, eventually, request};
use serde_json::{Value, json};

use super::Fixture;
use crate::programs::LONG_TIMEOUT;

const ADDRESS: &str = "127.0.0.1:9090";

/// Scrapes the targets that the discovery settings of `job` find.
pub(super) fn start(cluster: &Fixture, program: &Path, mut job: Value) -> Process {
    job["job_name"] = "tasks".into();
    job["scrape_interval"] = "1s".into();
    job["metrics_path"] = "/index.html".into();
    let config = json!({"scrape_configs": [job]});
    std::fs::write(cluster.scratch.join("prometheus.yml"), config.to_string()).unwrap();
    let mut command = cluster.command(program);
    command.args([
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=data",
        "--web.listen-address",
        ADDRESS,
    ]);
    Process::start(&mut command, &cluster.scratch.join("prometheus.log"))
}

/// Waits until Prometheus has exactly `count` targets and has scraped them all. Returns their labels.
pub(super) fn expect_targets(count: usize) -> Vec<Value> {
    eventually(&format!("{count} scraped tasks"), LONG_TIMEOUT, || {
        let response = request(ADDRESS.parse().unwrap(), "GET", "/api/v1/targets", &[], b"").ok()?;
        let document: Value = serde_json::from_slice(&response.body).ok()?;
        let targets = document["data"]["activeTargets"].as_array()?;
        (targets.len() == count && targets.iter().all(|target| target["health"] == "up"))
            .then(|| targets.iter().map(|target| target["labels"].clone()).collect())
    })
}

#[test]
fn prometheus_scrapes_the_tasks_on_all_hosts_and_follows_scaling() {
    let cluster = Fixture::start();
    cluster.swarm.build_app("exporter", "orders_total 1\n");
    cluster.in_new_overlay(|| {
        cluster.create_web("--replicas 3 --replicas-max-per-node 1 --network shared -l team=shop exporter");
        let discovery = json!({
            "dockerswarm_sd_configs": [{"host": cluster.socket_url(), "role": "tasks", "refresh_interval": "1s"}],
            "relabel_configs": [
                {"action": "keep", "source_labels": ["__meta_dockerswarm_task_desired_state"], "regex": "running"},
                {"action": "labelmap", "regex": "__meta_dockerswarm_(.+)"},
            ],
        });
        let _prometheus = start(&cluster, Path::new("prometheus"), discovery);
        let mut targets = expect_targets(3);
        targets.sort_by_key(|labels| labels["node_hostname"].to_string());
        for (index, labels) in (0..3).zip(&targets) {
            assert_eq!(labels["node_hostname"], format!("host{index}"), "{labels}");
            assert_eq!(
                labels["node_address"],
                cluster.swarm.address(index).to_string(),
                "{labels}"
            );
            assert_eq!(labels["service_name"], "web", "{labels}");
            assert_eq!(labels["service_label_team"], "shop", "{labels}");
            assert_eq!(labels["network_name"], "shared", "{labels}");
        }
        cluster.docker("service scale -d web=1").ok();
        let remaining = expect_targets(1).remove(0);
        assert!(
            targets.iter().any(|labels| labels["task_id"] == remaining["task_id"]),
            "{remaining}"
        );
    });
}
