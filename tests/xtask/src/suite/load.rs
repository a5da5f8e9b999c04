//! The number of runnable threads on the machine, averaged over the last second. The kernel's one-minute load
//! average is too slow.

use std::fs;
use std::time::Instant;

use anyhow::Context;

#[derive(Debug)]
pub(super) struct CpuLoadAverage {
    average: f32,
    sampled: Instant,
}

impl CpuLoadAverage {
    pub(super) fn new() -> Self {
        Self {
            average: 0.0,
            sampled: Instant::now(),
        }
    }

    /// Samples the number of runnable threads on the machine and returns the updated average.
    pub(super) fn sample(&mut self) -> anyhow::Result<f32> {
        // Format of `/proc/loadavg`: `0.20 0.18 0.12 RUNNABLE/ALL PID`.
        let text = fs::read_to_string("/proc/loadavg")?;
        let runnable = text
            .split([' ', '/'])
            .nth(3)
            .and_then(|count| count.parse::<f32>().ok());
        // Subtract this thread from the runnable count.
        let others = runnable.context("/proc/loadavg has an unknown format")? - 1.0;
        let seconds = std::mem::replace(&mut self.sampled, Instant::now())
            .elapsed()
            .as_secs_f32();
        self.average += (others - self.average) * seconds.min(1.0);
        Ok(self.average)
    }
}
