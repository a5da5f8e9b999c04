//! v3 API counters, used only for `/metrics`.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

/// gRPC status code names as in etcd's metrics, indexed by code.
pub(crate) const GRPC_CODE_NAMES: [&str; 17] = [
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
pub(crate) struct V3Counters {
    /// Per-method counters, initialized on the first RPC.
    pub(crate) calls: OnceLock<Box<[CallCounts]>>,
    /// Message bytes received from clients.
    pub(crate) received_bytes: AtomicU64,
    /// Message bytes sent to clients.
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) ranges: AtomicU64,
    pub(crate) renewals: AtomicU64,
    /// Events sent to watches.
    pub(crate) events: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    pub(crate) service: &'static str,
    pub(crate) method: &'static str,
    /// The RPC type for the metrics label: `unary`, `server_stream` or `bidi_stream`.
    pub(crate) kind: &'static str,
    pub(crate) started: AtomicU64,
    /// Completed calls by gRPC status code.
    pub(crate) handled: [AtomicU64; GRPC_CODE_NAMES.len()],
}
