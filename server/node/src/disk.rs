//! Everything durable of one member: who it is, its log, its snapshots of the state, and the lock on all of it.
//!
//! ```text
//! lock                      held with flock while the member runs
//! member                    version of this layout, identity, founders of the cluster
//! acquaintances             the other members and their data directories
//! claimed                   there when another cluster takes this member for one of its own
//! forced                    there when the member left a cluster whose majority was lost
//! removed                   there when the member has left its cluster for ever
//! log/<number>.wal          the write-ahead log (disk/log.rs)
//! snapshots/<index>-<term>/ snapshots, the newest two (disk/snapshots.rs)
//! ```

mod checksummed_file;
mod claim_marker;
mod error;
mod files;
mod identity;
mod known_peers;
mod log;
mod preallocate;
mod snapshot_database;
mod snapshot_file;
mod snapshots;
mod stats;
#[cfg(test)]
mod tests;
mod throttle;

pub(crate) use claim_marker::ClaimMarker;
pub use error::DiskError;
pub(crate) use identity::{Identity, MemberOrigin, NewMember};
pub(crate) use known_peers::KnownPeers;
pub(crate) use preallocate::FreeSpace;
pub(crate) use snapshots::Snapshots;
pub(crate) use stats::DiskMetrics;

use crate::holder;
use berth_replica::wal::SavedSnapshots as _;
use berth_replica::{Persist, Recovered, SnapshotMeta};
use berth_store::Store;
use error::{corrupt, io_error};
use log::Log;
use rustix::fs::FlockOperation;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use throttle::IoThrottle;

/// The file that tells that another cluster misses this member.
const CLAIMED_MARKER: &str = "claimed";

/// The file that tells of a cluster that was left by force.
const FORCED_MARKER: &str = "forced";

/// The file that keeps a removed member from starting.
const REMOVED_MARKER: &str = "removed";

/// The size of a log segment: few enough that changing over costs nothing, and two make a disk of 100 MB suffice.
const SEGMENT_BYTES: u64 = 16 << 20;

/// Free space that is left to others and to the snapshots, which let the log shrink. Below it no new proposals are taken.
const RESERVE_BYTES: u64 = 32 << 20;

/// How long a write waits for space when even the spare segment is used up; after that it fails.
const DISK_SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a snapshot that was received is tried again while there is no space for it.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Sizes; tests use small ones.
#[derive(Clone, Debug)]
struct Options {
    segment_bytes: u64,
    reserve_bytes: u64,
    space_timeout: Duration,
}

impl Default for Options {
    fn default() -> Options {
        // A hidden setting for tests, which start a thousand stores.
        let hidden = std::env::var("BERTH_TEST_SEGMENT_BYTES").ok();
        let hidden = hidden.and_then(|bytes| bytes.parse::<u64>().ok());
        Options {
            segment_bytes: hidden.map_or(SEGMENT_BYTES, |bytes| bytes.clamp(1 << 20, SEGMENT_BYTES)),
            reserve_bytes: RESERVE_BYTES,
            space_timeout: DISK_SPACE_TIMEOUT,
        }
    }
}

/// Everything durable of one member.
#[derive(Debug)]
pub(crate) struct Disk {
    log: Log,
    snapshots: Snapshots,
    metrics: Arc<DiskMetrics>,
    options: Options,
    data_dir: PathBuf,
    /// An error came up: what is on disk is no longer known, and nothing more is written.
    stopped: bool,
    /// Dropped last, so that nobody else opens the directory before the log's thread has ended.
    _lock: File,
}

/// A data directory that was opened.
#[derive(Debug)]
pub(crate) struct OpenedDisk {
    pub(crate) disk: Disk,
    pub(crate) origin: MemberOrigin,
    pub(crate) known_peers: KnownPeers,
    pub(crate) claim_marker: ClaimMarker,
    /// What it held.
    pub(crate) recovered: Recovered,
}

impl Disk {
    /// Makes the directory when it is missing, takes its lock, and recovers. Blocks.
    pub(crate) fn open(data_dir: &Path, new_member: &NewMember) -> Result<OpenedDisk, DiskError> {
        Disk::open_with(data_dir, new_member, Options::default())
    }

    /// Whether a member was made in the directory, so that it goes on as that one.
    pub(crate) fn has_member(data_dir: &Path) -> bool {
        data_dir.join("member").exists()
    }

    /// Whether the member in the directory has left its cluster for ever.
    pub(crate) fn is_marked_removed(data_dir: &Path) -> bool {
        data_dir.join(REMOVED_MARKER).exists()
    }

    /// The file that tells that the member has left a cluster by force; none if it has not.
    pub(crate) fn forced_marker(data_dir: &Path) -> Option<PathBuf> {
        let path = data_dir.join(FORCED_MARKER);
        path.exists().then_some(path)
    }

    /// The member has left a cluster by force: it does not do so again by a flag that was forgotten. Blocks.
    pub(crate) fn mark_forced(&self) -> Result<(), DiskError> {
        files::write_atomic(&self.data_dir.join(FORCED_MARKER), b"")
    }

    /// The member is one of a new cluster from now on, whose id is given. Blocks.
    pub(crate) fn leave_cluster(&self, origin: &MemberOrigin) -> Result<u64, DiskError> {
        let cluster = files::random()?;
        let new_member = NewMember {
            identity: Some(Identity {
                member: origin.identity.member,
                cluster,
            }),
            // They say with whom the log began, until a snapshot takes its place.
            initial_members: origin.initial_members.clone(),
            joins: origin.joined,
            token: None,
        };
        MemberOrigin::create(&self.data_dir.join("member"), &new_member)?;
        Ok(cluster)
    }

    /// The member has left its cluster for ever: it does not start from here again. Blocks.
    pub(crate) fn mark_removed(&self) -> Result<(), DiskError> {
        files::write_atomic(&self.data_dir.join(REMOVED_MARKER), b"")
    }

    fn open_with(data_dir: &Path, new_member: &NewMember, options: Options) -> Result<OpenedDisk, DiskError> {
        files::create_dir(data_dir)?;
        let lock = lock(data_dir)?;
        let identity_path = data_dir.join("member");
        let (log_dir, snapshots_dir) = (data_dir.join("log"), data_dir.join("snapshots"));
        let origin = MemberOrigin::read(&identity_path)?;
        let known_peers = KnownPeers::open(&data_dir.join("acquaintances"))?;
        files::create_dir(&log_dir)?;
        files::create_dir(&snapshots_dir)?;
        let metrics = Arc::new(DiskMetrics::default());
        let snapshots = Snapshots::open(&snapshots_dir, IoThrottle::new(Arc::clone(&metrics)))?;
        let (mut log, replay) = Log::open(&log_dir, &options, origin.is_none(), Arc::clone(&metrics))?;
        let origin = match origin {
            Some(origin) => origin,
            // A first start that was cut off may leave an empty log. With anything in it this member has a past, and
            // under a new identity it would break the promises it made.
            None if replay.is_empty() && snapshots.newest_first().is_empty() => {
                MemberOrigin::create(&identity_path, new_member)?
            }
            None => return Err(corrupt(&identity_path, 0, "the identity of this member is gone")),
        };
        let recovered = log.recover(replay, &snapshots)?;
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
            claim_marker: ClaimMarker::new(data_dir.join(CLAIMED_MARKER)),
            recovered,
        })
    }

    /// One durable write. Blocks. After an error nothing more is written, and the process has to end.
    pub(crate) fn persist(&mut self, persist: &Persist) -> Result<(), DiskError> {
        self.stop_on_error(|disk| {
            let mark = match &persist.snapshot {
                Some((mark, store)) => {
                    disk.snapshots.set_awaited(true);
                    disk.save_received(mark, store)?;
                    disk.snapshots.set_awaited(false);
                    Some(mark)
                }
                None => None,
            };
            let must_sync = persist.must_sync || mark.is_some();
            disk.log
                .append(mark, &persist.entries, persist.hard_state.as_ref(), must_sync)
        })
    }

    /// The replica no longer needs entries up to this index: segments that only serve them are removed soon, but for what
    /// the older of the two snapshots needs.
    pub(crate) fn compact(&mut self, through: u64) -> Result<(), DiskError> {
        self.stop_on_error(|disk| disk.log.compact(through, disk.snapshots.keep_from()))
    }

    /// A handle for the thread that writes snapshots.
    pub(crate) fn snapshots(&self) -> Snapshots {
        self.snapshots.clone()
    }

    /// Whether new proposals may be taken.
    pub(crate) fn free_space(&self) -> FreeSpace {
        self.log.free_space()
    }

    /// Whether the log, though it may not grow, has place for small writes beside those that are under way.
    pub(crate) fn has_reserve(&self) -> bool {
        self.log.has_reserve()
    }

    /// Counters for the metrics page.
    pub(crate) fn metrics(&self) -> Arc<DiskMetrics> {
        Arc::clone(&self.metrics)
    }

    fn stop_on_error(
        &mut self,
        step: impl FnOnce(&mut Disk) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        if self.stopped {
            return Err(DiskError::Stopped);
        }
        let result = step(self);
        self.stopped = result.is_err();
        result
    }

    /// A full disk may pass; the snapshot is built anew then.
    fn save_received(&self, mark: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
        let mut waited = Duration::ZERO;
        loop {
            match self.snapshots.save(mark, store) {
                Err(DiskError::NoSpace { .. }) if waited < self.options.space_timeout => {
                    std::thread::sleep(SNAPSHOT_RETRY_INTERVAL);
                    waited += SNAPSHOT_RETRY_INTERVAL;
                }
                done => return done,
            }
        }
    }
}

fn lock(data_dir: &Path) -> Result<File, DiskError> {
    let path = data_dir.join("lock");
    let file = files::create(&path)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DiskError::InUse {
            holder: holder::of_file(&path).unwrap_or_else(|| "another process".to_owned()),
            path: data_dir.to_path_buf(),
        }),
        Err(error) => Err(io_error(&path, "lock")(error.into())),
    }
}
