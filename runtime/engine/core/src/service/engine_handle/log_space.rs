//! Watches the free space, so that containers' logs do not fill the disk.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_exec::{disk_space_of, log_reserve};

use super::EngineHandle;
use crate::host::logs::{ContainerLog, restore_reserve};
use crate::model::container::Container;

/// The next check comes before logs that grow at this rate reach the reserve. The keeper stops faster ones itself.
const EXPECTED_BYTES_PER_SECOND: u64 = 256 << 20;
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Other programs can take space faster than logs.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// If deleting has gained nothing, the disk is full for other reasons. Each attempt opens every log.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl EngineHandle {
    /// Keeps the reserve of the disk under `containers_dir` free of logs, until it is aborted.
    pub(crate) async fn maintain_log_reserve(self, containers_dir: PathBuf) {
        let mut has_failed = false;
        loop {
            let outcome = self.check_log_reserve(&containers_dir).await;
            if let Some(error) = outcome.as_ref().err().filter(|_| !has_failed) {
                tracing::warn!(%error, "cannot keep containers' logs from filling the disk");
            }
            has_failed = outcome.is_err();
            tokio::time::sleep(outcome.unwrap_or(RETRY_INTERVAL)).await;
        }
    }

    /// Deletes lines if the disk needs it. Returns the time until the next check.
    async fn check_log_reserve(&self, containers_dir: &Path) -> io::Result<Duration> {
        let path = containers_dir.to_owned();
        let measure = self.actions.run_blocking(move || {
            let directory = File::open(path)?;
            disk_space_of(&directory).map(|disk| (directory, disk))
        });
        let (directory, disk) = measure.await.map_err(io::Error::other)??;
        if let Some(spare) = disk.free.checked_sub(log_reserve(disk.total)) {
            let until_reserve = Duration::from_secs(spare / EXPECTED_BYTES_PER_SECOND);
            return Ok(until_reserve.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
        }

        let containers = self.containers().list().await.map_err(io::Error::other)?;
        let log_of = |container: &Arc<Container>| ContainerLog {
            path: self.actions.paths(&container.id).log.into(),
            is_of_ended_task: container.task_id().is_some() && !container.run.status.counts_as_running(),
        };
        let logs = Vec::from_iter(containers.iter().map(log_of));
        let kept = Arc::clone(&self.actions.shared.kept_logs);
        let restore = self.actions.run_blocking(move || {
            restore_reserve(&directory, &kept, &logs)?;
            disk_space_of(&directory)
        });

        let has_gained = restore.await.map_err(io::Error::other)??.free > disk.free;
        Ok(if has_gained { MIN_POLL_INTERVAL } else { RETRY_INTERVAL })
    }
}
