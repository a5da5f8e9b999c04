//! What a pull costs: beside `tar` with the same layers, and containers that start meanwhile.

use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::containers::Daemon;
use crate::stats::median;

/// How long starts are measured alone: about as long as a pull takes. The kernel clears up behind each container for a while, so
/// the first ones in a row are faster than all others.
const BASELINE_DURATION: Duration = Duration::from_secs(10);

/// Shorter blobs of a layout are no layers.
const MIN_LAYER_BYTES: u64 = 64 << 10;

/// Unpacks the layers of a layout by `tar`, as many at once as there are processors, and syncs once; gives the milliseconds.
pub(crate) fn unpack_by_tar(layout: &Path, into: &Path) -> anyhow::Result<f64> {
    let mut layers = Vec::new();
    for blob in std::fs::read_dir(layout.join("blobs/sha256"))? {
        let blob = blob?;
        if blob.metadata()?.len() >= MIN_LAYER_BYTES {
            let root = into.join(blob.file_name());
            std::fs::create_dir_all(&root)?;
            layers.push((blob.path(), root));
        }
    }
    let layers = Mutex::new(layers);
    let next = || layers.lock().unwrap_or_else(PoisonError::into_inner).pop();
    let work = || -> anyhow::Result<()> {
        while let Some((blob, root)) = next() {
            let mut tar = Command::new("tar");
            let unpacked = tar.arg("-C").arg(root).arg("-xzf").arg(blob).status()?;
            ensure!(unpacked.success(), "tar: {unpacked}");
        }
        Ok(())
    };
    let started = Instant::now();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..thread::available_parallelism()?.get())
            .map(|_| scope.spawn(work))
            .collect();
        let results = workers
            .into_iter()
            .map(|worker| worker.join().expect("it does not panic"));
        results.collect::<anyhow::Result<()>>()
    })?;
    let synced = Command::new("sync").arg("-f").arg(into).status()?;
    ensure!(synced.success(), "sync: {synced}");
    let time = started.elapsed().as_secs_f64() * 1e3;
    std::fs::remove_dir_all(into)?;
    Ok(time)
}

/// The start of a container, in milliseconds: with nothing else to do, and while `pull` runs.
pub(crate) fn measure_starts(
    daemon: &Daemon,
    pull: impl FnOnce() -> anyhow::Result<()> + Send,
) -> anyhow::Result<[f64; 2]> {
    let mut baseline = Vec::new();
    let started = Instant::now();
    while started.elapsed() < BASELINE_DURATION {
        baseline.push(daemon.start_time()?);
    }
    let mut during_pull = Vec::new();
    thread::scope(|scope| {
        let pulling = scope.spawn(pull);
        while !pulling.is_finished() {
            during_pull.push(daemon.start_time()?);
        }
        pulling.join().expect("it does not panic")
    })?;
    Ok([median(baseline), median(during_pull)])
}
