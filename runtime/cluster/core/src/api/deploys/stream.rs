//! Streams the progress of a deploy. It only reads, so a follower that leaves changes nothing.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use berth_cluster_model::report::deploys::progress;
use berth_wire::deploys::{DeployProgress, HEARTBEAT_INTERVAL};
use http::header;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::channel_body::ChannelBody;
use crate::api::concealment::concealed_json;
use crate::caller::Limit;
use crate::state::ClusterStore;

/// Each change of the state wakes a follower. Those within this time share one reading of the deploy.
const READ_INTERVAL: Duration = Duration::from_millis(20);
/// The stream pauses while a line waits for a slow client. The next one has all changes since.
const MAX_QUEUED_LINES: usize = 1;

/// Responds with `first`, and then with a line for each change until the deploy has ended.
pub(super) fn follow(store: Arc<ClusterStore>, limit: Limit, project: String, first: DeployProgress) -> Response {
    let (output, lines) = mpsc::channel(MAX_QUEUED_LINES);
    berth_futures::spawn(async move {
        tokio::select! {
            _ = send_changes(&store, &limit, &project, first, &output) => {}
            () = output.closed() => {}
        }
    });
    (
        [(header::CONTENT_TYPE, "application/x-ndjson")],
        Body::new(ChannelBody(lines)),
    )
        .into_response()
}

/// `None` if it stops before the end: the client has left, the deploy is deleted, or this host has lost the majority.
async fn send_changes(
    store: &ClusterStore,
    limit: &Limit,
    project: &str,
    mut last: DeployProgress,
    output: &mpsc::Sender<Vec<u8>>,
) -> Option<()> {
    let mut views = store.view.clone();
    // The state may have changed since `last` was read.
    views.mark_changed();
    output.send(line(store, limit, &last)?).await.ok()?;

    let mut heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
    while !last.phase.has_ended() {
        if Instant::now() >= heartbeat {
            // Otherwise the client would take an outdated state for a deploy that stands still.
            store.confirm_view().await?;
            output.send(b"\n".to_vec()).await.ok()?;
            heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        }
        let Ok(changed) = timeout_at(heartbeat, views.changed()).await else {
            continue;
        };
        changed.ok()?;

        let current = progress(&store.snapshot(), project, &last.id)?;
        if current != last {
            output.send(line(store, limit, &changes(&last, &current))?).await.ok()?;
            heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
            last = current;
        }
        if !last.phase.has_ended() {
            sleep(READ_INTERVAL).await;
        }
    }
    Some(())
}

/// `current` without the steps that are as in `last`.
fn changes(last: &DeployProgress, current: &DeployProgress) -> DeployProgress {
    let mut changes = current.clone();
    let mut before = last.steps.iter();
    changes.steps.retain(|step| before.next() != Some(step));
    changes
}

fn line(store: &ClusterStore, limit: &Limit, progress: &DeployProgress) -> Option<Vec<u8>> {
    let mut line = serde_json::to_vec(progress).ok()?;
    if let Some(projects) = limit.projects() {
        line = concealed_json(&store.snapshot(), projects, line);
    }
    line.push(b'\n');
    Some(line)
}

#[cfg(test)]
mod tests {
    use berth_wire::deploys::{DeployPhase, StepProgress};

    use super::*;

    fn deploy(phase: DeployPhase, steps: &[(&str, &str)]) -> DeployProgress {
        let step = |(service, activity): &(&str, &str)| StepProgress {
            service: (*service).to_owned(),
            activity: (*activity).to_owned(),
            ..StepProgress::default()
        };
        DeployProgress {
            phase,
            steps: steps.iter().map(step).collect(),
            ..DeployProgress::default()
        }
    }

    #[test]
    fn a_later_line_has_only_the_changed_steps() {
        let last = deploy(DeployPhase::Running, &[("db", "Unchanged"), ("web", "Updating 1/2")]);
        let current = deploy(DeployPhase::Succeeded, &[("db", "Unchanged"), ("web", "Running 2/2")]);

        assert_eq!(
            changes(&last, &current),
            deploy(DeployPhase::Succeeded, &[("web", "Running 2/2")])
        );
        assert_eq!(changes(&last, &last), deploy(DeployPhase::Running, &[]));
    }
}
