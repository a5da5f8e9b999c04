//! Build cache accounting and eviction.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use berth_archive::digest;
use berth_wire::maps::CollectMap as _;
use rustix::fs::statvfs;

use super::pending_images::directory_size;
use super::{ConfigDocument, ImageStore, LayerPin, PRIVATE_DIR_MODE, create_directory, digest_hex};
use crate::error::ImageError;

/// The build cache may use the disk's size divided by this number. Beyond that, the least recently used
/// entries are evicted.
const DISK_SHARE_DIVISOR: u64 = 10;

/// Maximum number of cached steps, regardless of their size.
const MAX_CACHED_STEPS: usize = 10_000;

/// A build cache entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BuildCacheEntry {
    /// The entry's ID.
    pub id: String,
    /// True for a `RUN --mount=type=cache` directory, false for a cached step.
    pub is_cache_mount: bool,
    /// The Dockerfile instruction, if the entry is a cached build step.
    pub description: String,
    /// The entry's size, in bytes.
    pub size: u64,
    /// When the entry was last used.
    pub last_used: SystemTime,
    /// Whether a running build uses the entry.
    pub in_use: bool,
}

impl BuildCacheEntry {
    /// BuildKit's name for the type of this entry.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.is_cache_mount {
            "exec.cachemount"
        } else {
            "regular"
        }
    }
}

/// BuildKit's limits on how much of the build cache a prune removes, in bytes. Each is unset if it is 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PruneLimits {
    /// This much of the cache stays in any case.
    pub reserved: u64,
    /// The cache shrinks to this size.
    pub max_used: u64,
    /// The cache shrinks until the disk has this much free space.
    pub min_free: u64,
}

impl PruneLimits {
    /// The size to which a cache of `used` bytes shrinks; `None` if no limit is set.
    fn bytes_to_keep(self, used: u64, free: u64) -> Option<u64> {
        let for_size = (self.max_used > 0).then_some(self.max_used);
        let for_disk = (self.min_free > 0).then(|| used.saturating_sub(self.min_free.saturating_sub(free)));
        let target = for_size.into_iter().chain(for_disk).min();
        (self != Self::default()).then(|| target.unwrap_or(0).max(self.reserved))
    }
}

/// A directory of `RUN --mount=type=cache`.
struct CacheMount {
    path: PathBuf,
    size: u64,
    last_used: SystemTime,
}

/// A cache entry that can be evicted.
enum EvictionCandidate {
    Step(String),
    Directory(PathBuf, u64),
}

/// What the cached steps take, while some of them are removed. They share layers, so a step's own size does not say what
/// its removal frees. Measuring all of them again after each would take minutes.
struct StepUsage {
    bytes: u64,
    steps: usize,
    /// The layers that no image has.
    layers: BTreeMap<String, CachedLayer>,
}

struct CachedLayer {
    size: u64,
    /// How often the remaining steps refer to it.
    uses: usize,
}

impl StepUsage {
    fn measure(state: &super::State) -> Self {
        let cache_only = state.cache_only_layers().into_iter();
        let unused = |size: u64| CachedLayer { size, uses: 0 };
        let mut layers = cache_only
            .filter_map(|layer| Some((layer.clone(), unused(state.layers.get(layer)?.size))))
            .collect_map();
        for id in state.steps.values().flatten() {
            if let Some(layer) = layers.get_mut(id) {
                layer.uses += 1;
            }
        }

        Self {
            bytes: layers.values().map(|layer| layer.size).sum(),
            steps: state.steps.len(),
            layers,
        }
    }

    /// The caller has held the store's write lock since [`Self::measure`].
    fn remove_step(&mut self, store: &ImageStore, key: &str) -> io::Result<()> {
        let Some(ids) = store.state().steps.get(key).cloned() else {
            return Ok(());
        };
        store.remove_cached_step(key)?;

        self.steps -= 1;
        for id in &ids {
            let Some(layer) = self.layers.get_mut(id) else { continue };
            layer.uses -= 1;
            if layer.uses == 0 {
                self.bytes -= layer.size;
            }
        }
        Ok(())
    }
}

impl ImageStore {
    /// Returns the persistent directory for `RUN --mount=type=cache` with this ID. It is not evicted while
    /// the pin is held.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn cache_directory(&self, id: &str) -> Result<(PathBuf, LayerPin), ImageError> {
        let _write_guard = self.lock_for_write();
        let path = self
            .root
            .join("caches")
            .join(digest_hex(&digest::sha256(id.as_bytes())));
        let pin = self.pin(&[path.to_string_lossy().into_owned()]);
        let created = create_directory(&self.root.join("caches"), PRIVATE_DIR_MODE);
        let created = match created.and_then(|()| fs::create_dir(&path)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created,
        };
        // Update the cache directory's mtime, which records its last use.
        let used = created.and_then(|()| File::open(&path)?.set_modified(SystemTime::now()));
        used.map_err(ImageError::io(format!("creating {path:?}")))?;
        Ok((path, pin))
    }

    fn cache_directories(&self) -> io::Result<Vec<CacheMount>> {
        let entries = match fs::read_dir(self.root.join("caches")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let read = |entry: io::Result<fs::DirEntry>| -> io::Result<CacheMount> {
            let path = entry?.path();
            Ok(CacheMount {
                size: directory_size(&path)?,
                last_used: fs::metadata(&path)?.modified()?,
                path,
            })
        };

        let mut mounts = Vec::new();
        for entry in entries {
            match read(entry) {
                // A running build may delete files while the cache mounts are being scanned.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                mount => mounts.push(mount?),
            }
        }
        Ok(mounts)
    }

    /// Lists the build cache. A layer shared by several steps counts towards the first.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn list_build_cache(&self) -> Result<Vec<BuildCacheEntry>, ImageError> {
        let failed = || ImageError::io("reading the build cache");
        let (steps, mut layer_sizes) = {
            let state = self.state();
            let layer_sizes = state.cache_only_layers();
            let layer_sizes = layer_sizes
                .into_iter()
                .filter_map(|layer| Some((layer.clone(), state.layers.get(layer)?.size)));
            (state.steps.clone(), layer_sizes.collect_map())
        };

        let mut entries = Vec::new();
        for (key, layers) in steps {
            let path = self.step_path(&key);
            // The state is no longer locked, so the step may have been evicted.
            let (Ok(metadata), Ok(bytes)) = (fs::metadata(&path), fs::read(&path)) else {
                continue;
            };
            let document = serde_json::from_slice::<ConfigDocument>(&bytes).ok();
            let last_step = document.and_then(|document| document.history_entries().pop());
            entries.push(BuildCacheEntry {
                id: digest_hex(&key).to_owned(),
                is_cache_mount: false,
                description: last_step.map(|step| step.created_by).unwrap_or_default(),
                size: layers.iter().filter_map(|layer| layer_sizes.remove(layer)).sum(),
                last_used: metadata.modified().map_err(failed())?,
                in_use: layers.last().is_some_and(|layer| self.is_pinned(layer)),
            });
        }

        for directory in self.cache_directories().map_err(failed())? {
            let name = directory.path.file_name().unwrap_or_default();
            entries.push(BuildCacheEntry {
                id: name.to_string_lossy().into_owned(),
                is_cache_mount: true,
                description: "RUN --mount=type=cache".to_owned(),
                size: directory.size,
                last_used: directory.last_used,
                in_use: self.is_pinned(&directory.path.to_string_lossy()),
            });
        }
        Ok(entries)
    }

    /// Removes the steps and unused cache mounts that match `should_prune`, least recently used first. It stops
    /// once the whole cache is within `limits`. Returns the steps' keys and the bytes freed.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn prune_build_cache(
        &self,
        limits: PruneLimits,
        should_prune: &dyn Fn(&BuildCacheEntry) -> bool,
    ) -> Result<(Vec<String>, u64), ImageError> {
        let failed = || ImageError::io("pruning the build cache");
        let write_guard = self.lock_for_write();
        let mut entries = self.list_build_cache()?;
        entries.sort_by_key(|entry| entry.last_used);

        let mut usage = StepUsage::measure(&self.state());
        let mounts = entries.iter().filter(|entry| entry.is_cache_mount);
        let mut mount_bytes: u64 = mounts.map(|entry| entry.size).sum();
        let bytes_before = usage.bytes + mount_bytes;
        let disk = statvfs(&self.root).map_err(|errno| failed()(errno.into()))?;
        let keep_bytes = limits.bytes_to_keep(bytes_before, disk.f_bavail.saturating_mul(disk.f_frsize));

        let mut keys = Vec::new();
        for entry in entries.into_iter().filter(should_prune) {
            if keep_bytes.is_some_and(|keep_bytes| usage.bytes + mount_bytes <= keep_bytes) {
                break;
            }
            if entry.is_cache_mount {
                let path = self.root.join("caches").join(&entry.id);
                mount_bytes -= self.remove_cache_mount(&path, entry.size).map_err(failed())?;
            } else {
                let key = format!("sha256:{}", entry.id);
                usage.remove_step(self, &key).map_err(failed())?;
                keys.push(key);
            }
        }
        let freed_bytes = bytes_before - (usage.bytes + mount_bytes);

        drop(write_guard);
        self.collect_garbage();
        Ok((keys, freed_bytes))
    }

    /// Moves a `RUN --mount=type=cache` directory to the trash, unless a build is using it. Its files are
    /// deleted later, without holding the store's write lock.
    fn remove_cache_mount(&self, path: &Path, size: u64) -> io::Result<u64> {
        if self.is_pinned(&path.to_string_lossy()) {
            return Ok(0);
        }
        let trash_path = self.temp_path();
        fs::rename(path, &trash_path)?;
        self.lock_trash().push(trash_path);
        Ok(size)
    }

    /// Evicts entries if the build cache exceeds its limits.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn trim_build_cache(&self) -> Result<(), ImageError> {
        let failed = || ImageError::io("trimming the build cache");
        let disk = statvfs(&self.root).map_err(|errno| failed()(errno.into()))?;
        let limit = disk.f_blocks.saturating_mul(disk.f_frsize) / DISK_SHARE_DIVISOR;
        self.trim_build_cache_to(limit).map_err(failed())?;
        self.empty_trash();
        Ok(())
    }

    /// Evicts the least recently used entries until the cache holds at most `limit` bytes.
    pub(super) fn trim_build_cache_to(&self, limit: u64) -> io::Result<()> {
        // Measure the cache mount directories before taking the store's write lock, so that the scan blocks
        // no other writer.
        let directories = self.cache_directories()?;
        let mut mount_bytes: u64 = directories.iter().map(|directory| directory.size).sum();

        let _write_guard = self.lock_for_write();
        let mut usage = StepUsage::measure(&self.state());
        let is_over_limit =
            |usage: &StepUsage, mount_bytes: u64| usage.bytes + mount_bytes > limit || usage.steps > MAX_CACHED_STEPS;
        if !is_over_limit(&usage, mount_bytes) {
            return Ok(());
        }

        let keys: Vec<String> = self.state().steps.keys().cloned().collect();
        let steps = keys.into_iter().map(|key| {
            let used = fs::metadata(self.step_path(&key)).and_then(|metadata| metadata.modified());
            (used.unwrap_or(SystemTime::UNIX_EPOCH), EvictionCandidate::Step(key))
        });
        let directories = directories.into_iter().map(|directory| {
            (
                directory.last_used,
                EvictionCandidate::Directory(directory.path, directory.size),
            )
        });
        let mut by_age: Vec<_> = steps.chain(directories).collect();
        by_age.sort_by_key(|(used, _)| *used);

        for (_, candidate) in by_age {
            if !is_over_limit(&usage, mount_bytes) {
                break;
            }
            match candidate {
                EvictionCandidate::Step(key) => usage.remove_step(self, &key)?,
                EvictionCandidate::Directory(path, size) => mount_bytes -= self.remove_cache_mount(&path, size)?,
            }
        }
        self.trash_unused_layers()
    }
}

impl super::State {
    /// Layers referenced by a cached step but by no image.
    pub(super) fn cache_only_layers(&self) -> BTreeSet<&String> {
        let image_layers: BTreeSet<&String> = self.images.values().flat_map(ConfigDocument::layers).collect();
        let step_layers = self.steps.values().flatten();
        step_layers.filter(|layer| !image_layers.contains(layer)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use berth_wire::docker::ImageConfig;

    use super::*;

    /// Size of each test cache entry, in bytes.
    const ENTRY_BYTES: usize = 1000;

    /// Adds a build cache entry with a one-file layer, last used `ago` seconds ago.
    fn cache_step(store: &ImageStore, name: &str, ago: u64) -> String {
        let upper = store.temp_path();
        fs::create_dir_all(&upper).unwrap();
        fs::write(upper.join(name), name.repeat(ENTRY_BYTES / name.len())).unwrap();
        let layer = store.commit_upper_dir(&upper, None).unwrap();
        let mut image = store.start_image(None).unwrap();
        image.add_build_step(ImageConfig::default(), &format!("RUN {name}"), layer);
        let key = digest::sha256(name.as_bytes());
        store.cache_steps(&[(key.clone(), image)]).unwrap();
        set_last_used(&store.step_path(&key), ago);
        key
    }

    fn set_last_used(path: &Path, ago: u64) {
        let moment = SystemTime::now() - Duration::from_secs(ago);
        File::open(path).unwrap().set_modified(moment).unwrap();
    }

    fn reserving(reserved: u64) -> PruneLimits {
        PruneLimits {
            reserved,
            ..PruneLimits::default()
        }
    }

    #[test]
    fn limits_combine_as_in_buildkit() {
        let (used, free) = (100, 50);
        for (reserved, max_used, min_free, expected) in [
            (0, 0, 0, None),
            (30, 0, 0, Some(30)),
            (30, 60, 0, Some(60)),
            (60, 30, 0, Some(60)),
            (0, 0, 50, Some(100)),
            (30, 0, 50, Some(100)),
            (0, 60, 50, Some(60)),
            (0, 0, 70, Some(80)),
            (0, 90, 70, Some(80)),
            (0, 0, 999, Some(0)),
            (30, 0, 999, Some(30)),
        ] {
            let limits = PruneLimits {
                reserved,
                max_used,
                min_free,
            };
            assert_eq!(limits.bytes_to_keep(used, free), expected, "{limits:?}");
        }
    }

    #[test]
    fn prune_keeps_what_is_not_selected_or_fits() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(&temp_dir.path().join("images")).unwrap();
        let ages = [("a", 400), ("b", 300), ("c", 200), ("d", 100)];
        let [a, b, c, d] = ages.map(|(name, ago)| cache_step(&store, name, ago));
        let entry_bytes = ENTRY_BYTES as u64;

        let selected = store.prune_build_cache(PruneLimits::default(), &|entry| entry.description == "RUN c");
        assert_eq!(selected.unwrap(), (vec![c], entry_bytes));

        let oldest = store.prune_build_cache(reserving(entry_bytes), &|_| true);
        assert_eq!(oldest.unwrap(), (vec![a, b], 2 * entry_bytes));
        assert!(store.cached_step(&d).is_some());
    }

    #[test]
    fn a_shared_layer_is_freed_with_its_last_step() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(&temp_dir.path().join("images")).unwrap();
        let (first, newest) = (cache_step(&store, "a", 300), cache_step(&store, "b", 100));
        let second = digest::sha256(b"the same layer");
        let image = store.cached_step(&first).unwrap();
        store.cache_steps(&[(second.clone(), image)]).unwrap();
        set_last_used(&store.step_path(&first), 300);
        set_last_used(&store.step_path(&second), 200);

        let pruned = store.prune_build_cache(reserving(ENTRY_BYTES as u64), &|_| true);
        assert_eq!(pruned.unwrap(), (vec![first, second], ENTRY_BYTES as u64));
        assert!(store.cached_step(&newest).is_some());
    }

    #[test]
    fn evicts_least_recently_used_first() {
        let temp_dir = tempfile::tempdir().unwrap();
        let store = ImageStore::open(&temp_dir.path().join("images")).unwrap();
        let [old, new] = [("old", 300), ("new", 100)].map(|(name, ago)| cache_step(&store, name, ago));
        for (id, ago) in [("unused", 200), ("in use", 400)] {
            let (path, pin) = store.cache_directory(id).unwrap();
            fs::write(path.join("file"), "x".repeat(ENTRY_BYTES)).unwrap();
            set_last_used(&path, ago);
            if id == "in use" {
                std::mem::forget(pin);
            }
        }
        let shown = || {
            let mut kept = store.list_build_cache().unwrap();
            kept.sort_by_key(|kept| kept.last_used);
            kept.into_iter()
                .map(|kept| (kept.description, kept.size / 900, kept.in_use))
                .collect::<Vec<_>>()
        };
        let step = |name: &str| (format!("RUN {name}"), 1, false);
        let directory = |in_use| ("RUN --mount=type=cache".to_owned(), 1, in_use);
        assert_eq!(shown(), [directory(true), step("old"), directory(false), step("new")]);
        let entry_bytes = ENTRY_BYTES as u64;
        store.trim_build_cache_to(4 * entry_bytes).unwrap();
        assert_eq!(shown().len(), 4, "all entries fit");
        store.trim_build_cache_to(3 * entry_bytes).unwrap();
        assert_eq!(shown(), [directory(true), directory(false), step("new")]);
        assert!(store.cached_step(&old).is_none() && store.cached_step(&new).is_some());
        store.trim_build_cache_to(2 * entry_bytes).unwrap();
        assert_eq!(shown(), [directory(true), step("new")]);
        let (keys, size) = store.prune_build_cache(PruneLimits::default(), &|_| true).unwrap();
        assert_eq!((keys, size / 900), (vec![new], 1));
        assert_eq!(shown(), [directory(true)]);
    }
}
