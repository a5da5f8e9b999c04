//! Whose turn it is where several containers have one name.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::RecordType;

/// Names whose turns are counted; with one more all begin anew.
const MOST_NAMES: usize = 4096;

/// How often each name was answered, by the kind of address that was asked for: clients ask for both kinds in turn.
#[derive(Debug, Default)]
pub(super) struct Turns(Mutex<HashMap<(String, RecordType), usize>>);

impl Turns {
    /// Has the list begin with another one each time.
    pub(super) fn turn<T>(&self, query: &Query, list: &mut [T]) {
        if list.len() < 2 {
            return;
        }
        let name = query.name.to_lowercase().to_ascii();
        // The map is changed by whole entries only.
        let mut answered = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if answered.len() >= MOST_NAMES {
            answered.clear();
        }
        let turn = answered.entry((name, query.query_type)).or_default();
        list.rotate_left(*turn % list.len());
        *turn = turn.wrapping_add(1);
    }
}
