//! The `claimed` marker file. It records that another cluster still lists this member, as after a restore
//! from a backup. The member's data is then stale, so it serves no clients.

use crate::disk::error::DiskError;
use crate::disk::files;
use std::path::{Path, PathBuf};

/// Marker file: this member's cluster replaces the one that may still list it.
pub(super) const OVERRULING_MARKER: &str = "supersedes";

/// Size limit for the marker file, which holds the repair instructions.
const MAX_TEXT_BYTES: u64 = 64 << 10;

/// The marker file that records, across restarts, that another cluster still lists this member as one of its own.
#[derive(Debug)]
pub(crate) struct StaleDataMarker {
    path: PathBuf,
}

impl StaleDataMarker {
    pub(super) fn new(path: PathBuf) -> StaleDataMarker {
        StaleDataMarker { path }
    }

    /// The marker's path. Deleting the file lets the member serve clients again.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether claims do not apply to this data directory.
    pub(crate) fn is_overruled(&self) -> bool {
        self.path.with_file_name(OVERRULING_MARKER).exists()
    }

    /// Reads the marker file left by a previous run; `None` if it does not exist.
    pub(crate) fn read(&self) -> Option<String> {
        let text = || files::read_limited(&self.path, MAX_TEXT_BYTES).unwrap_or_default();
        self.path
            .exists()
            .then(|| String::from_utf8_lossy(&text()).into_owned())
    }

    /// Writes the marker file. Blocks.
    pub(crate) fn write(&self, text: &str) -> Result<(), DiskError> {
        files::write_atomic(&self.path, text.as_bytes())
    }

    /// Removes the marker file. Blocks.
    pub(crate) fn remove(&self) -> Result<(), DiskError> {
        files::remove_file(&self.path)
    }
}
