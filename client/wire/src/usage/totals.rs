//! What is counted of a series, and the rates that people read.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::docker::is_default;

/// From this share of its limit on, a small container matters more than a large one.
const NEAR_LIMIT_PERMILLE: u128 = 800;

/// How full something was at its fullest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Fill {
    /// The bytes in use.
    pub used: u64,
    /// The bytes that were allowed; `None` without a limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
}

impl Fill {
    /// The larger one, unless one is near its limit: then the one that is nearer.
    #[must_use]
    pub fn fuller(self, other: Self) -> Self {
        let rank = |fill: &Self| {
            let permille = (u128::from(fill.used) * 1_000).checked_div(fill.limit.unwrap_or(0).into());
            (permille.filter(|permille| *permille >= NEAR_LIMIT_PERMILLE), *fill)
        };
        std::cmp::max_by_key(self, other, rank)
    }
}

/// The counts of some time. Those of several times, containers and hosts add up without loss.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    /// Processor time.
    #[serde(skip_serializing_if = "is_default")]
    pub cpu_micros: u64,
    /// The time for which a CPU limit has held processes back, or a hypervisor a host.
    #[serde(skip_serializing_if = "is_default")]
    pub throttled_micros: u64,
    /// For a host, its processors.
    #[serde(skip_serializing_if = "is_default")]
    pub cpus: u64,
    /// The memory in use, multiplied by its time.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_kib_seconds: u64,
    /// The memory of the fullest single container, or of a host.
    #[serde(skip_serializing_if = "is_default")]
    pub peak: Fill,
    /// For a host, the fullest file system of its data directory.
    #[serde(skip_serializing_if = "is_default")]
    pub disk: Fill,
    /// The exits after which a restart policy applied, and the failures of tasks.
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: u64,
    /// The processes that the kernel has killed for memory.
    #[serde(skip_serializing_if = "is_default")]
    pub memory_kills: u64,
    /// The number of requests, by the milliseconds that they took at most.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub durations: BTreeMap<u32, u64>,
    /// The requests that got a status from 500 on, or whose client gave up after waiting.
    #[serde(skip_serializing_if = "is_default")]
    pub failures: u64,
}

/// The usage of one step. Percentages of processor time are those of one core.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Row {
    /// Its start, in Unix seconds.
    pub time: i64,
    /// The average processor time.
    pub cpu_percent: f64,
    /// See [`Totals::throttled_micros`].
    pub throttled_percent: f64,
    /// For a host, its processors.
    #[serde(skip_serializing_if = "is_default")]
    pub cpus: u64,
    /// The average bytes of all containers together, without inactive page cache.
    pub memory: u64,
    /// See [`Totals::peak`].
    pub peak: Fill,
    /// See [`Totals::disk`].
    #[serde(skip_serializing_if = "is_default")]
    pub disk: Fill,
    /// See [`Totals::restarts`].
    pub restarts: u64,
    /// See [`Totals::memory_kills`].
    pub memory_kills: u64,
    /// The requests that the HTTPS proxies have forwarded.
    pub requests: u64,
    /// Their rate.
    pub requests_per_second: f64,
    /// See [`Totals::failures`].
    pub failures: u64,
    /// Half of the requests took at most this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p50_millis: Option<u32>,
    /// 95 % of them took at most this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p95_millis: Option<u32>,
}

impl Totals {
    /// Adds the counts of another time, container or host.
    pub fn add(&mut self, other: &Self) {
        for (own, added) in [
            (&mut self.cpu_micros, other.cpu_micros),
            (&mut self.throttled_micros, other.throttled_micros),
            (&mut self.memory_kib_seconds, other.memory_kib_seconds),
            (&mut self.restarts, other.restarts),
            (&mut self.memory_kills, other.memory_kills),
            (&mut self.failures, other.failures),
        ] {
            *own = own.saturating_add(added);
        }
        for (millis, added) in &other.durations {
            let own = self.durations.entry(*millis).or_default();
            *own = own.saturating_add(*added);
        }

        self.cpus = self.cpus.max(other.cpus);
        self.peak = self.peak.fuller(other.peak);
        self.disk = self.disk.fuller(other.disk);
    }

    /// Counts a sample of memory, which stands for the `millis` before it.
    pub fn count_memory(&mut self, memory: Fill, millis: u64) {
        let kib_seconds = (memory.used >> 10).saturating_mul(millis) / 1_000;
        self.memory_kib_seconds = self.memory_kib_seconds.saturating_add(kib_seconds);
        self.peak = self.peak.fuller(memory);
    }

    /// The rates of a step that begins at `time`, and of which `millis` were recorded.
    #[must_use]
    pub fn to_row(&self, time: i64, millis: u64) -> Row {
        let millis = millis.max(1);
        let requests = self.durations.values().copied().fold(0, u64::saturating_add);
        // Rounds to thousandths, which keeps the documents short.
        let rate = |count: u64, scale: f64| (count as f64 * scale * 1e3 / millis as f64).round() / 1e3;
        let memory = u128::from(self.memory_kib_seconds) * 1_024 * 1_000 / u128::from(millis);

        Row {
            time,
            cpu_percent: rate(self.cpu_micros, 0.1),
            throttled_percent: rate(self.throttled_micros, 0.1),
            cpus: self.cpus,
            memory: memory.try_into().unwrap_or(u64::MAX),
            peak: self.peak,
            disk: self.disk,
            restarts: self.restarts,
            memory_kills: self.memory_kills,
            requests,
            requests_per_second: rate(requests, 1e3),
            failures: self.failures,
            p50_millis: self.percentile(requests, 50),
            p95_millis: self.percentile(requests, 95),
        }
    }

    fn percentile(&self, requests: u64, percent: u128) -> Option<u32> {
        let mut seen = 0;
        self.durations.iter().find_map(|(millis, count)| {
            seen += u128::from(*count);
            (seen * 100 >= u128::from(requests) * percent).then_some(*millis)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn replicas_add_up_but_the_peak_is_that_of_the_fullest() {
        let mut service = Totals::default();
        for (used, limit, durations) in [(120, 128, [(10, 94), (3_072, 1)]), (200, 512, [(10, 0), (80, 5)])] {
            let mut replica = Totals {
                cpu_micros: 15_000_000,
                durations: durations.into(),
                ..Totals::default()
            };
            let (used, limit) = (used * MIB, Some(limit * MIB));
            replica.count_memory(Fill { used, limit }, 60_000);
            service.add(&replica);
        }

        let row = service.to_row(0, 60_000);
        assert_eq!((row.cpu_percent, row.memory), (50.0, 320 * MIB));
        assert_eq!((row.peak.used, row.peak.limit), (120 * MIB, Some(128 * MIB)));
        assert_eq!((row.requests, row.requests_per_second), (100, 1.667));
        assert_eq!((row.p50_millis, row.p95_millis), (Some(10), Some(80)));
    }

    #[test]
    fn the_peak_is_the_largest_unless_one_is_near_its_limit() {
        for (fuller, other) in [
            ((256, None), (1, Some(64))),
            ((200, Some(4_096)), (32, Some(64))),
            ((60, Some(64)), (256, None)),
            ((63, Some(64)), (900, Some(1_024))),
        ] {
            let [fuller, other] = [fuller, other].map(|(used, limit)| Fill { used, limit });
            assert_eq!([fuller.fuller(other), other.fuller(fuller)], [fuller; 2]);
        }
    }

    #[test]
    fn no_count_overflows() {
        let mut totals = Totals {
            cpu_micros: u64::MAX,
            memory_kib_seconds: u64::MAX,
            durations: [(1, u64::MAX), (2, u64::MAX)].into(),
            ..Totals::default()
        };
        totals.add(&totals.clone());

        let row = totals.to_row(0, 0);
        assert_eq!((row.memory, row.requests), (u64::MAX, u64::MAX));
        assert_eq!(Totals::default().to_row(0, 0), Row::default());
    }
}
