//! Snapshots of the state on disk. Each is a generation: a directory with the state and a manifest, built under another
//! name, made durable, renamed, and from then on only read. The newest two are kept.

use crate::disk::aside::{Aside, HeldFiles};
use crate::disk::checksummed_file::{self, ChecksummedFile};
use crate::disk::error::{DiskError, corrupt, failed};
use crate::disk::{files, snapshot_database, snapshot_file};
use berth_replica::wal::{Generations, Position, SavedSnapshots};
use berth_replica::{Roster, SnapshotMark};
use berth_store::{FIRST_LEVEL, Store, V3_LEVEL};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How a generation is laid out; another number is refused. The state is in a sled database, which members of all versions read.
const IN_DATABASE: u64 = 1;
/// The state is in a plain file. That is written once the log has commands of v3, at which earlier versions end anyway, and for a
/// state above [`LARGEST_IN_DATABASE`].
const IN_FILE: u64 = 2;

const NAME: &str = "berth-snapshot";

/// The file beside the manifest with [`SnapshotMark::level`]. Earlier versions take no other line in the manifest, and pass over
/// this file.
const LEVEL: &str = "level";
const LEVEL_VERSION: u64 = 1;

/// sled takes several times the processor time and the disk's time of a plain file, and cannot rest. Beyond this size that holds up
/// the log for seconds.
const LARGEST_IN_DATABASE: u64 = 64 << 20;

/// A handle for the thread that writes snapshots.
#[derive(Clone, Debug)]
pub(crate) struct Snapshots {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    aside: Aside,
    /// One snapshot at a time.
    saving: Mutex<()>,
    /// The published generations.
    kept: Mutex<Generations>,
}

impl Snapshots {
    /// Looks at what is there, after removing what was never finished.
    pub(super) fn open(dir: &Path, aside: Aside) -> Result<Snapshots, DiskError> {
        let mut kept = Vec::new();
        for path in files::list(dir)? {
            if path.extension().is_some_and(|end| end == "tmp") {
                files::remove_tree(&path)?;
            } else {
                kept.extend(position(&path));
            }
        }
        Ok(Snapshots {
            inner: Arc::new(Inner {
                dir: dir.to_path_buf(),
                aside,
                saving: Mutex::new(()),
                kept: Mutex::new(Generations::new(kept)),
            }),
        })
    }

    /// Writes a snapshot; it is durable when this returns. Blocks, for seconds if the snapshot is large.
    pub(crate) fn save(&self, mark: &SnapshotMark, store: &Store) -> Result<(), DiskError> {
        let _one = locked(&self.inner.saving);
        let position = (mark.index, mark.term);
        if locked(&self.inner.kept).contains(position) {
            return Ok(());
        }
        let path = self.path(position);
        let draft = path.with_extension("tmp");
        files::remove_tree(&draft)?;
        let built = build(&draft, mark, store, &self.inner.aside);
        if built.is_err() {
            // It holds space that may be what is missing; what cannot be removed now goes at the next start.
            files::remove_tree(&draft)?;
        }
        built?;
        fs::rename(&draft, &path).map_err(failed(&path, "name"))?;
        files::sync_dir(&self.inner.dir)?;
        let retired = locked(&self.inner.kept).publish(position);
        for position in retired {
            self.retire(position);
        }
        Ok(())
    }

    /// Says whether the log waits for the snapshot that is being written. Otherwise the writer leaves the disk to the log.
    pub(crate) fn set_awaited(&self, is_awaited: bool) {
        self.inner.aside.set_awaited(is_awaited);
    }

    /// The log is needed from this index on.
    pub(super) fn keep_from(&self) -> u64 {
        locked(&self.inner.kept).keep_from()
    }

    /// Removes a generation. What a crash leaves of it is recognised by its name at the next start.
    fn retire(&self, position: Position) {
        let path = self.path(position);
        let away = path.with_extension("tmp");
        let held = HeldFiles::at(&path);
        let renamed = fs::rename(&path, &away).map_err(failed(&path, "name"));
        if let Err(error) = renamed.and_then(|()| files::remove_tree(&away)) {
            tracing::warn!(error = &error as &dyn std::error::Error, "an old snapshot stays");
        }
        self.inner.aside.free(held);
    }

    fn path(&self, position: Position) -> PathBuf {
        self.inner.dir.join(Generations::name(position))
    }
}

impl SavedSnapshots for Snapshots {
    type Error = DiskError;

    fn newest_first(&self) -> Vec<Position> {
        locked(&self.inner.kept).newest_first()
    }

    fn load(&self, position: Position) -> Result<(SnapshotMark, Store), DiskError> {
        load(&self.path(position), position, false)
    }

    fn salvage(&self, position: Position) -> Option<(SnapshotMark, Store)> {
        let salvaged = load(&self.path(position), position, true).ok()?;
        tracing::warn!("the snapshot is used all the same: its state has the right digest");
        Some(salvaged)
    }

    /// One such is kept.
    fn put_aside(&self, position: Position) -> Result<(), DiskError> {
        let path = self.path(position);
        for old in files::list(&self.inner.dir)? {
            if old.extension().is_some_and(|end| end == "damaged") {
                files::remove_tree(&old)?;
            }
        }
        let aside = path.with_extension("damaged");
        fs::rename(&path, &aside).map_err(failed(&path, "put aside"))?;
        files::sync_dir(&self.inner.dir)?;
        locked(&self.inner.kept).forget(position);
        Ok(())
    }

    fn is_final(error: &DiskError) -> bool {
        matches!(error, DiskError::Version { .. })
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The place in a generation's name; none for other files.
fn position(path: &Path) -> Option<Position> {
    Generations::position(path.file_name()?.to_str()?)
}

fn manifest(generation: &Path) -> PathBuf {
    generation.join("manifest")
}

fn database(generation: &Path) -> PathBuf {
    generation.join("image")
}

/// The bytes of a state that goes into a database; none for one that goes into a plain file.
fn size_in_database(mark: &SnapshotMark, store: &Store) -> Option<u64> {
    if mark.level.max(store.level()) >= V3_LEVEL {
        return None;
    }
    store.chunks().try_fold(0, |bytes, (_, chunk)| {
        Some(bytes + chunk.len() as u64).filter(|bytes| *bytes <= LARGEST_IN_DATABASE)
    })
}

/// Builds a generation, durable but for its name.
fn build(generation: &Path, mark: &SnapshotMark, store: &Store, aside: &Aside) -> Result<(), DiskError> {
    let snapshot = database(generation);
    files::make_dir(generation)?;
    let version = match size_in_database(mark, store) {
        Some(bytes) => snapshot_database::write(&snapshot, store, bytes).map(|()| IN_DATABASE),
        None => snapshot_file::write(&snapshot, store, aside).map(|()| IN_FILE),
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
    if !mark.roster.is_empty() {
        let roster: String = mark
            .roster
            .encode()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        document = document.line("roster", roster);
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
    mark: SnapshotMark,
    digest: u64,
    files: BTreeMap<String, (u64, u32)>,
}

fn read_manifest(path: &Path) -> Result<Manifest, DiskError> {
    let read = |version| checksummed_file::read(path, NAME, version).map(|lines| (version, lines));
    let (version, lines) = match read(IN_FILE) {
        Err(DiskError::Version {
            found: IN_DATABASE, ..
        }) => read(IN_DATABASE),
        newest => newest,
    }?;
    let mut manifest = Manifest {
        version,
        ..Manifest::default()
    };
    for (word, rest) in lines {
        let read = match word.as_str() {
            "index" => rest.parse().map(|index| manifest.mark.index = index).ok(),
            "term" => rest.parse().map(|term| manifest.mark.term = term).ok(),
            "voter" => rest.parse().map(|voter| manifest.mark.voters.push(voter)).ok(),
            // Snapshots of earlier versions have none.
            "roster" => read_roster(&rest).map(|roster| manifest.mark.roster = roster),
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

fn read_roster(line: &str) -> Option<Roster> {
    let digits = line.as_bytes().chunks(2);
    let bytes = digits.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    Roster::decode(&bytes.collect::<Option<Vec<u8>>>()?).ok()
}

fn read_file_line(line: &str) -> Option<(String, (u64, u32))> {
    let mut words = line.splitn(3, ' ');
    let length = words.next()?.parse().ok()?;
    let crc = u32::from_str_radix(words.next()?, 16).ok()?;
    let name = words.next()?;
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
) -> Result<(SnapshotMark, Store), DiskError> {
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
    let store = if manifest.version == IN_FILE {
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
