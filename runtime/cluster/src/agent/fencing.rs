//! The deadlines of containers that must never run twice. [`LeaseClock`] works them out from the writes to the host's lease; the engine
//! hands them to its keeper.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use berth_scheduler::{LeaseClock, LeaseWrite, State};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

use super::AgentState;

/// Longest wait for the view to show a new lease; after that the next renewal brings the deadlines.
const VIEW_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// Times since the boot, by container.
pub(crate) type Deadlines = BTreeMap<String, Duration>;

#[derive(Debug)]
pub(crate) struct Fencing {
    lease_clock: Mutex<LeaseClock>,
    deadlines: watch::Sender<Deadlines>,
}

/// The keeper's clock.
fn since_boot() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

impl Fencing {
    pub(crate) fn new(deadlines: watch::Sender<Deadlines>) -> Self {
        let lease_clock = Mutex::default();
        Self {
            lease_clock,
            deadlines,
        }
    }

    fn lease_clock(&self) -> MutexGuard<'_, LeaseClock> {
        self.lease_clock.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no container that this view has on this host can have failed over.
    pub(crate) fn rules_out_failover(&self, view: &State) -> bool {
        self.lease_clock().is_guaranteed_valid(view, since_boot())
    }

    pub(super) fn release(&self, id: &str) {
        self.lease_clock().release(id);
    }

    /// The store does not have the host's lease.
    pub(crate) fn mark_lease_lost(&self) {
        self.lease_clock().mark_lost();
    }
}

impl AgentState {
    /// The host is about to write its lease.
    pub(crate) fn begin_lease_write(&self) -> LeaseWrite {
        let view = self.store.snapshot();
        self.fencing.lease_clock().start_write(&view, since_boot())
    }

    /// The store has applied that write at this index: the lease lasts for at least so many seconds.
    pub(crate) async fn confirm_lease_write(&self, write: LeaseWrite, seconds: u64, index: u64) {
        let lease = Duration::from_secs(seconds);
        self.fencing
            .lease_clock()
            .confirm(write, lease, index, since_boot());
        let ids = self.records.at_most_once_ids();
        if write.is_visible && !ids.is_empty() {
            self.store
                .wait_for_view(VIEW_SYNC_TIMEOUT, |view| (view.index >= index).then_some(()))
                .await;
        }
        self.fencing.lease_clock().retain(|id| ids.contains(id));
        let all = ids.iter().filter_map(|id| Some((id.clone(), self.deadline(id)?)));
        let all: Deadlines = all.collect();
        self.fencing.deadlines.send_if_modified(|known| {
            let is_new = *known != all;
            *known = all;
            is_new
        });
    }

    /// None for a container that may run twice.
    pub(crate) fn deadline(&self, id: &str) -> Option<Duration> {
        let record = self.records.get(id).filter(|record| record.request.is_single())?;
        let view = self.store.snapshot();
        Some(
            self.fencing
                .lease_clock()
                .deadline(&view, self.identity.as_agent(), id, record.generation),
        )
    }

    /// Returns when a container has no deadline, or one that is still ahead.
    pub(crate) async fn wait_until_unfenced(&self, id: &str) {
        let mut renewals = self.fencing.deadlines.subscribe();
        while self.deadline(id).is_some_and(|deadline| deadline <= since_boot()) {
            // This host has the sender.
            drop(renewals.changed().await);
        }
    }
}
