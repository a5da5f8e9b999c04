//! Container filesystem endpoints: stat, archive download and upload, diff and commit.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use berth_wire::docker::{FileChange, IdResponse, PathStat};
use http::Method;
use tokio::io::AsyncRead;

use super::{API_PREFIX, EngineClient, check_status, parse_json, percent_encode_name};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::streams::ArchiveStream;
use crate::transport::Call;

/// Response header that holds a path's stat information as base64-encoded JSON.
const PATH_STAT_HEADER: &str = "x-docker-container-path-stat";

/// Options for committing a container to an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitOptions {
    /// The image's name without its tag.
    pub repository: Option<String>,
    /// The tag; defaults to `latest`.
    pub tag: Option<String>,
    /// The image author.
    pub author: Option<String>,
    /// The commit message.
    pub comment: Option<String>,
    /// Dockerfile instructions to apply to the image config.
    pub changes: Vec<String>,
    /// Whether to pause the container during the commit.
    pub pause: bool,
}

impl EngineClient {
    /// Stats a path in a container; `None` if it does not exist.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn stat(&self, container: &str, path: &str) -> Result<Option<PathStat>, SdkError> {
        let reply = self
            .transport
            .send(Call::new(Method::HEAD, archive_path(container, path, &[])))
            .await?;
        let header = reply
            .headers
            .get(PATH_STAT_HEADER)
            .and_then(|value| value.to_str().ok());
        match header {
            Some(text) => {
                let bytes = BASE64_STANDARD
                    .decode(text)
                    .map_err(|_| self.transport.unexpected_response_error(&reply))?;
                let stat = serde_json::from_slice(&bytes);
                stat.map(Some)
                    .map_err(|_| self.transport.unexpected_response_error(&reply))
            }
            // A HEAD response has no body to tell a missing path from a missing container, so the caller must
            // check that the container exists.
            None if reply.status == http::StatusCode::NOT_FOUND => Ok(None),
            None => {
                check_status(&self.transport, &reply)?;
                Err(self.transport.unexpected_response_error(&reply))
            }
        }
    }

    /// Downloads a path in a container as a tar archive.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the path does not exist.
    pub async fn archive(&self, container: &str, path: &str) -> Result<ArchiveStream, SdkError> {
        let call = Call::new(Method::GET, archive_path(container, path, &[]));
        self.open_response_stream(call).await.map(ArchiveStream::new)
    }

    /// Extracts a tar archive into a container directory. Never replaces a directory with a file or vice
    /// versa. With `own`, the files are owned by the container's user.
    ///
    /// # Errors
    /// Connection or API errors; [`SdkError::Input`] if the archive cannot be read.
    pub async fn put_archive<R>(&self, container: &str, path: &str, own: bool, archive: R) -> Result<(), SdkError>
    where
        R: AsyncRead + Send + Unpin + 'static,
    {
        let mut flags = vec!["noOverwriteDirNonDir"];
        if own {
            flags.push("copyUIDGID");
        }
        let call = Call::new(Method::PUT, archive_path(container, path, &flags));
        let reply = self.send_archive(call, archive).await?;
        check_status(&self.transport, &reply)
    }

    /// Exports a container's filesystem as a tar archive.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn export(&self, container: &str) -> Result<ArchiveStream, SdkError> {
        let path = format!("{API_PREFIX}/containers/{}/export", percent_encode_name(container));
        self.open_response_stream(Call::new(Method::GET, path))
            .await
            .map(ArchiveStream::new)
    }

    /// Lists a container's filesystem changes relative to its image.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn changes(&self, container: &str) -> Result<Vec<FileChange>, SdkError> {
        let path = format!("/containers/{}/changes", percent_encode_name(container));
        let changes: Option<Vec<FileChange>> = self.get(&path, &Query::new()).await?;
        Ok(changes.unwrap_or_default())
    }

    /// Creates an image from a container and returns its ID.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn commit(&self, container: &str, options: &CommitOptions) -> Result<String, SdkError> {
        let mut query = Query::new();
        query.add_param("container", container);
        query.add_optional("repo", options.repository.as_deref());
        query.add_optional("tag", options.tag.as_deref());
        query.add_optional("author", options.author.as_deref());
        query.add_optional("comment", options.comment.as_deref());
        for change in &options.changes {
            query.add_param("changes", change);
        }
        if !options.pause {
            query.add_param("pause", "0");
        }
        let call = Call::new(Method::POST, query.append_to(&format!("{API_PREFIX}/commit")));
        let reply = self.transport.send(call.body("application/json", "{}")).await?;
        check_status(&self.transport, &reply)?;
        let created: IdResponse = parse_json(&self.transport, &reply)?;
        Ok(created.id)
    }
}

fn archive_path(container: &str, path: &str, flags: &[&str]) -> String {
    let mut query = Query::new();
    query.add_param("path", path);
    for flag in flags {
        query.add_flag(flag, true);
    }
    query.append_to(&format!(
        "{API_PREFIX}/containers/{}/archive",
        percent_encode_name(container)
    ))
}
