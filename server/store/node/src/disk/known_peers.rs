//! The `acquaintances` file: the data directory ID of every peer seen so far.
//!
//! A member that returns with its old ID but an empty data directory has forgotten its votes and
//! acknowledgements, so peers that knew it must reject it.

use crate::disk::checksummed_file::{self, ChecksummedFile};
use crate::disk::error::DiskError;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

const FORMAT_NAME: &str = "berth-acquaintances";

/// File format version. Unknown versions are rejected.
const VERSION: u64 = 1;

/// Maximum number of recorded peers, far more than any cluster has. Further peers are rejected.
const MAX_KNOWN_PEERS: usize = 4_096;

/// Limit on tracked peers that are not (yet) members. Anyone who can reach the port can claim any ID, so
/// these are kept only in memory and all dropped on overflow.
const MAX_NON_MEMBERS: usize = 64;

/// The peers seen so far and their data directory IDs.
#[derive(Debug)]
pub(crate) struct KnownPeers {
    path: PathBuf,
    peers: Mutex<PeerTable>,
}

/// Maps member IDs to data directory IDs.
#[derive(Debug, Default)]
struct PeerTable {
    /// The data directory ID of each known member, as stored in the file on disk.
    members: BTreeMap<u64, u64>,
    non_members: BTreeMap<u64, u64>,
}

impl KnownPeers {
    pub(super) fn open(path: &Path) -> Result<KnownPeers, DiskError> {
        let mut peers = BTreeMap::new();
        if path.exists() {
            for (_, line) in checksummed_file::read(path, FORMAT_NAME, VERSION)? {
                let numbers = line.split_once(' ').and_then(|(id, data_dir_id)| {
                    let number = |hex| u64::from_str_radix(hex, 16).ok();
                    Some((number(id)?, number(data_dir_id)?))
                });
                peers.extend(numbers);
            }
        }
        Ok(KnownPeers {
            path: path.to_path_buf(),
            peers: Mutex::new(PeerTable {
                members: peers,
                non_members: BTreeMap::new(),
            }),
        })
    }

    fn lock(&self) -> MutexGuard<'_, PeerTable> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no member has been recorded yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.lock().members.is_empty()
    }

    /// Checks a non-member's data directory ID against the recorded one. The first ID seen is accepted and
    /// kept in memory.
    pub(crate) fn verify_non_member(&self, id: u64, data_dir_id: u64) -> bool {
        let mut peers = self.lock();
        if let Some(known) = peers.members.get(&id).or_else(|| peers.non_members.get(&id)) {
            return *known == data_dir_id;
        }
        if peers.non_members.len() >= MAX_NON_MEMBERS {
            peers.non_members.clear();
        }
        peers.non_members.insert(id, data_dir_id);
        true
    }

    /// The peers in `members` that connected before they became members, each with its data directory ID,
    /// which is so far kept only in memory.
    pub(crate) fn unpersisted_members(&self, members: &[u64]) -> Vec<(u64, u64)> {
        let peers = self.lock();
        let known = members.iter().filter_map(|id| Some((*id, *peers.non_members.get(id)?)));
        known.collect()
    }

    /// Checks a member's data directory ID against the recorded one. The first ID seen is accepted and
    /// persisted, which blocks.
    pub(crate) fn verify_member(&self, id: u64, data_dir_id: u64) -> Result<bool, DiskError> {
        let mut peers = self.lock();
        if let Some(known) = peers.members.get(&id) {
            return Ok(*known == data_dir_id);
        }
        if peers.members.len() >= MAX_KNOWN_PEERS {
            return Ok(false);
        }
        // If the peer connected before it became a member, keep the data directory ID it had then.
        let first = peers.non_members.get(&id).copied().unwrap_or(data_dir_id);
        let mut document = ChecksummedFile::new(FORMAT_NAME, VERSION);
        for (id, data_dir_id) in peers.members.iter().chain([(&id, &first)]) {
            document = document.add_line("met", format_args!("{id:016x} {data_dir_id:016x}"));
        }
        document.write(&self.path)?;
        peers.members.insert(id, first);
        peers.non_members.remove(&id);
        Ok(first == data_dir_id)
    }
}

#[cfg(test)]
mod tests {
    use super::{KnownPeers, MAX_KNOWN_PEERS, MAX_NON_MEMBERS};

    #[test]
    fn non_members_are_not_persisted_and_do_not_displace_members() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("acquaintances");
        let open = || KnownPeers::open(&path).expect("a file");
        let peers = open();
        for id in 100..100 + 2 * MAX_KNOWN_PEERS as u64 {
            assert!(peers.verify_non_member(id, 1));
        }
        assert!(!path.exists(), "a non-member was persisted");
        assert!(peers.lock().non_members.len() <= MAX_NON_MEMBERS);
        assert_eq!(peers.verify_member(2, 5).ok(), Some(true));
        assert_eq!(
            (peers.verify_non_member(2, 5), peers.verify_non_member(2, 6)),
            (true, false)
        );
        assert_eq!(open().verify_member(2, 6).ok(), Some(false));
    }

    #[test]
    fn new_member_keeps_first_seen_data_dir_id() {
        let dir = tempfile::tempdir().expect("a directory");
        let peers = KnownPeers::open(&dir.path().join("acquaintances")).expect("a file");
        assert_eq!(
            (peers.verify_non_member(9, 1), peers.verify_non_member(9, 2)),
            (true, false)
        );
        assert_eq!(peers.unpersisted_members(&[2, 9]), [(9, 1)]);
        assert_eq!(peers.verify_member(9, 2).ok(), Some(false));
        assert_eq!(peers.verify_member(9, 1).ok(), Some(true));
        assert_eq!(peers.unpersisted_members(&[2, 9]), []);
    }
}
