//! Measures the whole machine.

use std::path::PathBuf;

use berth_futures::spawn_blocking;
use berth_wire::usage::{Fill, Totals};

use crate::identity::machine::{ProcessorTime, meminfo_bytes, processor_time};
use crate::membership::monitor::disk_space;

pub(super) struct HostMeter {
    last: ProcessorTime,
}

impl HostMeter {
    pub(super) fn start() -> Self {
        Self { last: processor_time() }
    }

    /// What was used since the last sample, which was `millis` ago.
    pub(super) fn sample(&mut self, millis: u64) -> Totals {
        let last = std::mem::replace(&mut self.last, processor_time());
        let mut totals = Totals {
            cpu_micros: self.last.busy_micros.saturating_sub(last.busy_micros),
            throttled_micros: self.last.stolen_micros.saturating_sub(last.stolen_micros),
            cpus: self.last.processors,
            ..Totals::default()
        };

        let memory = fill_of(meminfo_bytes("MemAvailable:"), meminfo_bytes("MemTotal:"));
        totals.count_memory(memory, millis);
        totals
    }
}

pub(super) async fn disk_fill(data_dir: PathBuf) -> Fill {
    let disk = spawn_blocking(move || disk_space(&data_dir)).await.unwrap_or_default();
    disk.map(|disk| fill_of(disk.free, disk.total)).unwrap_or_default()
}

fn fill_of(free: u64, size: u64) -> Fill {
    Fill {
        used: size.saturating_sub(free),
        limit: Some(size),
    }
}
