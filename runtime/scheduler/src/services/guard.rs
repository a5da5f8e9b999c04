//! The guard key. Every change of a service, secret or config compares and rewrites it, which makes checks of names,
//! ports and limits atomic. Once it exists, hosts that do not support services can neither join nor start.

use berth_wire::transaction::Transaction;

use super::{SERVICES_ATTRIBUTE, ServiceError, error, keys};
use crate::state::State;
use crate::writes::TransactionBuilder;

/// Checks that the cluster can have services, secrets and configs.
///
/// # Errors
/// If it has never had one, and a host's version is too old.
pub fn check_supported(state: &State) -> Result<(), ServiceError> {
    let hosts = state.hosts.values();
    let old = hosts.filter(|host| !host.facts.contains_key(SERVICES_ATTRIBUTE));
    let mut names: Vec<&str> = old.map(|host| host.name.as_str()).collect();
    if names.is_empty() || state.services.guard.is_some() {
        return Ok(());
    }
    names.sort_unstable();
    let names = names.join(", ");
    let message = format!("services, secrets and configs need a newer berth on every host: upgrade or remove {names}");
    Err(error(409, message))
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
