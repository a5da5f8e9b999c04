//! The extra time that this process gives an overloaded store (`docs/adr/0059-an-overload-ends-with-its-cause.md`).
//!
//! A request that times out takes its connection along, and a new one costs a member ten times as much as the request.
//! So fixed timeouts turn a late member into an overloaded one. Like TCP, Berth derives them from a measured delay: that
//! of its TLS handshakes, which need a member's processors, but neither its disk nor a quorum.
//!
//! It belongs to the process, since all its clients reach the store through one relay. It is zero until that notes one.

use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// A request passes more queues than a handshake does.
const HANDSHAKES_PER_REQUEST: u32 = 8;
const MAX_SLACK: Duration = Duration::from_secs(10);
/// A prompt handshake may have been luck, so it leaves this part of the slack.
const KEPT_PART: u32 = 4;
/// Without handshakes, the slack halves in this time.
const HALF_LIFE: Duration = Duration::from_secs(15);

/// The slack, and when it was last set.
static LAST: Mutex<Option<(Duration, Instant)>> = Mutex::new(None);

fn last() -> MutexGuard<'static, Option<(Duration, Instant)>> {
    LAST.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The slack after a handshake with a member.
#[must_use]
pub fn after_handshake(slack: Duration, handshake: Duration) -> Duration {
    (handshake * HANDSHAKES_PER_REQUEST).clamp(slack / KEPT_PART, MAX_SLACK)
}

/// The slack after a time without handshakes.
#[must_use]
pub fn after_calm(slack: Duration, calm: Duration) -> Duration {
    slack.mul_f64(0.5_f64.powf(calm.div_duration_f64(HALF_LIFE)))
}

/// Notes how long a member has taken for a handshake that it has completed.
pub fn note_handshake(handshake: Duration) {
    let slack = after_handshake(current(), handshake);
    *last() = Some((slack, Instant::now()));
}

/// What is added to timeouts and pauses now.
#[must_use]
pub fn current() -> Duration {
    last().map_or(Duration::ZERO, |(slack, time)| after_calm(slack, time.elapsed()))
}

/// Like [`timeout_at`], but the deadline moves by the slack, also by one that begins during the wait.
///
/// # Errors
/// When that deadline has passed.
pub async fn patient_timeout_at<T>(deadline: Instant, work: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut work = pin!(work);
    let mut next = deadline;
    loop {
        let result = timeout_at(next, &mut work).await;
        if result.is_ok() {
            return result;
        }

        // In steps, so that the wait ends soon after a change to a prompt member.
        let (now, end) = (Instant::now(), deadline + current());
        if end <= now {
            return result;
        }
        next = end.min(now + Duration::from_millis(500));
    }
}
