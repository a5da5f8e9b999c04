//! Round-robin ordering of DNS records for names shared by several containers.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::RecordType;

/// Limit on tracked names; beyond it all counters are reset.
const MAX_NAMES: usize = 4096;

/// Query counters per name and record type. Types are counted separately because clients alternate A and AAAA.
#[derive(Debug, Default)]
pub(super) struct RoundRobin(Mutex<HashMap<(String, RecordType), usize>>);

impl RoundRobin {
    /// Rotates the DNS records in `list` one position further each time the same query is made.
    pub(super) fn rotate<T>(&self, query: &Query, list: &mut [T]) {
        if list.len() < 2 {
            return;
        }
        let name = query.name.to_lowercase().to_ascii();
        // Ignore mutex poisoning: a panic cannot leave a counter half-updated.
        let mut counters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if counters.len() >= MAX_NAMES {
            counters.clear();
        }
        let counter = counters.entry((name, query.query_type)).or_default();
        list.rotate_left(*counter % list.len());
        *counter = counter.wrapping_add(1);
    }
}
