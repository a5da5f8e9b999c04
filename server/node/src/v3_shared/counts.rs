//! Counters of the v3 API, for `/metrics`. Nothing decides by them.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

/// gRPC's codes as etcd's metrics name them, by their numbers.
pub(crate) const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

#[derive(Debug, Default)]
pub(crate) struct Counts {
    /// Of each method, from the first call of any on.
    pub(crate) calls: OnceLock<Box<[CallCounts]>>,
    /// Bytes of the messages that clients sent.
    pub(crate) received_bytes: AtomicU64,
    /// Bytes of the messages that clients got.
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) ranges: AtomicU64,
    pub(crate) renewals: AtomicU64,
    /// Events that watches got.
    pub(crate) events: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    pub(crate) service: &'static str,
    pub(crate) method: &'static str,
    /// `unary`, `server_stream` or `bidi_stream`.
    pub(crate) kind: &'static str,
    pub(crate) started: AtomicU64,
    /// By the code that they ended with.
    pub(crate) handled: [AtomicU64; CODES.len()],
}
