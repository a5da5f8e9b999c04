//! Logs warnings about invalid service settings, once per container.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_wire::registration::{Registration, Registrations};

use super::documents::omitted_data_warnings;
use super::instances::invalid_service_names;
use super::key_cache::differing_ranges;
use super::service_settings::{InvalidServiceName, ServiceSettings};
use super::traefik::{is_safe_rule, is_traefik_2_rule};
use crate::layout::RegistryLayout;

/// How many stopped containers are remembered, so that a restart does not repeat their warnings.
const MAX_REMEMBERED_STOPPED: usize = 1000;

/// Remembers which containers have been checked for invalid service settings. One check suffices, because the
/// settings never change.
#[derive(Debug, Default)]
pub(super) struct SettingsWarnings {
    checked: BTreeSet<String>,
    /// The container list from the previous check, used to skip unchanged containers.
    last: Registrations,
}

impl SettingsWarnings {
    /// Logs warnings for containers that have not been checked yet.
    pub(super) fn check_new_containers(&mut self, registered: &Registrations, layouts: &[RegistryLayout]) {
        let last = std::mem::replace(&mut self.last, Arc::clone(registered));
        let (_, new) = differing_ranges(&last, registered);
        for container in &registered[new] {
            if self.checked.insert(container.container_id.clone()) {
                log_warnings(container, layouts);
            }
        }
        if self.checked.len() > registered.len() + MAX_REMEMBERED_STOPPED {
            let current = registered.iter().map(|container| container.container_id.as_str());
            let current: BTreeSet<&str> = current.collect();
            self.checked.retain(|id| current.contains(id.as_str()));
        }
    }
}

fn log_warnings(container: &Registration, layouts: &[RegistryLayout]) {
    let id = &container.container_id;
    for InvalidServiceName { name, reason, .. } in invalid_service_names(std::slice::from_ref(container)) {
        tracing::warn!(
            container = id,
            service = name,
            reason,
            "the name of the service is refused, using the container name instead"
        );
    }
    for omission in omitted_data_warnings(container) {
        tracing::warn!(
            container = id,
            name = container.name,
            "the registration is incomplete: {omission}"
        );
    }
    let rules = container.endpoints.iter().filter_map(|endpoint| {
        let rule = ServiceSettings::new(container, endpoint.port).traefik_rule();
        rule.filter(|rule| !is_safe_rule(rule) && !is_traefik_2_rule(rule))
    });
    if layouts.contains(&RegistryLayout::Traefik) && rules.count() > 0 {
        tracing::warn!(
            container = id,
            "its rule for traefik is empty, too long or has quotes, backslashes or control characters, and is left out"
        );
    }
}
