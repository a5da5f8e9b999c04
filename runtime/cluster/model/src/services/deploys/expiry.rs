//! Deletes the parts that never got their head, and the results that no client needs any more.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::transaction::Transaction;

use crate::schema::{Changes, State, Stored, TransactionBuilder};
use crate::services::{DeployDocuments, DeployResult, keys};

/// A client that has lost its connection may ask for a result for this long.
const RESULT_NANOS: i64 = 3600 * NANOS_PER_SECOND;
/// Of a project's results within that time, only this many stay. Each has a line for each service.
const MAX_RESULTS: usize = 32;
/// The last result of a project without services stays this long. It may be the only trace of a failure.
const LAST_RESULT_NANOS: i64 = 24 * RESULT_NANOS;
/// Fewer deploys in a row under a clock that is far ahead expire no result.
const CLOCK_WITNESSES: usize = 3;

/// The deletions that are due. `last` is the state of the last round.
pub(crate) fn delete_expired(
    state: &State,
    last: Option<&State>,
    new_transaction: impl Fn() -> TransactionBuilder,
) -> Vec<Transaction> {
    let deploys = state.services.deploys.iter();
    let abandoned = deploys.filter(|(_, documents)| documents.staging.is_none());
    let mut deletions =
        Vec::from_iter(abandoned.filter_map(|(name, documents)| delete_staged(name, documents, new_transaction())));

    if last.is_none_or(|last| concern_results(Changes::between(last, state))) {
        for (name, result) in expired_results(state) {
            let mut writes = new_transaction();
            deletions.push(writes.replace(keys::deploy_result(name), Some(result), None).build());
        }
    }
    deletions
}

/// Whether a result may have expired, or an earlier round may have failed to delete one.
fn concern_results(changes: Changes<'_>) -> bool {
    let is_gone = |id| {
        changes
            .new
            .services
            .all
            .get(id)
            .is_none_or(|service| service.is_removed())
    };
    changes.touch(|state| &state.services.deploy_results)
        || changes.touch_hosts()
        || changes.old.scheduler != changes.new.scheduler
        || changes.keys(|state| &state.services.all).into_iter().any(is_gone)
}

/// Deletes the directory of a deploy without a head. `None` if it has one, or is empty.
pub(crate) fn delete_staged(
    name: &str,
    documents: &DeployDocuments,
    mut writes: TransactionBuilder,
) -> Option<Transaction> {
    if documents.head.is_some() {
        return None;
    }

    // Deleting a directory that is gone would be an error, and not a conflict.
    let part = documents.parts.keys().map(|number| keys::deploy_part(name, *number));
    let resources = documents.resources.keys();
    let resource = resources.map(|number| keys::deploy_resource(name, *number));
    writes
        .if_exists(part.chain(resource).next()?)
        .if_missing(keys::deploy(name, "head"))
        .if_key_unchanged(keys::deploy(name, "staging"), documents.staging.as_ref())
        .delete_directory(keys::deploy_directory(name));
    Some(writes.build())
}

/// A project keeps its last result, and its last one with a number, which a `scale` must not hide. Ages count up to
/// the result that was stored last, so that no timer is needed: results expire only as fast as others arrive. A clock
/// may be wrong, so of the last [`CLOCK_WITNESSES`] the earliest counts.
fn expired_results(state: &State) -> Vec<(&String, &Stored<DeployResult>)> {
    let mut latest = Vec::from_iter(state.services.deploy_results.values());
    latest.sort_by_key(|result| Reverse((result.index, result.ended)));
    let Some(now) = latest.iter().take(CLOCK_WITNESSES).map(|result| result.ended).min() else {
        return Vec::new();
    };

    let mut by_project = BTreeMap::<&str, Vec<_>>::new();
    for (name, result) in &state.services.deploy_results {
        by_project.entry(&result.project).or_default().push((name, result));
    }
    let stacks = BTreeSet::from_iter(state.services.live().filter_map(|service| service.compose_project()));

    let mut expired = Vec::new();
    for (project, mut results) in by_project {
        results.sort_by_key(|(_, result)| Reverse(result.index));
        let last_numbered = results.iter().position(|(_, result)| result.progress.ticket.is_some());

        for (position, (name, result)) in results.into_iter().enumerate() {
            let age = now.saturating_sub(result.ended);
            let is_kept = if position == 0 || Some(position) == last_numbered {
                stacks.contains(project) || age < LAST_RESULT_NANOS
            } else {
                position < MAX_RESULTS && age < RESULT_NANOS
            };
            expired.extend((!is_kept).then_some((name, result)));
        }
    }
    expired
}
