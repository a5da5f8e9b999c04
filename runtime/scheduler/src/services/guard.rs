//! The guard key. Every change of a service, secret or config compares and rewrites it, which makes checks of names,
//! ports and limits atomic. Once it exists, hosts that do not support services can neither join nor start.
//!
//! A second key, which is written once, keeps out the hosts that lack [`SERVICES_V2_ATTRIBUTE`] in the same way.

use berth_wire::transaction::Transaction;

use super::parse::labels::{ALIAS_LABEL, OPTIONS_LABEL, VOLUMES_LABEL};
use super::template::has_escape;
use super::{Revision, SERVICES_ATTRIBUTE, SERVICES_V2_ATTRIBUTE, ServiceError, Settings, error, keys};
use crate::state::State;
use crate::writes::TransactionBuilder;

/// Checks that the cluster can have services, secrets and configs.
///
/// # Errors
/// If it has never had one, and a host's version is too old.
pub fn check_supported(state: &State) -> Result<(), ServiceError> {
    if state.services.guard.is_some() {
        return Ok(());
    }
    check_hosts(state, SERVICES_ATTRIBUTE, "services, secrets and configs need")
}

/// Checks that the cluster can use `feature`, which is one of those of [`SERVICES_V2_ATTRIBUTE`].
///
/// # Errors
/// 409 if it has never used one, and a host's version is too old.
pub fn check_v2(state: &State, feature: &str) -> Result<(), ServiceError> {
    if state.services.guard_v2.is_some() {
        return Ok(());
    }
    check_hosts(state, SERVICES_V2_ATTRIBUTE, &format!("{feature} needs"))
}

fn check_hosts(state: &State, attribute: &str, who_needs: &str) -> Result<(), ServiceError> {
    let old = state.hosts.values().filter(|host| !host.facts.contains_key(attribute));
    let mut names: Vec<&str> = old.map(|host| host.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    names.sort_unstable();
    let names = names.join(", ");
    let message = format!("{who_needs} a newer berth on every host: upgrade or remove {names}");
    Err(error(409, message))
}

/// Begins a transaction that uses `feature`. The first one keeps older hosts out, and fails if a host has joined.
pub(crate) fn require_v2(state: &State, feature: &str, writes: &mut TransactionBuilder) -> Result<(), ServiceError> {
    check_v2(state, feature)?;
    if state.services.guard_v2.is_none() {
        writes
            .if_key_unchanged(crate::keys::membership(), state.network.membership.as_ref())
            .set(keys::guard_v2(), &true);
    }
    Ok(())
}

/// Names the first feature of a spec that a host without [`SERVICES_V2_ATTRIBUTE`] would silently get wrong.
pub(super) fn v2_feature(settings: &Settings, revision: &Revision) -> Option<&'static str> {
    let container = &revision.spec.template["ContainerSpec"];
    let features = [
        (container["Labels"][ALIAS_LABEL].is_string(), "a Compose stack"),
        (settings.job.is_some(), "a job"),
        (container["Labels"][OPTIONS_LABEL].is_string(), OPTIONS_LABEL),
        (!settings.shared_volumes.is_empty(), VOLUMES_LABEL),
        (!settings.spread_labels.is_empty(), "a placement preference"),
        (!revision.other_images.is_empty(), "an image for several architectures"),
        (has_escape(container), "an escape in a template"),
    ];
    features.into_iter().find_map(|(is_used, name)| is_used.then_some(name))
}

/// Ends a transaction by comparing and rewriting the guard. The first one also fails if a host has joined.
pub(crate) fn finish(state: &State, writes: &mut TransactionBuilder) -> Transaction {
    let guard = state.services.guard.as_ref();
    if guard.is_none() {
        writes.if_key_unchanged(crate::keys::membership(), state.network.membership.as_ref());
    }
    writes
        .if_key_unchanged(keys::guard(), guard)
        .set(keys::guard(), &true)
        .build()
}

#[cfg(test)]
pub(super) mod tests;
