//! The names of a task's slot.

use berth_wire::labels::ALIAS_LABEL;

use super::{Service, Task};
use crate::schema::State;

/// Stands for the slot in an alias.
pub(crate) const SLOT_PLACEHOLDER: char = '#';

pub(crate) fn slot_name(state: &State, service: &Service, task: &Task) -> String {
    format!("{}.{}", service.name, state.host_name_of_field(&task.slot_name()))
}

pub(crate) fn alias_pattern(service: &Service) -> Option<&str> {
    service.container().labels.get(ALIAS_LABEL).map(String::as_str)
}

pub(crate) fn expand_alias(state: &State, pattern: &str, task: &Task) -> String {
    pattern.replace(SLOT_PLACEHOLDER, &number_or_host(state, task))
}

fn number_or_host(state: &State, task: &Task) -> String {
    match task.slot {
        0 => task.home.as_ref().map_or("", |home| state.host_name(home)).to_owned(),
        number => number.to_string(),
    }
}
