//! `/berth/backups/setting`. After a 4xx, no repository was created, so the client can delete a new key.

use std::sync::Arc;

use axum::body::Bytes;
use berth_cluster_model::State;
use berth_cluster_model::volumes::backups::{Setting, store_setting};
use berth_volumes::restic::{Access, Restic, ResticError};
use berth_wire::backups::{SettingChange, SettingOutcome};
use berth_wire::message::Fragment as _;

use super::probe::open_on_all_hosts;
use crate::api::access_change::read;
use crate::api::{ApiResult, InCluster, json_response};
use crate::cluster::JoinedHost;
use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::identity::random_id;
use crate::repository::{all_snapshots, backups_off_error, open_access, seal_access};

pub(super) async fn change(InCluster(joined): InCluster, body: Bytes) -> ApiResult {
    // The parser's own message could quote a credential.
    let change = serde_json::from_slice(&body).map_err(|_| ClusterError::bad_request("invalid request body"))?;
    // A client that leaves must not interrupt the creation of a repository.
    let outcome = berth_futures::spawn(apply(joined, change)).await;
    json_response(&outcome.map_err(|error| ClusterError::internal("changing the backup setting", &error))??)
}

/// Changes the cluster's backup setting. What `change` leaves out stays as it is. A new location, key or credentials
/// are first tried on the hosts, which may create the repository.
async fn apply(joined: Arc<JoinedHost>, change: SettingChange) -> Result<SettingOutcome, ClusterError> {
    let view = read(&joined.store).await?;
    let old = view.backups.setting.as_deref();
    let new_retention = change.keep;
    let switches_off = change.to.as_deref() == Some(SettingChange::OFF);
    let sets_location = change.to.is_some() && !switches_off;
    let has_secrets = change.key.is_some() || change.env.is_some();

    if switches_off && has_secrets {
        return Err(ClusterError::bad_request("--backup-to off takes no key or credentials"));
    }
    // Until a location has been set, there is nothing else to change.
    if old.is_none() && !sets_location {
        if switches_off && new_retention.is_none() {
            return Ok(SettingOutcome::default());
        }
        return Err(backups_off_error());
    }

    let mut new = old.cloned().unwrap_or_default();
    new.keep = new_retention.unwrap_or(new.keep);
    if change.to.is_some() {
        new.is_saving = sets_location;
    }
    let mut warnings = Vec::new();
    if has_secrets || sets_location {
        let access = merge_access(&joined, old, change).await?;
        warnings = switch_repository(&joined, &view, access, &mut new).await?;
    }

    // A repository may have been created by now, so the error must not be a 4xx, after which the client would delete
    // its key.
    let sets_retention = new_retention.is_some();
    let decide = |state: &State| store_setting(state, old, new.clone(), sets_retention, now());
    let stored = joined.store.commit_guarded(&decide).await;
    stored.map_err(|error| ClusterError::unavailable(error.to_message()))?;

    tracing::info!(repository = %new.location, is_on = new.is_saving, keep = %new.keep, "changed the backup setting");
    Ok(SettingOutcome {
        location: new.location,
        is_on: new.is_saving,
        keep: new.keep,
        warnings,
    })
}

/// Completes a change with the stored key and, for the same location, the stored credentials.
async fn merge_access(
    joined: &JoinedHost,
    old: Option<&Setting>,
    change: SettingChange,
) -> Result<Access, ClusterError> {
    let mut access = match old {
        Some(old) => match open_access(&joined.secret_keys, &old.sealed).await {
            // A change that names both key and location does not need the stored ones, which cannot be opened.
            Err(ClusterError::Conflict(_)) if change.key.is_some() && change.to.is_some() => Access::default(),
            stored => stored?,
        },
        None => Access::default(),
    };

    if let Some(location) = change
        .to
        .filter(|to| to.trim_end_matches('/') != access.location.trim_end_matches('/'))
    {
        access.location = location;
        access.env.clear();
    }
    access.key = change.key.unwrap_or(access.key);
    access.env = change.env.unwrap_or(access.env);
    access.validate().map_err(ResticError::from)?;
    Ok(access)
}

/// Opens or creates the repository at `access`, and records it in `setting`. On entry, `setting` still describes the
/// previous repository, except that `is_saving` is already as the client wants it. Returns warnings for the client.
async fn switch_repository(
    joined: &JoinedHost,
    state: &State,
    access: Access,
    setting: &mut Setting,
) -> Result<Vec<String>, ClusterError> {
    let is_same_location = setting.location == access.location;

    // After `rotate-ca`, saving needs another repository and key, since removed hosts know the old ones.
    let needs_new_repository = setting.is_retired && setting.is_saving;
    if needs_new_repository {
        let old_access = open_access(&joined.secret_keys, &setting.sealed).await;
        if is_same_location || old_access.is_ok_and(|old| old.key == access.key) {
            return Err(retired_error());
        }
        setting.is_retired = false;
    }

    setting.sealed = seal_access(&joined.secret_keys.current().await?, &access)?;
    // Never recreate the repository that backups go to now: if it is missing, it is more likely unmounted than gone.
    let is_in_use = is_same_location && state.backups.saving().is_some();
    let may_create = setting.is_saving && !is_in_use;
    let (restic_id, mut warnings) = open_on_all_hosts(joined, state, &access, setting, may_create).await?;

    // Only restic's ID shows whether another location leads to a known repository. Berth's IDs begin with it.
    let is_same_repository = setting.repository.starts_with(&restic_id);
    if needs_new_repository && is_same_repository {
        return Err(retired_error());
    }
    let was_retired_by_rotation = setting.retired.iter().any(|retired| retired.starts_with(&restic_id));
    if was_retired_by_rotation {
        setting.is_saving = false;
        setting.is_retired = true;
        warnings.push(
            "this repository is from before rotate-ca, and serves only restores: afterwards, set --backup-to and \
             --backup-key to the new ones"
                .to_owned(),
        );
    }

    let is_first_setting = state.backups.setting.is_none();
    if is_first_setting {
        warnings.extend(first_setting_warnings(joined, &access).await?);
    } else if !is_same_location {
        let old = &setting.location;
        warnings.push(format!(
            "the snapshots in {old} stay there, but are no longer offered: keep their key"
        ));
    }

    if setting.cluster.is_empty() {
        setting.cluster = random_id()?;
    }
    // A copy of a repository at another location may lack snapshots, so it counts as a different one.
    if !is_same_location || !is_same_repository {
        setting.repository = format!("{restic_id}-{}", random_id()?);
    }
    setting.location = access.location;
    Ok(warnings)
}

/// What the operator must know when a cluster gets its first repository.
async fn first_setting_warnings(joined: &JoinedHost, access: &Access) -> Result<Vec<String>, ClusterError> {
    let mut warnings = Vec::new();
    let restic = Restic::new(access.clone(), joined.identity.dir.data_dir())?;
    if all_snapshots(&restic)
        .await
        .is_ok_and(|snapshots| !snapshots.is_empty())
    {
        warnings.push(
            "the repository has snapshots of another cluster, which this one neither offers nor deletes. To \
             bring that cluster back, use `berth recover` on a host that is in no cluster"
                .to_owned(),
        );
    }
    Ok(warnings)
}

fn retired_error() -> ClusterError {
    ClusterError::conflict(
        "after rotate-ca, backups need a new repository and a new --backup-key, since removed hosts know the old \
         ones. Restore lost volumes first, and revoke the old credentials",
    )
}
