//! Snapshots of the state on disk. Each is a generation: a directory with the state and a manifest, built under another
//! name, made durable, renamed, and from then on only read. The newest two are kept.

use crate::disk::checksummed_file::{self, ChecksummedFile};
use crate::disk::error::{DiskError, corrupt, io_error};
use crate::disk::throttle::{HeldFiles, IoThrottle};
use crate::disk::{files, snapshot_database, snapshot_file};
use berth_replica::wal::{Position, RetainedSnapshots, SavedSnapshots};
use berth_replica::{Membership, SnapshotMeta};
use berth_store::{FIRST_LEVEL, Store, V3_LEVEL};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How a generation is laid out; another number is refused. The state is in a sled database, which members of all versions read.
const DATABASE_FORMAT: u64 = 1;
/// The state is in a plain file. That is written once the log has commands of v3, at which earlier versions end anyway, and for a
/// state above [`MAX_DATABASE_SNAPSHOT_BYTES`].
const FILE_FORMAT: u64 = 2;

const NAME: &str = "berth-snapshot";

/// The file beside the manifest with [`SnapshotMeta::level`]. Earlier versions take no other line in the manifest, and pass over
/// this file.
const LEVEL: &str = "level";
const LEVEL_VERSION: u64 = 1;

/// sled takes several times the processor time and the disk's time of a plain file, and cannot rest. Beyond this size that holds up
/// the log for seconds.
const MAX_DATABASE_SNAPSHOT_BYTES: u64 = 64 << 20;

/// A handle for the thread that writes snapshots.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    throttle: IoThrottle,
    /// One snapshot at a time.
    saving: Mutex<()>,
    /// The published generations.
    generations: Mutex<RetainedSnapshots>,
}

impl Snapshots {
    /// Looks at what is there, after removing what was never finished.
    pub(super) fn open(dir: &Path, throttle: IoThrottle) -> Result<Snapshots, DiskError> {
        let mut generations = Vec::new();
        for path in files::list(dir)? {
            if path.extension().is_some_and(|extension| extension == "tmp") {
                files::remove_tree(&path)?;
            } else {
                generations.extend(position(&path));
            }
        }
        Ok(Snapshots {
            inner: Arc::new(Inner {
                dir: dir.to_path_buf(),
                throttle,
                saving: Mutex::new(()),
                generations: Mutex::new(RetainedSnapshots::new(generations)),
            }),
        })
    }

    /// Writes a snapshot; it is durable when this returns. Blocks, for seconds if the snapshot is large.
    pub(crate) fn save(&self, mark: &SnapshotMeta, store: &Store) -> Result<(), DiskError> {
        let _guard = locked(&self.inner.saving);
        let position = (mark.index, mark.term);
        if locked(&self.inner.generations).contains(position) {
            return Ok(());
        }
        let path = self.path(position);
        let temp_path = path.with_extension("tmp");
        files::remove_tree(&temp_path)?;
        let built = build(&temp_path, mark, store, &self.inner.throttle);
        if built.is_err() {
            // It holds space that may be what is missing; what cannot be removed now goes at the next start.
            files::remove_tree(&temp_path)?;
        }
        built?;
        fs::rename(&temp_path, &path).map_err(io_error(&path, "name"))?;
        files::sync_dir(&self.inner.dir)?;
        let retired = locked(&self.inner.generations).publish(position);
        for position in retired {
            self.retire(position);
        }
        Ok(())
    }

    /// Says whether the log waits for the snapshot that is being written. Otherwise the writer leaves the disk to the log.
    pub(crate) fn set_awaited(&self, is_awaited: bool) {
        self.inner.throttle.set_awaited(is_awaited);
    }

    /// The log is needed from this index on.
    pub(super) fn keep_from(&self) -> u64 {
        locked(&self.inner.generations).keep_from()
    }

    /// Removes a generation. What a crash leaves of it is recognised by its name at the next start.
    fn retire(&self, position: Position) {
        let path = self.path(position);
        let temp_path = path.with_extension("tmp");
        let held = HeldFiles::open(&path);
        let renamed = fs::rename(&path, &temp_path).map_err(io_error(&path, "name"));
        if let Err(error) = renamed.and_then(|()| files::remove_tree(&temp_path)) {
            tracing::warn!(error = &error as &dyn std::error::Error, "an old snapshot stays");
        }
        self.inner.throttle.free(held);
    }

    fn path(&self, position: Position) -> PathBuf {
        self.inner.dir.join(RetainedSnapshots::name(position))
    }
}

impl SavedSnapshots for Snapshots {
    type Error = DiskError;

    fn newest_first(&self) -> Vec<Position> {
        locked(&self.inner.generations).newest_first()
    }

    fn load(&self, position: Position) -> Result<(SnapshotMeta, Store), DiskError> {
        load(&self.path(position), position, false)
    }

    fn salvage(&self, position: Position) -> Option<(SnapshotMeta, Store)> {
        let salvaged = load(&self.path(position), position, true).ok()?;
        tracing::warn!("the snapshot is used all the same: its state has the right digest");
        Some(salvaged)
    }

    /// One such is kept.
    fn quarantine(&self, position: Position) -> Result<(), DiskError> {
        let path = self.path(position);
        for old in files::list(&self.inner.dir)? {
            if old.extension().is_some_and(|extension| extension == "damaged") {
                files::remove_tree(&old)?;
            }
        }
        let quarantined = path.with_extension("damaged");
        fs::rename(&path, &quarantined).map_err(io_error(&path, "put aside"))?;
        files::sync_dir(&self.inner.dir)?;
        locked(&self.inner.generations).remove(position);
        Ok(())
    }

    fn is_fatal(error: &DiskError) -> bool {
        matches!(error, DiskError::Version { .. })
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The place in a generation's name; none for other files.
fn position(path: &Path) -> Option<Position> {
    RetainedSnapshots::position(path.file_name()?.to_str()?)
}

fn manifest(generation: &Path) -> PathBuf {
    generation.join("manifest")
}

fn database(generation: &Path) -> PathBuf {
    generation.join("image")
}

/// The bytes of a state that goes into a database; none for one that goes into a plain file.
fn size_in_database(mark: &SnapshotMeta, store: &Store) -> Option<u64> {
    if mark.level.max(store.level()) >= V3_LEVEL {
        return None;
    }
    store.chunks().try_fold(0, |bytes, (_, chunk)| {
        Some(bytes + chunk.len() as u64).filter(|bytes| *bytes <= MAX_DATABASE_SNAPSHOT_BYTES)
    })
}

/// Builds a generation, durable but for its name.
fn build(
    generation: &Path,
    mark: &SnapshotMeta,
    store: &Store,
    throttle: &IoThrottle,
) -> Result<(), DiskError> {
    let snapshot = database(generation);
    files::create_dir(generation)?;
    let version = match size_in_database(mark, store) {
        Some(bytes) => snapshot_database::write(&snapshot, store, bytes).map(|()| DATABASE_FORMAT),
        None => snapshot_file::write(&snapshot, store, throttle).map(|()| FILE_FORMAT),
    }?;
    if mark.level > FIRST_LEVEL {
        ChecksummedFile::new(LEVEL, LEVEL_VERSION)
            .line(LEVEL, mark.level)
            .write(&generation.join(LEVEL))?;
    }
    files::sync_tree(generation)?;
    let mut document = ChecksummedFile::new(NAME, version)
        .line("index", mark.index)
        .line("term", mark.term)
        .line("digest", format_args!("{:016x}", store.digest()));
    for voter in &mark.voters {
        document = document.line("voter", voter);
    }
    if !mark.membership.is_empty() {
        let membership: String = mark
            .membership
            .encode()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        document = document.line("roster", membership);
    }
    for (name, (length, crc)) in checksums(&snapshot)? {
        document = document.line("file", format_args!("{length} {crc:08x} {name}"));
    }
    document.write(&manifest(generation))
}

/// Length and checksum of every file of a database, by its name in there.
fn checksums(snapshot: &Path) -> Result<BTreeMap<String, (u64, u32)>, DiskError> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![snapshot.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for path in files::list(&dir)? {
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            let name = path.strip_prefix(snapshot).ok().and_then(Path::to_str);
            let name = name.ok_or_else(|| corrupt(&path, 0, "not a file of a database"))?;
            found.insert(name.to_owned(), files::checksum(&path)?);
        }
    }
    Ok(found)
}

#[derive(Debug, Default)]
struct Manifest {
    version: u64,
    mark: SnapshotMeta,
    digest: u64,
    files: BTreeMap<String, (u64, u32)>,
}

fn read_manifest(path: &Path) -> Result<Manifest, DiskError> {
    let read = |version| checksummed_file::read(path, NAME, version).map(|lines| (version, lines));
    let (version, lines) = match read(FILE_FORMAT) {
        Err(DiskError::Version {
            found: DATABASE_FORMAT,
            ..
        }) => read(DATABASE_FORMAT),
        newest => newest,
    }?;
    let mut manifest = Manifest {
        version,
        ..Manifest::default()
    };
    for (key, rest) in lines {
        let read = match key.as_str() {
            "index" => rest.parse().map(|index| manifest.mark.index = index).ok(),
            "term" => rest.parse().map(|term| manifest.mark.term = term).ok(),
            "voter" => rest.parse().map(|voter| manifest.mark.voters.push(voter)).ok(),
            // Snapshots of earlier versions have none.
            "roster" => read_membership(&rest).map(|membership| manifest.mark.membership = membership),
            "digest" => u64::from_str_radix(&rest, 16)
                .map(|digest| manifest.digest = digest)
                .ok(),
            "file" => read_file_line(&rest).map(|(name, sums)| {
                manifest.files.insert(name, sums);
            }),
            _ => None,
        };
        read.ok_or_else(|| corrupt(path, 0, "a line of the manifest cannot be read"))?;
    }
    Ok(manifest)
}

fn read_membership(line: &str) -> Option<Membership> {
    let digits = line.as_bytes().chunks(2);
    let bytes = digits.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    Membership::decode(&bytes.collect::<Option<Vec<u8>>>()?).ok()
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

/// The level beside a manifest; 0 where there is none.
fn read_level(path: &Path) -> Result<u16, DiskError> {
    if !path.exists() {
        return Ok(0);
    }
    let lines = checksummed_file::read(path, LEVEL, LEVEL_VERSION)?;
    let level = lines.first().and_then(|(_, level)| level.parse().ok());
    level.ok_or_else(|| corrupt(path, 0, "it tells no level"))
}

/// Reads a generation. Its files are compared with the manifest before sled sees them: damaged ones can make it panic,
/// and a left-over `*.generating` file is taken by it for the newest of its own.
///
/// Earlier versions read a database in place. Where sled has rewritten it then, only the digest of the state can be checked, and that
/// is enough only as a last resort.
fn load(
    generation: &Path,
    position: Position,
    is_last_resort: bool,
) -> Result<(SnapshotMeta, Store), DiskError> {
    let mut manifest = read_manifest(&manifest(generation))?;
    if (manifest.mark.index, manifest.mark.term) != position {
        return Err(corrupt(
            generation,
            0,
            "the manifest is not the one of this snapshot",
        ));
    }
    manifest.mark.level = read_level(&generation.join(LEVEL))?;
    let snapshot = database(generation);
    let mut found = checksums(&snapshot)?;
    let extra: Vec<String> = found
        .keys()
        .filter(|name| !manifest.files.contains_key(*name))
        .cloned()
        .collect();
    let mut names = manifest.files.keys();
    let was_rewritten = names.any(|name| snapshot_database::is_page_table(name) && !found.contains_key(name));
    // Its new blobs belong to it then.
    for name in extra
        .iter()
        .filter(|name| !(was_rewritten && name.starts_with("blobs/")))
    {
        files::remove_file(&snapshot.join(name))?;
        found.remove(name);
    }
    if found != manifest.files && !(was_rewritten && is_last_resort) {
        return Err(corrupt(&snapshot, 0, "the checksums of its files do not match"));
    }
    let store = if manifest.version == FILE_FORMAT {
        snapshot_file::read(&snapshot)
    } else {
        let bytes = found.values().map(|(length, _)| length).sum();
        snapshot_database::read(&snapshot, bytes, &generation.with_extension("tmp"))
    }?;
    if store.digest() != manifest.digest {
        return Err(corrupt(
            &snapshot,
            0,
            "the snapshot is not the state it was made from",
        ));
    }
    Ok((manifest.mark, store))
}
