//! Memory accounting for request bodies, which are counted as their bytes arrive.
//!
//! Partially read bodies could fill the memory pool and deadlock, each waiting for more. So when that pool is
//! exhausted, a request reserves memory for the entire rest of its body from a fallback pool, and can then
//! finish without waiting again.

use super::{ConnectionClass, ConnectionMemory, MEMORY_WAIT_TIMEOUT, MemoryGuard, Permit};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout, timeout_at};

/// Requests up to this size never wait for memory: they fit in HTTP/2's initial flow-control window.
pub(crate) const SMALL_REQUEST_BYTES: usize = 64 << 10;

/// Large request bodies reserve memory in increments of this size. The first increment is granted without waiting.
const RESERVATION_STEP_BYTES: usize = 16 << 10;

/// Timeout for receiving a body, excluding time spent waiting for memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// When memory is scarce, an upload fails as stalled unless its connection sends this many bytes per
/// `PROGRESS_INTERVAL`.
const MIN_PROGRESS_BYTES: usize = 256 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Error: the client is sending its request body too slowly.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UploadStalled;

#[derive(Debug)]
pub(crate) struct RequestBodyMemory {
    /// The declared body size, or the size limit if unknown.
    expected: usize,
    arrived: usize,
    /// Counts the part of the request body that no shared memory pool covers towards the connection's own memory usage.
    charge: MemoryGuard,
    permits: Vec<Permit>,
    permitted: usize,
    timer: Option<UploadProgressTimer>,
}

#[derive(Debug)]
struct UploadProgressTimer {
    deadline: Instant,
    next_check: Instant,
    /// The connection's received-bytes counter ([`ConnectionMemory::received`]) at the last progress check.
    received: usize,
}

impl RequestBodyMemory {
    /// Waits for the first bytes of a body, whose size is not known yet.
    pub(crate) async fn receive_start<T>(read: impl Future<Output = T>) -> Result<T, UploadStalled> {
        timeout(BODY_TIMEOUT, read).await.map_err(|_| UploadStalled)
    }

    pub(crate) fn new(account: &Arc<ConnectionMemory>, expected: usize) -> RequestBodyMemory {
        RequestBodyMemory {
            expected,
            arrived: 0,
            charge: account.track_memory(0),
            permits: Vec::new(),
            permitted: 0,
            timer: None,
        }
    }

    /// Records that `bytes` of the request body have arrived in total, and waits until there is memory to read more.
    pub(crate) async fn record_received(&mut self, bytes: usize) -> Result<(), Elapsed> {
        let more = bytes.saturating_sub(std::mem::replace(&mut self.arrived, bytes));
        self.charge.account.received.fetch_add(more, Ordering::Relaxed);
        let uncovered = bytes.saturating_sub(self.permitted);
        self.charge.set(uncovered);
        if uncovered > RESERVATION_STEP_BYTES && self.expected > SMALL_REQUEST_BYTES && self.permitted < self.expected {
            Box::pin(self.acquire_permits(uncovered)).await?;
        }
        Ok(())
    }

    async fn acquire_permits(&mut self, bytes: usize) -> Result<(), Elapsed> {
        let account = &self.charge.account;
        let at_once = match account.connection_class() {
            ConnectionClass::Host => return Ok(()),
            ConnectionClass::User | ConnectionClass::Container => account
                .quota()
                .arrived
                .try_take(bytes)
                .zip(account.budget.arrived.try_take(bytes)),
            ConnectionClass::Unauthenticated => None,
        };
        if let Some((own, shared)) = at_once {
            self.permits.extend([own, shared]);
            self.permitted += bytes;
        } else {
            let rest = self.expected - self.permitted;
            let taking = async {
                [
                    account.quota().uploads.take(rest).await,
                    account.budget.uploads.take(rest).await,
                ]
            };
            self.permits.extend(timeout(MEMORY_WAIT_TIMEOUT, taking).await?);
            (self.permitted, self.timer) = (self.expected, None);
        }
        self.charge.set(self.arrived.saturating_sub(self.permitted));
        Ok(())
    }

    /// Waits for the client's next bytes.
    pub(crate) async fn receive<T>(&mut self, read: impl Future<Output = T>) -> Result<T, UploadStalled> {
        let account = &self.charge.account;
        let timer = self.timer.get_or_insert_with(|| {
            let now = Instant::now();
            UploadProgressTimer {
                deadline: now + BODY_TIMEOUT,
                next_check: now + PROGRESS_INTERVAL,
                received: account.received.load(Ordering::Relaxed),
            }
        });
        let mut read = std::pin::pin!(read);
        loop {
            if let Ok(read) = timeout_at(timer.next_check, &mut read).await {
                return Ok(read);
            }
            let (now, received) = (Instant::now(), account.received.load(Ordering::Relaxed));
            let is_slow = received - std::mem::replace(&mut timer.received, received) < MIN_PROGRESS_BYTES;
            let is_contended = account.budget.uploads.is_exhausted()
                || account.connection_class() == ConnectionClass::Unauthenticated
                    && account.quota().uploads.is_exhausted();
            if now >= timer.deadline || is_slow && is_contended && self.permitted > 0 {
                return Err(UploadStalled);
            }
            timer.next_check = now + PROGRESS_INTERVAL;
        }
    }

    /// Accounts for the memory that the decoded request uses in addition to its raw body.
    pub(crate) fn track_extra_bytes(&mut self, bytes: usize) {
        self.charge.set(self.charge.bytes() + bytes);
    }

    /// Moves the request body's memory from the shared upload pools to the connection's own usage count, so
    /// that a long-lived call does not block other uploads.
    pub(crate) fn release_pool_permits(&mut self) {
        let permitted = std::mem::take(&mut self.permitted);
        self.track_extra_bytes(permitted.min(self.arrived));
        self.permits.clear();
    }
}
