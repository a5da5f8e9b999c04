//! A member's data directory: its identity, WAL and snapshots, protected by a lock file.
//!
//! ```text
//! lock                      held with flock while the member runs
//! member                    layout version, identity, initial members
//! acquaintances             known peers and the IDs of their data directories
//! claimed                   present if another cluster still lists this member, as after a restore
//! forced                    present after --force-new-cluster
//! supersedes                present after berth cluster restore-quorum
//! removed                   present if the member was removed from its cluster
//! received.tmp              for a moment, the name of a snapshot from the leader (disk/spool.rs)
//! log/<number>.wal          the write-ahead log (disk/log.rs)
//! snapshots/<index>-<term>/ snapshots, the newest two (disk/snapshots.rs)
//! ```

mod checksummed_file;
mod claim_marker;
mod error;
mod files;
mod identity;
mod known_peers;
mod lock;
mod log;
mod preallocate;
mod preload;
mod snapshot_database;
mod snapshot_file;
mod snapshots;
mod space;
mod spool;
mod stats;
#[cfg(test)]
mod tests;
mod throttle;

pub(crate) use claim_marker::StaleDataMarker;
pub use error::DiskError;
pub(crate) use identity::{Identity, MemberBootstrapInfo, NewMember};
pub(crate) use known_peers::KnownPeers;
pub(crate) use preallocate::FreeSpace;
pub(crate) use snapshots::Snapshots;
pub(crate) use space::{DiskUsage, ReclaimStep};
pub(crate) use spool::Spool;
pub(crate) use stats::DiskMetrics;

use berth_replica::wal::SavedSnapshots as _;
use berth_replica::{Millis, Persist, Recovered, SnapshotMeta};
use berth_store::Store;
use error::corruption_error;
use lock::DataDirLock;
use log::Log;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use throttle::IoThrottle;

/// Marker file: another cluster still lists this member, as after a restore from a backup, so it must not
/// serve its stale data to clients.
const STALE_DATA_MARKER_FILE: &str = "claimed";

/// Marker file: `--force-new-cluster` has been applied.
const FORCE_NEW_CLUSTER_MARKER: &str = "forced";

/// Marker file that prevents a removed member from starting.
const REMOVED_MARKER: &str = "removed";

/// WAL segment size: large enough that rotation is rare, small enough that two segments suit a 100 MB disk.
const SEGMENT_BYTES: u64 = 16 << 20;

/// Free disk space reserved for other programs and for the writes in flight, beyond that for the next snapshot.
/// Below it, new proposals are rejected.
const RESERVED_DISK_SPACE_BYTES: u64 = 32 << 20;

/// The space for the next snapshot follows the state's size in steps of this many bytes.
pub(crate) const SNAPSHOT_SPACE_STEP_BYTES: u64 = 1 << 20;

/// How long a write waits for disk space once the spare segment is also used up.
const DISK_SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// Retry interval for saving a received snapshot while the disk is full.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Disk size and timeout settings; tests use small values.
#[derive(Clone, Debug)]
struct Options {
    segment_bytes: u64,
    reserve_bytes: u64,
    space_timeout: Duration,
}

impl Default for Options {
    fn default() -> Options {
        let lowered = berth_test_hooks::HOOKS.segment_bytes;
        Options {
            segment_bytes: lowered.map_or(SEGMENT_BYTES, |bytes| bytes.clamp(1 << 20, SEGMENT_BYTES)),
            reserve_bytes: RESERVED_DISK_SPACE_BYTES,
            space_timeout: DISK_SPACE_TIMEOUT,
        }
    }
}

/// A member's durable storage.
#[derive(Debug)]
pub(crate) struct Disk {
    log: Log,
    snapshots: Snapshots,
    metrics: Arc<DiskMetrics>,
    options: Options,
    data_dir: PathBuf,
    /// Set after an error: the on-disk state is unknown, so nothing more is written.
    stopped: bool,
    /// The data directory's lock file. Dropped last, so that the lock is held until the WAL's background
    /// thread has exited.
    _lock: DataDirLock,
}

/// An opened data directory.
#[derive(Debug)]
pub(crate) struct OpenedDisk {
    pub(crate) disk: Disk,
    pub(crate) origin: MemberBootstrapInfo,
    pub(crate) known_peers: KnownPeers,
    pub(crate) claim_marker: StaleDataMarker,
    /// The state recovered from disk.
    pub(crate) recovered: Recovered,
}

/// Frees the space that a stopped store has reserved for its next writes. Blocks.
///
/// # Errors
/// If the directory is in use, or its log cannot be read.
pub fn release_reserved_space(data_dir: &Path) -> Result<(), DiskError> {
    let _lock = DataDirLock::acquire(data_dir)?;
    log::remove_spares(&data_dir.join("log"), &Options::default())
}

impl Disk {
    /// Creates the directory if missing, locks it, and recovers its state. Blocks.
    pub(crate) fn open(data_dir: &Path, new_member: &NewMember) -> Result<OpenedDisk, DiskError> {
        Disk::open_with(data_dir, new_member, Options::default())
    }

    /// Whether the directory already contains a member identity.
    pub(crate) fn has_member(data_dir: &Path) -> bool {
        data_dir.join("member").exists()
    }

    /// Whether the directory's member was removed from its cluster.
    pub(crate) fn is_marked_removed(data_dir: &Path) -> bool {
        data_dir.join(REMOVED_MARKER).exists()
    }

    /// The path of the `--force-new-cluster` marker file, if it exists.
    pub(crate) fn find_force_new_cluster_marker(data_dir: &Path) -> Option<PathBuf> {
        let path = data_dir.join(FORCE_NEW_CLUSTER_MARKER);
        path.exists().then_some(path)
    }

    /// Records that this member's data stays valid even if another cluster lists the member. Blocks.
    pub(crate) fn overrule_claims(&self) -> Result<(), DiskError> {
        files::write_atomic(&self.data_dir.join(claim_marker::OVERRULING_MARKER), b"")
    }

    /// Records that `--force-new-cluster` was applied, so that a leftover flag does not apply it again. Blocks.
    pub(crate) fn record_force_new_cluster(&self) -> Result<(), DiskError> {
        // The hosts that the flag leaves behind do not follow, so their claims apply again.
        files::remove_file(&self.data_dir.join(claim_marker::OVERRULING_MARKER))?;
        files::write_atomic(&self.data_dir.join(FORCE_NEW_CLUSTER_MARKER), b"")
    }

    /// Assigns the member a new random cluster ID and returns it. Blocks.
    pub(crate) fn leave_cluster(&self, origin: &MemberBootstrapInfo) -> Result<u64, DiskError> {
        let cluster = files::random_nonzero_u64()?;
        let new_member = NewMember {
            identity: Some(Identity {
                member: origin.identity.member,
                cluster,
            }),
            // Keep the initial members: replaying the log starts from that membership until a snapshot
            // replaces the log.
            initial_members: origin.initial_members.clone(),
            joins: origin.joined,
            token: None,
        };
        MemberBootstrapInfo::create(&self.data_dir.join("member"), &new_member)?;
        Ok(cluster)
    }

    /// Records that the member was removed, so that it cannot start from this directory again. Blocks.
    pub(crate) fn mark_removed(&self) -> Result<(), DiskError> {
        files::write_atomic(&self.data_dir.join(REMOVED_MARKER), b"")
    }

    /// Locks the data directory and recovers its log and snapshots. `new_member` is used only on the first start, when
    /// the directory has neither an identity nor data.
    fn open_with(data_dir: &Path, new_member: &NewMember, options: Options) -> Result<OpenedDisk, DiskError> {
        files::create_dir(data_dir)?;
        let lock = DataDirLock::acquire(data_dir)?;

        let identity_path = data_dir.join("member");
        let log_dir = data_dir.join("log");
        let snapshots_dir = data_dir.join("snapshots");
        let origin = MemberBootstrapInfo::read(&identity_path)?;
        let known_peers = KnownPeers::open(&data_dir.join("acquaintances"))?;
        files::create_dir(&log_dir)?;
        files::create_dir(&snapshots_dir)?;

        let metrics = Arc::new(DiskMetrics::default());
        let snapshots = Snapshots::open(&snapshots_dir, IoThrottle::new(Arc::clone(&metrics)))?;
        let open_log = |needed_from| {
            let metrics = Arc::clone(&metrics);
            Log::open(
                &log_dir,
                &options,
                origin.is_none(),
                needed_from,
                metrics,
                snapshots.space(),
            )
        };
        let (mut log, replay, preloaded) = preload::read(&log_dir, &snapshots, open_log)?;

        let origin = match origin {
            Some(origin) => origin,
            // Create a new member identity only if the log is empty, as after an interrupted first start.
            // Otherwise it would be inconsistent with the votes and acknowledgements made under the old one.
            None if replay.is_empty() && snapshots.newest_first().is_empty() => {
                MemberBootstrapInfo::create(&identity_path, new_member)?
            }
            None => {
                return Err(corruption_error(
                    &identity_path,
                    0,
                    "the identity of this member is gone",
                ));
            }
        };

        let recovered = log.recover(replay, &preloaded)?;
        let disk = Disk {
            log,
            snapshots,
            metrics,
            options,
            data_dir: data_dir.to_path_buf(),
            stopped: false,
            _lock: lock,
        };
        Ok(OpenedDisk {
            disk,
            origin,
            known_peers,
            claim_marker: StaleDataMarker::new(data_dir.join(STALE_DATA_MARKER_FILE)),
            recovered,
        })
    }

    /// Performs one durable write. Blocks. After an error nothing more is written, and the process must exit.
    pub(crate) fn persist(&mut self, persist: &Persist) -> Result<(), DiskError> {
        self.stop_on_error(|disk| {
            let mark = match &persist.snapshot {
                Some((mark, store)) => {
                    disk.snapshots.set_throttle_disabled(true);
                    disk.save_received_snapshot(mark, store)?;
                    disk.snapshots.set_throttle_disabled(false);
                    Some(mark)
                }
                None => None,
            };
            let must_sync = persist.must_sync || mark.is_some();
            disk.log
                .append(mark, &persist.entries, persist.hard_state.as_ref(), must_sync)
        })
    }

    /// Schedules removal of WAL segments that only hold entries up to index `through`, except those needed to
    /// recover from the older of the two retained snapshots.
    pub(crate) fn compact(&mut self, through: u64) -> Result<(), DiskError> {
        self.stop_on_error(|disk| disk.log.compact(through, disk.snapshots.first_log_index_to_keep()))
    }

    /// Lets the next start tell damage in the last write from an unfinished write. For a clean stop.
    pub(crate) fn confirm_last_write(&mut self) -> Result<(), DiskError> {
        self.stop_on_error(|disk| disk.log.confirm_last_batch())
    }

    /// Does the same once the log has been idle for long enough. Blocks for at most two syncs.
    pub(crate) fn confirm_if_idle(&mut self, idle_ms: Millis) -> Result<(), DiskError> {
        self.stop_on_error(|disk| disk.log.confirm_if_idle(idle_ms))
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// A handle for the thread that writes snapshots.
    pub(crate) fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// Whether there is enough disk space to accept new proposals.
    pub(crate) fn free_space(&self) -> FreeSpace {
        self.log.free_space()
    }

    /// Measures the data directory. `applied` and `last` are log indexes, and `next_snapshot` is an estimate in bytes.
    pub(crate) fn usage(&self, applied: u64, last: u64, next_snapshot: u64) -> Result<DiskUsage, DiskError> {
        let newest = self.snapshots.newest_first().first().map_or(0, |(index, _)| *index);
        let covered = self.log.bytes_before(newest);
        let mut usage = DiskUsage {
            free: files::free_bytes(&self.data_dir.join("log"))?,
            reserve: self.options.reserve_bytes,
            segment: self.options.segment_bytes,
            next_snapshot,
            log_since_snapshot: self.log.bytes_before(applied).saturating_sub(covered),
            has_new_entries: applied > newest,
            awaits_entries: self.log.bytes_before(last) > self.log.bytes_before(applied),
            ..DiskUsage::default()
        };
        if usage.headroom().is_some() || newest == 0 {
            return Ok(usage);
        }

        let given_up = self.log.bytes_before(self.snapshots.first_log_index_to_keep());
        usage.newest_snapshot = self.snapshots.newest_bytes();
        usage.fallback = self.snapshots.fallback_bytes() + covered.saturating_sub(given_up);
        Ok(usage)
    }

    /// Sets how much free space the WAL leaves to the next snapshot.
    pub(crate) fn hold_for_snapshot(&self, bytes: u64) {
        let space = self.snapshots.space();
        if space.held.load(Ordering::Relaxed).abs_diff(bytes) >= SNAPSHOT_SPACE_STEP_BYTES {
            space.held.store(bytes, Ordering::Relaxed);
            self.recheck_space();
        }
    }

    /// Has [`Disk::free_space`] updated now, instead of within a second.
    pub(crate) fn recheck_space(&self) {
        self.log.preparer().recheck_space();
    }

    /// Whether [`Disk::free_space`] does not reflect the latest compaction or [`Disk::recheck_space`] yet.
    pub(crate) fn is_checking_space(&self) -> bool {
        self.log.preparer().is_checking_space()
    }

    /// Lets the WAL's next segment come out of the reserve.
    pub(crate) fn use_reserve(&self) {
        self.log.preparer().use_reserve();
    }

    /// The largest write that fits in the WAL's preallocated space.
    pub(crate) fn max_batch_bytes(&self) -> usize {
        self.log.max_batch_bytes()
    }

    /// Whether the WAL has enough preallocated space left for small writes, beyond those in flight, even if
    /// the disk is full.
    pub(crate) fn has_reserved_wal_space(&self) -> bool {
        self.log.has_reserved_space()
    }

    /// Counters for the metrics page.
    pub(crate) fn metrics(&self) -> Arc<DiskMetrics> {
        Arc::clone(&self.metrics)
    }

    fn stop_on_error(&mut self, step: impl FnOnce(&mut Disk) -> Result<(), DiskError>) -> Result<(), DiskError> {
        if self.stopped {
            return Err(DiskError::Stopped);
        }
        let result = step(self);
        self.stopped = result.is_err();
        result
    }

    /// Saves a received snapshot, retrying while the disk is full, since that may be temporary.
    fn save_received_snapshot(&mut self, mark: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
        let mut waited = Duration::ZERO;
        loop {
            match self.snapshots.save(mark, store) {
                Err(DiskError::NoSpace { .. }) if waited < self.options.space_timeout => {
                    if waited.is_zero() && self.snapshots.give_up_fallback() {
                        self.log.compact(u64::MAX, self.snapshots.first_log_index_to_keep())?;
                    }
                    std::thread::sleep(SNAPSHOT_RETRY_INTERVAL);
                    waited += SNAPSHOT_RETRY_INTERVAL;
                }
                done => return done,
            }
        }
    }
}
