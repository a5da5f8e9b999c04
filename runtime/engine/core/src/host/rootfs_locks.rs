//! Per-container read-write locks between file access and starts, so that overlay layers are never mounted
//! twice (undefined behaviour in the kernel).
//!
//! Readers share one mount; a start is exclusive. As in Docker, a start waits for a running copy to finish,
//! but a stalled client is disconnected.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use berth_exec::RootfsMount;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// The rootfs locks currently in use, by container ID.
#[derive(Debug, Default)]
pub(crate) struct RootfsLocks(Mutex<HashMap<String, Arc<RootfsLock>>>);

#[derive(Debug, Default)]
struct RootfsLock {
    lock: Arc<RwLock<()>>,
    /// The container's rootfs mount, shared by all holders of the read lock.
    root: Mutex<Weak<RootfsMount>>,
}

/// Shared lock: the container cannot be started, though a running one may continue or exit.
#[derive(Debug)]
pub(crate) struct RootfsReadGuard {
    slot: Arc<RootfsLock>,
    _guard: OwnedRwLockReadGuard<()>,
}

/// Exclusive lock: blocks all external access to the container's files.
#[derive(Debug)]
pub(crate) struct RootfsWriteGuard {
    _slot: Arc<RootfsLock>,
    _guard: OwnedRwLockWriteGuard<()>,
}

impl RootfsLocks {
    fn get_or_create(&self, id: &str) -> Arc<RootfsLock> {
        // Ignore mutex poisoning: a panic cannot leave a map entry half-updated.
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        Arc::clone(slots.entry(id.to_owned()).or_default())
    }

    /// Takes a shared lock on a container's rootfs, waiting for any container start in progress. Callers must
    /// read the container's state after locking.
    pub(crate) async fn lock_shared(&self, id: &str) -> RootfsReadGuard {
        let slot = self.get_or_create(id);
        let guard = Arc::clone(&slot.lock).read_owned().await;
        RootfsReadGuard { slot, _guard: guard }
    }

    /// Takes the exclusive lock, waiting for all readers.
    pub(crate) async fn lock_exclusive(&self, id: &str) -> RootfsWriteGuard {
        let slot = self.get_or_create(id);
        let guard = Arc::clone(&slot.lock).write_owned().await;
        RootfsWriteGuard {
            _slot: slot,
            _guard: guard,
        }
    }
}

impl RootfsReadGuard {
    /// Whether a container start or removal is waiting for the rootfs read locks to be released.
    pub(crate) fn has_waiting_writer(&self) -> bool {
        // The lock is fair, so `try_read` fails when a writer is queued.
        self.slot.lock.try_read().is_err()
    }

    /// Returns the rootfs handle shared with other readers, or opens one with `open`. A handle taken while
    /// the container was running stays usable after it exits, because it keeps the same layers mounted.
    pub(crate) fn get_or_open_root<E>(
        &self,
        open: impl FnOnce() -> Result<RootfsMount, E>,
    ) -> Result<Arc<RootfsMount>, E> {
        // Ignore mutex poisoning: at worst the cached `Weak` is stale and the rootfs is opened again.
        let mut cached = self.slot.root.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(root) = cached.upgrade() {
            return Ok(root);
        }
        let root = Arc::new(open()?);
        *cached = Arc::downgrade(&root);
        Ok(root)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn is_ready<T>(future: std::pin::Pin<&mut impl Future<Output = T>>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[tokio::test]
    async fn readers_share_a_root_and_block_a_start() {
        let locks = RootfsLocks::default();
        let (one, two) = (locks.lock_shared("a").await, locks.lock_shared("a").await);
        let open = || RootfsMount::from_host_path(std::path::Path::new("/"));
        let root = one.get_or_open_root(open).unwrap();
        assert!(Arc::ptr_eq(&root, &two.get_or_open_root(open).unwrap()), "one mount");
        assert!(!one.has_waiting_writer());
        let mut start = pin!(locks.lock_exclusive("a"));
        assert!(!is_ready(start.as_mut()));
        assert!(one.has_waiting_writer());
        drop(locks.lock_exclusive("b").await);
        drop(one);
        assert!(!is_ready(start.as_mut()));
        drop((two, root));
        let exclusive = start.await;
        let mut read = pin!(locks.lock_shared("a"));
        assert!(!is_ready(read.as_mut()), "not before the start is over");
        drop(exclusive);
        assert!(read.await.slot.root.lock().unwrap().upgrade().is_none());
        drop(locks.lock_shared("b").await);
        assert_eq!(locks.0.lock().unwrap().len(), 1, "unused locks are dropped");
    }
}
