//! The file `claimed`: another cluster takes this member for one of its own, so it serves no client.

use crate::disk::error::DiskError;
use crate::disk::files;
use std::path::{Path, PathBuf};

/// What is kept of it: the words that tell how the member is mended.
const MAX_TEXT_BYTES: u64 = 64 << 10;

/// Whether that is noted for the next start, too.
#[derive(Debug)]
pub(crate) struct ClaimMarker {
    path: PathBuf,
}

impl ClaimMarker {
    pub(super) fn new(path: PathBuf) -> ClaimMarker {
        ClaimMarker { path }
    }

    /// Where it is: whoever deletes it lets the member serve clients again.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// What an earlier life has noted; none if there is nothing.
    pub(crate) fn read(&self) -> Option<String> {
        let text = || files::read_limited(&self.path, MAX_TEXT_BYTES).unwrap_or_default();
        self.path
            .exists()
            .then(|| String::from_utf8_lossy(&text()).into_owned())
    }

    /// Blocks.
    pub(crate) fn write(&self, text: &str) -> Result<(), DiskError> {
        files::write_atomic(&self.path, text.as_bytes())
    }

    /// Blocks.
    pub(crate) fn remove(&self) -> Result<(), DiskError> {
        files::remove_file(&self.path)
    }
}
