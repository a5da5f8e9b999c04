//! Compares image pull time with unpacking the same layers with `tar`, and measures how much a pull slows
//! concurrent container starts.

use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::containers::Daemon;
use crate::stats::median;

/// How long to measure container starts without a concurrent pull. About as long as a pull, for a fair
/// comparison: the first starts in a series are the fastest, because the kernel cleans up containers
/// asynchronously.
const BASELINE_DURATION: Duration = Duration::from_secs(10);

/// Minimum size for a blob in the OCI layout to be treated as an image layer.
const MIN_LAYER_BYTES: u64 = 64 << 10;

/// Unpacks an OCI layout's layers with one `tar` per CPU, then syncs once. Returns the milliseconds taken.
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

/// Median container start time in milliseconds, on an idle daemon and while `pull` runs.
pub(crate) fn measure_container_starts(
    daemon: &Daemon,
    pull: impl FnOnce() -> anyhow::Result<()> + Send,
) -> anyhow::Result<[f64; 2]> {
    let mut baseline = Vec::new();
    let started = Instant::now();
    while started.elapsed() < BASELINE_DURATION {
        baseline.push(daemon.time_container_start()?);
    }
    let mut during_pull = Vec::new();
    thread::scope(|scope| {
        let pulling = scope.spawn(pull);
        while !pulling.is_finished() {
            during_pull.push(daemon.time_container_start()?);
        }
        pulling.join().expect("it does not panic")
    })?;
    Ok([median(baseline), median(during_pull)])
}
