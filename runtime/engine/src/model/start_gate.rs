//! Containers that must not start with the engine before somebody else has agreed: another host may run them by now.

use std::fmt::Debug;
use std::pin::Pin;

/// Whether a container may start after all.
pub type Verdict = Pin<Box<dyn Future<Output = bool> + Send>>;

/// Knows which containers may have moved while the engine was down.
pub trait StartGate: Debug + Send + Sync {
    /// The engine wants to start this container. `None` lets it start at once.
    fn hold(&self, id: &str) -> Option<Verdict>;

    /// The engine has started it, or will not.
    fn passed(&self, id: &str);
}
