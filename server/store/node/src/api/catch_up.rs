//! Holds requests back until a member that has just started has caught up. Until then it would show old keys, and
//! authorize against old users, or none.

use crate::api::error::KeysError;
use crate::client::Client;
use crate::disk::Disk;
use crate::handle::Handle;
use berth_wire::access::Identity;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A restarted member that finds no leader in this time serves reads from its own copy.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct CatchUp {
    is_done: AtomicBool,
    /// When reads stop waiting for a leader; never for a member that has joined with an empty store.
    deadline: Option<Instant>,
    data_dir: PathBuf,
}

impl CatchUp {
    pub(crate) fn new(has_just_joined: bool, data_dir: PathBuf) -> CatchUp {
        CatchUp {
            data_dir,
            is_done: AtomicBool::new(false),
            deadline: (!has_just_joined).then(|| Instant::now() + LEADER_TIMEOUT),
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_done.load(Ordering::Acquire)
    }

    /// Runs until the first quorum read succeeds.
    pub(crate) async fn run(&self, handle: &Handle) {
        while !has_leader(handle) || self.confirm(handle).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn confirm(&self, handle: &Handle) -> Result<(), KeysError> {
        handle.quorum_read().await??;
        self.is_done.store(true, Ordering::Release);
        Ok(())
    }

    /// Waits until a request may be served. A local read is one that works without a quorum.
    pub(crate) async fn admit(&self, handle: &Handle, client: &Client, is_local_read: bool) -> Result<(), KeysError> {
        let has_applied = || {
            let status = handle.latest_state().status;
            status.applied >= status.commit
        };
        match (&client.info.identity, self.deadline.filter(|_| is_local_read)) {
            // A host needs no authorization, and its caches were restarted with the member.
            (Identity::Host, _) if !is_local_read => return Ok(()),
            (Identity::Host, Some(deadline)) => {
                poll_until(deadline, has_applied).await;
                return Ok(());
            }
            // Containers start with their host, and would take a missing key for a first start.
            (Identity::Container(_), _) | (_, None) => {}
            // With a full log it would never catch up, and its copy may be needed for a backup.
            (_, Some(deadline)) if !handle.free_space.accepts_maintenance_writes() => {
                poll_until(deadline, has_applied).await;
                return Ok(());
            }
            (_, Some(deadline)) => {
                // A removed member finds no leader although its cluster has one, and maybe other users.
                let is_alone = !poll_until(deadline, || has_leader(handle)).await;
                if is_alone && has_applied() && !Disk::is_marked_removed(&self.data_dir) {
                    return Ok(());
                }
            }
        }
        self.confirm(handle).await
    }
}

fn has_leader(handle: &Handle) -> bool {
    handle.latest_state().status.leader != 0
}

async fn poll_until(deadline: Instant, holds: impl Fn() -> bool) -> bool {
    while !holds() && Instant::now() < deadline {
        sleep(RETRY_INTERVAL).await;
    }
    holds()
}
