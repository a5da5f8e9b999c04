//! The IDs that this machine has had. They outlive the cluster directory, as its volumes do.

use std::path::Path;

use super::local_host::ClusterDir;
use crate::error::ClusterError;

const FILE: &str = "host-ids";
/// Bounds the host's record. The first ID, to which a stack is most likely tied, stays; the next oldest is dropped.
const MAX_FORMER_IDS: usize = 32;

/// The IDs, oldest first and separated by commas; `None` if the machine has never left a cluster.
pub(crate) fn read(data_dir: &Path) -> Option<String> {
    ClusterDir::former_in(data_dir).read(FILE).ok()
}

pub(crate) fn add(data_dir: &Path, id: &str) -> Result<(), ClusterError> {
    let known = read(data_dir).unwrap_or_default();
    let mut ids: Vec<&str> = known.split_terminator(',').filter(|other| *other != id).collect();
    if ids.len() >= MAX_FORMER_IDS {
        ids.remove(1);
    }
    ids.push(id);
    ClusterDir::former_in(data_dir).write(FILE, &ids.join(","))
}

pub(crate) fn clear(data_dir: &Path) -> Result<(), ClusterError> {
    ClusterDir::former_in(data_dir).remove_file(FILE)
}
