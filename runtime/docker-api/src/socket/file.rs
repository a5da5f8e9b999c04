//! The file of the API's socket: where clients look for it as long as somebody serves it, also after somebody has deleted it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use berth_wire::failure::chain;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};

use super::bind_now;
use crate::error::DaemonError;

/// How often it is looked at whether the file is there.
const LOOK: Duration = Duration::from_secs(5);

/// The file of a socket that is served.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    group: Option<String>,
    /// Device and number, which tell it from a file of somebody else's in its place.
    number: Option<(u64, u64)>,
}

impl SocketFile {
    /// The one that was just made there.
    pub(crate) fn new(path: PathBuf, group: Option<String>) -> Self {
        let mut file = Self {
            path,
            group,
            number: None,
        };
        file.number = file.find().ok();
        file
    }

    fn find(&self) -> io::Result<(u64, u64)> {
        fs::symlink_metadata(&self.path).map(|found| (found.dev(), found.ino()))
    }

    /// Removes it. One that another daemon has made there meanwhile stays.
    pub(crate) fn remove(&self) {
        if self.find().ok() == self.number {
            drop(fs::remove_file(&self.path));
        }
    }

    /// Another listener, if the file was deleted.
    fn renew(&mut self) -> Result<Option<UnixListener>, DaemonError> {
        match self.find() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // Whatever stands there now is somebody else's.
            Ok(_) | Err(_) => return Ok(None),
        }
        let listener = bind_now(&self.path, self.group.as_deref())?;
        self.number = self.find().ok();
        Ok(Some(listener))
    }

    /// Looks after the file until told to stop. Whoever serves the socket gets the new listeners.
    pub(crate) async fn keep(
        mut self,
        serving: mpsc::Sender<UnixListener>,
        mut stop: watch::Receiver<bool>,
    ) -> Self {
        let mut told = false;
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return self,
                () = tokio::time::sleep(LOOK) => {}
            }
            match self.renew() {
                Ok(None) => told = false,
                Ok(Some(listener)) => {
                    tracing::warn!(socket = %self.path.display(), "the socket was deleted and is made again");
                    // Nobody serves it any more when the daemon is about to end.
                    drop(serving.send(listener).await);
                }
                Err(error) => {
                    if !std::mem::replace(&mut told, true) {
                        tracing::error!(error = chain(&error), "the deleted socket cannot be made anew");
                    }
                }
            }
        }
    }
}
