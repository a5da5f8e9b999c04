//! The API's socket file, recreated if it is deleted while the daemon runs.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use berth_wire::failure::chain;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};

use super::try_bind;
use crate::error::DaemonError;

/// How often to check that the socket file exists.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The file of a listening unix socket.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    group: Option<String>,
    /// Device and inode number, to detect that another file has replaced ours.
    file_id: Option<(u64, u64)>,
}

impl SocketFile {
    /// Tracks the socket just bound at `path`.
    pub(crate) fn new(path: PathBuf, group: Option<String>) -> Self {
        let mut file = Self {
            path,
            group,
            file_id: None,
        };
        file.file_id = file.current_file_id().ok();
        file
    }

    fn current_file_id(&self) -> io::Result<(u64, u64)> {
        fs::symlink_metadata(&self.path).map(|metadata| (metadata.dev(), metadata.ino()))
    }

    /// Removes the socket file, unless another daemon has replaced it.
    pub(crate) fn remove(&self) {
        if self.current_file_id().ok() == self.file_id {
            drop(fs::remove_file(&self.path));
        }
    }

    /// Binds a new listener if the socket file was deleted.
    fn rebind_if_deleted(&mut self) -> Result<Option<UnixListener>, DaemonError> {
        match self.current_file_id() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Never replace an existing file: it may belong to another process.
            Ok(_) | Err(_) => return Ok(None),
        }
        let listener = try_bind(&self.path, self.group.as_deref())?;
        self.file_id = self.current_file_id().ok();
        Ok(Some(listener))
    }

    /// Monitors the socket file until stopped, sending each new listener to the server.
    pub(crate) async fn monitor(
        mut self,
        listeners: mpsc::Sender<UnixListener>,
        mut stop: watch::Receiver<bool>,
    ) -> Self {
        let mut logged = false;
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return self,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            match self.rebind_if_deleted() {
                Ok(None) => logged = false,
                Ok(Some(listener)) => {
                    tracing::warn!(socket = %self.path.display(), "the socket was deleted and has been recreated");
                    // The send fails only if the daemon is shutting down.
                    drop(listeners.send(listener).await);
                }
                Err(error) => {
                    if !std::mem::replace(&mut logged, true) {
                        tracing::error!(error = chain(&error), "cannot recreate the deleted socket");
                    }
                }
            }
        }
    }
}
