//! The daemon's handle, which never waits for the disk to record, and only briefly to read.

use std::cmp::Reverse;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_futures::spawn_blocking;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::days::Days;
use crate::queue::{MAX_QUEUED_RECORDS, Queue};
use crate::record::{LossCause, Page, Query, Record, Span};

/// The pause after a write, in which further records gather for one child process.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a write that has failed, or found the disk nearly full.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A shutdown waits no longer for a slow disk, and loses what is still queued.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// So many records are written without their delay, which leaves the rest of the queue to a burst.
const MAX_WAITING_RECORDS: usize = MAX_QUEUED_RECORDS / 10;

/// A host's history. Without records or reads it has no process, thread, timer or open file.
#[derive(Debug)]
pub struct History {
    days: Arc<tokio::sync::Mutex<Days>>,
    queue: Mutex<Queue>,
    has_queued: Notify,
    /// When the queue must be written. `None` if it has been since the last record.
    due: Mutex<Option<Instant>>,
    /// Ends the pause after a write.
    flush_requested: Notify,
    /// Whether the last write has failed.
    is_failing: AtomicBool,
}

impl History {
    /// Records reach `days` only while [`Self::run`] runs.
    #[must_use]
    pub fn new(days: Days) -> Self {
        Self {
            days: Arc::new(tokio::sync::Mutex::new(days)),
            queue: Mutex::default(),
            has_queued: Notify::new(),
            due: Mutex::default(),
            flush_requested: Notify::new(),
            is_failing: AtomicBool::new(false),
        }
    }

    /// Queues a record, or drops it if the queue is full. One that is stored already is not stored again.
    pub fn record(&self, record: Record) {
        self.record_within(record, Duration::ZERO);
    }

    /// Like [`Self::record`], but the disk may wait this long for further records. Reads have it at once.
    pub fn record_within(&self, record: Record, delay: Duration) {
        let mut queue = self.queue();
        queue.push(record);
        let can_wait = queue.records.len() < MAX_WAITING_RECORDS;
        drop(queue);

        let wanted = Instant::now() + if can_wait { delay } else { Duration::ZERO };
        let mut due = self.due();
        *due = Some(due.map_or(wanted, |due| due.min(wanted)));
        self.has_queued.notify_one();
    }

    /// Writes the queue at once, and waits for that a few seconds at most. It does not wait while writes fail.
    pub async fn flush(&self) {
        let started = Instant::now();
        while !self.queue().is_empty() && !self.is_failing.load(Ordering::Relaxed) && started.elapsed() < FLUSH_TIMEOUT
        {
            *self.due() = None;
            self.has_queued.notify_one();
            self.flush_requested.notify_one();
            sleep(FLUSH_POLL_INTERVAL).await;
        }
    }

    /// Reads the disk and the queue. If the disk takes longer than `limit`, the query's time is unreadable.
    pub async fn read(&self, query: Query, limit: Duration) -> Page {
        // A record leaves the queue only once it is on disk, so this order misses none.
        let mut page = self.queue().read(&query);

        let disk_query = query.clone();
        let stored = self.with_days(move |days| days.read(&disk_query, now()));
        if let Ok(Ok(stored)) = timeout(limit, stored).await {
            page.records.extend(stored.records);
            page.losses.extend(stored.losses);
        } else {
            let until = query.span.until.min(now());
            page.add_loss(Span { until, ..query.span }, LossCause::Unreadable, &query);
        }

        page.records.sort_by(|one, other| order(one).cmp(&order(other)));
        page.records.dedup_by(|one, other| order(one) == order(other));
        page.records.truncate(query.limit);
        page.losses.dedup();
        page
    }

    /// Writes the queue whenever it has something. It never returns, and must run only once at a time.
    pub async fn run(&self) {
        loop {
            if self.queue().is_empty() {
                self.has_queued.notified().await;
                continue;
            }
            let due = *self.due();
            if let Some(due) = due.filter(|due| Instant::now() < *due) {
                drop(timeout_at(due, self.has_queued.notified()).await);
                continue;
            }

            *self.due() = None;
            let outcome = self.write_queue().await;
            let was_failing = self.is_failing.swap(outcome.is_err(), Ordering::Relaxed);
            if !was_failing && let Err(error) = &outcome {
                tracing::warn!(reason = %error, "cannot write the history; its entries wait in memory");
            }

            let pause = if outcome.is_err() {
                RETRY_INTERVAL
            } else {
                WRITE_INTERVAL
            };
            drop(timeout(pause, self.flush_requested.notified()).await);
        }
    }

    async fn write_queue(&self) -> io::Result<()> {
        let batch = self.queue().clone();
        let write = move |days: &Days| days.write(&batch.records, batch.dropped, now()).map(|()| batch);
        let written = self.with_days(write).await??;
        self.queue().remove_written(&written);
        Ok(())
    }

    /// Work that has begun goes on without its caller, so a day that hangs is still set aside.
    async fn with_days<T: Send + 'static>(&self, work: impl FnOnce(&Days) -> T + Send + 'static) -> io::Result<T> {
        let days = Arc::clone(&self.days).lock_owned().await;
        Ok(spawn_blocking(move || work(&days)).await?)
    }

    fn due(&self) -> MutexGuard<'_, Option<Instant>> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn order(record: &Record) -> (Reverse<i64>, &str) {
    (Reverse(record.entry.time), &record.entry.id)
}

fn now() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX)
}
