//! Counts each task's requests and failures. A request costs one atomic addition.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::{lock, unix_nanos};

/// A count ends this long after its task has left the table and ended its last request. Until then the daemon can read
/// it, and a task that returns continues it.
const RETENTION: Duration = Duration::from_secs(60);

/// What one process has sent to one task. A repeated request counts for each task that got it. One that its client
/// has broken, or abandoned at once, counts for none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskCount {
    /// When the count began, in Unix nanoseconds. With another value it has begun anew, as in a new process.
    pub since: u64,
    /// All requests.
    pub requests: u64,
    /// Those that got a status from 500 on, no valid response, or no connection.
    pub failed: u64,
}

/// How a request ended at one task.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Outcome {
    Served,
    Failed,
}

/// The counter of one task.
pub(crate) struct TaskCounter {
    since: u64,
    served: AtomicU64,
    failed: AtomicU64,
}

/// The counters by the task's name, since its address passes to other tasks.
#[derive(Default)]
pub(crate) struct TaskCounters(Mutex<BTreeMap<String, Entry>>);

struct Entry {
    counter: Arc<TaskCounter>,
    /// When a pool last had it.
    used_at: Instant,
}

impl TaskCounter {
    fn new() -> Self {
        Self {
            since: unix_nanos(),
            served: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }
    }

    pub(crate) fn count(&self, outcome: Outcome) {
        let total = match outcome {
            Outcome::Served => &self.served,
            Outcome::Failed => &self.failed,
        };
        total.fetch_add(1, Relaxed);
    }

    fn read(&self) -> TaskCount {
        let failed = self.failed.load(Relaxed);
        TaskCount {
            since: self.since,
            requests: self.served.load(Relaxed) + failed,
            failed,
        }
    }
}

impl TaskCounters {
    /// The counter of the task with this name, which begins at 0 if there is none.
    pub(crate) fn of_task(&self, name: &str) -> Arc<TaskCounter> {
        let mut entries = lock(&self.0);
        let entry = entries.entry(name.to_owned()).or_insert_with(|| Entry {
            counter: Arc::new(TaskCounter::new()),
            used_at: Instant::now(),
        });
        Arc::clone(&entry.counter)
    }

    /// The counts that are not 0. It also drops those that have ended by `now`.
    pub(crate) fn report(&self, now: Instant) -> BTreeMap<String, TaskCount> {
        let mut entries = lock(&self.0);
        entries.retain(|_, entry| {
            if Arc::strong_count(&entry.counter) > 1 {
                entry.used_at = now;
            }
            now.duration_since(entry.used_at) < RETENTION
        });

        let mut counts = BTreeMap::new();
        for (name, entry) in entries.iter() {
            let count = entry.counter.read();
            if count.requests > 0 {
                counts.insert(name.clone(), count);
            }
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_outlasts_its_task_only_for_a_while() {
        let (counters, start) = (TaskCounters::default(), Instant::now());
        let counter = counters.of_task("web.1");
        counter.count(Outcome::Served);

        assert_eq!(counters.report(start + 2 * RETENTION).len(), 1);

        drop(counter);
        assert_eq!(counters.report(start + 2 * RETENTION + RETENTION / 2).len(), 1);
        assert_eq!(counters.report(start + 3 * RETENTION).len(), 0);
    }
}
