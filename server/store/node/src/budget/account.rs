//! Per-connection memory accounting for allocations that are counted but never wait for free memory: buffers,
//! gRPC calls, small requests and watches.

use super::{MemoryBudget, MemoryShares, Pool, lock};
use futures_util::task::AtomicWaker;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicIsize, AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Poll};

/// One connection may use at most `1 / CONNECTION_QUOTA_DIVISOR` of a memory pool. All unauthenticated connections
/// together count as one.
const CONNECTION_QUOTA_DIVISOR: usize = 4;

/// Flag bit in [`ConnectionMemory::bytes`]: the connection is closing, and its memory no longer counts
/// towards the total.
const CLOSED_FLAG_BIT: usize = 1 << (usize::BITS - 1);

/// The highest privilege level a connection has authenticated with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionClass {
    Unauthenticated,
    User,
    /// A container. Like a user, but it may fill only half of the store.
    Container,
    /// A cluster host. Never waits for memory and is never closed to reclaim it.
    Host,
}

/// A connection's quota: how many bytes of each shared memory pool it may hold or wait for.
#[derive(Debug)]
pub(super) struct ConnectionQuota {
    pub(super) arrived: Pool,
    pub(super) uploads: Pool,
    pub(super) responses: Pool,
}

impl ConnectionQuota {
    pub(super) fn new(shares: &MemoryShares) -> ConnectionQuota {
        ConnectionQuota {
            arrived: Pool::new(shares.requests / CONNECTION_QUOTA_DIVISOR),
            uploads: Pool::new(shares.requests / CONNECTION_QUOTA_DIVISOR),
            responses: Pool::new(shares.responses / CONNECTION_QUOTA_DIVISOR),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ConnectionMemoryTable {
    open: Mutex<BTreeMap<u64, Weak<ConnectionMemory>>>,
    /// Total bytes used by all connections. It can briefly be negative, if closing a connection subtracts
    /// bytes that another thread has not added yet.
    bytes: AtomicIsize,
}

impl ConnectionMemoryTable {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed).max(0).cast_unsigned()
    }

    fn all(&self) -> Vec<Arc<ConnectionMemory>> {
        lock(&self.open).values().filter_map(Weak::upgrade).collect()
    }
}

/// Memory usage of one connection.
#[derive(Debug)]
pub(crate) struct ConnectionMemory {
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) id: u64,
    bytes: AtomicUsize,
    /// Total bytes of large request bodies received on this connection, used to detect stalled uploads.
    pub(super) received: AtomicUsize,
    class: AtomicU8,
    allowance: OnceLock<ConnectionQuota>,
    task: AtomicWaker,
}

/// Guard that counts bytes towards a connection's memory usage until dropped.
#[derive(Debug)]
pub(crate) struct MemoryGuard {
    pub(crate) account: Arc<ConnectionMemory>,
    bytes: usize,
}

impl MemoryBudget {
    pub(crate) fn open_account(self: &Arc<Self>) -> Arc<ConnectionMemory> {
        let account = Arc::new(ConnectionMemory {
            budget: Arc::clone(self),
            id: self.new_id(),
            bytes: AtomicUsize::new(0),
            received: AtomicUsize::new(0),
            class: AtomicU8::new(ConnectionClass::Unauthenticated as u8),
            allowance: OnceLock::new(),
            task: AtomicWaker::new(),
        });
        lock(&self.accounts.open).insert(account.id, Arc::downgrade(&account));
        account
    }

    /// Closes all connections that authenticated with the container hosts' shared key. Called when that key is revoked.
    pub(crate) fn close_host_connections(&self) {
        self.accounts
            .all()
            .iter()
            .filter(|account| account.connection_class() == ConnectionClass::Host)
            .for_each(|account| account.close());
    }

    /// Reclaims memory by closing the connections that use the most, starting with unauthenticated ones while
    /// those exceed their shared quota. Continues until 1/16 of the connection memory limit is free, so that
    /// this full scan runs rarely.
    fn close_largest_connections(&self) {
        let share = self.shares.connections;
        let accounts = self
            .accounts
            .all()
            .into_iter()
            .map(|account| (account.bytes(), account.connection_class(), account));
        let mut accounts: Vec<_> = accounts
            .filter(|(_, class, _)| *class != ConnectionClass::Host)
            .collect();
        accounts.sort_by_key(|(bytes, ..)| *bytes);
        let mut sum = 0;
        let (excess, rest): (Vec<_>, Vec<_>) = accounts.into_iter().partition(|(bytes, class, _)| {
            *class == ConnectionClass::Unauthenticated && {
                sum += bytes;
                sum > share / CONNECTION_QUOTA_DIVISOR
            }
        });
        let victims = rest.into_iter().chain(excess).rev();
        for (.., account) in victims.take_while(|_| self.accounts.bytes() > share - share / 16) {
            account.close();
        }
    }
}

impl ConnectionMemory {
    /// Adds `bytes` to the connection's memory usage without waiting. If all connections together then exceed
    /// their limit, some are closed, possibly this one.
    pub(crate) fn track_memory(self: &Arc<Self>, bytes: usize) -> MemoryGuard {
        let mut charge = MemoryGuard {
            account: Arc::clone(self),
            bytes: 0,
        };
        charge.set(bytes);
        charge
    }

    /// While authentication is disabled, unauthenticated clients count as users.
    pub(crate) fn connection_class(&self) -> ConnectionClass {
        match self.class.load(Ordering::Relaxed) {
            class if class == ConnectionClass::Host as u8 => ConnectionClass::Host,
            class if class == ConnectionClass::Container as u8 => ConnectionClass::Container,
            class
                if class == ConnectionClass::Unauthenticated as u8
                    && self.budget.requires_login.load(Ordering::Relaxed) =>
            {
                ConnectionClass::Unauthenticated
            }
            _ => ConnectionClass::User,
        }
    }

    pub(crate) fn raise_connection_class(&self, class: ConnectionClass) {
        self.class.fetch_max(class as u8, Ordering::Relaxed);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.bytes.load(Ordering::Acquire) & CLOSED_FLAG_BIT != 0
    }

    /// Returns `Ready` once the connection must be closed to reclaim memory. Only the connection's own task
    /// may call this, because only one waker is stored.
    pub(crate) fn poll_closed(&self, context: &Context<'_>) -> Poll<()> {
        self.task.register(context.waker());
        if self.is_closed() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    pub(super) fn close(&self) {
        let before = self.bytes.fetch_or(CLOSED_FLAG_BIT, Ordering::AcqRel);
        if before & CLOSED_FLAG_BIT == 0 {
            self.budget
                .accounts
                .bytes
                .fetch_sub(before.cast_signed(), Ordering::Relaxed);
            self.task.wake();
        }
    }

    pub(super) fn bytes(&self) -> usize {
        Some(self.bytes.load(Ordering::Relaxed))
            .filter(|bytes| bytes & CLOSED_FLAG_BIT == 0)
            .unwrap_or(0)
    }

    pub(super) fn quota(&self) -> &ConnectionQuota {
        match self.connection_class() {
            ConnectionClass::Unauthenticated => &self.budget.unauthenticated,
            ConnectionClass::User | ConnectionClass::Container | ConnectionClass::Host => {
                self.allowance.get_or_init(|| ConnectionQuota::new(&self.budget.shares))
            }
        }
    }
}

impl Drop for ConnectionMemory {
    fn drop(&mut self) {
        lock(&self.budget.accounts.open).remove(&self.id);
    }
}

impl MemoryGuard {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        if change == 0 || self.account.bytes.fetch_add(change, Ordering::Relaxed) & CLOSED_FLAG_BIT != 0 {
            return;
        }
        let (budget, change) = (&self.account.budget, change.cast_signed());
        let total = budget.accounts.bytes.fetch_add(change, Ordering::Relaxed) + change;
        if change > 0 && total > budget.shares.connections.cast_signed() {
            budget.close_largest_connections();
        }
    }
}

impl Drop for MemoryGuard {
    fn drop(&mut self) {
        self.set(0);
    }
}
