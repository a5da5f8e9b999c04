//! A member's memory budget, covering all memory that clients can make it allocate
//! (`docs/adr/0026-one-memory-budget.md`).
//!
//! | consumer | module | when its share is exhausted |
//! |---|---|---|
//! | connections, calls, watches | [`account`] | the connection using the most memory is closed |
//! | large requests | [`upload`] | they wait, and stalled senders fail |
//! | writes until they are applied | `Handle` | they wait |
//! | large responses | [`response`] | they wait, and slow readers are closed |
//! | old versions pinned by readers | [`pin`] | those readers are closed |
//!
//! A request acquires memory from these shares in the order listed above, which prevents deadlocks.

mod account;
mod limit;
mod pin;
mod pool;
mod response;
#[cfg(test)]
mod tests;
mod upload;

pub(crate) use account::{ConnectionClass, ConnectionMemory, MemoryGuard};
pub(crate) use limit::memory_limit;
pub(crate) use pin::StoreVersionPin;
pub(crate) use pool::{Permit, Pool};
pub(crate) use response::Reservation;
pub(crate) use upload::{RequestBodyMemory, SMALL_REQUEST_BYTES, UploadStalled};

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How long a request waits for memory before failing with "too many requests".
pub(crate) const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Memory limit for all tasks that keep running after their client disconnects, and the overhead counted per task.
const DETACHED_TASK_POOL_BYTES: usize = 2 << 20;
const TASK_OVERHEAD_BYTES: usize = 4 << 10;

/// How the memory is divided, in bytes. The rest is for the allocator, snapshots, temporary copies and the
/// program itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryShares {
    /// Memory for the v2 and v3 keys, including the v3 revision history.
    pub(crate) keys: u64,
    /// Memory for the v2 event history.
    pub(crate) history: usize,
    /// Memory for the applied entries of the Raft log. Beyond this, the log may use the same amount
    /// for entries retained for slow followers, and for entries appended while a snapshot is written.
    pub(crate) log: u64,
    /// Memory for old store versions that readers keep alive. Old versions may also use the unused part of `keys`.
    pinned: u64,
    pub(crate) connections: usize,
    /// Size of each of the two memory pools for large request bodies: one is reserved as bytes arrive, and
    /// the other is used when the first runs out.
    requests: usize,
    /// Size of each of the two memory pools for pending writes (small and large). Chosen so that the pending
    /// writes of three members fit within the leader's limit on uncommitted entries.
    writes: usize,
    pub(crate) responses: usize,
    /// Maximum size of a response that is not streamed.
    pub(crate) max_response: usize,
}

impl MemoryShares {
    /// Divides `memory` bytes among the server's components. A larger v3 storage `quota` gives more memory to the keys.
    pub(crate) fn new(memory: u64, quota: u64) -> MemoryShares {
        let part = |divisor: u64| usize::try_from(memory / divisor).unwrap_or(usize::MAX);
        MemoryShares {
            keys: quota.max(memory / 4).saturating_add(memory / 16),
            history: part(32),
            log: memory / 32,
            pinned: memory / 16,
            connections: part(8),
            requests: part(64).min(32 << 20),
            writes: part(64).min(16 << 20),
            responses: part(16).min(128 << 20),
            max_response: part(8).clamp(16 << 20, (2 << 30) - 1),
        }
    }
}

#[derive(Debug)]
pub(crate) struct MemoryBudget {
    pub(crate) shares: MemoryShares,
    accounts: account::ConnectionMemoryTable,
    /// Memory pool for large request bodies, reserved incrementally as bytes arrive. Requests never wait for
    /// this pool; they fall back to `uploads`.
    arrived: Pool,
    /// Fallback memory pool for large request bodies. When `arrived` is exhausted, a request reserves the
    /// whole rest of its body here.
    uploads: Pool,
    pub(crate) small_writes: Pool,
    pub(crate) large_writes: Pool,
    /// Memory pool for tasks that keep running after their client disconnects; see [`MemoryBudget::run_detached`].
    detached: Pool,
    responses: Pool,
    unsent: Mutex<response::UnsentResponses>,
    pins: Mutex<pin::PinnedStoreVersions>,
    /// The memory quota that all unauthenticated connections share.
    unauthenticated: account::ConnectionQuota,
    next_id: AtomicU64,
    /// Whether authentication is enabled. The event loop updates this and the following fields.
    pub(crate) requires_login: AtomicBool,
    pub(crate) history_bytes: AtomicUsize,
    /// Bytes of log entries applied since the snapshot now being written was started; see
    /// [`berth_replica::Replica::bytes_applied_during_snapshot`].
    pub(crate) snapshot_backlog: AtomicU64,
}

impl MemoryBudget {
    pub(crate) fn new(shares: MemoryShares) -> MemoryBudget {
        MemoryBudget {
            shares,
            accounts: account::ConnectionMemoryTable::default(),
            arrived: Pool::new(shares.requests),
            uploads: Pool::new(shares.requests),
            small_writes: Pool::new(shares.writes),
            large_writes: Pool::new(shares.writes),
            responses: Pool::new(shares.responses),
            detached: Pool::new(DETACHED_TASK_POOL_BYTES),
            unsent: Mutex::default(),
            pins: Mutex::default(),
            unauthenticated: account::ConnectionQuota::new(&shares),
            next_id: AtomicU64::new(0),
            requires_login: AtomicBool::new(false),
            history_bytes: AtomicUsize::new(0),
            snapshot_backlog: AtomicU64::new(0),
        }
    }

    /// The bytes that connections, requests, writes and responses hold now.
    pub(crate) fn used_bytes(&self) -> usize {
        let pools = [
            &self.arrived,
            &self.uploads,
            &self.small_writes,
            &self.large_writes,
            &self.responses,
        ];
        self.accounts.bytes() + pools.into_iter().map(Pool::used).sum::<usize>()
    }

    /// Waits for `bytes` of memory, then runs `work` on its own task, which continues if the client disconnects.
    pub(crate) async fn run_detached<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let permit = self.detached.take(TASK_OVERHEAD_BYTES + bytes).await;
        let task = berth_futures::spawn(async move {
            let _permit = permit;
            work.await
        });
        task.await.ok()
    }

    fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
