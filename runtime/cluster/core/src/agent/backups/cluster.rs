//! Takes the cluster's snapshot: the store, the CA's keys, and the images that the repository lacks.
//!
//! Images have snapshots of their own, which later snapshots of the cluster refer to.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use berth_cluster_model::recovery::needed_images;
use berth_cluster_model::volumes::backups::{Contents, Snapshot};
use berth_volumes::pause::wait_at;
use berth_volumes::restic::{Progress, Source};
use berth_wire::ids::HostId;
use berth_wire::message;
use berth_wire::message::Message;
use http_body_util::BodyExt as _;
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;

use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::identity::local_host::{CA_KEY_FILE, ScratchDir};
use crate::identity::machine::now;
use crate::repository::Repository;

/// The file of `berth backup` in the cluster's snapshot.
pub(crate) const STORE_FILE: &str = "store.backup";
/// Exported images are uploaded once they take this much of the disk.
const MAX_BATCH_BYTES: u64 = 512 << 20;
/// An export fails rather than leave less than this part of the disk free, which the store shares.
const RESERVED_DISK_DIVISOR: u64 = 10;
/// On a large disk, this much is enough.
const MAX_RESERVED_BYTES: u64 = 2 << 30;

/// The file of `docker save` in a snapshot of images.
pub(crate) fn image_file(id: &str) -> String {
    format!("{}.tar", id.replace(|ch: char| !ch.is_ascii_alphanumeric(), "-"))
}

async fn append(file: &mut File, data: &[u8]) -> io::Result<()> {
    let disk = rustix::fs::fstatvfs(&*file)?;
    if disk.f_bavail < (disk.f_blocks / RESERVED_DISK_DIVISOR).min(MAX_RESERVED_BYTES / disk.f_frsize.max(1)) {
        return Err(io::Error::other("the saving host has too little disk space"));
    }
    file.write_all(data).await
}

struct ClusterSaver<'a> {
    agent: &'a AgentState,
    repository: &'a Repository,
    progress: &'a Arc<Progress>,
    scratch: ScratchDir,
}

/// Saves the cluster's store and the CA's keys to the backup repository, after the images that the stored state needs.
/// Returns the snapshot, and a warning if it lacks images. Only a host that runs a store member can take it, and one at
/// a time.
pub(crate) async fn save(
    agent: &AgentState,
    repository: &Repository,
    progress: &Arc<Progress>,
) -> Result<(Snapshot, Option<Message>), ClusterError> {
    let saver = ClusterSaver {
        agent,
        repository,
        progress,
        scratch: ScratchDir::create(agent.identity.dir.subdir("snapshot"))?,
    };

    let time = now();
    let store_file = saver.scratch.path(STORE_FILE);
    let written = saver.export_store(&store_file).await;
    written.map_err(|error| ClusterError::internal("saving the store", &error))?;

    // Read the keys after the export. In the other order, a CA rotation in between could leave the exported store
    // with secrets that none of the saved keys decrypts.
    let ca_keys = agent.identity.dir.read(CA_KEY_FILE)?;
    let view = agent.store.quorum_view().await;
    let view = view.map_err(|error| ClusterError::unavailable(error.chain()))?;
    // Give up if backups no longer go to this repository: the keys may come from a rotation that is meant to
    // exclude its readers.
    let current_repository = view.backups.saving().map(|setting| &setting.repository);
    if current_repository != Some(&repository.setting.repository) {
        return Err(ClusterError::unavailable("the backup setting has changed"));
    }

    let needed = needed_images(&view);
    wait_at("cluster-exported").await;
    let missing = saver.save_images(&needed).await?;
    wait_at("cluster-images-saved").await;

    let sources = vec![
        (STORE_FILE.to_owned(), Source::Path(store_file)),
        (CA_KEY_FILE.to_owned(), Source::Text(ca_keys)),
    ];
    let images = needed.into_keys().collect();
    let snapshot = saver.upload(time, Contents::Cluster { images }, sources).await?;

    let warning = missing.first().map(|first| match missing.len() - 1 {
        0 => message!("the snapshot lacks the image {}", first),
        more => message!("the snapshot lacks the image {}, and {more} more", first),
    });
    Ok((snapshot, warning))
}

impl ClusterSaver<'_> {
    async fn upload(
        &self,
        time: i64,
        contents: Contents,
        sources: Vec<(String, Source)>,
    ) -> Result<Snapshot, ClusterError> {
        let snapshot = Snapshot {
            time,
            host_name: self.agent.identity.name(),
            contents,
            ..Snapshot::new(self.agent.identity.id.clone())
        };
        Ok(self.repository.save(snapshot, None, sources, self.progress).await?.0)
    }

    async fn export_store(&self, path: &Path) -> io::Result<()> {
        let mut stream = self.agent.store.client.backup(false).await.map_err(io::Error::other)?;
        let mut file = File::create(path).await?;
        while let Some(chunk) = stream.next().await.map_err(io::Error::other)? {
            append(&mut file, &chunk).await?;
        }
        file.flush().await
    }

    /// Uploads those of the `needed` images, given by ID with a description, that the repository lacks. Returns a
    /// description of each that no host could export.
    async fn save_images(&self, needed: &BTreeMap<String, String>) -> Result<Vec<Message>, ClusterError> {
        let mut missing = Vec::new();
        let mut batch = BTreeSet::new();
        let mut batch_bytes = 0;
        for (id, description) in self.unsaved_images(needed).await? {
            match self.export_image(&id).await {
                Ok(size) => {
                    batch_bytes += size;
                    batch.insert(id);
                }
                Err(error) => {
                    self.scratch.remove_file(&image_file(&id))?;
                    tracing::warn!(image = description, reason = %error, "cannot back up an image");
                    missing.push(message!("{description} ({})", error));
                }
            }

            if batch_bytes >= MAX_BATCH_BYTES {
                self.upload_images(std::mem::take(&mut batch)).await?;
                batch_bytes = 0;
            }
        }

        if !batch.is_empty() {
            self.upload_images(batch).await?;
        }
        Ok(missing)
    }

    /// Those of the `needed` images that no snapshot of this cluster has.
    async fn unsaved_images(
        &self,
        needed: &BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, ClusterError> {
        let mut unsaved = needed.clone();
        if unsaved.is_empty() {
            return Ok(unsaved);
        }

        for snapshot in self.repository.snapshots().await? {
            // A cluster from which this one was recovered may still run, and delete its own snapshots.
            if let Contents::Images(ids) = &snapshot.contents
                && snapshot.cluster == self.repository.setting.cluster
            {
                unsaved.retain(|id, _| !ids.contains(id));
            }
        }
        Ok(unsaved)
    }

    /// Saves exported images as one snapshot, and deletes their files.
    async fn upload_images(&self, ids: BTreeSet<String>) -> Result<(), ClusterError> {
        let files = Vec::from_iter(ids.iter().map(|id| image_file(id)));
        let sources = files
            .iter()
            .map(|file| (file.clone(), Source::Path(self.scratch.path(file))));
        self.upload(now(), Contents::Images(ids), sources.collect()).await?;
        files.iter().try_for_each(|file| self.scratch.remove_file(file))
    }

    /// Returns the archive's size. Inventories are late and limited, so they only decide which host is asked first.
    async fn export_image(&self, id: &str) -> Result<u64, ClusterError> {
        let view = self.agent.store.snapshot();
        let mut hosts = Vec::from_iter(view.hosts.keys().filter(|host| view.is_host_ready(host)).cloned());
        hosts.sort_by_key(|host| (!view.has_image(host, id), *host != self.agent.identity.id));
        let mut first_error = None;
        for host in hosts {
            match self.download(&host, id).await {
                Ok(size) => return Ok(size),
                Err(error) if error.status() == http::StatusCode::NOT_FOUND => {}
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| ClusterError::unavailable("no reachable host has it")))
    }

    async fn download(&self, host: &HostId, id: &str) -> Result<u64, ClusterError> {
        let mut archive = self.agent.engines.for_host(host).save_image(id).await?;
        let failed = |error: io::Error| ClusterError::internal("exporting it", &error);
        let mut file = File::create(self.scratch.path(&image_file(id))).await.map_err(failed)?;
        let mut size = 0;
        while let Some(frame) = archive.frame().await {
            let data = frame.map_err(failed)?.into_data().unwrap_or_default();
            append(&mut file, &data).await.map_err(failed)?;
            size += data.len() as u64;
        }
        file.flush().await.map_err(failed)?;
        Ok(size)
    }
}
