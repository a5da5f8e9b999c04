//! Spawns Tokio tasks and boxes futures, with little generic code (`docs/adr/0039-less-generic-code.md`). [`pace`] says
//! when to try again, and [`slack`] when to give up.
//!
//! Tokio compiles its whole task machinery for each type of future or closure. Behind a box, all tasks with the same
//! output type share one copy.
#![forbid(unsafe_code)]

pub mod pace;
pub mod slack;

use std::pin::Pin;

use tokio::task::JoinHandle;

/// Hides a future's type, from `JoinSet::spawn` or from the many callers of a deep `async fn`.
///
/// The compiler proves that a future is `Send` by walking every path of awaited futures below it. A box ends that walk.
pub fn boxed<'a, T>(future: impl Future<Output = T> + Send + 'a) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    // Coercing the `Pin` instead of the `Box` would repeat the proof.
    let future: Box<dyn Future<Output = T> + Send + 'a> = Box::new(future);
    Box::into_pin(future)
}

/// Hides a closure's type from `Handle::spawn_blocking`.
pub fn boxed_fn<T>(work: impl FnOnce() -> T + Send + 'static) -> Box<dyn FnOnce() -> T + Send> {
    Box::new(work)
}

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(future))
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::task::spawn_blocking(boxed_fn(work))
}
