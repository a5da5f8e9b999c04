//! Sums what containers use between two samples, by service. A run is also read at its exit, so that a job or a crash
//! that is shorter than the interval counts.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_exec::Load;
use berth_wire::usage::{Fill, Series, SeriesKind, Totals};

use crate::model::build::BUILD_CONTAINER_LABEL;
use crate::model::container::{Container, Status};

/// The name under which the steps of all builds count. No container can have it.
const BUILDS: &str = "(builds)";

/// Reads the load of a container's cgroup; `None` if that is gone.
type ReadLoad<'a> = &'a dyn Fn(&Container) -> Option<Load>;

/// Counts nothing before the first sample, so that it does not grow in an engine whose usage is never recorded.
#[derive(Debug, Default)]
pub(crate) struct Meter(Mutex<Option<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    /// The last reading of each run, by its container's ID.
    runs: HashMap<String, Load>,
    totals: BTreeMap<Series, Totals>,
}

impl Meter {
    /// Notes a run whose cgroup is new.
    pub(crate) fn begin_run(&self, id: &str) {
        if let Some(counts) = &mut *self.lock() {
            counts.runs.insert(id.to_owned(), Load::default());
        }
    }

    /// Counts the rest of a run, while its cgroup still exists. `read_peak` gives that cgroup's highest memory, if
    /// the run was too short for samples to show it.
    pub(crate) fn end_run(
        &self,
        container: &Container,
        is_restart: bool,
        read: ReadLoad<'_>,
        read_peak: &dyn Fn() -> Option<u64>,
    ) {
        let Some(counts) = &mut *self.lock() else { return };
        let last_load = counts.measure(container, 0, read);
        counts.runs.remove(&container.id);

        let totals = counts.totals_of(container);
        totals.restarts += u64::from(is_restart);
        // The kernel's figure includes the page cache. What is left of that is the best estimate of it.
        if let Some((load, peak)) = last_load.zip(read_peak()) {
            let peak = peak.saturating_sub(load.inactive_cache);
            totals.count_memory(memory_of(container, peak), 0);
        }
    }

    /// `peak` is the cgroup's highest memory. A sample would miss it, since the kill has freed that.
    pub(crate) fn count_memory_kills(&self, container: &Container, count: u64, peak: Option<u64>) {
        if let Some(counts) = &mut *self.lock() {
            let totals = counts.totals_of(container);
            totals.memory_kills += count;
            totals.count_memory(memory_of(container, peak.unwrap_or_default()), 0);
        }
    }

    /// Returns what was used since the last call, which was `millis` ago. The first call only begins to count.
    pub(crate) fn sample(
        &self,
        containers: &[Arc<Container>],
        millis: u64,
        read: ReadLoad<'_>,
    ) -> BTreeMap<Series, Totals> {
        let is_first = self.lock().is_none();
        for container in containers.iter().filter(|one| one.run.status == Status::Running) {
            // The event loop needs the lock too, so it is held for only one container.
            let mut counts = self.lock();
            let counts = counts.get_or_insert_default();
            if !is_first {
                counts.measure(container, millis, read);
            } else if let Some(load) = read(container) {
                counts.runs.entry(container.id.clone()).or_insert(load);
            }
        }
        std::mem::take(&mut self.lock().get_or_insert_default().totals)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Counts>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Counts {
    fn measure(&mut self, container: &Container, millis: u64, read: ReadLoad<'_>) -> Option<Load> {
        let load = read(container)?;
        // A run that began just before the first sample is unknown. It counts from here on.
        let last = self.runs.insert(container.id.clone(), load).unwrap_or(load);

        let totals = self.totals_of(container);
        totals.cpu_micros += load.cpu_micros.saturating_sub(last.cpu_micros);
        totals.throttled_micros += load.throttled_micros.saturating_sub(last.throttled_micros);
        totals.count_memory(memory_of(container, load.memory), millis);
        Some(load)
    }

    fn totals_of(&mut self, container: &Container) -> &mut Totals {
        let labels = &container.config.labels;
        let series = if labels.contains_key(BUILD_CONTAINER_LABEL) {
            Series::new(SeriesKind::Container, BUILDS)
        } else {
            Series::of_container(&container.name, labels)
        };
        self.totals.entry(series).or_default()
    }
}

fn memory_of(container: &Container, used: u64) -> Fill {
    let limit = u64::try_from(container.host_config.memory).ok();
    Fill {
        used,
        limit: limit.filter(|limit| *limit > 0),
    }
}
