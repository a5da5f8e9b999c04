//! What the daemon and the proxy process agree on.
//!
//! An upgrade needs these parts, so they never change: [`PROXY`], [`DRAIN_SIGNAL`], [`Request::Status`],
//! [`Request::Listeners`] and [`Status::version`].

use std::io;

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use crate::detached::Kind;

/// A daemon sends no table to a process of another version. Raise it also for a table that older processes misread.
pub(super) const VERSION: u32 = 1;

pub(super) const PROXY: Kind = Kind {
    title: "HTTPS proxy",
    name: c"berth-https",
    argument: super::HTTPS_ARG,
    socket: "https.sock",
};

/// Makes a process stop accepting, finish its connections and exit. Unlike a request, it needs no socket.
pub(super) const DRAIN_SIGNAL: Signal = Signal::USR1;

/// Far more than 500 certificates and their tasks take. A larger table is an error.
pub(super) const MAX_TABLE_BYTES: usize = 64 * 1024 * 1024;

/// Enough for the counters of 20,000 routes. The daemon does not read a larger report.
pub(super) const MAX_REPORT_BYTES: usize = 4 * 1024 * 1024;

/// The response is a [`Status`], except to [`Request::Report`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Status,
    /// The response comes with the listeners.
    Listeners,
    /// Comes with a file that holds the table with this checksum.
    SetTable(u64),
    /// Comes with a listener. Fails before the first table.
    Listen,
    /// The response is the last status's report from this offset, as far as it fits into a message.
    Report(usize),
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) version: u32,
    /// Why the request failed.
    pub(super) errno: Option<i32>,
    /// The checksum of the table.
    pub(super) table: Option<u64>,
    /// The ports on which the process accepts.
    pub(super) ports: Vec<u16>,
    pub(super) report_bytes: usize,
}

impl Status {
    /// Reads only the version from the status of another version.
    pub(super) fn parse(bytes: &[u8]) -> io::Result<Self> {
        #[derive(Deserialize)]
        struct AnyVersion {
            version: u32,
        }
        Ok(match serde_json::from_slice(bytes)? {
            AnyVersion { version: VERSION } => serde_json::from_slice(bytes)?,
            AnyVersion { version } => Self {
                version,
                ..Self::default()
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_upgrade_needs_is_stable() {
        let requests = serde_json::to_string(&[Request::Status, Request::Listeners]).unwrap();
        assert_eq!(requests, r#"["Status","Listeners"]"#);
        assert_eq!(Status::parse(br#"{"version":9,"ports":"any"}"#).unwrap().version, 9);
    }
}
