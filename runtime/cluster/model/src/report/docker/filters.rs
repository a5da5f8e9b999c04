//! The filters of service and task lists.

use std::collections::BTreeMap;

use berth_wire::labels::has_label;

use crate::schema::CommandError;
use crate::services::Service;

/// The values of each filter. An object must match one value of every filter, and all values of `label`.
pub type Filters = BTreeMap<String, Vec<String>>;

pub(super) fn check_names(filters: &Filters, known: &[&str]) -> Result<(), CommandError> {
    match filters.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(CommandError::invalid(format!("invalid filter '{name}'"))),
        None => Ok(()),
    }
}

pub(super) fn values<'a>(filters: &'a Filters, name: &str) -> &'a [String] {
    filters.get(name).map(Vec::as_slice).unwrap_or_default()
}

/// Whether the filter is absent, or one of its values matches.
pub(super) fn passes(filters: &Filters, name: &str, is_match: impl Fn(&str) -> bool) -> bool {
    let values = values(filters, name);
    values.is_empty() || values.iter().map(String::as_str).any(is_match)
}

/// Whether the service has each `NAME` or `NAME=VALUE` of the filter `label`.
pub(super) fn has_labels(filters: &Filters, service: &Service) -> bool {
    let labels = &service.current.spec.labels;
    values(filters, "label").iter().all(|label| has_label(labels, label))
}
