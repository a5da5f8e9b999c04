//! The routes below `/berth/hosts` at the keys port: what the page shows of the hosts, and the health of their members.

use std::time::Duration;

use berth_wire::docker::FrameDecoder;
use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::cluster::{Cluster, JoinedHost};
use crate::state::view::host_port;
use crate::transport::http::send;
use crate::transport::tls::{PeerService, is_host};

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Lines of a log that are shown.
const LOG_TAIL_LINES: u32 = 500;
/// Longest wait for them.
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for the health of a member, which takes up to a second to check itself.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);

impl Cluster {
    /// All hosts with their containers for an empty path, the log of a container for `HOST/logs/CONTAINER`, and what a
    /// host's member says at `/health` for `NAME/health`, or `unknown`.
    pub async fn web_ui_data(&self, path: &str, may_see_secrets: bool) -> Option<(&'static str, Vec<u8>)> {
        let joined = self.joined()?;
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        match parts[..] {
            [] => {
                let view = joined.store.snapshot();
                let rows = view.rows(&joined.identity.id).into_iter().map(|row| {
                    let containers = view.remaining_on(&row.host.id);
                    // Commands and labels may have secrets.
                    let list = containers.map(|entry| {
                        json!({ "id": entry.id, "names": entry.names, "image": entry.image, "state": entry.state,
                            "created": entry.created, "ports": entry.ports })
                    });
                    json!({ "row": row, "list": list.collect::<Vec<Value>>() })
                });
                let rows: Vec<Value> = rows.collect();
                Some((
                    JSON,
                    serde_json::to_vec(&json!({ "hosts": rows, "logs": may_see_secrets })).ok()?,
                ))
            }
            [host, "logs", container] if may_see_secrets => {
                let is_id = container.bytes().all(|ch| ch.is_ascii_hexdigit());
                let target = format!(
                    "/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&tail={LOG_TAIL_LINES}"
                );
                let response = joined.engines.get(host, &target, LOGS_TIMEOUT).await.ok()?;
                (is_id && response.status.is_success()).then(|| (TEXT, demultiplex_log(&response.body)))
            }
            [name, "health"] => {
                let health = timeout(HEALTH_TIMEOUT, is_healthy(&joined, name)).await;
                let health = match health {
                    Ok(Some(health)) => health.to_string(),
                    // The client asks the local member then.
                    _ if name == joined.identity.name() || !joined.store.snapshot().is_synced => return None,
                    _ => "unknown".to_owned(),
                };
                Some((JSON, json!({ "health": health }).to_string().into_bytes()))
            }
            _ => None,
        }
    }
}

/// Whether the member on a host is healthy; none if it does not respond. Its own client port is on loopback.
async fn is_healthy(joined: &JoinedHost, name: &str) -> Option<bool> {
    let view = joined.store.snapshot();
    let host = view.hosts.values().find(|host| host.name == name)?;
    let address = host_port(&host.address, host.port);
    let stream = joined.transport.dial(&address, PeerService::Store).await.ok()?;
    if !is_host(&stream, &host.id) {
        return Some(false);
    }
    let request = Request::get("/health")
        .header(berth_wire::cluster::HOSTS_KEY, joined.identity.own().key)
        .body(Full::default())
        .ok()?;
    let response = send(stream, request, HEALTH_TIMEOUT).await.ok()?;
    Some(response.status.is_success())
}

/// A log without the frames that tell its two streams apart; that of a terminal has none.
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
