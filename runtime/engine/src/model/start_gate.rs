//! Containers that run only while somebody else agrees: another host may run them by now.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use tokio::sync::watch;

/// Whether a container may start after all.
pub type Verdict = Pin<Box<dyn Future<Output = bool> + Send>>;

/// Knows which containers may have moved while the engine was down.
pub trait StartGate: Debug + Send + Sync {
    /// The engine wants to start this container. `None` lets it start at once.
    fn hold(&self, id: &str) -> Option<Verdict>;

    /// Whether a container that does not run starts with the engine although its restart policy does not say so. `was_interrupted`:
    /// it ran when the engine was last there, and did not end well.
    fn resumes(&self, id: &str, was_interrupted: bool, has_policy: bool) -> bool;

    /// Whether the cluster has placed a container. One that a client has stopped then stays stopped, also with `--restart always`.
    fn is_placed(&self, id: &str) -> bool;

    /// Whether a container that does not run is needed all the same, so that a prune leaves it: it moves, or waits for its start.
    fn is_needed(&self, id: &str) -> bool;

    /// Whether a move has begun to stop a container. Another host is about to run it, so it does not start here.
    fn is_leaving(&self, id: &str) -> bool;

    /// The settings or the state of a container have changed, perhaps without an event.
    fn changed(&self, id: &str);

    /// The engine has started it, or will not.
    fn passed(&self, id: &str);

    /// For a container that must never run twice, the time since the boot at which it is killed. It does not start after that.
    fn deadline(&self, id: &str) -> Option<Duration>;

    /// The deadlines of all such containers, as they are postponed. One that leaves the list runs on without a deadline.
    fn deadlines(&self) -> watch::Receiver<BTreeMap<String, Duration>>;
}
