//! Placement API: host labels and availability, the scheduling strategy, placement explanations and moves.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use berth_cluster_model::report::{
    explain_placements, explain_rejection, explain_service, explain_slots, skipped_by_rebalance,
};
use berth_cluster_model::services::rebalance::{order_move, propose_moves};
use berth_cluster_model::volumes::commands::check_drainable;
use berth_cluster_model::{StoredHostSettings, keys, propose_rebalance, submit_move_order};
use berth_futures::boxed;
use berth_sdk::{GetOptions, SetOptions};
use berth_wire::cluster::{Availability, HostRow, MoveRow, Strategy};
use berth_wire::ids::HostId;
use berth_wire::message::texts_and_remedies;
use berth_wire::operations::RebalancePlan;
use berth_wire::transaction::{SetWrite, Transaction, Write};
use serde::Deserialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{ApiResult, BoolQueryParam, InCluster, json_response, parse};
use crate::cluster::Cluster;
use crate::error::ClusterError;
use crate::identity::ca::labelled_access_names;
use crate::state::commit::{CommitOutcome, unconfirmed_write_error, write_error};
use crate::state::view::View;
use crate::state::{ClusterStore, change_rejected_error};

/// How long a rebalance waits for a connection to a host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the best-effort quorum read that brings the cached cluster state up to date.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum compare-and-swap attempts when updating a host's settings.
const MAX_UPDATE_ATTEMPTS: usize = 5;
/// A shorter reference counts only as a name.
const MIN_ID_PREFIX_LEN: usize = 12;
/// Maximum total size of a host's operator-set labels. Every host keeps them in memory.
const MAX_LABEL_BYTES: usize = 64 << 10;

/// Checks that a label name can be used in a placement constraint.
///
/// # Errors
/// Fails if the name is invalid or reserved.
pub fn check_label(name: &str) -> Result<(), ClusterError> {
    let rule = berth_cluster_model::Rule::parse(&format!("{name}==x"));
    if rule.is_ok_and(|rule| rule.key() == name) && !name.eq_ignore_ascii_case("node") {
        return Ok(());
    }
    Err(ClusterError::bad_request(format!(
        "label {name:?}: a name has letters, digits and - _ . /, and node stands for the host itself"
    )))
}

/// The version of a host's settings, reported as the node's `Version.Index` in Docker's API.
pub(super) fn host_settings_version(view: &View, host: &HostId) -> u64 {
    // Settings that were never written count as those of the first index.
    1 + view.settings.get(host).map_or(1, |settings| settings.index)
}

impl ClusterStore {
    /// Reads a host's settings with a quorum read, then waits briefly until the cached cluster state is at
    /// least that recent.
    pub(super) async fn catch_up_on_settings(&self, host: &HostId) {
        let quorum = GetOptions {
            quorum: true,
            ..GetOptions::default()
        };
        if let Ok(Ok(read)) = timeout(
            CATCH_UP_TIMEOUT,
            self.client.get(&keys::document_key("settings", host), quorum),
        )
        .await
        {
            let index = read.event.node.modified_index;
            self.wait_for_cached_state(CATCH_UP_TIMEOUT, |view| (view.index >= index).then_some(()))
                .await;
        }
    }

    /// Updates a host's labels, role or availability. With `version`, fails unless its settings are still at that one.
    ///
    /// `change` edits the settings, and returns whether the client has explicitly set the availability. It runs again
    /// after a conflict with another writer.
    pub(super) async fn change_settings(
        &self,
        host: &HostId,
        version: Option<u64>,
        change: impl Fn(&mut StoredHostSettings) -> bool,
    ) -> Result<(), ClusterError> {
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let view = self.snapshot();
            if version.is_some_and(|version| version != host_settings_version(&view, host)) {
                // Use Docker's exact error message, because clients match on it.
                return Err(ClusterError::conflict("update out of sequence"));
            }

            let stored = view.settings.get(host);
            let mut settings: StoredHostSettings = stored.map(|stored| (**stored).clone()).unwrap_or_default();
            let sets_availability = change(&mut settings);
            if sets_availability {
                if settings.host.availability == Availability::Drain {
                    check_drainable(&view, host)?;
                }
                // This command replaces an earlier `drain --volumes`. Without an index, the availability counts as
                // set by this very write.
                settings.moves_volumes = false;
                settings.availability_index = None;
            } else {
                // Keep the store index at which the availability was last set, or a change of labels would count as
                // a new drain.
                settings.availability_index = view.availability_index(host);
            }

            settings.host.labels.keys().try_for_each(|name| check_label(name))?;
            // This call only validates the labels.
            labelled_access_names(&settings.host.labels)?;
            let value = serde_json::to_string(&settings).unwrap_or_default();
            if value.len() > MAX_LABEL_BYTES {
                return Err(ClusterError::bad_request(format!(
                    "host labels exceed the limit of {MAX_LABEL_BYTES} bytes"
                )));
            }

            // The store rejects the write if another writer has created or changed the key since it was read.
            let write = Write::Set(SetWrite {
                key: keys::document_key("settings", host),
                value,
                prev_exist: stored.is_none().then_some(false),
                prev_index: stored.map(|stored| stored.index),
                ..SetWrite::default()
            });
            let transaction = Transaction {
                conditions: Vec::new(),
                writes: vec![write],
            };
            match self.write_for_client(&transaction).await? {
                CommitOutcome::Applied => return Ok(()),
                CommitOutcome::Rejected => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
                CommitOutcome::Unknown => return Err(unconfirmed_write_error()),
            }
        }
        Err(change_rejected_error())
    }

    /// Returns the cached cluster state, waiting until it has been loaded with a quorum read.
    async fn wait_for_synced_state(&self) -> Result<Arc<View>, ClusterError> {
        self.wait_for_initial_sync().await;
        self.require_synced()?;
        Ok(self.snapshot())
    }
}

pub(super) async fn set_strategy(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let value = json_response(&parse::<Strategy>(&body)?)?;
    let written = joined
        .store
        .client
        .set(&keys::placement_strategy(), &value, &SetOptions::default())
        .await;
    json_response(&written.map(drop).map_err(|error| write_error(&error))?)
}

/// Explains why each container and slot, or the one given by name or ID, was placed on its host. If none has that
/// name, explains the service of that name, or why the scheduler last rejected such a container.
pub(super) async fn get_placements(State(cluster): State<Arc<Cluster>>, name: Option<Path<String>>) -> ApiResult {
    let Some(joined) = cluster.joined() else {
        return json_response(&json!([]));
    };
    let view = joined.store.wait_for_synced_state().await?;
    let mut rows = explain_placements(&view);
    rows.extend(explain_slots(&view));
    let Some(Path(name)) = name else {
        return json_response(&rows);
    };

    let may_be_id = name.len() >= MIN_ID_PREFIX_LEN;
    rows.retain(|row| row.name == name || (may_be_id && row.id.starts_with(&name)));
    if rows.is_empty() {
        rows.extend(explain_service(&view, &name).or_else(|| explain_rejection(&view, &name)));
    }

    // Add what the scheduler does not know: the store's troubles, and which hosts its majority depends on.
    let hosts = joined.host_rows_with_voter_status().await;
    for row in &mut rows {
        row.reasons.extend(joined.store.warnings(&view, &joined.identity.id));
        if row.fails_over && !has_majority_without(&hosts, &row.host) {
            row.fails_over = false;
            "it waits for that host: without it the store has no majority".clone_into(&mut row.fail_over);
        }
    }
    json_response(&rows)
}

/// Whether the store keeps its quorum without the host of this name. Also true if the voters are unknown.
pub(super) fn has_majority_without(hosts: &[HostRow], host_name: &str) -> bool {
    let voters = || hosts.iter().filter(|row| row.has_vote == Some(true));
    let left = voters()
        .filter(|row| row.silent.is_none() && row.host.name != host_name)
        .count();
    voters().count() == 0 || 2 * left > voters().count()
}

#[derive(Debug, Deserialize)]
pub(super) struct MovesQuery {
    /// Whether to respond with an object that also says what is left out.
    #[serde(default)]
    skipped: BoolQueryParam,
}

/// Computes which containers and slots a rebalance would move, excluding unreachable hosts. Probes every host directly,
/// because a host reports a peer as unreachable only after trying to contact it.
pub(super) async fn plan_moves(InCluster(joined): InCluster, Query(query): Query<MovesQuery>) -> ApiResult {
    let mut state = joined.store.wait_for_synced_state().await?.state.clone();
    let mut probes = JoinSet::new();
    for host in state.leases.keys().cloned() {
        let engines = Arc::clone(&joined.engines);
        probes.spawn(boxed(async move {
            let connected = timeout(CONNECT_TIMEOUT, engines.connect(&host)).await;
            (!matches!(connected, Ok(Ok(_)))).then_some(host)
        }));
    }
    for host in probes.join_all().await.into_iter().flatten() {
        // In this copy of the state, the host then counts as lost.
        state.leases.remove(&host);
    }

    let mut moves = propose_rebalance(&state);
    moves.extend(propose_moves(&state));
    if query.skipped.0 {
        let (skipped, remedies) = texts_and_remedies(skipped_by_rebalance(&state));
        return json_response(&RebalancePlan {
            moves,
            skipped,
            remedies,
        });
    }
    json_response(&moves)
}

/// Asks the scheduler to move a container, or the slot `SERVICE_ID.SLOT`, to a host.
pub(super) async fn request_move(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    let view = joined.store.wait_for_synced_state().await?;
    let MoveRow { id: reference, to, .. } = parse(&body)?;
    let to = joined.find_host_id(&to)?;
    if reference.contains('.') {
        let decide = |state: &berth_cluster_model::State| order_move(state, &reference, &to);
        return json_response(&joined.store.commit_guarded(&decide).await?);
    }

    let found = view.containers.get_key_value(reference.as_str());
    let (id, container) = found.ok_or_else(|| ClusterError::not_found(format!("No such container: {reference}")))?;
    match joined
        .store
        .write_for_client(&submit_move_order(id, container, &to))
        .await?
    {
        CommitOutcome::Applied => json_response(&()),
        CommitOutcome::Rejected => Err(change_rejected_error()),
        CommitOutcome::Unknown => Err(unconfirmed_write_error()),
    }
}
