//! The backup repository: saves and lists snapshots with restic, by the rules of [`backups`].

use std::sync::Arc;

use berth_cluster_model::volumes::backups::{
    self, BackupState, Contents, Maintenance, RepositoryEntry, Setting, Snapshot, Succession,
};
use berth_volumes::pause;
use berth_volumes::restic::{Access, Backup, BackupKind, Entry, Progress, Restic, ResticError, Source};
use berth_wire::clock::{Timestamp, at_second};
use berth_wire::message;
use berth_wire::message::Remedy;

use crate::error::ClusterError;
use crate::identity::machine::now;
use crate::identity::random_id;
use crate::secrets::{KeyRing, SecretKeys};

/// The secret ID and version under which the key and credentials are sealed. Stored data depends on them.
const SEALED_AS: (&str, &str) = ("backup-access", "1");
/// The date of every entry about a restore, so that `restic restore latest` never chooses one: 2000-01-01.
const ENTRY_TIME: i64 = 946_684_800;

impl From<ResticError> for ClusterError {
    fn from(error: ResticError) -> Self {
        if matches!(error, ResticError::Invalid(_)) {
            Self::bad_request(error.to_string())
        } else {
            Self::unavailable(error.to_string())
        }
    }
}

/// The repository of one setting.
#[derive(Debug, Clone)]
pub(crate) struct Repository {
    pub(crate) restic: Restic,
    pub(crate) setting: Setting,
}

impl Repository {
    /// Fails if the repository cannot be opened, or another one has taken its location.
    pub(crate) async fn probe(&self, progress: &Arc<Progress>) -> Result<(), ClusterError> {
        let id = self.restic.id_once_unlocked(progress).await?;
        if self.setting.repository.starts_with(&id) {
            return Ok(());
        }
        Err(ClusterError::conflict(message!(
            "another repository has replaced the one at {}. To accept it: {}",
            self.setting.location,
            set_repository()
        )))
    }

    /// Those of [`all_snapshots`] that this cluster or its ancestors have saved.
    pub(crate) async fn snapshots(&self) -> Result<Vec<Snapshot>, ClusterError> {
        let mut snapshots = all_snapshots(&self.restic).await?;
        snapshots.retain(|snapshot| self.setting.includes(&snapshot.cluster));
        Ok(snapshots)
    }

    /// Like [`Self::snapshots`], but fails if any is unreadable, since that may be the newest.
    pub(crate) async fn snapshots_without_gap(&self) -> Result<Vec<Snapshot>, ClusterError> {
        let (entries, warning) = match self.restic.list().await? {
            // Another host may just have been writing or deleting it.
            (_, Some(_)) => self.restic.list().await?,
            complete @ (_, None) => complete,
        };
        if let Some(warning) = warning {
            return Err(ClusterError::conflict(format!(
                "a snapshot is unreadable, and may be the newest: {warning}; choose one with --snapshot, or move that \
                 file out of the repository's directory snapshots"
            )));
        }
        let entries: Vec<RepositoryEntry> = entries.into_iter().filter_map(convert).collect();
        let mut snapshots = backups::complete_snapshots(&entries, now());
        snapshots.retain(|snapshot| self.setting.includes(&snapshot.cluster));
        Ok(snapshots)
    }

    /// Saves `sources` as the snapshot that `snapshot` describes, followed by its receipt. `parent` is the earlier
    /// snapshot with which restic compares. Returns the snapshot with its ID, cluster and size, and a warning about
    /// what it lacks.
    pub(crate) async fn save(
        &self,
        mut snapshot: Snapshot,
        parent: Option<String>,
        sources: Vec<(String, Source)>,
        progress: &Arc<Progress>,
    ) -> Result<(Snapshot, Option<String>), ClusterError> {
        if !self.setting.is_saving {
            return Err(backups_off_error());
        }

        snapshot.cluster.clone_from(&self.setting.cluster);
        snapshot.epoch = self.setting.epoch;
        // Volumes that were not paused were not mirrored either, so restic reads them while they are in use.
        let is_live = matches!(snapshot.contents, Contents::Volumes(_)) && snapshot.pause_ms.is_none();
        let backup = Backup {
            kind: if is_live { BackupKind::Live } else { BackupKind::Still },
            sources,
            tags: snapshot.tags(),
            host: snapshot.host_name.clone(),
            time: format_time(snapshot.time),
            parent,
        };
        let (summary, warning) = self.restic.back_up(backup, progress).await?;

        snapshot.id = summary.snapshot_id;
        snapshot.bytes = summary.total_bytes_processed;
        pause::wait_at("backup-stored").await;

        // The receipt is a second, tiny snapshot that proves that the first is complete. Its one file is empty, so
        // `restic repair` never rewrites it. If that rewrote both, they would pass for an intact copy of the pair.
        let receipt = Backup {
            kind: BackupKind::Receipt,
            // `restic forget --keep-last` groups by path, so it spares a receipt with a path of its own.
            sources: vec![(format!(".receipt-{}", snapshot.short_id()), Source::Text(String::new()))],
            tags: snapshot.receipt_tags(),
            host: snapshot.host_name.clone(),
            // Date it earlier, so that `restic restore latest` does not choose it.
            time: format_time(snapshot.time - 1),
            parent: None,
        };
        self.restic.back_up(receipt, &Arc::default()).await?;
        Ok((snapshot, warning))
    }

    /// Stores an entry that consists of its tags.
    pub(crate) async fn save_entry(&self, tags: Vec<String>, host_name: &str) -> Result<(), ClusterError> {
        let entry = Backup {
            kind: BackupKind::Receipt,
            sources: vec![(format!(".entry-{:.8}", random_id()?), Source::Text(String::new()))],
            tags,
            host: host_name.to_owned(),
            time: format_time(ENTRY_TIME),
            parent: None,
        };
        Ok(self.restic.back_up(entry, &Arc::default()).await.map(drop)?)
    }

    /// Deletes this cluster's expired snapshots, unless any snapshot or receipt is unreadable or newly missing.
    pub(crate) async fn apply_retention(&self, state: &BackupState, run: &mut Maintenance) -> Result<(), ClusterError> {
        let (entries, warning) = self.restic.list().await?;
        if let Some(warning) = warning {
            return Err(ResticError::Failed(warning).into());
        }
        let entries: Vec<RepositoryEntry> = entries.into_iter().filter_map(convert).collect();
        run.note_missing(backups::missing_snapshots(&entries, &self.setting, state, now()));
        if run.newly_missing.is_none() {
            let expired = backups::expired_snapshots(&entries, &self.setting, state, now());
            self.restic.forget(&expired).await?;
            self.restic.prune().await?;
        }
        Ok(())
    }
}

/// Lists the complete snapshots of all clusters, in the order of [`backups::complete_snapshots`].
///
/// # Errors
/// If the repository cannot be read.
pub async fn all_snapshots(restic: &Restic) -> Result<Vec<Snapshot>, ClusterError> {
    Ok(read_listing(restic).await?.snapshots)
}

/// What a repository has, of all clusters.
pub(crate) struct Listing {
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) successions: Vec<Succession>,
    /// restic's warning if it has skipped an entry.
    pub(crate) omission: Option<String>,
}

pub(crate) async fn read_listing(restic: &Restic) -> Result<Listing, ClusterError> {
    let (entries, omission) = restic.list().await?;
    if let Some(warning) = &omission {
        tracing::warn!("the list of snapshots may be incomplete: {warning}");
    }
    let entries: Vec<RepositoryEntry> = entries.into_iter().filter_map(convert).collect();
    Ok(Listing {
        snapshots: backups::complete_snapshots(&entries, now()),
        successions: backups::successions(&entries),
        omission,
    })
}

/// The command that chooses a repository, and so switches backups on.
fn set_repository() -> Remedy {
    Remedy::new("berth cluster set --backup-to LOCATION --backup-key FILE")
}

pub(crate) fn backups_off_error() -> ClusterError {
    ClusterError::conflict(message!("backups are off. Switch them on: {}", set_repository()))
}

/// Makes the value of [`Setting::sealed`].
pub(crate) fn seal_access(keys: &KeyRing, access: &Access) -> Result<String, ClusterError> {
    let sealed = serde_json::to_vec(access)
        .ok()
        .and_then(|data| keys.seal(SEALED_AS.0, SEALED_AS.1, &data));
    sealed.ok_or_else(|| ClusterError::Internal("cannot encrypt the repository's key".into()))
}

pub(crate) async fn open_access(keys: &SecretKeys, sealed: &str) -> Result<Access, ClusterError> {
    let data = keys.current().await?.open(SEALED_AS.0, SEALED_AS.1, sealed);
    let access = data.and_then(|data| serde_json::from_slice(&data).ok());
    access.ok_or_else(|| {
        ClusterError::conflict(message!(
            "cannot decrypt the repository's key. Set it again: {}",
            set_repository()
        ))
    })
}

fn convert(entry: Entry) -> Option<RepositoryEntry> {
    let parse = |text: &str| text.parse::<Timestamp>().ok();
    Some(RepositoryEntry {
        original: entry.original.unwrap_or_else(|| entry.id.clone()),
        id: entry.id,
        time: parse(&entry.time)?.as_second(),
        started: parse(&entry.summary.backup_start).map_or(0, Timestamp::as_nanosecond),
        host_name: entry.hostname,
        bytes: entry.summary.total_bytes_processed,
        tags: entry.tags,
    })
}

fn format_time(seconds: i64) -> String {
    at_second(seconds).strftime("%F %T").to_string()
}
