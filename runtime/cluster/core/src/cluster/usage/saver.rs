//! Saves frames of usage, unless the disk is nearly full.

use std::io;
use std::path::PathBuf;

use berth_futures::spawn_blocking;
use berth_usage::{Archive, Frame};

use crate::membership::monitor::disk_space;

/// With less free space nothing is saved, so that the rest is left to the users' data.
const MIN_FREE_BYTES: u64 = 128 << 20;
/// Old days are checked with the second saved minute, and then after this many.
const EXPIRY_MINUTES: u64 = 60;

pub(super) struct Saver {
    archive: Archive,
    data_dir: PathBuf,
    saved_minutes: u64,
    is_failing: bool,
}

impl Saver {
    pub(super) fn new(archive: Archive, data_dir: PathBuf) -> Self {
        Self {
            archive,
            data_dir,
            saved_minutes: 0,
            is_failing: false,
        }
    }

    /// A failure costs only this minute, and is logged once.
    pub(super) async fn save(&mut self, frame: Frame) {
        let (archive, data_dir) = (self.archive.clone(), self.data_dir.clone());
        let checks_expiry = self.saved_minutes % EXPIRY_MINUTES == 1;
        self.saved_minutes += 1;

        let save = spawn_blocking(move || {
            if disk_space(&data_dir).is_some_and(|disk| disk.free < MIN_FREE_BYTES) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            archive.append(&frame)?;
            if checks_expiry {
                archive.expire(frame.time)
            } else {
                Ok(())
            }
        });
        let result = save.await.unwrap_or_else(|error| Err(io::Error::other(error)));

        if let (Err(error), false) = (&result, self.is_failing) {
            tracing::warn!(%error, "cannot save this host's usage");
        }
        self.is_failing = result.is_err();
    }
}
