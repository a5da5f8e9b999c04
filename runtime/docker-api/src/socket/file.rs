//! The file of the API's socket: where clients look for it as long as somebody serves it, also after somebody has deleted it.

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

/// How often it is looked at whether the file is there.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The file of a socket that is served.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    group: Option<String>,
    /// Device and number, which tell it from a file of somebody else's in its place.
    file_id: Option<(u64, u64)>,
}

impl SocketFile {
    /// The one that was just made there.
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

    /// Removes it. One that another daemon has made there meanwhile stays.
    pub(crate) fn remove(&self) {
        if self.current_file_id().ok() == self.file_id {
            drop(fs::remove_file(&self.path));
        }
    }

    /// Another listener, if the file was deleted.
    fn rebind_if_deleted(&mut self) -> Result<Option<UnixListener>, DaemonError> {
        match self.current_file_id() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Whatever stands there now is somebody else's.
            Ok(_) | Err(_) => return Ok(None),
        }
        let listener = try_bind(&self.path, self.group.as_deref())?;
        self.file_id = self.current_file_id().ok();
        Ok(Some(listener))
    }

    /// Looks after the file until told to stop. Whoever serves the socket gets the new listeners.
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
                    tracing::warn!(socket = %self.path.display(), "the socket was deleted and is made again");
                    // Nobody serves it any more when the daemon is about to end.
                    drop(listeners.send(listener).await);
                }
                Err(error) => {
                    if !std::mem::replace(&mut logged, true) {
                        tracing::error!(error = chain(&error), "the deleted socket cannot be made anew");
                    }
                }
            }
        }
    }
}
