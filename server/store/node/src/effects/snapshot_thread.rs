//! The one thread that saves snapshots.
//!
//! glibc would give each new thread another arena, and every arena keeps several megabytes that a snapshot has freed.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{Builder, JoinHandle};

/// Nice value of the snapshot thread. It gets a tenth of the CPU time of a competing thread.
const SNAPSHOT_NICENESS: i32 = 10;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct SnapshotThread(Option<(SyncSender<Job>, JoinHandle<()>)>);

impl SnapshotThread {
    /// Does not block, since at most one snapshot and one deletion are in progress.
    pub(super) fn run(&mut self, job: Job) -> io::Result<()> {
        let (jobs, thread) = self.0.take().map_or_else(spawn, Ok)?;
        jobs.send(job).map_err(|_| io::Error::other("the thread has ended"))?;
        self.0 = Some((jobs, thread));
        Ok(())
    }

    /// Waits for the current snapshot, and ends the thread.
    pub(super) fn join(&mut self) {
        let Some((jobs, thread)) = self.0.take() else { return };
        drop(jobs);
        if thread.join().is_err() {
            tracing::error!("the snapshot's thread panicked");
        }
    }
}

fn spawn() -> io::Result<(SyncSender<Job>, JoinHandle<()>)> {
    let (jobs, queue) = sync_channel::<Job>(1);
    let thread = Builder::new().name("snapshot".to_owned()).spawn(move || {
        if let Err(error) = rustix::process::nice(SNAPSHOT_NICENESS) {
            tracing::debug!(%error, "cannot lower the snapshot thread's priority");
        }
        for job in queue {
            job();
        }
    })?;
    Ok((jobs, thread))
}
