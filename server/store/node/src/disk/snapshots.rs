//! On-disk snapshots. Each generation is a directory with the state and a manifest, built under a temporary
//! name, synced, renamed, and then read-only. The newest two are kept.

use crate::disk::checksummed_file::{self, ChecksummedFile};
use crate::disk::error::{DiskError, corruption_error, io_error};
use crate::disk::space::{self, SnapshotSpace};
use crate::disk::throttle::{FilesPendingDeletion, IoThrottle};
use crate::disk::{files, snapshot_database, snapshot_file};
use berth_replica::wal::{LogPosition, RetainedSnapshots, SavedSnapshots};
use berth_replica::{Membership, SnapshotMeta};
use berth_store::{BASE_FEATURE_LEVEL, Store};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Format version for a snapshot in a sled database, as 0.2.0 wrote small ones without v3. Unknown versions are rejected.
const SLED_FORMAT_VERSION: u64 = 1;
/// Format version for a snapshot in a plain file, which all releases can read.
const PLAIN_FILE_FORMAT_VERSION: u64 = 2;
const MANIFEST_FORMAT_NAME: &str = "berth-snapshot";

/// Name of the file that stores the snapshot's command set version ([`SnapshotMeta::level`]). It is separate
/// from the manifest because older releases reject unknown manifest lines but ignore extra files.
const FEATURE_LEVEL_FILE: &str = "level";
const FEATURE_LEVEL_FILE_VERSION: u64 = 1;

/// A handle for the thread that writes snapshots.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    inner: Arc<SnapshotDirState>,
}

#[derive(Debug)]
struct SnapshotDirState {
    dir: PathBuf,
    throttle: IoThrottle,
    space: Arc<SnapshotSpace>,
    /// Held while saving, so that only one snapshot is written at a time.
    saving: Mutex<()>,
    /// The complete snapshots currently on disk.
    generations: Mutex<RetainedSnapshots>,
}

impl Snapshots {
    /// Scans the snapshot directory and removes unfinished snapshots.
    pub(super) fn open(dir: &Path, throttle: IoThrottle) -> Result<Snapshots, DiskError> {
        let mut generations = Vec::new();
        for path in files::list_dir(dir)? {
            if path.extension().is_some_and(|extension| extension == "tmp") {
                files::remove_tree(&path)?;
            } else {
                generations.extend(parse_snapshot_position(&path));
            }
        }
        let snapshots = Snapshots {
            inner: Arc::new(SnapshotDirState {
                dir: dir.to_path_buf(),
                throttle,
                space: Arc::default(),
                saving: Mutex::new(()),
                generations: Mutex::new(RetainedSnapshots::new(generations)),
            }),
        };

        // Until the state is loaded, the newest snapshot is the best estimate of the next.
        let held = snapshots.newest_bytes();
        snapshots.inner.space.held.store(held, Ordering::Relaxed);
        Ok(snapshots)
    }

    /// Writes a snapshot; it is durable when this returns. Blocks, for seconds if the snapshot is large.
    pub(crate) fn save(&self, mark: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
        let _guard = lock_ignoring_poison(&self.inner.saving);
        let position = (mark.index, mark.term);
        if lock_ignoring_poison(&self.inner.generations).contains(position) {
            return Ok(());
        }

        let free = files::free_bytes(&self.inner.dir)?;
        let mut store = store.clone();
        let history_bytes = store.snapshot_history_bytes();
        let kept_bytes = space::max_history_bytes(free, store.snapshot_bytes(), history_bytes);
        if kept_bytes < history_bytes {
            tracing::info!(
                history_bytes,
                kept_bytes,
                "the disk is short of space: this snapshot omits old v2 events"
            );
            store.shorten_history(kept_bytes);
        }

        let saved = self.write_and_prune(mark, &store);
        self.inner.space.written.store(0, Ordering::Relaxed);
        saved
    }

    fn write_and_prune(&self, mark: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
        let position = (mark.index, mark.term);
        let path = self.path(position);
        let temp_path = path.with_extension("tmp");
        files::remove_tree(&temp_path)?;
        let built = write_snapshot_dir(&temp_path, mark, store, &self.inner);
        if built.is_err() {
            // Delete the partial snapshot now, since the disk may be full. If that fails, the next start deletes it.
            files::remove_tree(&temp_path)?;
        }
        built?;
        fs::rename(&temp_path, &path).map_err(io_error(&path, "rename to"))?;
        files::sync_dir(&self.inner.dir)?;
        let retired = lock_ignoring_poison(&self.inner.generations).add_and_prune(position);
        for position in retired {
            self.delete_from_disk(position);
        }
        Ok(())
    }

    /// Deletes all snapshots but the newest, and releases the log before it. Returns whether that succeeded. Blocks.
    pub(crate) fn give_up_fallback(&self) -> bool {
        let _guard = lock_ignoring_poison(&self.inner.saving);
        let Some(&newest) = self.newest_first().first() else {
            return false;
        };

        if let Err(error) = self.keep_only(newest) {
            let error = &error as &dyn std::error::Error;
            tracing::error!(
                error,
                "the disk is nearly full, but the older snapshot and its log must stay"
            );
            return false;
        }
        tracing::info!(
            index = newest.0,
            "the disk is nearly full: keeping only the newest snapshot and its log"
        );
        true
    }

    fn keep_only(&self, newest: LogPosition) -> Result<(), DiskError> {
        // It is about to become the only copy, and may have been written long ago.
        let generation = self.path(newest);
        read_feature_level(&generation.join(FEATURE_LEVEL_FILE))?;
        let snapshot = database_path(&generation);
        if checksums(&snapshot)? != read_manifest(&manifest_path(&generation))?.files {
            return Err(corruption_error(
                &snapshot,
                0,
                "the checksums of its files do not match",
            ));
        }

        let older = lock_ignoring_poison(&self.inner.generations).give_up_fallback();
        for position in older {
            self.delete_from_disk(position);
        }
        // Those that are damaged, or that could not be deleted before.
        self.paths_beside_newest()
            .iter()
            .try_for_each(|path| files::remove_tree(path))
    }

    /// The size of the newest snapshot on disk.
    pub(super) fn newest_bytes(&self) -> u64 {
        let newest = self.newest_first().first().copied();
        newest.map_or(0, |newest| files::tree_bytes(&self.path(newest)))
    }

    /// The size of the snapshots that [`Snapshots::give_up_fallback`] deletes.
    pub(super) fn fallback_bytes(&self) -> u64 {
        let paths = self.paths_beside_newest();
        paths.iter().map(|path| files::tree_bytes(path)).sum()
    }

    /// The older, damaged and unfinished snapshots.
    fn paths_beside_newest(&self) -> Vec<PathBuf> {
        let newest = self.newest_first().first().map(|newest| self.path(*newest));
        let mut paths = files::list_dir(&self.inner.dir).unwrap_or_default();
        paths.retain(|path| {
            let is_ours = path.extension().is_none_or(|end| end == "tmp" || end == "damaged");
            is_ours && parse_snapshot_position(&path.with_extension("")).is_some() && Some(path) != newest.as_ref()
        });
        paths
    }

    pub(super) fn space(&self) -> Arc<SnapshotSpace> {
        Arc::clone(&self.inner.space)
    }

    /// Sets whether the WAL is waiting for the snapshot in progress. Snapshot I/O is throttled only while it is not.
    pub(crate) fn set_throttle_disabled(&self, is_awaited: bool) {
        self.inner.throttle.set_disabled(is_awaited);
    }

    /// The first log index that must be retained.
    pub(super) fn first_log_index_to_keep(&self) -> u64 {
        lock_ignoring_poison(&self.inner.generations).first_index_to_keep()
    }

    /// Removes a snapshot, renaming it to `.tmp` first so that the next start cleans up after a crash.
    fn delete_from_disk(&self, position: LogPosition) {
        let path = self.path(position);
        let temp_path = path.with_extension("tmp");
        let held = FilesPendingDeletion::open(&path);
        let renamed = fs::rename(&path, &temp_path).map_err(io_error(&path, "rename"));
        if let Err(error) = renamed.and_then(|()| files::remove_tree(&temp_path)) {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot remove an old snapshot"
            );
        }
        self.inner.throttle.truncate_unlinked_files(held);
    }

    fn path(&self, position: LogPosition) -> PathBuf {
        self.inner.dir.join(RetainedSnapshots::format_name(position))
    }
}

impl SavedSnapshots for Snapshots {
    type Error = DiskError;

    fn newest_first(&self) -> Vec<LogPosition> {
        lock_ignoring_poison(&self.inner.generations).newest_first()
    }

    fn load(&self, position: LogPosition) -> Result<(SnapshotMeta, Store), DiskError> {
        load_snapshot_dir(&self.path(position), position, false)
    }

    fn salvage(&self, position: LogPosition) -> Option<(SnapshotMeta, Store)> {
        let salvaged = load_snapshot_dir(&self.path(position), position, true).ok()?;
        tracing::warn!("using the snapshot anyway: its state digest matches");
        Some(salvaged)
    }

    /// Renames a corrupt snapshot to `*.damaged`, deleting any earlier such snapshot.
    fn quarantine(&self, position: LogPosition) -> Result<(), DiskError> {
        let path = self.path(position);
        for old in files::list_dir(&self.inner.dir)? {
            if old.extension().is_some_and(|extension| extension == "damaged") {
                files::remove_tree(&old)?;
            }
        }
        let quarantined = path.with_extension("damaged");
        fs::rename(&path, &quarantined).map_err(io_error(&path, "quarantine"))?;
        files::sync_dir(&self.inner.dir)?;
        lock_ignoring_poison(&self.inner.generations).remove(position);
        Ok(())
    }

    fn is_fatal(error: &DiskError) -> bool {
        matches!(error, DiskError::Version { .. })
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Parses the index and term from a snapshot directory name; `None` for other files.
fn parse_snapshot_position(path: &Path) -> Option<LogPosition> {
    RetainedSnapshots::parse_name(path.file_name()?.to_str()?)
}

fn manifest_path(generation: &Path) -> PathBuf {
    generation.join("manifest")
}

fn database_path(generation: &Path) -> PathBuf {
    generation.join("image")
}

/// Writes and syncs a snapshot directory. The caller renames it and syncs the parent.
fn write_snapshot_dir(
    generation: &Path,
    mark: &SnapshotMeta,
    store: &Store,
    dir: &SnapshotDirState,
) -> Result<(), DiskError> {
    files::create_dir(generation)?;
    let file = snapshot_file::write(&database_path(generation), store, &dir.throttle, &dir.space)?;
    write_manifest(
        generation,
        mark,
        store,
        PLAIN_FILE_FORMAT_VERSION,
        BTreeMap::from([file]),
    )
}

/// Turns a saved snapshot into what 0.2.0 would have written.
#[cfg(test)]
pub(super) fn rewrite_as_database(generation: &Path, mark: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
    let snapshot = database_path(generation);
    files::remove_tree(&snapshot)?;
    snapshot_database::write(&snapshot, store)?;
    write_manifest(generation, mark, store, SLED_FORMAT_VERSION, checksums(&snapshot)?)
}

/// Syncs the snapshot's files and then writes its manifest. `checksums` has the length and CRC of each file.
fn write_manifest(
    generation: &Path,
    mark: &SnapshotMeta,
    store: &Store,
    version: u64,
    checksums: BTreeMap<String, (u64, u32)>,
) -> Result<(), DiskError> {
    if mark.level > BASE_FEATURE_LEVEL {
        ChecksummedFile::new(FEATURE_LEVEL_FILE, FEATURE_LEVEL_FILE_VERSION)
            .add_line(FEATURE_LEVEL_FILE, mark.level)
            .write(&generation.join(FEATURE_LEVEL_FILE))?;
    }
    files::sync_tree(generation)?;

    let mut document = ChecksummedFile::new(MANIFEST_FORMAT_NAME, version)
        .add_line("index", mark.index)
        .add_line("term", mark.term)
        .add_line("digest", format_args!("{:016x}", store.digest()));
    for voter in &mark.voters {
        document = document.add_line("voter", voter);
    }
    if !mark.membership.is_empty() {
        document = document.add_line("roster", hex::encode(mark.membership.encode()));
    }
    for (name, (length, crc)) in checksums {
        document = document.add_line("file", format_args!("{length} {crc:08x} {name}"));
    }

    document.write(&manifest_path(generation))
}

/// Length and checksum of every file in a database, keyed by relative path.
fn checksums(snapshot: &Path) -> Result<BTreeMap<String, (u64, u32)>, DiskError> {
    let mut sums = BTreeMap::new();
    let mut dirs = vec![snapshot.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for path in files::list_dir(&dir)? {
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            let name = path.strip_prefix(snapshot).ok().and_then(Path::to_str);
            let name = name.ok_or_else(|| corruption_error(&path, 0, "not a file of a database"))?;
            sums.insert(name.to_owned(), files::checksum(&path)?);
        }
    }
    Ok(sums)
}

#[derive(Debug, Default)]
struct Manifest {
    version: u64,
    mark: SnapshotMeta,
    digest: u64,
    files: BTreeMap<String, (u64, u32)>,
}

/// Reads a snapshot's manifest, in the plain file format or the sled format. An unknown line counts as corruption.
fn read_manifest(path: &Path) -> Result<Manifest, DiskError> {
    let read = |version| checksummed_file::read(path, MANIFEST_FORMAT_NAME, version).map(|lines| (version, lines));
    let (version, lines) = match read(PLAIN_FILE_FORMAT_VERSION) {
        Err(DiskError::Version {
            found: SLED_FORMAT_VERSION,
            ..
        }) => read(SLED_FORMAT_VERSION),
        newest => newest,
    }?;

    let mut manifest = Manifest {
        version,
        ..Manifest::default()
    };
    for (key, rest) in lines {
        let parsed = match key.as_str() {
            "index" => rest.parse().map(|index| manifest.mark.index = index).ok(),
            "term" => rest.parse().map(|term| manifest.mark.term = term).ok(),
            "voter" => rest.parse().map(|voter| manifest.mark.voters.push(voter)).ok(),
            // The `roster` line holds the cluster membership. Snapshots from older releases do not have it.
            "roster" => read_membership(&rest).map(|membership| manifest.mark.membership = membership),
            "digest" => u64::from_str_radix(&rest, 16)
                .map(|digest| manifest.digest = digest)
                .ok(),
            "file" => read_file_line(&rest).map(|(name, sums)| {
                manifest.files.insert(name, sums);
            }),
            _ => None,
        };
        parsed.ok_or_else(|| corruption_error(path, 0, "invalid manifest line"))?;
    }
    Ok(manifest)
}

fn read_membership(line: &str) -> Option<Membership> {
    Membership::decode(&hex::decode(line).ok()?).ok()
}

fn read_file_line(line: &str) -> Option<(String, (u64, u32))> {
    let mut fields = line.splitn(3, ' ');
    let length = fields.next()?.parse().ok()?;
    let crc = u32::from_str_radix(fields.next()?, 16).ok()?;
    let name = fields.next()?;
    let inside = Path::new(name)
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    inside.then(|| (name.to_owned(), (length, crc)))
}

/// Reads the snapshot's feature level file; 0 if it is missing.
fn read_feature_level(path: &Path) -> Result<u16, DiskError> {
    if !path.exists() {
        return Ok(0);
    }
    let lines = checksummed_file::read(path, FEATURE_LEVEL_FILE, FEATURE_LEVEL_FILE_VERSION)?;
    let level = lines.first().and_then(|(_, level)| level.parse().ok());
    level.ok_or_else(|| corruption_error(path, 0, "missing feature level"))
}

/// Loads a snapshot. Its files are checked against the manifest before sled opens them: corrupt files can
/// make sled panic, and it mistakes a leftover `*.generating` file for its latest state.
///
/// Older releases opened the database in place, which may have let sled rewrite its files. The file checksums
/// then no longer match and only the state digest can be verified, so such a snapshot is accepted only if
/// `is_last_resort` is set.
fn load_snapshot_dir(
    generation: &Path,
    position: LogPosition,
    is_last_resort: bool,
) -> Result<(SnapshotMeta, Store), DiskError> {
    let mut manifest = read_manifest(&manifest_path(generation))?;
    if (manifest.mark.index, manifest.mark.term) != position {
        return Err(corruption_error(
            generation,
            0,
            "manifest belongs to a different snapshot",
        ));
    }
    manifest.mark.level = read_feature_level(&generation.join(FEATURE_LEVEL_FILE))?;

    let snapshot = database_path(generation);
    let mut on_disk = checksums(&snapshot)?;
    let was_rewritten = manifest
        .files
        .keys()
        .any(|name| snapshot_database::is_page_table(name) && !on_disk.contains_key(name));

    // Delete files that the manifest does not list, except the blob files that sled created if it rewrote the database.
    let is_stray = |name: &&String| {
        let is_sled_blob = was_rewritten && name.starts_with("blobs/");
        !manifest.files.contains_key(*name) && !is_sled_blob
    };
    let stray: Vec<String> = on_disk.keys().filter(is_stray).cloned().collect();
    for name in &stray {
        files::remove_file(&snapshot.join(name))?;
        on_disk.remove(name);
    }

    let relies_on_digest = was_rewritten && is_last_resort;
    if on_disk != manifest.files && !relies_on_digest {
        return Err(corruption_error(
            &snapshot,
            0,
            "the checksums of its files do not match",
        ));
    }

    let store = if manifest.version == PLAIN_FILE_FORMAT_VERSION {
        snapshot_file::read(&snapshot)
    } else {
        let bytes = on_disk.values().map(|(length, _)| length).sum();
        snapshot_database::read(&snapshot, bytes, &generation.with_extension("tmp"))
    }?;
    if store.digest() != manifest.digest {
        return Err(corruption_error(
            &snapshot,
            0,
            "snapshot does not match its source state",
        ));
    }
    Ok((manifest.mark, store))
}
