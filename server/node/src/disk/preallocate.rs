//! A thread that keeps a zero-filled, durable segment ready, so that the log never has to ask the file system for space. It also
//! removes the segments that the log has let go of.

use crate::disk::error::{DiskError, io_error};
use crate::disk::log::OsFiles;
use crate::disk::throttle::{HeldFiles, IoThrottle};
use crate::disk::{Options, files};
use berth_replica::wal;
use std::collections::VecDeque;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Segments kept ready. What is in flight when the disk fills up fits in one; each costs its size on disk.
const SPARE_SEGMENTS: usize = 1;

/// How often room is looked for while there is none, and the free space watched while there is.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A segment to go on in.
type Spare = wal::SpareSegment<File>;

/// Whether there is room for more writes. Cheap to ask, from every thread.
#[derive(Clone, Debug)]
pub(crate) struct FreeSpace(Arc<SpaceFlags>);

#[derive(Debug)]
struct SpaceFlags {
    available: AtomicBool,
    accepts_maintenance: AtomicBool,
}

impl FreeSpace {
    fn new(available: bool) -> FreeSpace {
        FreeSpace(Arc::new(SpaceFlags {
            available: AtomicBool::new(available),
            accepts_maintenance: AtomicBool::new(true),
        }))
    }

    /// `false`: take no new proposals, for the log could not grow by another segment. It turns true again by itself,
    /// about a second after space was freed.
    pub(crate) fn is_available(&self) -> bool {
        self.0.available.load(Ordering::Acquire)
    }

    /// `false`: take not even what keeps alive or removes what is there.
    pub(crate) fn accepts_maintenance_writes(&self) -> bool {
        self.0.accepts_maintenance.load(Ordering::Acquire)
    }

    /// Whether that is to be taken from now on; says whether it is news.
    pub(crate) fn set_accepts_maintenance_writes(&self, accepts: bool) -> bool {
        self.0.accepts_maintenance.swap(accepts, Ordering::AcqRel) != accepts
    }
}

/// The thread, which ends with this.
#[derive(Debug)]
pub(super) struct SegmentPreparer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    options: Options,
    throttle: IoThrottle,
    state: Mutex<State>,
    changed: Condvar,
    free_space: FreeSpace,
}

#[derive(Debug)]
struct State {
    ready: VecDeque<Spare>,
    next: u64,
    /// Segments to remove, oldest first.
    retired: VecDeque<PathBuf>,
    /// An error that does not pass.
    failed: Option<DiskError>,
    stop: bool,
}

impl SegmentPreparer {
    /// Starts the thread. `next` is the number of the segment after the spares.
    pub(super) fn start(
        dir: &Path,
        options: &Options,
        throttle: IoThrottle,
        ready: VecDeque<Spare>,
        next: u64,
    ) -> Result<SegmentPreparer, DiskError> {
        let available = !ready.is_empty() || has_space(dir, options.segment_bytes + options.reserve_bytes)?;
        let shared = Arc::new(Shared {
            dir: dir.to_path_buf(),
            options: options.clone(),
            throttle,
            state: Mutex::new(State {
                ready,
                next,
                retired: VecDeque::new(),
                failed: None,
                stop: false,
            }),
            changed: Condvar::new(),
            free_space: FreeSpace::new(available),
        });
        let own = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("wal-prepare".to_owned())
            .spawn(move || own.run())
            .map_err(io_error(dir, "start a thread for"))?;
        Ok(SegmentPreparer {
            shared,
            thread: Some(thread),
        })
    }

    pub(super) fn free_space(&self) -> FreeSpace {
        self.shared.free_space.clone()
    }

    /// An error of the thread that does not pass, once.
    pub(super) fn check(&self) -> Result<(), DiskError> {
        self.shared.lock().failed.take().map_or(Ok(()), Err)
    }

    /// The next segment. Waits for space as long as the options say.
    pub(super) fn take(&self) -> Result<Spare, DiskError> {
        let state = self.shared.lock();
        self.shared.throttle.set_awaited(state.ready.is_empty());
        let missing = |state: &mut State| state.ready.is_empty() && state.failed.is_none();
        let waited =
            self.shared
                .changed
                .wait_timeout_while(state, self.shared.options.space_timeout, missing);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        self.shared.throttle.set_awaited(false);
        if let Some(error) = state.failed.take() {
            return Err(error);
        }
        let spare = state.ready.pop_front().ok_or_else(|| DiskError::NoSpace {
            path: self.shared.dir.clone(),
        })?;
        self.shared.changed.notify_all();
        Ok(spare)
    }

    /// Whether the log can go on in another segment.
    pub(super) fn has_spare(&self) -> bool {
        !self.shared.lock().ready.is_empty()
    }

    /// Has segments removed, in this order and after those of earlier calls.
    pub(super) fn retire(&self, segments: Vec<PathBuf>) {
        self.shared.lock().retired.extend(segments);
        self.shared.changed.notify_all();
    }
}

impl Drop for SegmentPreparer {
    fn drop(&mut self) {
        self.shared.lock().stop = true;
        self.shared.throttle.set_awaited(true);
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread that prepares log segments panicked");
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        if let Err(error) = self.work() {
            self.set_space_available(false);
            self.lock().failed = Some(error);
            self.changed.notify_all();
        }
    }

    fn work(&self) -> Result<(), DiskError> {
        let mut state = self.lock();
        while !state.stop || !state.retired.is_empty() {
            let number = state.next;
            let wanted = !state.stop && state.ready.len() < SPARE_SEGMENTS;
            let retired = state.retired.pop_front();
            drop(state);
            // One for each that is made, and first: it may hold the space that is missing. A failure is final, since no later
            // segment may go while this one is there.
            retired.map_or(Ok(()), |segment| self.remove(&segment))?;
            let done = if wanted {
                self.prepare(number).map(Some)
            } else {
                self.watch_reserve().map(|()| None)
            };
            state = self.lock();
            match done {
                Ok(Some(spare)) => {
                    state.next = number + 1;
                    state.ready.push_back(spare);
                    self.set_space_available(true);
                    self.changed.notify_all();
                    continue;
                }
                Ok(None) => {}
                Err(DiskError::NoSpace { .. }) => self.set_space_available(false),
                Err(error) => return Err(error),
            }
            let can_prepare = state.ready.len() < SPARE_SEGMENTS && self.free_space.is_available();
            if !state.stop && !can_prepare && state.retired.is_empty() {
                let woken = self.changed.wait_timeout(state, SPACE_POLL_INTERVAL);
                state = woken.unwrap_or_else(PoisonError::into_inner).0;
            }
        }
        Ok(())
    }

    fn prepare(&self, number: u64) -> Result<Spare, DiskError> {
        let needed = self.options.segment_bytes + self.options.reserve_bytes;
        if !has_space(&self.dir, needed)? {
            return Err(DiskError::NoSpace {
                path: wal::path(&self.dir, number),
            });
        }
        // The log has just left that segment, and only a start reads it again.
        files::drop_page_cache(&wal::path(&self.dir, number.saturating_sub(2)));
        let system = OsFiles::background(self.throttle.clone());
        wal::preallocate(&system, &self.dir, number, self.options.segment_bytes)
    }

    fn remove(&self, segment: &Path) -> Result<(), DiskError> {
        let held = HeldFiles::open(segment);
        wal::remove(&OsFiles::default(), &self.dir, segment)?;
        self.throttle.free(held);
        Ok(())
    }

    fn watch_reserve(&self) -> Result<(), DiskError> {
        self.set_space_available(has_space(&self.dir, self.options.reserve_bytes)?);
        Ok(())
    }

    fn set_space_available(&self, available: bool) {
        if self.free_space.0.available.swap(available, Ordering::AcqRel) != available {
            if available {
                tracing::info!(dir = %self.dir.display(), "there is room on the disk again");
            } else {
                tracing::warn!(
                    dir = %self.dir.display(),
                    "no room on the disk for more of the log: of writes only renewals and removals are taken"
                );
            }
        }
    }
}

fn has_space(dir: &Path, needed: u64) -> Result<bool, DiskError> {
    Ok(files::free_bytes(dir)? >= needed)
}
