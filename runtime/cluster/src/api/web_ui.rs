//! Routes under `/berth/hosts` on the store's client port: host data for the web UI, and member health.

use std::time::Duration;

use berth_scheduler::Container;
use berth_scheduler::report::explain_placement;
use berth_wire::docker::{ContainerInspect, FrameDecoder};
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::overview::{ContainerOverview, Overview};
use crate::cluster::{Cluster, JoinedHost};
use crate::state::view::host_port;
use crate::transport::http::{send, url_encode};
use crate::transport::tls::{PeerService, peer_has_host_id};

const JSON_CONTENT_TYPE: &str = "application/json";
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// Number of log lines shown.
const LOG_TAIL_LINES: u32 = 500;
/// Timeout for fetching container logs.
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, a container is shown without the cause of its failure.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a member's health check, which itself takes up to a second.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Serves web UI data.
    ///
    /// | path | response |
    /// |---|---|
    /// | empty | hosts with their containers |
    /// | `summary` | problems, hosts, expected services and the network |
    /// | `containers`, `containers/ID` | all containers; one, with its placement and moves |
    /// | `stacks` | all services and jobs, with their tasks |
    /// | `backups` | the state of the backups |
    /// | `HOST/logs/ID`, `HOST/logs/ID/SINCE` | the end of a container's log |
    /// | `NAME/health` | that member's `/health` result, or `unknown` |
    pub async fn web_ui_data(&self, path: &str, may_see_secrets: bool) -> Option<(&'static str, Vec<u8>)> {
        let joined = self.joined()?;
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        let overview = async || {
            Some(Overview {
                shows_details: may_see_secrets,
                ..Overview::current_or_probed(&joined).await?
            })
        };
        match parts[..] {
            [] => {
                let view = joined.last_known_view().await?;
                let rows = view.host_table_rows(&joined.identity.id).into_iter().map(|row| {
                    let containers = view.containers_remaining_on(&row.host.id);
                    // Omit commands and labels, which may contain secrets.
                    let list = containers.map(|entry| {
                        json!({ "id": entry.id, "names": entry.names, "image": entry.image, "state": entry.state,
                            "created": entry.created, "ports": entry.ports })
                    });
                    json!({ "row": row, "list": list.collect::<Vec<Value>>() })
                });
                let rows: Vec<Value> = rows.collect();
                json_body(&json!({ "hosts": rows, "logs": may_see_secrets }))
            }
            [host, "logs", container] if may_see_secrets => read_log(&joined, host, container, "0").await,
            [host, "logs", container, since] if may_see_secrets => read_log(&joined, host, container, since).await,
            [name, "health"] => {
                let health = timeout(HEALTH_TIMEOUT, is_healthy(&joined, name)).await;
                let health = match health {
                    Ok(Some(health)) => health.to_string(),
                    // Return no result, so that the client falls back to checking the health of the local store member.
                    _ if name == joined.identity.name() || !joined.store.snapshot().is_synced => return None,
                    _ => "unknown".to_owned(),
                };
                Some((JSON_CONTENT_TYPE, json!({ "health": health }).to_string().into_bytes()))
            }
            ["summary"] => {
                let overview = overview().await?;
                let mut summary = json!({ "is_current": overview.is_current, "logs": may_see_secrets,
                    "hosts": overview.hosts, "problems": overview.problems(), "services": overview.services(),
                    "has_stacks": overview.view.services.live().next().is_some() });
                if let Some(network) = overview.network() {
                    summary["network"] = json!(network);
                }
                json_body(&summary)
            }
            ["backups"] => json_body(&overview().await?.backups()),
            ["stacks"] => json_body(&overview().await?.stacks()),
            ["containers"] => json_body(&overview().await?.containers()),
            ["containers", id] => json_body(&container_details(&joined, &overview().await?, id).await?),
            _ => None,
        }
    }
}

fn json_body(document: &impl serde::Serialize) -> Option<(&'static str, Vec<u8>)> {
    Some((JSON_CONTENT_TYPE, serde_json::to_vec(document).ok()?))
}

async fn container_details(joined: &JoinedHost, overview: &Overview, id: &str) -> Option<Value> {
    // During a move, two hosts list the container.
    let active = overview.view.containers.get(id).and_then(Container::active_host);
    let mut rows = overview.containers();
    rows.retain(|row| row.id == id);
    let row = rows.into_iter().max_by_key(|row| Some(row.host) == active)?;
    let mut details = json!(row);
    if let Some(cause) = failure_cause(joined, overview, &row).await {
        details
            .as_object_mut()?
            .insert("cause".to_owned(), overview.redact(&cause).into());
    }
    details["placement"] = json!(explain_placement(&overview.view, id).map(|mut row| {
        for text in [&mut row.fail_over, &mut row.waits, &mut row.stays]
            .into_iter()
            .chain(&mut row.reasons)
        {
            *text = overview.redact(text);
        }
        row
    }));
    details["moves"] = overview.moves(id).into();
    Some(details)
}

/// Why a container does not work. The store has that for an ended task, and for any other only its engine.
async fn failure_cause(joined: &JoinedHost, overview: &Overview, row: &ContainerOverview<'_>) -> Option<String> {
    if let Some(task) = overview.view.services.task(row.id).filter(|task| task.has_ended()) {
        return (!task.error().is_empty()).then(|| task.error().to_owned());
    }
    if ["pending", "unknown"].contains(&row.state) {
        return None;
    }
    let target = format!("/containers/{}/json", row.id);
    let response = joined.engines.get(row.host, &target, INSPECT_TIMEOUT).await.ok()?;
    let inspected: ContainerInspect = response.error_for_status().ok()?.json().ok()?;
    berth_wire::causes::describe(&inspected.state)
}

async fn read_log(joined: &JoinedHost, host: &str, id: &str, since: &str) -> Option<(&'static str, Vec<u8>)> {
    if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    let since = url_encode(since);
    let target = format!("/containers/{id}/logs?stdout=1&stderr=1&timestamps=1&tail={LOG_TAIL_LINES}&since={since}");
    let response = joined.engines.get(host, &target, LOGS_TIMEOUT).await.ok()?;
    response
        .status
        .is_success()
        .then(|| (TEXT_CONTENT_TYPE, demultiplex_log(&response.body)))
}

/// Checks a host's store member via the peer port, since its client port is loopback-only. Returns `None` if
/// it does not respond.
async fn is_healthy(joined: &JoinedHost, name: &str) -> Option<bool> {
    let view = joined.store.snapshot();
    let host = view.hosts.values().find(|host| host.name == name)?;
    let address = host_port(&host.address, host.port);
    let stream = joined.transport.dial(&address, PeerService::Store).await.ok()?;
    if !peer_has_host_id(&stream, &host.id) {
        return Some(false);
    }
    let request = Request::get("/health")
        .header(berth_wire::cluster::HOSTS_KEY, joined.identity.local_config().key)
        .body(Full::default())
        .ok()?;
    let response = send(stream, request, HEALTH_TIMEOUT).await.ok()?;
    Some(response.status.is_success())
}

/// Strips Docker's stdout/stderr multiplexing frames from a log. TTY logs have none.
fn demultiplex_log(bytes: &[u8]) -> Vec<u8> {
    let mut decoder = FrameDecoder::default();
    decoder.push(bytes);
    let mut text = Vec::new();
    loop {
        match decoder.next_frame() {
            Ok(Some(frame)) => text.extend_from_slice(&frame.payload),
            Ok(None) => return text,
            Err(_) => return bytes.to_vec(),
        }
    }
}
