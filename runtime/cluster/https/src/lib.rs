//! The reverse proxy behind the label `berth.https`. It knows no store: all that it serves is in a [`Table`].
//!
//! A request passes `connection` (PROXY header, TLS, HTTP), `respond` (checks and routing), `forward` (the choice of a
//! task, and retries) and `pool`. Idle connections have no timers: one periodic sweep applies their limits.
#![forbid(unsafe_code)]

mod certificate;
mod clients;
mod connection;
mod durations;
mod forward;
mod gate;
mod head;
mod limits;
#[cfg(test)]
#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;
mod path;
mod pool;
mod proxy;
mod reason;
mod reply;
mod respond;
mod routing;
mod socket;
mod table;
mod tally;
mod task_counts;
mod upload;
mod users;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use certificate::{CertificateError, CertificateInfo, check_certificate};
pub use durations::Durations;
pub use head::Scheme;
pub use limits::Limits;
pub use proxy::Proxy;
#[cfg(any(test, fuzzing))]
pub use respond::fuzz::check as fuzz_proxy;
pub use table::{Action, Backend, Endpoint, Protocol, Report, Route, Table};
pub use tally::ReasonCount;
pub use task_counts::TaskCount;
pub use users::{UsersError, check_users};

/// Ignores poison, so that one request's panic does not spread.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_nanos() -> u64 {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_nanos().try_into().unwrap_or(u64::MAX)
}
