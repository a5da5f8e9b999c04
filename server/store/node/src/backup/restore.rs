//! Restores a backup or an etcd snapshot into the data directory of a new cluster's member.

use crate::backup::etcd::{self, EtcdSnapshotError};
use crate::backup::{BackupError, BackupHeader, BackupVerifier, outdated, secrets};
use crate::bootstrap;
use crate::config::InitialCluster;
use crate::disk::{Disk, DiskError, Identity, NewMember};
use crate::error::BootstrapError;
use crate::host_access::cluster_directory;
use berth_mvcc::Keyspace;
use berth_replica::{HardState, Member, Membership, Persist, SnapshotMeta};
use berth_store::{Restorer, Store};
use berth_wire::maps::CollectMap as _;
use berth_wire::message;
use berth_wire::message::{Fragment, Message, Remedy};
use berth_wire::transaction::Write;
use rustix::fs::FlockOperation;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The read buffer size.
const READ_BUFFER_BYTES: usize = 256 << 10;

/// Options for restoring a member.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The target data directory, which must be missing or empty.
    pub data_dir: PathBuf,
    /// The member's name.
    pub name: String,
    /// All members being restored from this backup; `None` for a single-member cluster.
    pub initial_cluster: Option<InitialCluster>,
    /// Accept an etcd database without a trailing checksum.
    pub skip_hash_check: bool,
    /// If not 0, the v3 revision is raised by this much and marked as compacted.
    pub bump_revision: u64,
    /// The file with the cluster CA's private keys. Without it, the encrypted cluster records are omitted.
    pub ca_keys: Option<PathBuf>,
    /// The ID of the cluster host whose store is being replaced, if any.
    pub host_id: Option<String>,
    /// Callback that updates the backup's stale host and container records. It receives those keys with their
    /// values, and returns the sets and deletes to apply.
    pub cluster_writes: fn(&BTreeMap<String, String>) -> Vec<Write>,
}

/// The result of a successful restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredMember {
    /// The backup's header, with the revision after any bump. For an etcd snapshot, only the v3 key count and revision are set.
    pub header: BackupHeader,
    /// The new member's id.
    pub member: u64,
    /// The new cluster's id.
    pub cluster: u64,
}

/// Why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file cannot be read.
    #[error("cannot read {}", path.display())]
    File {
        /// The backup file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The backup is incomplete or invalid.
    #[error("{}", path.display())]
    Backup {
        /// The backup file.
        path: PathBuf,
        /// Why the backup file is invalid.
        source: BackupError,
    },
    /// The file is an incomplete or invalid etcd database.
    #[error("{}", path.display())]
    Etcd {
        /// The snapshot file.
        path: PathBuf,
        /// Why the etcd snapshot is invalid.
        source: EtcdSnapshotError,
    },
    /// The records of the cluster cannot be decrypted.
    #[error(
        "{} is missing or has no key for this backup: name the directory `cluster` of one of its members with --cluster-dir. A \
         --data-dir with no such directory beside it gets the users' keys alone",
        path.display()
    )]
    Key {
        /// The CA key file that was tried.
        path: PathBuf,
    },
    /// This host is in a cluster, but the backup has no host records, so the restored store would not list this host.
    #[error("{}", no_hosts().text())]
    NoHosts,
    /// The named member would vote without being listed as a host.
    #[error(
        "--initial-cluster: the backup has no host with the name or address of {0}. Keep it stopped and leave it out, \
         and join it again afterwards"
    )]
    UnknownHost(String),
    /// This host is not in the backup, although an earlier one may have had its name or address.
    #[error(
        "this host joined after the backup. Restore the others without it in --initial-cluster, and then join it again"
    )]
    JoinedLater,
    /// The bumped revision would be too large.
    #[error("--bump-revision {0}: the revision would exceed {max}", max = Keyspace::MAX_BUMPED_REVISION)]
    RevisionOverflow(u64),
    /// The data directory is not empty.
    #[error("--data-dir {}: the directory is not empty", path.display())]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
    },
    /// The initial cluster configuration is invalid.
    #[error(transparent)]
    Cluster(#[from] BootstrapError),
    /// The restored data cannot be written to disk.
    #[error("cannot create the data directory")]
    Disk(#[from] DiskError),
    /// The data directory cannot be created or renamed into position.
    #[error("--data-dir {}: cannot be created", path.display())]
    DataDir {
        /// The data directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl Fragment for RestoreError {
    fn to_message(&self) -> Message {
        if matches!(self, Self::NoHosts) {
            no_hosts()
        } else {
            self.to_string().into()
        }
    }
}

fn no_hosts() -> Message {
    message!(
        "this host is in a cluster, and the backup is of a store without hosts. Start berth with its old store, and \
         leave: {}. Then restore without --initial-cluster",
        Remedy::new("berth leave")
    )
}

/// Atomically creates a new cluster's data directory from a backup or an etcd snapshot. Blocking.
///
/// Members of the original cluster can never join, because the new cluster has different ids even at the same
/// URLs. All members restored from one backup with the same member list and token form one cluster.
///
/// # Errors
/// If the backup is corrupt, the directory is not empty, or disk I/O fails.
pub fn restore(file: &Path, options: &RestoreOptions) -> Result<RestoredMember, RestoreError> {
    check_data_dir_empty(&options.data_dir)?;
    let (mut header, digest, mut store) = read_backup_file(file, options.skip_hash_check)?;

    if header.encrypted {
        match &options.ca_keys {
            Some(path) => {
                let decrypted = secrets::decrypt(&store, path, &header.id);
                store = decrypted.ok_or_else(|| RestoreError::Key { path: path.clone() })?;
            }
            None => store.erase_directory(&cluster_directory()),
        }
    }
    let is_cluster_host = options.ca_keys.as_deref().is_some_and(Path::exists);
    if is_cluster_host {
        check_members_are_hosts(&store, options)?;
    }

    if options.bump_revision > 0 {
        let bumped = store.v3().bumped(options.bump_revision);
        store.set_v3(bumped.ok_or(RestoreError::RevisionOverflow(options.bump_revision))?);
        header.revision = store.v3().revision();
    }
    let index_before = store.index();
    outdated::invalidate_stale_records(&mut store, options);
    let new_member = new_member(options, &digest, store.index() - index_before)?;

    let temp_dir = temp_dir_path(&options.data_dir);
    let data_dir_error = |source| RestoreError::DataDir {
        path: options.data_dir.clone(),
        source,
    };
    let _temp_dir_lock = lock_temp_dir(&temp_dir).map_err(data_dir_error)?;
    let result = write_data_dir(&temp_dir, &options.name, &new_member, header, store);
    if result.is_err() {
        // Best effort: a leftover temporary directory is never used as member data, and the next attempt clears it.
        drop(remove_temp_dir(&temp_dir));
    }
    let restored = result?;

    fs::rename(&temp_dir, &options.data_dir).map_err(data_dir_error)?;
    sync_parent_dir(&options.data_dir).map_err(data_dir_error)?;
    Ok(restored)
}

/// Makes a rename to `path` durable.
fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
}

fn check_members_are_hosts(store: &Store, options: &RestoreOptions) -> Result<(), RestoreError> {
    if !store.view().contains(&cluster_directory()) {
        return Err(RestoreError::NoHosts);
    }

    let hosts = crate::host_access::list_hosts(&store.view());
    if let Some(id) = &options.host_id
        && hosts.iter().all(|host| host.id != *id)
    {
        return Err(RestoreError::JoinedLater);
    }

    for member in options.initial_cluster.iter().flat_map(|cluster| &cluster.members) {
        let urls = member.peer_urls.join(",").replace(['[', ']'], "");
        let is_host = hosts
            .iter()
            .any(|host| host.name == member.name || urls.contains(&format!("//{}:", host.address)));
        if !is_host {
            return Err(RestoreError::UnknownHost(member.name.clone()));
        }
    }
    Ok(())
}

fn remove_temp_dir(temp_dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(temp_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Creates, locks and empties the temporary directory; the lock lasts until the returned file is dropped.
/// Without it, concurrent restores to one path could erase or publish each other's partial data.
fn lock_temp_dir(temp_dir: &Path) -> io::Result<File> {
    loop {
        fs::create_dir_all(temp_dir)?;
        let lock = File::open(temp_dir)?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive)?;

        // Retry if the locked directory is no longer at `temp_dir`: the previous lock holder may have renamed
        // or removed it.
        let is_same_inode = fs::metadata(temp_dir).is_ok_and(|current| {
            lock.metadata()
                .is_ok_and(|locked| (locked.dev(), locked.ino()) == (current.dev(), current.ino()))
        });
        if !is_same_inode {
            continue;
        }

        // Remove leftovers from an earlier attempt.
        for entry in fs::read_dir(temp_dir)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else {
                fs::remove_file(path)?;
            }
        }
        lock.set_permissions(fs::Permissions::from_mode(0o700))?;
        return Ok(lock);
    }
}

/// The temporary directory is a sibling of the data directory, so that it can be renamed into position.
fn temp_dir_path(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.file_name().unwrap_or_default().to_owned();
    name.push(".restoring");
    data_dir.with_file_name(name)
}

fn check_data_dir_empty(path: &Path) -> Result<(), RestoreError> {
    match fs::read_dir(path).map(|mut entries| entries.next().is_some()) {
        Ok(false) => Ok(()),
        Ok(true) => Err(RestoreError::NotEmpty {
            path: path.to_path_buf(),
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(source) => Err(RestoreError::DataDir {
            path: path.to_path_buf(),
            source,
        }),
    }
}

/// Reads a backup or etcd snapshot, and returns its header, hash and store.
pub(super) fn read_backup_file(
    path: &Path,
    skip_hash_check: bool,
) -> Result<(BackupHeader, [u8; 32], Store), RestoreError> {
    let unreadable = |source| RestoreError::File {
        path: path.to_path_buf(),
        source,
    };
    let invalid = |source| RestoreError::Backup {
        path: path.to_path_buf(),
        source,
    };

    let mut file = File::open(path).map_err(unreadable)?;
    let mut prefix = Vec::new();
    let prefix_read = (&mut file)
        .take(berth_bolt::MAGIC_PREFIX_BYTES as u64)
        .read_to_end(&mut prefix);
    prefix_read.map_err(unreadable)?;
    if berth_bolt::is_database(&prefix) {
        return read_etcd(path, file, skip_hash_check);
    }

    // Prepend the bytes already read instead of rewinding, because the backup may come from a pipe.
    let mut file = prefix.chain(file);
    let mut verifier = BackupVerifier::default();
    let mut restorer = Restorer::new();
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        let bytes = match file.read(&mut buffer) {
            Ok(0) => break,
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(unreadable(error)),
        };
        let on_chunk = |number: &[u8], chunk: &[u8]| restorer.push(number, chunk).map_err(BackupError::from);
        verifier.read(&buffer[..bytes], on_chunk).map_err(invalid)?;
    }

    let digest = verifier.digest;
    let header = verifier.finish().map_err(invalid)?;
    let store = restorer.finish().map_err(|error| invalid(error.into()))?;
    Ok((header, digest, store))
}

fn read_etcd(path: &Path, file: File, skip_hash_check: bool) -> Result<(BackupHeader, [u8; 32], Store), RestoreError> {
    let (store, digest) = etcd::import_snapshot(file, skip_hash_check).map_err(|source| RestoreError::Etcd {
        path: path.to_path_buf(),
        source,
    })?;
    let header = BackupHeader {
        v3_keys: store.v3().key_count() as u64,
        revision: store.v3().revision(),
        ..BackupHeader::default()
    };
    Ok((header, digest, store))
}

/// Derives the new cluster's members. Their IDs hash the backup's digest, so that they differ from the old
/// IDs even with the same URLs and token. They also hash `changes`, the number of writes made by the restore,
/// so that Berth versions that restore a backup differently cannot form one cluster.
fn new_member(options: &RestoreOptions, digest: &[u8; 32], changes: u64) -> Result<NewMember, RestoreError> {
    let Some(initial) = &options.initial_cluster else {
        return Ok(NewMember::default());
    };
    bootstrap::check_urls(initial)?;
    let named = initial.members.iter().find(|member| member.name == options.name);
    let local_member = named.ok_or_else(|| BootstrapError::SelfNotListed {
        name: options.name.clone(),
    })?;

    let digest = hex::encode(digest);
    let mut token = match changes {
        0 => format!("{} {digest}", initial.token),
        _ => format!("{} {digest} {changes}", initial.token),
    };
    if options.bump_revision > 0 {
        // Members with different revisions must not form one cluster.
        token.push_str(&format!(" +{}", options.bump_revision));
    }

    let id = |urls: &[String]| bootstrap::member_id(urls, &token);
    let ids: BTreeSet<u64> = initial.members.iter().map(|member| id(&member.peer_urls)).collect();
    let founder = |member: &crate::config::InitialMember| Member {
        id: id(&member.peer_urls),
        name: member.name.clone(),
        peer_urls: member.peer_urls.clone(),
        client_urls: Vec::new(),
    };
    Ok(NewMember {
        identity: Some(Identity {
            member: id(&local_member.peer_urls),
            cluster: bootstrap::cluster_id(&ids),
        }),
        initial_members: initial.members.iter().map(founder).collect(),
        ..NewMember::default()
    })
}

/// Writes everything that the member needs for its first start.
pub(super) fn write_data_dir(
    dir: &Path,
    name: &str,
    new_member: &NewMember,
    header: BackupHeader,
    store: Store,
) -> Result<RestoredMember, RestoreError> {
    let mut opened = Disk::open(dir, new_member)?;
    let identity = opened.origin.identity;

    let sole_member = Member {
        name: name.to_owned(),
        ..Member::with_id(identity.member)
    };
    let founders = match new_member.initial_members.as_slice() {
        [] => vec![sole_member],
        founders => founders.to_vec(),
    };
    let ids: Vec<u64> = founders.iter().map(|member| member.id).collect();
    let mut membership = Membership::bootstrap(&ids);
    membership.members = founders.into_iter().map(|member| (member.id, member)).collect_map();
    // Continue the log after the backup's last entry, so that indexes seen by clients are not reused.
    let snapshot_meta = SnapshotMeta {
        index: header.raft_index.max(1),
        term: header.term.max(1),
        voters: membership.voters.iter().copied().collect(),
        membership,
        level: 0,
    };
    let hard_state = HardState {
        term: snapshot_meta.term,
        vote: 0,
        commit: snapshot_meta.index,
    };
    opened.disk.persist(&Persist {
        number: 1,
        snapshot: Some((snapshot_meta, Box::new(store))),
        entries: Vec::new(),
        hard_state: Some(hard_state),
        must_sync: true,
        send_after: Vec::new(),
    })?;
    Ok(RestoredMember {
        header,
        member: identity.member,
        cluster: identity.cluster,
    })
}
