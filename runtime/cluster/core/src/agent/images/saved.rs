//! Loads an image from the backup repository, for when its only holder is lost.

use std::collections::HashMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::volumes::backups::Contents;
use berth_volumes::check_space;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::agent::AgentState;
use crate::agent::backups::cluster::image_file;
use crate::error::ClusterError;
use crate::identity::local_host::ScratchDir;

/// For this long a failure is repeated without running restic, since tasks retry far more often.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The recent failures, by image ID. Downloads take turns on the lock, and share one directory.
#[derive(Debug, Default)]
pub(super) struct SavedImages(Mutex<HashMap<String, (Instant, ClusterError)>>);

impl SavedImages {
    pub(super) async fn load(&self, agent: &AgentState, id: &str) -> Result<(), ClusterError> {
        let mut failures = self.0.lock().await;
        failures.retain(|_, (time, _)| time.elapsed() < RETRY_INTERVAL);
        if let Some((_, error)) = failures.get(id) {
            return Err(error.clone());
        }
        let result = download(agent, id).await;
        result.inspect_err(|error| drop(failures.insert(id.to_owned(), (Instant::now(), error.clone()))))
    }
}

async fn download(agent: &AgentState, id: &str) -> Result<(), ClusterError> {
    let repository = agent.repository().await?;
    let snapshots = repository.snapshots().await?;
    let snapshot = snapshots
        .iter()
        .find(|one| matches!(&one.contents, Contents::Images(ids) if ids.contains(id)))
        .ok_or_else(|| ClusterError::unavailable("no snapshot has it"))?;
    let (dir, files) = (
        ScratchDir::create(agent.identity.dir.subdir("saved-image"))?,
        [image_file(id)],
    );
    let space = File::open(dir.path("")).and_then(|disk| check_space(&disk, snapshot.bytes));
    space.map_err(|error| ClusterError::internal("downloading it", &error))?;
    if let Err(error) = repository
        .restic
        .restore(&snapshot.id, &files, &dir.path(""), &Arc::default())
        .await
    {
        agent.report_damage(&repository, &error).await;
        return Err(error.into());
    }
    let loaded = agent.local_engine().await.load_image(dir.path(&files[0])).await;
    loaded.map_err(|error| ClusterError::internal("loading it", &error))
}
