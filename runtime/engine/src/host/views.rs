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
pub(crate) struct Views(Mutex<HashMap<String, Arc<ViewLock>>>);

#[derive(Debug, Default)]
struct ViewLock {
    gate: Arc<RwLock<()>>,
    /// The root that lookers have, as long as there are any.
    root: Mutex<Weak<Root>>,
}

/// As long as it is held the container is not started; a running one runs on, or ends.
#[derive(Debug)]
pub(crate) struct View {
    slot: Arc<ViewLock>,
    _gate: OwnedRwLockReadGuard<()>,
}

/// As long as it is held nobody looks at the container.
#[derive(Debug)]
pub(crate) struct ExclusiveView {
    _slot: Arc<ViewLock>,
    _gate: OwnedRwLockWriteGuard<()>,
}

impl Views {
    fn slot(&self, id: &str) -> Arc<ViewLock> {
        // Only whole entries come and go.
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        Arc::clone(slots.entry(id.to_owned()).or_default())
    }

    /// Waits for a start that is under way. What is known of the container must be asked for after this.
    pub(crate) async fn look(&self, id: &str) -> View {
        let slot = self.slot(id);
        let gate = Arc::clone(&slot.gate).read_owned().await;
        View { slot, _gate: gate }
    }

    /// Waits for all that look at the container.
    pub(crate) async fn alone(&self, id: &str) -> ExclusiveView {
        let slot = self.slot(id);
        let gate = Arc::clone(&slot.gate).write_owned().await;
        ExclusiveView {
            _slot: slot,
            _gate: gate,
        }
    }
}

impl View {
    /// Whether a start or a removal waits until nobody looks any more.
    pub(crate) fn is_awaited(&self) -> bool {
        // Who wants it alone goes before those who look later.
        self.slot.gate.try_read().is_err()
    }

    /// The root that others look at, or one that `open` makes. That of a run which has ended meanwhile is as good: its
    /// layers are the same, and they are in use as long as somebody has it.
    pub(crate) fn root<E>(&self, open: impl FnOnce() -> Result<Root, E>) -> Result<Arc<Root>, E> {
        // The worst that a panic leaves is a root that nobody has.
        let mut known = self.slot.root.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(root) = known.upgrade() {
            return Ok(root);
        }
        let root = Arc::new(open()?);
        *known = Arc::downgrade(&root);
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
    async fn lookers_share_a_root_and_a_start_waits_for_them() {
        let views = Views::default();
        let (one, two) = (views.look("a").await, views.look("a").await);
        let open = || Root::at(std::path::Path::new("/"));
        let root = one.root(open).unwrap();
        assert!(Arc::ptr_eq(&root, &two.root(open).unwrap()), "one mount");
        assert!(!one.is_awaited());
        let mut start = pin!(views.alone("a"));
        assert!(!is_ready(start.as_mut()));
        assert!(one.is_awaited());
        drop(views.alone("b").await);
        drop(one);
        assert!(!is_ready(start.as_mut()));
        drop((two, root));
        let alone = start.await;
        let mut look = pin!(views.look("a"));
        assert!(!is_ready(look.as_mut()), "not before the start is over");
        drop(alone);
        assert!(look.await.slot.root.lock().unwrap().upgrade().is_none());
        drop(views.look("b").await);
        assert_eq!(
            views.0.lock().unwrap().len(),
            1,
            "those that nobody needs are forgotten"
        );
    }
}
