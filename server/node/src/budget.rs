//! A member's memory budget, and everything that clients can make it hold (`docs/adr/0026-one-memory-budget.md`).
//!
//! | what | module | when its share is used up |
//! |---|---|---|
//! | connections, calls, watches | [`account`] | the connection that holds most is closed |
//! | long requests | [`upload`] | they wait, and stalled senders fail |
//! | writes until they are applied | `Handle` | they wait |
//! | long responses | [`response`] | they wait, and slow readers are closed |
//! | old versions that readers keep | [`pin`] | those readers are closed |
//!
//! A request takes these in the order of the table, so no two wait for each other.

mod account;
mod limit;
mod pin;
mod pool;
mod response;
#[cfg(test)]
mod tests;
mod upload;

pub(crate) use account::{Account, Charge, ConnectionClass};
pub(crate) use limit::memory_limit;
pub(crate) use pin::StatePin;
pub(crate) use pool::{Permit, Pool};
pub(crate) use response::Reservation;
pub(crate) use upload::{SMALL_REQUEST_BYTES, Stalled, Upload};

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The longest wait for memory. Then the request fails with "too many requests".
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The room for all detached work, and what a task takes of it.
const DETACHED_BYTES: usize = 2 << 20;
const TASK_BYTES: usize = 4 << 10;

/// How the memory is divided, in bytes. The rest is for the allocator, snapshots, copies in passing and the program itself.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shares {
    /// The keys of both APIs, with v3's history.
    pub(crate) keys: u64,
    /// v2's last events.
    pub(crate) history: usize,
    /// The log between two snapshots. As much may be kept for slow members, and come while a snapshot is written.
    pub(crate) log: u64,
    /// Old versions, beside what the keys leave of their share.
    pinned: u64,
    pub(crate) connections: usize,
    /// Each of the two pools for requests.
    requests: usize,
    /// Each of the two pools for writes. Those of three members fit into what a leader takes before it commits.
    writes: usize,
    pub(crate) responses: usize,
    /// A response that is encoded as a whole.
    pub(crate) max_response: usize,
}

impl Shares {
    /// An operator who raises v3's quota raises the share of the keys.
    pub(crate) fn new(memory: u64, quota: u64) -> Shares {
        let part = |divisor: u64| usize::try_from(memory / divisor).unwrap_or(usize::MAX);
        Shares {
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
pub(crate) struct Budget {
    pub(crate) shares: Shares,
    accounts: account::Accounts,
    /// Bytes of long requests as they arrive. Nothing waits for it.
    arrived: Pool,
    /// The whole rest of a request that has found that pool empty.
    uploads: Pool,
    pub(crate) small_writes: Pool,
    pub(crate) large_writes: Pool,
    /// See [`Budget::detach`].
    detached: Pool,
    responses: Pool,
    unsent: Mutex<response::UnsentResponses>,
    pins: Mutex<pin::Pins>,
    /// What all unauthenticated connections share.
    unauthenticated: account::Allowance,
    next_id: AtomicU64,
    /// The event loop keeps the following up to date. Users are switched on.
    pub(crate) requires_login: AtomicBool,
    pub(crate) history_bytes: AtomicUsize,
    /// See [`berth_replica::Replica::snapshot_backlog`].
    pub(crate) snapshot_backlog: AtomicU64,
}

impl Budget {
    pub(crate) fn new(shares: Shares) -> Budget {
        Budget {
            shares,
            accounts: account::Accounts::default(),
            arrived: Pool::new(shares.requests),
            uploads: Pool::new(shares.requests),
            small_writes: Pool::new(shares.writes),
            large_writes: Pool::new(shares.writes),
            responses: Pool::new(shares.responses),
            detached: Pool::new(DETACHED_BYTES),
            unsent: Mutex::default(),
            pins: Mutex::default(),
            unauthenticated: account::Allowance::new(&shares),
            next_id: AtomicU64::new(0),
            requires_login: AtomicBool::new(false),
            history_bytes: AtomicUsize::new(0),
            snapshot_backlog: AtomicU64::new(0),
        }
    }

    /// The bytes that connections, requests, writes and responses hold now.
    pub(crate) fn used(&self) -> usize {
        let pools = [
            &self.arrived,
            &self.uploads,
            &self.small_writes,
            &self.large_writes,
            &self.responses,
        ];
        self.accounts.bytes() + pools.into_iter().map(Pool::used).sum::<usize>()
    }

    /// Waits for room, and then does work that holds so many bytes on a task of its own, which goes on if its client leaves.
    pub(crate) async fn detach<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let permit = self.detached.take(TASK_BYTES + bytes).await;
        let task = tokio::spawn(async move {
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
