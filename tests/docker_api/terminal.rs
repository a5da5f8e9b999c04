//! A client on a terminal of its own, as a person has it.

use std::time::Duration;

pub(crate) use berth_harness::PtyClient;

/// Longest wait for a client that somebody types to.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
