//! This host's tasks and their services on disk, from which it writes them back after a restore. Memory is updated
//! even if the disk is not, so that a host with a full disk can be drained.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_cluster_model::services::Task;
use berth_cluster_model::services::agent::{LocalTask, LocalTasks};
use berth_cluster_model::services::restore::SavedServices;
use berth_wire::ids::{ServiceId, TaskId};
use berth_wire::maps::CollectMap as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::ClusterError;
use crate::identity::local_host::ClusterDir;

const TASKS_DIR: &str = "tasks";
const SERVICES_DIR: &str = "services";

/// Reads each `ID.json` of a directory. A damaged file is skipped, since the store has its content too.
pub(super) fn read_documents<Id: Ord, T: DeserializeOwned>(
    dir: &ClusterDir,
    new_id: fn(&str) -> Id,
) -> Result<BTreeMap<Id, T>, ClusterError> {
    let read = |name: &String| {
        let id = name.strip_suffix(".json")?;
        let document = dir
            .read(name)
            .ok()
            .and_then(|text| berth_wire::json::from_str::<T>(&text).ok());
        if document.is_none() {
            tracing::warn!(file = %dir.path(name).display(), "ignoring a damaged record");
        }
        Some((new_id(id), document?))
    };
    Ok(dir.files()?.iter().filter_map(read).collect_map())
}

/// Writes `STEM.json`, or deletes it if there is no document.
pub(super) async fn write_document<T: Serialize + Send + 'static>(
    dir: &ClusterDir,
    stem: &str,
    document: Option<T>,
) -> Result<(), ClusterError> {
    let (dir, name) = (dir.clone(), format!("{stem}.json"));
    let written = berth_futures::spawn_blocking(move || match document {
        Some(document) => dir.write(&name, &serde_json::to_string(&document).unwrap_or_default()),
        None => dir.remove_file(&name),
    });
    written
        .await
        .map_err(|error| ClusterError::internal("writing a record", &error))?
}

/// The tasks that this host has begun to create and not yet removed.
#[derive(Debug)]
pub(super) struct TaskRecords {
    dir: ClusterDir,
    all: Mutex<LocalTasks>,
}

impl TaskRecords {
    pub(super) fn open(cluster: &ClusterDir) -> Result<Self, ClusterError> {
        let dir = cluster.subdir(TASKS_DIR);
        let records = read_documents(&dir, TaskId::new)?.into_iter();
        let all = Mutex::new(records.map(|(id, record)| (id, LocalTask::new(record))).collect_map());
        Ok(Self { dir, all })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, LocalTasks> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes a task in memory, unless it has been removed.
    pub(super) fn update(&self, id: &TaskId, change: impl FnOnce(&mut LocalTask)) {
        if let Some(local) = self.lock().get_mut(id) {
            change(local);
        }
    }

    /// Adds or replaces a task's record.
    pub(super) async fn save(&self, record: &Task) -> Result<(), ClusterError> {
        self.lock()
            .entry(record.id.clone())
            .and_modify(|local| local.record = record.clone())
            .or_insert_with(|| LocalTask::new(record.clone()));
        write_document(&self.dir, record.id.as_str(), Some(record.clone())).await
    }

    pub(super) async fn save_or_warn(&self, record: &Task) {
        if let Err(error) = self.save(record).await {
            tracing::warn!(task = record.id.as_str(), reason = %error, "cannot save the task record");
        }
    }

    /// A file that stays behind has no container, so the next start of the daemon removes it.
    pub(super) async fn remove(&self, id: &TaskId) {
        if let Err(error) = write_document::<Task>(&self.dir, id.as_str(), None).await {
            tracing::warn!(task = id.as_str(), reason = %error, "cannot delete the task record");
        }
        self.lock().remove(id);
    }
}

/// The services of this host's tasks, with their revisions and encrypted secrets.
#[derive(Debug)]
pub(super) struct ServiceRecords {
    dir: ClusterDir,
    contents: Mutex<ServiceContents>,
}

#[derive(Debug, Clone)]
struct ServiceContents {
    all: Arc<SavedServices>,
    /// Why a service's file is not up to date, by service ID.
    errors: BTreeMap<ServiceId, ClusterError>,
}

impl ServiceRecords {
    pub(super) fn open(cluster: &ClusterDir) -> Result<Self, ClusterError> {
        let dir = cluster.subdir(SERVICES_DIR);
        let contents = Mutex::new(ServiceContents {
            all: Arc::new(read_documents(&dir, ServiceId::new)?),
            errors: BTreeMap::new(),
        });
        Ok(Self { dir, contents })
    }

    fn lock(&self) -> MutexGuard<'_, ServiceContents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn snapshot(&self) -> Arc<SavedServices> {
        Arc::clone(&self.lock().all)
    }

    /// Whether a write has failed, and must be repeated.
    pub(super) fn has_errors(&self) -> bool {
        !self.lock().errors.is_empty()
    }

    /// Fails if the last write of this service has failed.
    pub(super) fn require_saved(&self, id: &ServiceId) -> Result<(), ClusterError> {
        self.lock().errors.get(id).cloned().map_or(Ok(()), Err)
    }

    /// Writes the files that differ from `wanted`, including those whose last write failed.
    pub(super) async fn replace(&self, wanted: SavedServices) {
        let (old, all) = (self.lock().clone(), Arc::new(wanted));
        let ids: BTreeSet<&ServiceId> = all.keys().chain(old.all.keys()).chain(old.errors.keys()).collect();
        let mut errors = BTreeMap::new();
        for id in ids {
            let is_retry = old.errors.contains_key(id);
            if (is_retry || all.get(id) != old.all.get(id))
                && let Err(error) = write_document(&self.dir, id.as_str(), all.get(id).cloned()).await
            {
                if !is_retry {
                    tracing::warn!(service = id.as_str(), reason = %error, "cannot update the service record");
                }
                errors.insert(id.clone(), error);
            }
        }
        *self.lock() = ServiceContents { all, errors };
    }
}

#[cfg(test)]
mod tests {
    use berth_cluster_model::services::Service;
    use berth_cluster_model::services::restore::SavedService;

    use super::*;

    #[tokio::test]
    async fn task_records_survive_a_restart_unless_removed_or_damaged() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = ClusterDir::in_data_dir(scratch.path());
        let records = TaskRecords::open(&dir).unwrap();
        for id in ["kept", "removed", "damaged"].map(TaskId::new) {
            records.save(&Task::new(id, ServiceId::new("s"))).await.unwrap();
        }
        records.remove(&TaskId::new("removed")).await;
        records.dir.write("damaged.json", "{").unwrap();
        let reopened = TaskRecords::open(&dir).unwrap();
        assert_eq!(reopened.lock().keys().map(TaskId::as_str).collect::<Vec<_>>(), ["kept"]);
    }

    #[tokio::test]
    async fn service_that_cannot_be_written_stays_in_memory_and_is_retried() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = ClusterDir::in_data_dir(scratch.path());
        let records = ServiceRecords::open(&dir).unwrap();
        let id = ServiceId::new("s");
        let service = SavedService {
            service: Arc::new(Service::new(id.clone())),
            revisions: BTreeMap::new(),
            secrets: Vec::new(),
            data: BTreeMap::new(),
        };
        let wanted = SavedServices::from([(id.clone(), service)]);
        dir.write(SERVICES_DIR, "not a directory").unwrap();
        records.replace(wanted.clone()).await;
        assert!(records.require_saved(&id).is_err());
        assert_eq!(*records.snapshot(), wanted);
        dir.remove_file(SERVICES_DIR).unwrap();
        for wanted in [wanted, SavedServices::new()] {
            records.replace(wanted.clone()).await;
            assert_eq!(records.require_saved(&id), Ok(()));
            assert_eq!(*ServiceRecords::open(&dir).unwrap().snapshot(), wanted);
        }
    }
}
