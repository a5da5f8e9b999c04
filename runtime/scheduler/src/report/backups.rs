//! Whether the backups are well. The reader judges by its own clock, so a silent host cannot hide a missing backup.
//! Times are Unix seconds, and hosts are given by name.

mod excluded;
mod project;
mod rows;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::State;
use crate::model::backups::{CLUSTER, Contents, Setting, Snapshot};
pub use excluded::{DataKind, Exclusion};
pub use project::{ProjectForecast, unsaved_data};
pub use rows::{BackupRow, RowState};

/// The daily maintenance is overdue after this time without a success.
const MAX_MAINTENANCE_AGE_SECS: u64 = 2 * 86_400;

/// The state of all backups.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupReport {
    /// When it was made.
    pub time: i64,
    /// Whether snapshots are taken.
    pub is_on: bool,
    /// The repository's location; empty without one.
    pub repository: String,
    /// Which snapshots stay, as in `--backup-keep`.
    pub keep: String,
    /// Each copy that should be saved, by name, and then the cluster.
    pub rows: Vec<BackupRow>,
    /// The data that backups leave out.
    pub excluded: Vec<Exclusion>,
    /// Empty if all is well.
    pub problems: Vec<Problem>,
}

/// A reason not to rely on the backups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Its kind.
    pub kind: ProblemKind,
    /// Names no path, and stays the same while the problem lasts.
    pub text: String,
    /// The details, if any are known.
    pub cause: String,
}

/// The kinds of [`Problem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The report shows the last known state.
    NoQuorum,
    /// The cluster has no repository.
    Unset,
    /// An operator has switched backups off.
    Off,
    /// They are off in a recovered cluster.
    Recovered,
    /// See [`RowState::Overdue`].
    Overdue,
    /// See [`RowState::Failed`].
    Failed,
    /// The maintenance has failed or is overdue.
    Maintenance,
    /// The check has found damage.
    Damage,
    /// See [`RowState::Unknown`]. Also any kind of a newer version.
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// The kinds in a current report, with their labels in metrics.
    pub const LABELS: [(Self, &str); 8] = [
        (Self::Unset, "unset"),
        (Self::Off, "off"),
        (Self::Recovered, "recovered"),
        (Self::Overdue, "overdue"),
        (Self::Failed, "failed"),
        (Self::Unknown, "unknown"),
        (Self::Maintenance, "maintenance"),
        (Self::Damage, "damage"),
    ];

    fn of(self, text: &str, cause: &str) -> Problem {
        Problem {
            kind: self,
            text: text.to_owned(),
            cause: cause.to_owned(),
        }
    }
}

impl Problem {
    /// The text with its cause.
    #[must_use]
    pub fn message(&self) -> String {
        let separator = if self.cause.is_empty() { "" } else { ": " };
        format!("{}{separator}{}", self.text, self.cause)
    }

    fn of_row(row: &BackupRow) -> Option<Self> {
        let (kind, predicate) = match row.state {
            RowState::Off | RowState::Ok | RowState::Pending => return None,
            RowState::Unknown => (ProblemKind::Unknown, "is not scheduled"),
            RowState::Failed => (ProblemKind::Failed, "has failed"),
            RowState::Overdue => (ProblemKind::Overdue, "is overdue"),
        };
        let text = match row.name.as_str() {
            CLUSTER => format!("the backup of the cluster {predicate}"),
            name => format!("the backup of {name} on {} {predicate}", row.host),
        };
        Some(kind.of(&text, &row.error))
    }
}

impl BackupReport {
    /// `is_current` is false if a majority has not confirmed the state.
    #[must_use]
    pub fn new(state: &State, now: i64, is_current: bool) -> Self {
        let (setting, rows) = (state.backups.setting.as_deref(), rows::list(state, now));
        let saving = setting.filter(|setting| setting.is_saving);
        let stale = "this is the last known state, since this host does not reach a majority of the store";
        let mut problems = Vec::from_iter((!is_current).then(|| ProblemKind::NoQuorum.of(stale, "")));
        problems.extend(rows::why_off(state).map(|(kind, text)| kind.of(text, "")));
        problems.extend(rows.iter().filter_map(Problem::of_row));
        if let Some(setting) = saving {
            problems.extend(repository_problems(state, setting, now));
        }
        Self {
            time: now,
            is_on: saving.is_some(),
            repository: setting.map(|setting| setting.location.clone()).unwrap_or_default(),
            keep: setting.map(|setting| setting.keep.to_string()).unwrap_or_default(),
            rows,
            excluded: Vec::new(),
            problems,
        }
    }

    /// Adds what backups leave out, which visits every container and service.
    #[must_use]
    pub fn with_excluded(self, state: &State) -> Self {
        Self {
            excluded: excluded::list(state),
            ..self
        }
    }

    /// Removes paths, addresses and error messages.
    pub fn redact(&mut self) {
        self.repository.clear();
        let errors = self.rows.iter_mut().map(|row| &mut row.error);
        let causes = errors.chain(self.problems.iter_mut().map(|problem| &mut problem.cause));
        for cause in causes.filter(|cause| !cause.is_empty()) {
            "berth volume snapshots has the details".clone_into(cause);
        }
        for path in self
            .excluded
            .iter_mut()
            .filter(|one| matches!(one.kind, DataKind::Bind | DataKind::Anonymous))
        {
            "…".clone_into(&mut path.name);
        }
    }
}

fn repository_problems(state: &State, setting: &Setting, now: i64) -> impl Iterator<Item = Problem> {
    let maintenance = state.backups.maintenance.as_deref();
    let start = maintenance
        .and_then(|one| one.succeeded)
        .unwrap_or(0)
        .max(setting.since);
    let failure = match maintenance.and_then(|one| one.error.as_deref()) {
        Some(error) => Some(ProblemKind::Maintenance.of("the maintenance of the backups has failed", error)),
        None => (now.abs_diff(start) > MAX_MAINTENANCE_AGE_SECS)
            .then(|| ProblemKind::Maintenance.of("the maintenance of the backups is overdue", "")),
    };
    let deletion = maintenance
        .and_then(|one| one.newly_missing.as_ref())
        .map(|id| format!("something other than Berth has deleted snapshots or changed them, such as {id}"));
    let damage = maintenance
        .and_then(|one| one.damage.as_ref())
        .map(|cause| format!("{cause}; restore lost volumes first, since only restic reads a repaired snapshot"))
        .or(deletion)
        .map(|cause| {
            let cause = format!("{cause}; berth cluster set --backup-keep {} checks again", setting.keep);
            ProblemKind::Damage.of("the backups have failed their check", &cause)
        });
    damage.into_iter().chain(failure)
}

/// One volume, or the cluster, in one snapshot.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryRow {
    /// The snapshot's ID.
    pub id: String,
    /// The volume's name, or `(cluster)`.
    pub name: String,
    /// The moment that it shows.
    pub time: i64,
    /// The host that took it.
    pub host: String,
    /// The ID of the volume's copy; empty for the cluster.
    pub copy: String,
    /// Whether a restore has replaced that copy.
    pub is_superseded: bool,
    /// Whether that copy was removed or abandoned instead.
    pub is_removed: bool,
    /// Whether a current copy was restored from this snapshot.
    pub is_origin: bool,
    /// The other volumes in the snapshot.
    pub saved_with: Vec<String>,
    /// The size of all its files.
    pub bytes: u64,
    /// For how long writers were held.
    pub pause_ms: Option<u64>,
}

/// The rows with this name, or all, in the order of `snapshots`.
#[must_use]
pub fn history(state: &State, snapshots: &[Snapshot], wanted: Option<&str>) -> Vec<HistoryRow> {
    let exists = |copy: &str| copy.is_empty() || state.backups.records.contains_key(copy);
    let restored = state.restores.volumes().filter(|(_, new)| exists(&new.copy));
    let origins = BTreeSet::from_iter(restored.map(|(name, new)| (name.as_str(), new.snapshot.as_str())));
    let mut rows = Vec::new();
    for snapshot in snapshots {
        let volumes = || {
            snapshot
                .volumes()
                .iter()
                .map(|one| (one.name.as_str(), one.copy.as_str()))
        };
        let cluster = matches!(snapshot.contents, Contents::Cluster { .. }).then_some((CLUSTER, ""));
        let selected = volumes()
            .chain(cluster)
            .filter(|(name, _)| wanted.is_none_or(|wanted| wanted == *name));
        for (name, copy) in selected {
            let others = volumes().filter(|(other, _)| *other != name);
            let is_superseded = !copy.is_empty() && state.is_superseded(copy);
            rows.push(HistoryRow {
                id: snapshot.id.clone(),
                name: name.to_owned(),
                time: snapshot.time,
                host: snapshot.host_name.clone(),
                copy: copy.to_owned(),
                is_superseded,
                is_removed: !is_superseded && !exists(copy),
                is_origin: origins.contains(&(name, snapshot.id.as_str())),
                saved_with: others.map(|(other, _)| other.to_owned()).collect(),
                bytes: snapshot.bytes,
                pause_ms: snapshot.pause_ms,
            });
        }
    }
    rows
}
