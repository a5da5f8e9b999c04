//! The other members that were ever met, and which data directory each had: the file `acquaintances`.
//!
//! A member votes and acknowledges by what its data directory holds. One that comes back with an empty directory under its old
//! name does not know what it promised, so whoever met it before must not listen to it any more.

use crate::disk::checksummed_file::{self, ChecksummedFile};
use crate::disk::error::DiskError;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

const NAME: &str = "berth-acquaintances";

/// How the file is laid out. Another number is refused.
const VERSION: u64 = 1;

/// More members than any cluster ever has; no further ones are met.
const MAX_MET: usize = 4_096;

/// Callers that are no members as far as is known here, and may be soon: whoever reaches the port can call itself anything, so
/// these are only kept in memory, and all are forgotten where one more comes.
const MAX_STRANGERS: usize = 64;

/// Who was met.
#[derive(Debug)]
pub(crate) struct KnownPeers {
    path: PathBuf,
    met: Mutex<PeerTable>,
}

/// The birth of each by its id.
#[derive(Debug, Default)]
struct PeerTable {
    /// As in the file.
    members: BTreeMap<u64, u64>,
    strangers: BTreeMap<u64, u64>,
}

impl KnownPeers {
    pub(super) fn open(path: &Path) -> Result<KnownPeers, DiskError> {
        let mut met = BTreeMap::new();
        if path.exists() {
            for (_, line) in checksummed_file::read(path, NAME, VERSION)? {
                let numbers = line.split_once(' ').and_then(|(id, birth)| {
                    let number = |hex| u64::from_str_radix(hex, 16).ok();
                    Some((number(id)?, number(birth)?))
                });
                met.extend(numbers);
            }
        }
        Ok(KnownPeers {
            path: path.to_path_buf(),
            met: Mutex::new(PeerTable {
                members: met,
                strangers: BTreeMap::new(),
            }),
        })
    }

    fn met(&self) -> MutexGuard<'_, PeerTable> {
        self.met.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no member was ever met.
    pub(crate) fn is_empty(&self) -> bool {
        self.met().members.is_empty()
    }

    /// Whether this caller, which is no member as far as is known, is the one that is known, or the first of its name.
    pub(crate) fn pass(&self, id: u64, birth: u64) -> bool {
        let mut met = self.met();
        if let Some(known) = met.members.get(&id).or_else(|| met.strangers.get(&id)) {
            return *known == birth;
        }
        if met.strangers.len() >= MAX_STRANGERS {
            met.strangers.clear();
        }
        met.strangers.insert(id, birth);
        true
    }

    /// Those of the members that were met when they were none, with their births.
    pub(crate) fn newcomers(&self, members: &[u64]) -> Vec<(u64, u64)> {
        let met = self.met();
        let known = members
            .iter()
            .filter_map(|id| Some((*id, *met.strangers.get(id)?)));
        known.collect()
    }

    /// Whether this is the one that is known, or the first of its name; it is known durably then. Blocks in that case.
    pub(crate) fn meet(&self, id: u64, birth: u64) -> Result<bool, DiskError> {
        let mut met = self.met();
        if let Some(known) = met.members.get(&id) {
            return Ok(*known == birth);
        }
        if met.members.len() >= MAX_MET {
            return Ok(false);
        }
        // Who was here before it was a member counts as it was then.
        let first = met.strangers.get(&id).copied().unwrap_or(birth);
        let mut document = ChecksummedFile::new(NAME, VERSION);
        for (id, birth) in met.members.iter().chain([(&id, &first)]) {
            document = document.line("met", format_args!("{id:016x} {birth:016x}"));
        }
        document.write(&self.path)?;
        met.members.insert(id, first);
        met.strangers.remove(&id);
        Ok(first == birth)
    }
}

#[cfg(test)]
mod tests {
    use super::{KnownPeers, MAX_MET, MAX_STRANGERS};

    #[test]
    fn strangers_take_no_place_of_members_and_nothing_of_the_disk() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("acquaintances");
        let open = || KnownPeers::open(&path).expect("a file");
        let met = open();
        for id in 100..100 + 2 * MAX_MET as u64 {
            assert!(met.pass(id, 1));
        }
        assert!(!path.exists(), "a stranger was written down");
        assert!(met.met().strangers.len() <= MAX_STRANGERS);
        assert_eq!(met.meet(2, 5).ok(), Some(true));
        assert_eq!((met.pass(2, 5), met.pass(2, 6)), (true, false));
        assert_eq!(open().meet(2, 6).ok(), Some(false));
    }

    #[test]
    fn who_becomes_a_member_is_known_as_it_was_first() {
        let dir = tempfile::tempdir().expect("a directory");
        let met = KnownPeers::open(&dir.path().join("acquaintances")).expect("a file");
        assert_eq!((met.pass(9, 1), met.pass(9, 2)), (true, false));
        assert_eq!(met.newcomers(&[2, 9]), [(9, 1)]);
        assert_eq!(met.meet(9, 2).ok(), Some(false));
        assert_eq!(met.meet(9, 1).ok(), Some(true));
        assert_eq!(met.newcomers(&[2, 9]), []);
    }
}
