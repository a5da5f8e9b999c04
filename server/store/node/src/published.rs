//! The state that the event loop publishes to readers, and withdraws while it replaces a large one.

use crate::clock::ClockOffsets;
use arc_swap::{ArcSwap, Guard};
use berth_replica::Status;
use berth_store::View;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A read-only copy of the store and Raft status, which the event loop publishes to request handlers after
/// each batch of requests.
#[derive(Debug)]
pub(crate) struct PublishedState {
    pub(crate) view: View,
    pub(crate) status: Status,
    pub(crate) times: ClockOffsets,
}

/// The latest [`PublishedState`].
#[derive(Debug)]
pub(crate) struct Published {
    state: ArcSwap<PublishedState>,
    /// Stands in for a withdrawn state. No reader may get it, since it has neither keys nor users.
    placeholder: Arc<PublishedState>,
    waiting: Mutex<()>,
    restored: Condvar,
}

impl Published {
    pub(crate) fn new(state: PublishedState) -> Published {
        let placeholder = Arc::new(PublishedState {
            view: View::default(),
            ..state
        });
        Published {
            state: ArcSwap::from_pointee(state),
            placeholder,
            waiting: Mutex::default(),
            restored: Condvar::new(),
        }
    }

    /// The latest state. Blocks while it is withdrawn.
    pub(crate) fn load(&self) -> Guard<Arc<PublishedState>> {
        loop {
            let state = self.state.load();
            if !self.is_placeholder(&state) {
                return state;
            }
            self.wait_until_restored();
        }
    }

    /// Like [`Published::load`], for a reader that keeps the state for longer.
    pub(crate) fn load_full(&self) -> Arc<PublishedState> {
        Guard::into_inner(self.load())
    }

    /// Publishes a state, and returns the previous one.
    pub(crate) fn swap(&self, state: Arc<PublishedState>) -> Arc<PublishedState> {
        let previous = self.state.swap(state);
        if self.is_placeholder(&previous) {
            let _waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            self.restored.notify_all();
        }
        previous
    }

    /// Lets go of the state, so that it can be freed. Readers wait for the next [`Published::swap`].
    pub(crate) fn withdraw(&self) {
        self.state.store(Arc::clone(&self.placeholder));
    }

    fn is_placeholder(&self, state: &Arc<PublishedState>) -> bool {
        Arc::ptr_eq(state, &self.placeholder)
    }

    #[cold]
    fn wait_until_restored(&self) {
        block_only_this_task(|| {
            let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            drop(
                self.restored
                    .wait_while(waiting, |()| self.is_placeholder(&self.state.load())),
            );
        });
    }
}

/// Runs `wait` after handing the thread's other tasks to another thread, so that peers and the engine are still served.
pub(crate) fn block_only_this_task<T>(wait: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
        return tokio::task::block_in_place(wait);
    }
    wait()
}
