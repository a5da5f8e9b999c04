//! v3 API counters, used only for `/metrics`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the latency buckets: Prometheus's defaults, which etcd uses.
pub(crate) const LATENCY_BOUNDS_MS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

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
    /// Per-method counters, initialized on first use.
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
    /// Completed calls by duration; the last bucket has no upper bound.
    pub(crate) latency: [AtomicU64; LATENCY_BOUNDS_MS.len() + 1],
    pub(crate) total_us: AtomicU64,
}

impl CallCounts {
    pub(crate) fn record_latency(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = LATENCY_BOUNDS_MS.partition_point(|bound| bound * 1_000 < micros);
        self.latency[bucket].fetch_add(1, Ordering::Relaxed);
        self.total_us.fetch_add(micros, Ordering::Relaxed);
    }
}
