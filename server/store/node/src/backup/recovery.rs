//! Turns a cluster's backup into the only member of a new cluster, in which none of the old clients runs.

use std::collections::BTreeMap;
use std::path::Path;

use berth_store::Store;
use berth_wire::transaction::Write;

use super::restore::{RestoreError, read_backup_file, write_data_dir};
use super::{BackupHeader, outdated, secrets};
use crate::disk::NewMember;

/// What has at most this long to live counts as a lock or registration, and is removed. The rest counts as data.
const MAX_LOCK_TTL_SECS: u64 = 86_400;
/// More than the writes since any backup, so that no v3 client keeps a lost value in its cache.
const REVISION_BUMP: u64 = 1_000_000_000;
const LOCKS_DIR: &str = "/_etcd/mod/lock";

/// A verified and decrypted backup in memory.
#[derive(Debug)]
pub struct OpenedBackup {
    header: BackupHeader,
    store: Store,
}

impl OpenedBackup {
    /// Reads a backup with the file of the CA's private keys. Blocking.
    ///
    /// # Errors
    /// If it is damaged, or no key fits.
    pub fn open(file: &Path, ca_keys: &Path) -> Result<Self, RestoreError> {
        let (header, _, mut store) = read_backup_file(file, false)?;
        if header.encrypted {
            let path = ca_keys.to_path_buf();
            store = secrets::decrypt(&store, ca_keys, &header.id).ok_or(RestoreError::Key { path })?;
        }
        Ok(Self { header, store })
    }

    /// The keys and values of the cluster's directory.
    #[must_use]
    pub fn cluster_records(&self) -> BTreeMap<String, String> {
        outdated::cluster_records(&self.store)
    }

    /// Whether authentication is enabled.
    #[must_use]
    pub fn has_authentication(&self) -> bool {
        self.store.auth().is_enabled()
    }

    /// Creates the data directory of the member `name`, with `writes` and without locks. Blocking, and not atomic.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn create_member(self, dir: &Path, name: &str, writes: &[Write]) -> Result<(), RestoreError> {
        let Self { header, mut store } = self;
        let now = u64::try_from(crate::clock::unix_time_ms() / 1_000).unwrap_or(0);
        outdated::apply_writes(&mut store, writes);
        outdated::apply_writes(&mut store, &[Write::delete(LOCKS_DIR.to_owned())]);
        store.skip_time(now.saturating_sub(header.taken), MAX_LOCK_TTL_SECS);
        if !store.v3().is_in_initial_state() {
            let bumped = store.v3().bumped(REVISION_BUMP);
            store.set_v3(bumped.ok_or(RestoreError::RevisionOverflow(REVISION_BUMP))?);
        }
        write_data_dir(dir, name, &NewMember::default(), header, store).map(drop)
    }
}
