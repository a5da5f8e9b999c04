//! Reads the newest snapshot and the log at the same time, which shortens a start.

use crate::disk::error::{DiskError, io_error};
use crate::disk::log::Log;
use crate::disk::snapshots::Snapshots;
use berth_replica::SnapshotMeta;
use berth_replica::wal::{LogPosition, ReplayedLog, SavedSnapshots};
use berth_store::Store;
use std::cell::Cell;
use std::path::Path;

type Loaded = Result<(SnapshotMeta, Store), DiskError>;

/// The snapshots, of which the newest has been read already.
pub(super) struct PreloadedSnapshots<'a> {
    snapshots: &'a Snapshots,
    newest: Cell<Option<Loaded>>,
}

/// `open_log` takes the first index whose entry is needed. If the newest snapshot cannot be read, all are.
pub(super) fn read<'a>(
    log_dir: &Path,
    snapshots: &'a Snapshots,
    open_log: impl Fn(u64) -> Result<(Log, ReplayedLog), DiskError> + Sync,
) -> Result<(Log, ReplayedLog, PreloadedSnapshots<'a>), DiskError> {
    let (mut newest, mut opened) = (None, None);
    if let Some(&position) = snapshots.newest_first().first() {
        // The state is allocated by this thread, so that its writes can reuse the memory that they free.
        let (loaded, log) = std::thread::scope(|scope| {
            let reader = std::thread::Builder::new().spawn_scoped(scope, || open_log(position.0));
            let reader = reader.map_err(io_error(log_dir, "start a thread for"))?;
            let loaded = snapshots.load(position);
            let log = reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            Ok::<_, DiskError>((loaded, log))
        })?;
        opened = loaded.is_ok().then_some(log);
        newest = Some(loaded);
    }
    let (log, replay) = opened.map_or_else(|| open_log(0), Ok)?;
    let newest = Cell::new(newest);
    Ok((log, replay, PreloadedSnapshots { snapshots, newest }))
}

impl SavedSnapshots for PreloadedSnapshots<'_> {
    type Error = DiskError;

    fn newest_first(&self) -> Vec<LogPosition> {
        self.snapshots.newest_first()
    }

    fn load(&self, position: LogPosition) -> Loaded {
        let is_newest = self.newest_first().first() == Some(&position);
        let preloaded = is_newest.then(|| self.newest.take()).flatten();
        preloaded.unwrap_or_else(|| self.snapshots.load(position))
    }

    fn salvage(&self, position: LogPosition) -> Option<(SnapshotMeta, Store)> {
        self.snapshots.salvage(position)
    }

    fn quarantine(&self, position: LogPosition) -> Result<(), DiskError> {
        self.snapshots.quarantine(position)
    }

    fn is_fatal(error: &DiskError) -> bool {
        Snapshots::is_fatal(error)
    }
}
