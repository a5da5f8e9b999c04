//! The limits on a project's replicas. A plan has a request for each plain container, so a number could take all memory.

use std::collections::BTreeMap;

use crate::error::{ComposeError, Result};
use crate::service::{ContainerRef, Service};

/// As many as a whole cluster has. More are refused.
const MAX_REPLICAS: u64 = 5_000;

/// The size of all create requests as JSON: over 6 KiB for each of the most replicas. More is refused.
const MAX_PLANNED_BYTES: u64 = 32 << 20;

/// About what a link adds to a request, for each container that it leads to.
const LINK_BYTES: u64 = 100;

/// Checks the number of replicas, in which a service without any counts as one.
pub(crate) fn check_count(services: &BTreeMap<String, Service>) -> std::result::Result<(), String> {
    let count: u64 = services.values().map(|service| u64::from(service.scale.max(1))).sum();
    if count > MAX_REPLICAS {
        return Err(format!(
            "{count} replicas exceed the limit of {MAX_REPLICAS} for a project"
        ));
    }
    Ok(())
}

/// Checks the size of the requests for all plain containers, without building them.
pub(crate) fn check_planned_size(services: &BTreeMap<String, Service>) -> Result<()> {
    let mut bytes = 0_u64;
    for service in services.values() {
        let replicas = u64::from(service.scale.max(1));
        bytes = bytes.saturating_add(request_bytes(service, services).saturating_mul(replicas));
        if bytes > MAX_PLANNED_BYTES {
            return Err(ComposeError::usage(format!(
                "service {}: with its replicas, the project exceeds the limit of {} MiB for the settings of all \
                 containers",
                service.name,
                MAX_PLANNED_BYTES >> 20
            )));
        }
    }
    Ok(())
}

fn request_bytes(service: &Service, services: &BTreeMap<String, Service>) -> u64 {
    let Service {
        config,
        host,
        uploads,
        networks,
        hooks,
        ..
    } = service;
    let settings = serde_json::to_vec(&(config, host, uploads, networks, hooks.label()));

    let containers_of = |other: &ContainerRef| match other {
        ContainerRef::Service(name) => services.get(name).map_or(1, |other| u64::from(other.scale.max(1))),
        ContainerRef::Container(_) => 1,
    };
    let links: u64 = service.shares.links.iter().map(|(other, _)| containers_of(other)).sum();
    settings.unwrap_or_default().len() as u64 + links * networks.len().max(1) as u64 * LINK_BYTES
}
