//! Who looks at the files of a container from outside, and who starts it: its layers are never mounted twice at a time,
//! which the kernel calls undefined.
//!
//! Any number of lookers share one root. A start waits until they have gone, and they wait until it is over. Like Docker's
//! a start waits for a copy as long as that goes on; a client that moves nothing meanwhile is cut off.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use berth_exec::Root;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// The containers that somebody looks at or starts just now.
#[derive(Debug, Default)]
pub(crate) struct RootfsLocks(Mutex<HashMap<String, Arc<RootfsLock>>>);

#[derive(Debug, Default)]
struct RootfsLock {
    lock: Arc<RwLock<()>>,
    /// The root that lookers have, as long as there are any.
    root: Mutex<Weak<Root>>,
}

/// As long as it is held the container is not started; a running one runs on, or ends.
#[derive(Debug)]
pub(crate) struct RootfsReadGuard {
    slot: Arc<RootfsLock>,
    _guard: OwnedRwLockReadGuard<()>,
}

/// As long as it is held nobody looks at the container.
#[derive(Debug)]
pub(crate) struct RootfsWriteGuard {
    _slot: Arc<RootfsLock>,
    _guard: OwnedRwLockWriteGuard<()>,
}

impl RootfsLocks {
    fn slot(&self, id: &str) -> Arc<RootfsLock> {
        // Only whole entries come and go.
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        Arc::clone(slots.entry(id.to_owned()).or_default())
    }

    /// Waits for a start that is under way. What is known of the container must be asked for after this.
    pub(crate) async fn lock_shared(&self, id: &str) -> RootfsReadGuard {
        let slot = self.slot(id);
        let guard = Arc::clone(&slot.lock).read_owned().await;
        RootfsReadGuard { slot, _guard: guard }
    }

    /// Waits for all that look at the container.
    pub(crate) async fn lock_exclusive(&self, id: &str) -> RootfsWriteGuard {
        let slot = self.slot(id);
        let guard = Arc::clone(&slot.lock).write_owned().await;
        RootfsWriteGuard {
            _slot: slot,
            _guard: guard,
        }
    }
}

impl RootfsReadGuard {
    /// Whether a start or a removal waits until nobody looks any more.
    pub(crate) fn has_waiting_writer(&self) -> bool {
        // Who wants it alone goes before those who look later.
        self.slot.lock.try_read().is_err()
    }

    /// The root that others look at, or one that `open` makes. That of a run which has ended meanwhile is as good: its
    /// layers are the same, and they are in use as long as somebody has it.
    pub(crate) fn root<E>(&self, open: impl FnOnce() -> Result<Root, E>) -> Result<Arc<Root>, E> {
        // The worst that a panic leaves is a root that nobody has.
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
        let open = || Root::at(std::path::Path::new("/"));
        let root = one.root(open).unwrap();
        assert!(Arc::ptr_eq(&root, &two.root(open).unwrap()), "one mount");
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
        assert_eq!(
            locks.0.lock().unwrap().len(),
            1,
            "those that nobody needs are forgotten"
        );
    }
}
