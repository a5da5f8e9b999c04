//! Lets a drain outlast a restart of the drained host, or of the daemon that the command uses.

use std::fmt;
use std::time::Duration;

use berth_sdk::{EngineClient, SdkError};
use berth_wire::cluster::{Availability, HostDocument};
use tokio::time::{Instant, sleep};

use super::{QUORUM_GRACE_SECONDS, require_quorum};
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::eprint_message;

/// Allows for a reboot. After it, the drain reports what stays on the silent host.
const RESTART_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The drained host has become silent.
#[derive(Debug)]
pub(super) struct HostSilent;

impl fmt::Display for HostSilent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the host is silent")
    }
}

impl std::error::Error for HostSilent {}

/// Whether a restart can cause this failure.
pub(super) fn is_interruption(failure: &Failure) -> bool {
    let error = failure.error.as_ref();
    error.is_some_and(|error| error.is::<HostSilent>() || error.downcast_ref().is_some_and(SdkError::may_pass))
}

/// Returns whether the host is ready again in time. Fails if its drain is undone meanwhile.
pub(super) async fn wait_for_host(engine: &EngineClient, host: &HostDocument) -> Result<bool, Failure> {
    let (name, deadline) = (&host.name, Instant::now() + RESTART_TIMEOUT);
    eprint_message(format!(
        "waiting up to {} s for {name} to respond again",
        RESTART_TIMEOUT.as_secs()
    ));
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let hosts = engine.hosts().await.unwrap_or_default();
        require_quorum(&hosts, QUORUM_GRACE_SECONDS)?;
        if !hosts.iter().any(|row| row.is_own && row.silent.is_none()) {
            continue;
        }
        match hosts.iter().find(|row| row.host.id == host.id) {
            None => return Err(Failure::usage(format!("{name} has left the cluster"))),
            Some(row) if row.settings.availability != Availability::Drain => {
                return Err(Failure::usage(format!("{name} is no longer drained")));
            }
            Some(row) if row.silent.is_none() => return Ok(true),
            Some(_) => {}
        }
    }
    Ok(false)
}
