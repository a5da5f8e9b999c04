//! Judges the backup of each copy of a volume, and that of the cluster.

use std::collections::BTreeSet;

use berth_wire::backups::report::{BackupRow, ProblemKind, RowState};
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::{Message, Remedies};

use crate::causes::{BackupCause, Cause, NotSaving};
use crate::schema::State;
use crate::schema::backups::{BackupFailure, BackupMode, BackupRecord, CLUSTER, cluster_job_host};
use crate::schema::volumes::original_name;

/// Stands for the host of the cluster's missing record while no member is ready. No row shows it.
const NO_JOB_HOST: &str = "none";

/// Why the cluster takes no snapshots.
pub(crate) fn why_off(state: &State) -> Option<(ProblemKind, NotSaving)> {
    Some(match state.backups.setting.as_deref() {
        Some(setting) if setting.is_saving => return None,
        None => (ProblemKind::Unset, NotSaving::Unset),
        Some(setting) if setting.ancestors.is_empty() => (ProblemKind::Off, NotSaving::SwitchedOff),
        Some(_) => (ProblemKind::Recovered, NotSaving::Recovered),
    })
}

/// The backup record of a current copy.
pub(super) struct CurrentRecord {
    pub(super) record: BackupRecord,
    /// False if it only stands for a record that the copy's host has not written.
    is_stored: bool,
}

/// A record for each current copy and for the cluster, with the present name of its host.
pub(super) fn current_records(state: &State) -> Vec<CurrentRecord> {
    let stored = state.backups.records.values().map(|record| CurrentRecord {
        record: BackupRecord::clone(record),
        is_stored: true,
    });
    let missing = missing_records(state).into_iter().map(|record| CurrentRecord {
        record,
        is_stored: false,
    });

    let mut records = Vec::from_iter(stored.chain(missing));
    for CurrentRecord { record, .. } in &mut records {
        if let Some(host) = state.hosts.get(&record.host) {
            record.host_name.clone_from(&host.name);
        }
    }
    records
}

/// Stand-in backup records for the cluster state and the reported volumes that have none. Their first backup counts as
/// due since their host joined.
fn missing_records(state: &State) -> Vec<BackupRecord> {
    let stand_in = |host: &HostId, volume: &str| BackupRecord {
        volume: volume.to_owned(),
        since: state.hosts.get(host).map_or(0, |host| host.since),
        ..BackupRecord::new(host.clone())
    };
    let stored = state.backups.records.values();
    let recorded = BTreeSet::from_iter(stored.map(|record| (&record.host, record.volume.as_str())));

    let mut missing = Vec::new();
    for (host, status) in state.status.iter().filter(|(host, _)| state.hosts.contains_key(*host)) {
        for name in status
            .inventory
            .volumes
            .iter()
            .filter(|name| original_name(name).is_none())
        {
            // During a move, the record may still name the source.
            let has_record = |host: &HostId| recorded.contains(&(host, name.as_str()));
            let arriving = state.move_of_volume(name).filter(|moving| moving.target == *host);
            if !has_record(host) && !arriving.is_some_and(|moving| has_record(&moving.source)) {
                missing.push(stand_in(host, name));
            }
        }
    }
    if !state.backups.records.contains_key(CLUSTER) {
        missing.push(stand_in(
            cluster_job_host(state).unwrap_or(&HostId::new(NO_JOB_HOST)),
            CLUSTER,
        ));
    }

    missing.retain(|record| !state.is_replaced(&record.host, &record.volume));
    missing
}

/// A row for each copy that is not exempt, by name and host, and what their errors advise. The cluster is last.
pub(super) fn list(state: &State, now: i64) -> (Vec<BackupRow>, Remedies) {
    let mut rows = Vec::new();
    let mut remedies = Remedies::default();
    for CurrentRecord { mut record, is_stored } in current_records(state) {
        let policy = state.backups.policy(&record.volume);
        if record.exemption_under(policy).is_some() {
            continue;
        }

        drop_unusable_snapshot(state, &mut record);
        let verdict = judge(state, record.clone(), is_stored, now);
        let row = BackupRow {
            state: verdict,
            error: remedies.record_and_render(explain(state, &record, verdict)),
            last_success: record.last.as_ref().map(|last| last.time),
            pause_ms: record.last.and_then(|last| last.pause_ms),
            is_live: policy.mode == BackupMode::Live,
            every_secs: policy.every_secs,
            name: record.volume,
            host: record.host_name,
        };
        rows.push(row);
    }

    rows.sort_by_cached_key(|row| (row.name == CLUSTER, row.name.clone(), row.host.clone()));
    (rows, remedies)
}

/// Forgets a last snapshot that is in another repository, or was deleted. The latter counts as a failure.
fn drop_unusable_snapshot(state: &State, record: &mut BackupRecord) {
    let Some(last) = &record.last else { return };
    let setting = state.backups.setting.as_ref();
    if setting.is_none_or(|setting| setting.repository != last.repository) {
        record.last = None;
    } else if state.backups.is_missing(last) {
        record.last = None;
        record.failure.get_or_insert_with(|| BackupFailure {
            message: "its last snapshot is no longer in the repository".to_owned(),
            ..BackupFailure::default()
        });
    }
}

/// The state of a copy's backup. `is_stored` is false if `record` only stands in for one that its host has not written.
fn judge(state: &State, mut record: BackupRecord, is_stored: bool, now: i64) -> RowState {
    let Some(setting) = state.backups.setting.as_ref().filter(|setting| setting.is_saving) else {
        return RowState::Off;
    };
    let policy = state.backups.policy(&record.volume);
    let is_volume = record.volume != CLUSTER;

    // A record's age counts from the later of its snapshot and `since`. To judge the snapshot's age alone, clear
    // `since`. To judge whether the backup is overdue, count from when it first became due.
    let due_since = record.since.max(setting.since);
    record.since = 0;
    let has_recent_snapshot = record.last.is_some() && !record.is_overdue(policy, now);
    record.since = due_since;

    if record.is_overdue(policy, now) {
        let is_ignored_by_host = !is_stored && is_volume && state.is_host_ready(&record.host);
        return if is_ignored_by_host {
            RowState::Unknown
        } else {
            RowState::Overdue
        };
    }
    if failure(&record).is_some() || record.has_vanished {
        return RowState::Failed;
    }
    if has_recent_snapshot {
        return RowState::Ok;
    }

    let is_lost_unsaved = is_volume && state.is_host_lost(&record.host) && record.last.is_none();
    if is_lost_unsaved {
        RowState::Failed
    } else {
        RowState::Pending
    }
}

/// The error of the last attempt, or else the warning of the last success.
fn failure(record: &BackupRecord) -> Option<Message> {
    match &record.failure {
        Some(failure) => Some(Message::received(&failure.message, &failure.remedies)),
        None => {
            let last = record.last.as_ref()?;
            Some(Message::received(last.warning.as_ref()?, &last.remedies))
        }
    }
}

/// The error of a row.
fn explain(state: &State, record: &BackupRecord, verdict: RowState) -> Option<Message> {
    // Another host takes over the cluster's snapshot.
    if record.volume != CLUSTER
        && let Some(cause) = why_out_of_reach(state, record)
    {
        return Some(cause.into());
    }

    let no_attempt = || message!("no attempt has ended; see the log and clock of {}", record.host_name);
    match verdict {
        RowState::Failed => failure(record),
        RowState::Overdue => Some(failure(record).unwrap_or_else(no_attempt)),
        RowState::Unknown => Some(no_attempt()),
        RowState::Ok | RowState::Pending | RowState::Off => None,
    }
}

/// Why the copy's host cannot save it at all, with advice on getting its data back; `None` if the host can.
fn why_out_of_reach(state: &State, record: &BackupRecord) -> Option<Cause> {
    let holder = &record.host;
    let name = &record.volume;
    let is_copy_lost = state.is_copy_lost(holder, name);
    if is_copy_lost && state.has_substitute(holder, name) {
        return Some(state.describe_lost_copy(holder, name));
    }

    let host_name = record.host_name.clone();
    let offer = || state.restore_offer(holder, name);
    if !state.hosts.contains_key(holder) {
        let abandon = state.abandon_command(holder, name);
        return Some(
            BackupCause::HolderLeft {
                host_name,
                offer: offer(),
                abandon,
            }
            .into(),
        );
    }
    if state.is_host_lost(holder) {
        return Some(
            BackupCause::HolderLost {
                host_name,
                offer: offer(),
            }
            .into(),
        );
    }
    if !state.is_host_ready(holder) {
        return Some(BackupCause::HolderStopped { host_name }.into());
    }

    if let Some(restore) = state.restore_of_volume(name)
        && restore.is_from(holder)
        && restore.is_committed()
    {
        return Some(state.restoring(restore, name).into());
    }
    if let Some(point) = state.missing_disk(holder, name) {
        let point = point.into();
        return Some(
            BackupCause::DiskUnmounted {
                host_name,
                point,
                offer: offer(),
            }
            .into(),
        );
    }
    is_copy_lost.then(|| {
        BackupCause::Vanished {
            host_name,
            offer: offer(),
        }
        .into()
    })
}
