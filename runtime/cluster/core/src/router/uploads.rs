//! Compose copies inline configs and secrets into a container before starting it. These uploads are saved in
//! the store, so that they can be repeated when the container is recreated on another host.

use std::io;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_cluster_model::{Container, RunState, UploadedArchive, budget, save_uploaded_archive};
use berth_wire::ids::{ContainerId, HostId};
use berth_wire::message;
use bytes::Bytes;
use http::StatusCode;
use tokio::net::UnixStream;

use super::find::is_stale_copy;
use super::request_head::RequestHead;
use super::{Route, Router};
use crate::agent::documents::COMPOSE_PROJECT_LABEL;
use crate::error::ClusterError;
use crate::state::commit::CommitOutcome;

/// Maximum total archive size per container. With base64 and escaping, this is close to the store's value size limit.
const MAX_UPLOAD_BYTES: usize = 512 << 10;

/// How many more bytes of files may be uploaded into a container; `None` unless it is a Compose container
/// that has not been started.
fn remaining_upload_bytes(container: &Container) -> Option<usize> {
    let is_compose = container.request.as_ref()?.label(COMPOSE_PROJECT_LABEL).is_some();
    let uploads = container.uploads.iter().flat_map(|uploads| uploads.iter());
    let used: usize = uploads.map(|upload| upload.archive.len() / 4 * 3).sum();
    (is_compose && container.run_state() == RunState::Created).then(|| MAX_UPLOAD_BYTES.saturating_sub(used))
}

impl Router {
    /// Handles a file upload into a container (`PUT /containers/ID/archive`). Files for a Compose container that has
    /// not started yet are also saved in the store, if they fit. Any other upload is just forwarded.
    ///
    /// The outer error is one of the client's connection, and the inner one is for the client.
    pub(super) async fn upload(
        self: &Arc<Self>,
        head: &mut RequestHead,
        client: &mut UnixStream,
        reference: &str,
    ) -> io::Result<Result<Route, ClusterError>> {
        let (host, id) = match self.find_container(reference).await {
            Ok(container) => container,
            Err(error) => return Ok(Err(error)),
        };
        let forward = Route::Forward(host.clone(), head.with_segment(1, id.as_str()));

        let limit = {
            let view = self.store.snapshot();
            let container = view.containers.get(&id).filter(|_| !is_stale_copy(&view, &host, &id));
            container.and_then(remaining_upload_bytes)
        };
        let Some(limit) = limit else { return Ok(Ok(forward)) };

        let Some(archive) = head.read_body_up_to(client, limit).await? else {
            tracing::warn!(
                container = id.as_str(),
                "the copied files are too large to move with the container"
            );
            return Ok(Ok(forward));
        };
        Ok(self.copy_and_store(&host, &id, head.query(), archive).await)
    }

    /// Copies an archive into a container, and then saves it in the store. `query` has the path to unpack it at.
    async fn copy_and_store(
        &self,
        host: &HostId,
        id: &ContainerId,
        query: &str,
        archive: Bytes,
    ) -> Result<Route, ClusterError> {
        let upload = UploadedArchive {
            query: query.to_owned(),
            archive: STANDARD.encode(&archive),
        };

        // Files that the cluster has no space for are not copied either.
        self.admit_upload(id, upload.clone())?;
        self.engines.for_host(host).upload(id, query, archive).await?;
        self.store_upload(id, upload).await
    }

    fn admit_upload(&self, id: &ContainerId, files: UploadedArchive) -> Result<(), ClusterError> {
        let view = self.store.snapshot();
        let container = view.containers.get(id).cloned().unwrap_or_default();
        budget::admit(&view, save_uploaded_archive(id, &container, files))?;
        Ok(())
    }

    async fn store_upload(&self, id: &ContainerId, files: UploadedArchive) -> Result<Route, ClusterError> {
        let container = self.store.snapshot().containers.get(id).cloned().unwrap_or_default();
        match self
            .store
            .write_for_client(&save_uploaded_archive(id, &container, files))
            .await
        {
            Ok(CommitOutcome::Applied) => Ok(Route::Status(StatusCode::OK)),
            Err(error) => Err(ClusterError::unavailable(message!(
                "the files were copied, but a move would lose them: {}",
                error
            ))),
            Ok(CommitOutcome::Rejected | CommitOutcome::Unknown) => Err(ClusterError::unavailable(
                "the files were copied, but the cluster's store has not recorded them, so a move would lose them: repeat the command",
            )),
        }
    }
}
