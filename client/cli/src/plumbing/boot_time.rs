//! Time since boot (`CLOCK_BOOTTIME`), which keeps counting during system suspend.

use std::io;
use std::ops::Add;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime, timerfd_create,
    timerfd_settime,
};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// An instant on `CLOCK_BOOTTIME`, comparable across all processes of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct BootTime(Duration);

impl BootTime {
    /// The current time.
    pub(crate) fn now() -> Self {
        // The conversion cannot fail, because `CLOCK_BOOTTIME` is never negative.
        Self(Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default())
    }

    /// Time left until this instant; zero if it has passed.
    pub(crate) fn remaining(self) -> Duration {
        self.0.saturating_sub(Self::now().0)
    }

    /// A timerfd that becomes readable at this instant.
    pub(crate) fn create_timerfd(self) -> io::Result<OwnedFd> {
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(self.0).map_err(io::Error::other)?,
        };
        timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(timer)
    }

    /// Sleeps until this instant; returns immediately if it has passed.
    pub(crate) async fn sleep_until(self) {
        let timer = self.create_timerfd().and_then(register_async_fd);
        if let Ok(timer) = timer
            && timer.readable().await.is_ok()
        {
            return;
        }
        // Out of file descriptors: fall back to a tokio timer, which does not count time spent in suspend.
        tokio::time::sleep(self.remaining()).await;
    }
}

/// Registers a file descriptor with tokio for read readiness.
#[allow(
    deprecated,
    reason = "the safe constructor is unsound only for types that change their descriptor; those of timers and signals do not"
)]
pub(crate) fn register_async_fd<T: AsRawFd>(fd: T) -> io::Result<AsyncFd<T>> {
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
        deadline.sleep_until().await;
        assert!(BootTime::now() >= deadline);
        start.sleep_until().await;
    }
}
