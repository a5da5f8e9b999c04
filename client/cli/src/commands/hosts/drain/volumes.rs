//! The first half of `berth drain --volumes`: starts the drain, and reports where each volume goes.

use berth_sdk::EngineClient;
use berth_wire::message;
use berth_wire::operations::{DrainProgress, MovedVolume, MovingVolumes, StayingVolume};
use berth_wire::size;
use serde::Serialize;
use tokio::time::sleep;

use super::{Drain, POLL_INTERVAL, QUORUM_GRACE_SECONDS, require_quorum};
use crate::commands::documents;
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::{eprint_message, print_line, print_message};

/// The body that starts a drain. It has no options.
#[derive(Serialize)]
struct DrainOrder {}

fn subject(moving: &MovingVolumes) -> String {
    format!("volume {}", moving.volumes.join(", "))
}

/// `None` once the move is committed.
fn status(moving: &MovingVolumes) -> Option<String> {
    let (subject, to) = (subject(moving), &moving.to);
    let [copied, total] = [moving.copied_bytes, moving.total_bytes].map(size::decimal);
    match moving.phase.as_str() {
        "copying" | "copied" => Some(format!("{subject}: copying to {to}, {copied} of {total}")),
        "stopping" => Some(format!("{subject}: copying the last changes")),
        _ => None,
    }
}

/// Drains a host with its volumes.
pub(super) async fn order(engine: &EngineClient, host_id: &str) -> Result<(), Failure> {
    Ok(documents::submit(engine, &format!("/berth/drains/{host_id}"), &DrainOrder {}).await?)
}

/// Reads the progress, and prints the volumes that have moved since the last call.
pub(super) async fn report_moved(drain: &mut Drain<'_>) -> Result<DrainProgress, Failure> {
    let (path, name) = (format!("/berth/drains/{}", drain.host.id), &drain.host.name);
    let progress: DrainProgress = documents::get(drain.engine, &path).await?;
    for MovedVolume { volume, to, old_copy } in &progress.moved {
        if drain.old_copies.insert(old_copy.clone()) {
            print_line(&format!(
                "volume {volume} moved to {to}; its old copy stays on {name} as {old_copy}"
            ))?;
        }
    }
    Ok(progress)
}

/// Waits until no further volume can move. Returns whether all have moved.
pub(super) async fn follow(drain: &mut Drain<'_>) -> Result<bool, Failure> {
    let mut last_status = String::new();
    loop {
        let progress = report_moved(drain).await?;
        drain.check_silence(progress.is_silent)?;
        require_progress(&progress, &drain.host.name)?;
        if progress.is_finished {
            for StayingVolume { volume, reason } in &progress.stays {
                print_message(message!("volume {volume} stays: {}", progress.remedies.message(reason)))?;
            }
            return Ok(progress.stays.is_empty());
        }
        if let Some(status) = progress.moving.as_ref().and_then(status)
            && status != last_status
        {
            eprint_message(&status);
            last_status = status;
        }
        require_quorum(&drain.engine.hosts().await?, QUORUM_GRACE_SECONDS)?;
        sleep(POLL_INTERVAL).await;
    }
}

/// Fails if the drain was undone, or its move may wait indefinitely.
fn require_progress(progress: &DrainProgress, host: &str) -> Result<(), Failure> {
    let moving = progress.moving.as_ref();
    if !progress.is_draining {
        if let Some(moving) = moving.filter(|moving| status(moving).is_none()) {
            eprint_message(format!(
                "{} had been copied, and continues to {}",
                subject(moving),
                moving.to
            ));
        }
        return Err(Failure::usage(format!("{host} is no longer drained with its volumes")));
    }
    if let Some(moving) = moving.filter(|moving| !moving.waits.is_empty()) {
        return Err(Failure::usage(message!(
            "{} {}. Its move to {} then continues by itself",
            subject(moving),
            progress.remedies.message(&moving.waits),
            moving.to
        )));
    }
    Ok(())
}
