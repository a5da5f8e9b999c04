//! The guard key. Every change of a service, secret or config compares and rewrites it, which makes checks of names,
//! ports and limits atomic.

use berth_wire::transaction::Transaction;

use super::keys;
use crate::schema::{State, TransactionBuilder};

/// Ends a transaction by comparing and rewriting the guard.
pub(crate) fn finish(state: &State, writes: &mut TransactionBuilder) -> Transaction {
    writes
        .if_key_unchanged(keys::guard(), state.services.lock.as_ref())
        .set(keys::guard(), &true)
        .build()
}

#[cfg(test)]
pub(crate) mod tests;
