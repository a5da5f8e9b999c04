//! What the page for people shows of the hosts.

use std::time::Duration;

use berth_wire::docker::FrameDecoder;
use serde_json::{Value, json};

use crate::cluster::Cluster;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// Lines of a log that are shown.
const LINES: u32 = 500;
/// Longest wait for them.
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);

impl Cluster {
    /// All hosts with their containers for an empty path, and the log of a container for `HOST/logs/CONTAINER`.
    pub async fn page(&self, path: &str, may_see_secrets: bool) -> Option<(&'static str, Vec<u8>)> {
        let joined = self.joined()?;
        let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
        match parts[..] {
            [] => {
                let view = joined.store.snapshot();
                let rows = view.rows(&joined.identity.id).into_iter().map(|row| {
                    let status = view.status.get(&row.host.id);
                    let containers = status.iter().flat_map(|status| &status.containers);
                    // Commands and labels may have secrets.
                    let list = containers.map(|one| {
                        json!({ "id": one.id, "names": one.names, "image": one.image, "state": one.state,
                            "created": one.created, "ports": one.ports })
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
                let is_id = container.bytes().all(|letter| letter.is_ascii_hexdigit());
                let target =
                    format!("/containers/{container}/logs?stdout=1&stderr=1&timestamps=1&tail={LINES}");
                let response = joined.engines.get(host, &target, LOGS_TIMEOUT).await.ok()?;
                (is_id && response.status.is_success()).then(|| (TEXT, plain(&response.body)))
            }
            _ => None,
        }
    }
}

/// A log without the frames that tell its two streams apart; that of a terminal has none.
fn plain(bytes: &[u8]) -> Vec<u8> {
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
