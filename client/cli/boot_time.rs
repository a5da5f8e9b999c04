//! The time since the start of the machine, which also counts while the machine sleeps.

use std::io;
use std::ops::Add;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// A moment. All processes of a machine count alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BootTime(Duration);

impl BootTime {
    /// This moment.
    pub(crate) fn now() -> Self {
        // The clock never stands before 0.
        Self(Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default())
    }

    /// How long it is until then; nothing for a moment that has passed.
    pub(crate) fn remaining(self) -> Duration {
        self.0.saturating_sub(Self::now().0)
    }

    /// A descriptor that can be read from this moment on.
    pub(crate) fn timer(self) -> io::Result<OwnedFd> {
        let timer = timerfd_create(
            TimerfdClockId::Boottime,
            TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK,
        )?;
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(self.0).map_err(io::Error::other)?,
        };
        timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(timer)
    }

    /// Returns at this moment, at once if it has passed.
    pub(crate) async fn reached(self) {
        let timer = self.timer().and_then(register);
        if let Ok(timer) = timer
            && timer.readable().await.is_ok()
        {
            return;
        }
        // Out of descriptors: it comes too late by what the machine sleeps meanwhile.
        tokio::time::sleep(self.remaining()).await;
    }
}

/// Lets tasks wait until a descriptor can be read.
#[allow(
    deprecated,
    reason = "the safe constructor is unsound only for types that change their descriptor; those of timers and signals do not"
)]
pub(crate) fn register<T: AsRawFd>(fd: T) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(fd, Interest::READABLE)
}

impl Add<Duration> for BootTime {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0.saturating_add(time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sleeps_until_the_deadline() {
        let start = BootTime::now();
        let deadline = start + Duration::from_millis(30);
        deadline.reached().await;
        assert!(BootTime::now() >= deadline);
        start.reached().await;
    }
}
