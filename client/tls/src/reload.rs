//! A value loaded from files and reloaded when they change.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::time::Instant;

/// Minimum interval between checks for changed files. Callers in between get the cached value.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A file's inode, size and mtime, for change detection; `None` if the file is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp(Option<(u64, u64, i64, i64)>);

/// Reads each file's inode, size and modification time, for detecting changes.
#[must_use]
pub fn read_file_stamps(files: &[PathBuf]) -> Vec<FileStamp> {
    let stamp = |path: &PathBuf| {
        let metadata = std::fs::metadata(path).ok();
        FileStamp(metadata.map(|metadata| (metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec())))
    };
    files.iter().map(stamp).collect()
}

#[derive(Debug)]
struct FileStamps {
    at: Instant,
    stamps: Vec<FileStamp>,
}

/// A reloadable value loaded from files.
#[derive(Debug)]
pub struct Reloadable<T> {
    files: Vec<PathBuf>,
    value: ArcSwap<T>,
    last_check: Mutex<FileStamps>,
}

impl<T: Send + Sync + 'static> Reloadable<T> {
    /// Loads the initial value.
    ///
    /// # Errors
    /// Any error from `load`.
    pub fn new<E>(files: Vec<PathBuf>, load: impl FnOnce() -> Result<T, E>) -> Result<Reloadable<T>, E> {
        // Stat before reading, so that a concurrent change triggers a reload.
        let stamps = read_file_stamps(&files);
        let value = ArcSwap::from_pointee(load()?);
        let last_check = Mutex::new(FileStamps {
            at: Instant::now(),
            stamps,
        });
        Ok(Reloadable {
            files,
            value,
            last_check,
        })
    }

    /// A value without backing files, which only [`Reloadable::set`] changes.
    #[must_use]
    pub fn fixed(value: T) -> Reloadable<T> {
        let never = FileStamps {
            at: Instant::now(),
            stamps: Vec::new(),
        };
        Reloadable {
            files: Vec::new(),
            value: ArcSwap::from_pointee(value),
            last_check: Mutex::new(never),
        }
    }

    /// The most recently loaded value.
    #[must_use]
    pub fn get(&self) -> Arc<T> {
        self.value.load_full()
    }

    /// Overrides the loaded value without reading its source files.
    pub fn set(&self, value: T) {
        self.value.store(Arc::new(value));
    }

    /// Whether the files are due for another check, which may block on disk I/O.
    #[must_use]
    pub fn is_check_due(&self) -> bool {
        !self.files.is_empty() && self.last_check().at.elapsed() >= CHECK_INTERVAL
    }

    /// Reloads the value if the files changed, and returns the result. A load error is returned once and
    /// keeps the old value.
    pub fn reload_if_changed<E>(&self, load: impl FnOnce() -> Result<T, E>) -> Option<Result<(), E>> {
        let mut last_check = self.last_check();
        if last_check.at.elapsed() < CHECK_INTERVAL {
            return None;
        }
        last_check.at = Instant::now();
        let stamps = read_file_stamps(&self.files);
        if stamps == last_check.stamps {
            return None;
        }
        last_check.stamps = stamps;
        Some(load().map(|value| self.set(value)))
    }

    fn last_check(&self) -> std::sync::MutexGuard<'_, FileStamps> {
        // Lock poisoning is harmless: every update replaces whole values.
        self.last_check.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn reloads_changed_files_and_ignores_invalid_ones() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("number");
        fs::write(&path, "1").expect("written");
        let read = || fs::read_to_string(&path).expect("read").parse::<u32>();
        let value = Reloadable::new(vec![path.clone()], read).expect("a number");
        for (text, loaded, wanted) in [
            ("12", Some(true), 12),
            ("odd", Some(false), 12),
            ("123", Some(true), 123),
        ] {
            fs::write(&path, text).expect("written");
            tokio::time::sleep(CHECK_INTERVAL).await;
            assert!(value.is_check_due());
            assert_eq!(
                value.reload_if_changed(read).map(|result| result.is_ok()),
                loaded,
                "{text}"
            );
            assert_eq!(*value.get(), wanted);
            tokio::time::sleep(CHECK_INTERVAL).await;
            assert!(value.reload_if_changed(read).is_none(), "{text}: nothing has changed");
        }
    }
}
