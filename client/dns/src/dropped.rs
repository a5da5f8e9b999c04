//! Questions by DNS that this process has dropped. Store and engine may both be in it, and each has a page of figures.

use std::sync::atomic::{AtomicU64, Ordering};

use berth_wire::prometheus::Page;

static DROPPED: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];

/// Why a question was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryDropReason {
    /// The kernel had no room for it.
    BufferFull,
    /// Too many waited for other servers already.
    TooManyForwarded,
}

impl QueryDropReason {
    /// So many more were dropped.
    pub fn count(self, queries: u64) {
        if queries > 0 {
            DROPPED[self as usize].fetch_add(queries, Ordering::Relaxed);
        }
    }
}

/// Tells of all of them.
pub fn write_dropped_query_metrics(page: &mut Page) {
    let name = "berth_dns_dropped_questions_total";
    let help =
        "Questions by DNS that were dropped: the kernel had no room, or too many waited for other servers.";
    page.head("counter", name, help);
    for (reason, count) in ["no_room", "too_many"].into_iter().zip(&DROPPED) {
        page.sample(name, &[("reason", reason)], count.load(Ordering::Relaxed));
    }
}
