//! `docker info` at the cluster socket: the local engine's document, with totals and a section for each host.

use std::sync::Arc;

use berth_wire::docker::nullable;
use berth_wire::https::HttpsSetting;
use berth_wire::message::Remedies;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::lists::local_engine_error;
use super::request_head::RequestHead;
use super::{KnownHost, Route, Router};
use crate::error::ClusterError;
use crate::state::view::{View, host_port};

/// A name and a value, which Docker's client prints as one line.
type StatusLine = (String, String);

/// The fields of the local engine's document that the router changes. The others pass through.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ClusterInfo {
    #[serde(flatten)]
    counts: Counts,
    #[serde(deserialize_with = "nullable")]
    system_status: Vec<StatusLine>,
    swarm: SwarmSection,
    warnings: Option<Vec<String>>,
    /// Why hosts are missing from the totals.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    berth_skipped: Vec<String>,
    #[serde(rename = "remedies", skip_serializing_if = "Remedies::is_empty")]
    remedies: Remedies,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct SwarmSection {
    local_node_state: String,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

/// The numbers that are added up over all hosts.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Counts {
    containers: i64,
    containers_running: i64,
    containers_paused: i64,
    containers_stopped: i64,
    images: i64,
    #[serde(rename = "NCPU")]
    cpus: i64,
    mem_total: i64,
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.containers += other.containers;
        self.containers_running += other.containers_running;
        self.containers_paused += other.containers_paused;
        self.containers_stopped += other.containers_stopped;
        self.images += other.images;
        self.cpus += other.cpus;
        self.mem_total += other.mem_total;
    }
}

/// What the router reads from each engine's document.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct EngineInfo {
    #[serde(flatten)]
    counts: Counts,
    server_version: String,
}

#[derive(Debug)]
enum HostHealth {
    Responds(EngineInfo),
    Unreachable { reason: String },
}

impl Router {
    /// Handles `docker info`. A host that does not respond is left out of the totals, with a warning.
    pub(super) async fn info(self: &Arc<Self>, head: &RequestHead) -> Result<Route, ClusterError> {
        let responses = self.query_all_hosts(&head.target).await;
        if let Some(error) = local_engine_error(&responses) {
            return Ok(error);
        }

        let mut totals = Counts::default();
        let mut hosts = Vec::new();
        for (host, response) in &responses {
            let health = match response {
                Ok(response) => {
                    let engine: EngineInfo = response.json().unwrap_or_default();
                    totals.add(&engine.counts);
                    HostHealth::Responds(engine)
                }
                Err(_) => HostHealth::Unreachable {
                    reason: self.engines.unreachable_message(host),
                },
            };
            hosts.push((host, health));
        }

        // The first response is the local engine's.
        let mut info: ClusterInfo = match responses.first() {
            Some((_, Ok(local))) => local.json().unwrap_or_default(),
            Some((_, Err(_))) | None => ClusterInfo::default(),
        };
        info.counts = totals;
        info.system_status = system_status(&self.store.view.borrow(), &hosts);

        for warning in self.skipped_hosts(&responses) {
            let text = info.remedies.record_and_render(warning);
            info.warnings.get_or_insert_default().push(format!("WARNING: {text}"));
            info.berth_skipped.push(text);
        }

        // Tell docker-compose 1 that Swarm is inactive, or it warns that it does not use Swarm. The engine makes the
        // same exception, but the router's request to it lacks the client's `User-Agent`.
        let user_agent = head.header("user-agent").unwrap_or_default();
        if user_agent.starts_with(b"docker-compose/1.") {
            info.swarm.local_node_state = "inactive".to_owned();
        }
        Route::json(&info)
    }
}

/// Builds the `SystemStatus` section of `docker info`, as in classic Swarm: the cluster's settings, then each host.
fn system_status(view: &View, hosts: &[(&KnownHost, HostHealth)]) -> Vec<StatusLine> {
    let mut lines = vec![("Strategy".to_owned(), view.strategy.as_str().to_owned())];
    lines.extend(https_status(&view.https.setting()));
    if let Some(options) = view.log_options.as_deref().filter(|options| !options.is_empty()) {
        lines.push(("Log options".to_owned(), berth_wire::log_options::format(options)));
    }
    lines.push(("Nodes".to_owned(), hosts.len().to_string()));

    let reserved = berth_cluster_model::reservations_by_host(view);
    for (host, health) in hosts {
        lines.push((format!(" {}", host.name), host_port(&host.address, host.port)));
        let mut add = |name: &str, value: String| lines.push((format!("  └ {name}"), value));
        add("ID", host.id.to_string());

        match health {
            HostHealth::Responds(EngineInfo { counts, server_version }) => {
                let containers = format!(
                    "{} ({} Running, {} Paused, {} Stopped)",
                    counts.containers, counts.containers_running, counts.containers_paused, counts.containers_stopped
                );
                add("Status", "Healthy".to_owned());
                add("Containers", containers);
                add("ServerVersion", server_version.clone());
            }
            HostHealth::Unreachable { reason } => {
                add("Status", "Unhealthy".to_owned());
                add("Error", reason.clone());
            }
        }

        let (memory_bytes, nano_cpus) = reserved.get(&host.id).copied().unwrap_or_default();
        let centi_cpus = nano_cpus / 10_000_000;
        let cpus = format!("{}.{:02} / {}", centi_cpus / 100, centi_cpus % 100, host.cpus);
        let memory = format!("{} MiB / {} MiB", memory_bytes >> 20, host.memory >> 20);
        add("Reserved CPUs", cpus);
        add("Reserved Memory", memory);

        let availability = json!(view.availability(&host.id));
        add("Availability", availability.as_str().unwrap_or_default().to_owned());
        let labels = Vec::from_iter(view.labels(host).iter().map(|(name, value)| format!("{name}={value}")));
        add("Labels", labels.join(", "));
    }
    lines
}

/// The lines of the HTTPS settings that differ from their defaults.
fn https_status(setting: &HttpsSetting) -> Vec<StatusLine> {
    let trust = setting.trust.join(",");
    let lines = [
        ("ACME directory", setting.acme_directory.as_str()),
        ("ACME CA", if setting.acme_ca.is_empty() { "" } else { "set" }),
        ("ACME email", setting.acme_email.as_str()),
        ("HTTPS trust", trust.as_str()),
    ];
    let changed = lines.into_iter().filter(|(_, value)| !value.is_empty());
    changed
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use berth_wire::cluster::HostDocument;
    use berth_wire::ids::HostId;

    use super::*;

    #[test]
    fn system_status_lists_unreachable_hosts() {
        let host = KnownHost {
            id: HostId::new("a"),
            document: HostDocument::default().into(),
        };
        let responds = HostHealth::Responds(EngineInfo::default());
        let unreachable = HostHealth::Unreachable {
            reason: "silent".to_owned(),
        };
        let lines = json!(system_status(
            &View::default(),
            &[(&host, responds), (&host, unreachable)]
        ))
        .to_string();
        assert!(
            lines.contains(r#"["Nodes","2"]"#) && lines.contains(r#"["  └ Error","silent"]"#),
            "{lines}"
        );
    }

    #[test]
    fn unknown_fields_pass_through() {
        let sent = json!({
            "Containers": 1, "ContainersRunning": 1, "ContainersPaused": 0, "ContainersStopped": 0, "Images": 2,
            "NCPU": 4, "MemTotal": 8, "SystemStatus": [], "Warnings": null, "Driver": "overlay2",
            "Swarm": { "LocalNodeState": "active", "NodeID": "a" },
        });
        let mut info: ClusterInfo = serde_json::from_slice(sent.to_string().as_bytes()).unwrap();
        assert_eq!(json!(info), sent);

        info.counts.images = 3;
        assert_eq!(json!(info)["Images"], 3);
    }
}
