//! Explains why the scheduler placed a container on its host, or rejected it.

use berth_wire::cluster::PlacementRow;
use berth_wire::message;
use tokio::time::timeout;

use super::engine::ENGINE_TIMEOUT;
use crate::args::GlobalFlags;
use crate::commands::docker::containers;
use crate::plumbing::terminal::{eprint_line, report_line};

/// Fetches the cluster scheduler's record of where a container runs; `None` if no engine responds or the
/// cluster has no such container.
pub(super) async fn fetch_placement(global: &GlobalFlags, name: &str) -> Option<PlacementRow> {
    if name.is_empty() || name.contains('/') {
        return None;
    }
    let client = containers::engine_client(global).ok()?;
    timeout(ENGINE_TIMEOUT, client.placements(Some(name)))
        .await
        .inspect_err(|_| eprint_line("the engine did not respond in time, so the placement is not shown"))
        .ok()?
        .ok()?
        .into_iter()
        .next()
}

pub(super) fn format_placement(row: &PlacementRow) -> String {
    let name = &row.name;
    if !row.refusal.is_empty() {
        return report_line(message!("{name} was refused: {}", row.remedies.message(&row.refusal)));
    }
    let placement = if row.host.is_empty() {
        "has no host yet".to_owned()
    } else {
        format!("is placed on {}", row.host)
    };
    let mut lines = vec![message!("{name} {placement}")];
    lines.extend(
        row.reasons
            .iter()
            .map(|reason| message!("  {}", row.remedies.message(reason))),
    );
    let more = [
        ("it ", &row.waits),
        ("it stays: ", &row.stays),
        ("if its host is lost, ", &row.fail_over),
    ];
    lines.extend(
        more.iter()
            .filter(|(_, detail)| !detail.is_empty())
            .map(|(prefix, detail)| message!("  {prefix}{}", row.remedies.message(detail))),
    );
    lines.into_iter().map(report_line).collect()
}
