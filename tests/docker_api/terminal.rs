//! Runs a client in a pseudo-terminal, as an interactive user would.

use std::time::Duration;

pub(crate) use berth_harness::PtyClient;

/// Timeout for an interactive client.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
