//! `RUN --mount=type=cache`: directories shared between builds, and their locking.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_images::{ExtractOptions, Instruction, LayerPin};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::mounts::{MountFlag, missing_source_error, mount_source_path};
use super::sources::ResolvedSource;
use super::stage::StageBuild;
use crate::model::error::Failure;

/// Default mode of a new cache directory.
const DEFAULT_MODE: u32 = 0o755;

/// Retry interval while another build holds the lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum concurrent `sharing=private` instances of a cache; further commands wait.
const MAX_PRIVATE_INSTANCES: usize = 100;

/// A cache directory in use, protected from pruning until this is dropped.
#[derive(Debug)]
pub(super) struct CacheGuard {
    pub(super) path: PathBuf,
    _pin: LayerPin,
    /// Holds a shared or exclusive `flock` on the cache, depending on the mount's `sharing` option.
    _lock: File,
}

impl StageBuild<'_> {
    /// Acquires a cache directory. `sharing=locked` waits for other users; `sharing=private` takes an unused instance.
    pub(super) async fn acquire_cache(
        &self,
        instruction: &Instruction,
        flag: &MountFlag,
    ) -> Result<CacheGuard, Failure> {
        let id = flag.option(&["id"]).unwrap_or(&flag.target);
        let id = self.builder.request.cache_key(id);
        let (lock_mode, instances) = match flag.option(&["sharing"]).unwrap_or("shared") {
            "shared" => (FlockOperation::NonBlockingLockShared, 1),
            "locked" => (FlockOperation::NonBlockingLockExclusive, 1),
            "private" => (FlockOperation::NonBlockingLockExclusive, MAX_PRIVATE_INSTANCES),
            other => {
                return Err(Failure::NoSuchThing(format!(
                    "--mount: sharing={other} is not supported"
                )));
            }
        };

        // The first instance has the plain ID, so it is the directory that the other sharing modes use.
        loop {
            for number in 0..instances {
                let id = if number == 0 {
                    id.clone()
                } else {
                    format!("{id}#{number}")
                };
                if let Some(cache) = self.try_acquire_cache(instruction, flag, id, lock_mode).await? {
                    return Ok(cache);
                }
            }
            tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
        }
    }

    /// Tries to lock a cache mount's directory. Returns `None` if another build holds the lock.
    async fn try_acquire_cache(
        &self,
        instruction: &Instruction,
        flag: &MountFlag,
        id: String,
        lock_mode: FlockOperation,
    ) -> Result<Option<CacheGuard>, Failure> {
        let opened = self.builder.engine.actions.with_image_store(move |images| {
            let (path, pin) = images.cache_directory(&id)?;
            let lock = File::open(&path).map_err(berth_images::ImageError::io("opening a cache mount"))?;
            Ok((path, pin, lock))
        });
        let (path, pin, lock) = opened.await?;
        match flock(&lock, lock_mode) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            locked => locked.map_err(std::io::Error::from)?,
        }

        // Initial contents, owner and mode apply only to an empty cache.
        if fs::read_dir(&path)?.next().is_none() {
            if let Some(from) = flag.option(&["from"]).filter(|from| !from.is_empty()) {
                self.seed_cache(instruction, flag, from, &path).await?;
            }
            chown(&path, flag.numeric_option("uid"), flag.numeric_option("gid"))?;
            fs::set_permissions(&path, fs::Permissions::from_mode(flag.mode(DEFAULT_MODE)))?;
        }

        Ok(Some(CacheGuard {
            path,
            _pin: pin,
            _lock: lock,
        }))
    }

    async fn seed_cache(
        &self,
        instruction: &Instruction,
        flag: &MountFlag,
        from: &str,
        path: &Path,
    ) -> Result<(), Failure> {
        let source = mount_source_path(flag);
        let root = self.source_root(Some(from), instruction).await?;
        let to = File::open(path)?;
        let copied = self.builder.engine.actions.run_blocking(move || {
            let found = ResolvedSource::find(&root, &source)?.filter(ResolvedSource::is_directory);
            let found = found.ok_or_else(|| missing_source_error(&source))?;
            let copied = found.open()?.copy(to.into(), ExtractOptions::default());
            copied.map_err(|error| Failure::Image(error.into()))
        });
        copied.await?
    }
}
