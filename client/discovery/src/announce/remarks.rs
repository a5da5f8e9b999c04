//! What users wrote about their containers and cannot be so: each container is told of once, in the log.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_wire::registration::{Registration, Registrations};

use super::documents::left_out;
use super::instances::refused_names;
use super::made::differing;
use super::service_settings::{RefusedName, ServiceSettings};
use super::traefik::{is_router_rule, is_rule};
use crate::layout::RegistryLayout;

/// Containers that are gone and remembered all the same: one that is started again has nothing new to tell.
const MOST_GONE: usize = 1000;

/// The containers that have been looked at, by their ids. What users write about one never changes.
#[derive(Debug, Default)]
pub(super) struct Remarks {
    known: BTreeSet<String>,
    /// The last list: most of the next one is the same.
    last: Registrations,
}

impl Remarks {
    /// Says what there is to say of containers that are new.
    pub(super) fn tell(&mut self, registered: &Registrations, layouts: &[RegistryLayout]) {
        let last = std::mem::replace(&mut self.last, Arc::clone(registered));
        let (_, new) = differing(&last, registered);
        for container in &registered[new] {
            if self.known.insert(container.container_id.clone()) {
                tell(container, layouts);
            }
        }
        if self.known.len() > registered.len() + MOST_GONE {
            let there = registered.iter().map(|container| container.container_id.as_str());
            let there: BTreeSet<&str> = there.collect();
            self.known.retain(|id| there.contains(id.as_str()));
        }
    }
}

fn tell(container: &Registration, layouts: &[RegistryLayout]) {
    let id = &container.container_id;
    for RefusedName { name, reason, .. } in refused_names(std::slice::from_ref(container)) {
        tracing::warn!(
            container = id,
            service = name,
            reason,
            "the name of the service is refused, the container's own name stands for it"
        );
    }
    for what in left_out(container) {
        tracing::warn!(
            container = id,
            name = container.name,
            "the registration is not whole: {what}"
        );
    }
    let rules = container.endpoints.iter().filter_map(|endpoint| {
        let rule = ServiceSettings::new(container, endpoint.port).traefik_rule();
        rule.filter(|rule| !is_rule(rule) && !is_router_rule(rule))
    });
    if layouts.contains(&RegistryLayout::Traefik) && rules.count() > 0 {
        tracing::warn!(
            container = id,
            "its rule for traefik is empty, too long or has quotes, backslashes or control characters, and is left out"
        );
    }
}
