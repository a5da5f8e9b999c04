//! Wakes the task agent when a task exceeds its `berth.timeout`. Without such a task there is no timer.

use std::time::Duration;

use berth_cluster_model::State;
use berth_cluster_model::services::jobs::time_limit::next_expiry;
use berth_wire::ids::HostId;
use tokio::time::{Instant, sleep_until};

use crate::identity::machine::now_nanos;

/// Keeps the agent from spinning while it cannot report an expired task. Others end this much late at most.
const MIN_WAIT: Duration = Duration::from_millis(500);
/// The limits go by the wall clock, which may jump. The time that is left is computed again after this.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The time of the next pass that a limit needs.
#[derive(Debug, Default)]
pub(super) struct TimeLimits(Option<Instant>);

impl TimeLimits {
    /// Call it after each pass.
    pub(super) fn track(&mut self, state: &State, host: &HostId) {
        self.0 = next_expiry(state, host).map(|expiry| {
            let nanos = u64::try_from(expiry.saturating_sub(now_nanos())).unwrap_or(0);
            Instant::now() + Duration::from_nanos(nanos).clamp(MIN_WAIT, MAX_WAIT)
        });
    }

    /// Waits until that pass is due; `None` at once if there is none.
    pub(super) async fn next_due(&self) -> Option<()> {
        sleep_until(self.0?).await;
        Some(())
    }
}
