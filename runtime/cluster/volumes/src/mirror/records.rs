//! What each file of a mirror was copied from.
//!
//! The records are on disk only between two backups, so a killed daemon leaves none. They count only within one boot,
//! since a power cut may keep a timestamp and lose the data, or the reverse.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::BOOT_ID_PATH;
use crate::stamp::Stamp;
use crate::walk::Inode;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Record {
    /// As it was before the last read.
    pub(super) source: (Inode, Stamp),
    /// Whether the same stamp proves that the source is the same.
    pub(super) is_settled: bool,
    pub(super) has_links: bool,
    /// Whether the current pass has found the source.
    #[serde(skip)]
    pub(super) is_visited: bool,
}

/// By the inode number in the mirror. A record is removed before its inode is changed or reused.
#[derive(Debug, Default)]
pub(super) struct Records(pub(super) HashMap<u64, Record>);

impl Records {
    /// Reads and removes the file. One that is damaged or from another boot has no records.
    pub(super) fn take(path: &Path) -> io::Result<Self> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            opened => opened?,
        };
        fs::remove_file(path)?;
        let (boot, records): (String, HashMap<u64, Record>) =
            serde_json::from_reader(BufReader::new(file)).unwrap_or_default();
        let is_current = fs::read_to_string(BOOT_ID_PATH).is_ok_and(|current| current == boot);
        Ok(if is_current { Self(records) } else { Self::default() })
    }

    pub(super) fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        serde_json::to_writer(&mut file, &(fs::read_to_string(BOOT_ID_PATH)?, &self.0))?;
        file.flush()
    }
}
