//! Routes under `/berth/hosts` on the store's client port: host data for the web UI, and member health.

use std::time::Duration;

use berth_wire::docker::FrameDecoder;
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::{Cluster, JoinedHost};
use crate::state::view::host_port;
use crate::transport::http::send;
use crate::transport::tls::{PeerService, peer_has_host_id};

const JSON_CONTENT_TYPE: &str = "application/json";
const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// Number of log lines shown.
const LOG_TAIL_LINES: u32 = 500;
/// Timeout for fetching container logs.
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a member's health check, which itself takes up to a second.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// Serves web UI data. An empty path lists hosts and containers, `HOST/logs/CONTAINER` returns a
    /// container's log, and `NAME/health` returns that member's `/health` result or `unknown`.
    pub async fn web_ui_data(&self, path: &str, may_see_secrets: bool) -> Option<(&'static str, Vec<u8>)> {
        let joined = self.joined()?;
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        match parts[..] {
            [] => {
                let view = joined.store.snapshot();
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
                Some((
                    JSON_CONTENT_TYPE,
                    serde_json::to_vec(&json!({ "hosts": rows, "logs": may_see_secrets })).ok()?,
                ))
            }
            [host, "logs", container] if may_see_secrets => {
                let is_id = container.bytes().all(|ch| ch.is_ascii_hexdigit());
                let target =
                    format!("/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&tail={LOG_TAIL_LINES}");
                let response = joined.engines.get(host, &target, LOGS_TIMEOUT).await.ok()?;
                (is_id && response.status.is_success()).then(|| (TEXT_CONTENT_TYPE, demultiplex_log(&response.body)))
            }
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
            _ => None,
        }
    }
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
