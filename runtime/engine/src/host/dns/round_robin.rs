//! Whose turn it is where several containers have one name.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::RecordType;

/// Names whose turns are counted; with one more all begin anew.
const MAX_NAMES: usize = 4096;

/// How often each name was answered, by the kind of address that was asked for: clients ask for both kinds in turn.
#[derive(Debug, Default)]
pub(super) struct RoundRobin(Mutex<HashMap<(String, RecordType), usize>>);

impl RoundRobin {
    /// Has the list begin with another one each time.
    pub(super) fn rotate<T>(&self, query: &Query, list: &mut [T]) {
        if list.len() < 2 {
            return;
        }
        let name = query.name.to_lowercase().to_ascii();
        // The map is changed by whole entries only.
        let mut counters = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if counters.len() >= MAX_NAMES {
            counters.clear();
        }
        let counter = counters.entry((name, query.query_type)).or_default();
        list.rotate_left(*counter % list.len());
        *counter = counter.wrapping_add(1);
    }
}
