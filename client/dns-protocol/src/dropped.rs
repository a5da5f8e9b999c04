//! Process-wide counters of dropped DNS queries. The store and the engine may share a process, and each has a
//! metrics endpoint.

use std::sync::atomic::{AtomicU64, Ordering};

use berth_wire::prometheus::Page;

static DROPPED_QUERIES: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// Why a DNS query was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryDropReason {
    /// The socket's receive buffer was full.
    BufferFull,
    /// Too many queries were already waiting for upstream servers.
    TooManyForwarded,
}

impl QueryDropReason {
    /// Adds to the drop counter for this reason.
    pub fn record_drops(self, queries: u64) {
        if queries > 0 {
            DROPPED_QUERIES[self as usize].fetch_add(queries, Ordering::Relaxed);
        }
    }
}

/// Writes the drop counters to a metrics page.
pub fn write_dropped_query_metrics(page: &mut Page) {
    let name = "berth_dns_dropped_questions_total";
    let help = "DNS queries dropped because the receive buffer was full or too many were waiting for upstream servers.";
    page.head("counter", name, help);
    for (reason, count) in ["no_room", "too_many"].into_iter().zip(&DROPPED_QUERIES) {
        page.sample(name, &[("reason", reason)], count.load(Ordering::Relaxed));
    }
}
