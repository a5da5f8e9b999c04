//! The records on disk: two files whose room is taken beforehand, so that a full disk keeps nobody from writing down what has
//! happened.
//!
//! A change is one more line at the end of the current file. When that has no room left, all records are written to the other
//! file, which is the current one from then on: a new generation. An end in the middle of that leaves the one before whole.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, BufRead as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use super::line::{Entry, Key, Kind, Line};
use crate::model::error::RecordError;

/// The names of the files.
const NAMES: [&str; 2] = ["a", "b"];

/// The room of each file at first, in bytes: that of some 100 containers. Both grow when half of one is in use.
const CAPACITY: u64 = 2 * 1024 * 1024;

/// Zeros are written in pieces of so many bytes.
const ZERO_CHUNK_BYTES: u64 = 256 * 1024;

/// Variables of containers may be secrets.
const PRIVATE: u32 = 0o600;
const PRIVATE_DIRECTORY: u32 = 0o700;

/// Documents by their records; none for one that is gone.
type Documents = BTreeMap<Key, Option<Vec<u8>>>;

/// Where a line is in the current file.
#[derive(Debug, Clone, Copy)]
struct LineSpan {
    offset: u64,
    length: u64,
}

/// The journal.
#[derive(Debug)]
pub(super) struct Journal {
    directory: PathBuf,
    files: [File; 2],
    /// Which file is written.
    current: usize,
    generation: u64,
    /// The room of each file.
    capacity: u64,
    /// Where the next line goes.
    end: u64,
    /// What is before this place is on the disk.
    synced: u64,
    /// The newest line of each record.
    index: BTreeMap<Key, LineSpan>,
    /// What has been written since the last flush: a disk that fails takes it away.
    unsynced: Documents,
    /// A write or a flush has failed. All records are written anew then, to the other file.
    failed: bool,
}

/// What is read of a file: the lines of its newest generation.
#[derive(Debug, Default)]
struct FileContents {
    generation: u64,
    documents: Documents,
    /// The most that a line says to have been on the disk.
    synced: u64,
    /// Bytes of whole lines before that place.
    valid_bytes: u64,
}

impl Journal {
    /// Opens or makes it.
    pub(super) fn open(directory: &Path) -> Result<Self, RecordError> {
        let (files, capacity) = open_files(directory)?;
        let found = [read(&files[0]), read(&files[1])];
        let [first, second] = found.map(|found| found.map_err(failed("reading", directory)));
        let mut found = [first?, second?];
        let newest = usize::from(found[1].generation > found[0].generation);
        let [older, newer] = [1 - newest, newest].map(|file| std::mem::take(&mut found[file]));
        let is_damaged = newer.valid_bytes < newer.synced;
        if is_damaged {
            tracing::error!(
                path = %directory.join(NAMES[newest]).display(),
                "the records of containers are damaged: what changed last of some may be forgotten"
            );
        }
        // Without a line that was written after them the records of the newer file may not be complete: those of the older one are.
        let is_complete = newer.synced > 0;
        let complete_file = if is_complete { newest } else { 1 - newest };
        let mut documents = older.documents;
        if is_complete && !is_damaged {
            documents.clear();
        }
        documents.extend(newer.documents);
        let mut journal = Self {
            directory: directory.to_owned(),
            files,
            current: complete_file,
            generation: newer.generation,
            capacity,
            end: 0,
            synced: 0,
            index: BTreeMap::new(),
            unsynced: documents,
            failed: true,
        };
        journal.compact()?;
        Ok(journal)
    }

    /// Whether there is a record.
    pub(super) fn has(&self, key: &Key) -> bool {
        match self.unsynced.get(key) {
            Some(document) => document.is_some(),
            None => self.index.contains_key(key),
        }
    }

    /// All records of a kind, by their ids.
    pub(super) fn all(&self, kind: Kind) -> Result<Vec<(String, Vec<u8>)>, RecordError> {
        let keys = self.index.keys().filter(|key| key.0 == kind);
        let documents = keys.map(|key| Ok((key.1.clone(), self.document(key)?)));
        documents.collect()
    }

    fn document(&self, key: &Key) -> Result<Vec<u8>, RecordError> {
        if let Some(Some(document)) = self.unsynced.get(key) {
            return Ok(document.clone());
        }
        let read = || -> io::Result<Vec<u8>> {
            let span = self.index.get(key).ok_or(io::ErrorKind::NotFound)?;
            let mut line = vec![0; usize::try_from(span.length).unwrap_or_default()];
            self.files[self.current].read_exact_at(&mut line, span.offset)?;
            match Line::decode(&line).map(|line| line.entry) {
                Some(Entry::Record(_, Some(document))) => Ok(document.to_vec()),
                Some(Entry::Record(_, None) | Entry::Begin) | None => Err(io::ErrorKind::InvalidData.into()),
            }
        };
        read().map_err(failed("reading", &self.path()))
    }

    /// Writes what may be refused: after a failure it is as if nobody had asked.
    pub(super) fn try_write(&mut self, key: Key, document: Vec<u8>) -> Result<(), RecordError> {
        self.ensure_capacity(&key, document.len() as u64)?;
        let before = self.unsynced.get(&key).cloned();
        let written = self.write(key.clone(), Some(document));
        if written.is_err() {
            match before {
                Some(before) => self.unsynced.insert(key, before),
                None => self.unsynced.remove(&key),
            };
        }
        written
    }

    /// Writes or removes what has happened. After a failure it is written with the next change, or by [`Journal::sync`].
    pub(super) fn write(&mut self, key: Key, document: Option<Vec<u8>>) -> Result<(), RecordError> {
        let line = Line {
            generation: self.generation,
            synced: self.synced,
            entry: Entry::Record(key.clone(), document.as_deref()),
        };
        let line = line.encode();
        let exists = document.is_some();
        self.unsynced.insert(key.clone(), document);
        let span = LineSpan {
            offset: self.end,
            length: line.len() as u64,
        };
        if self.failed || span.offset + span.length > self.capacity {
            return self.compact();
        }
        if self.files[self.current].write_all_at(&line, span.offset).is_err() {
            return self.compact();
        }
        self.end += span.length;
        if exists {
            self.index.insert(key, span);
        } else {
            self.index.remove(&key);
        }
        Ok(())
    }

    /// Returns when all that was written is on the disk.
    pub(super) fn sync(&mut self) -> Result<(), RecordError> {
        // After a failed flush the kernel may have dropped what it should have written: it is not asked a second time.
        if self.failed || self.files[self.current].sync_data().is_err() {
            return self.compact();
        }
        self.synced = self.end;
        self.unsynced.clear();
        Ok(())
    }

    /// Writes all records to the other file, and goes on there when they are on the disk.
    fn compact(&mut self) -> Result<(), RecordError> {
        self.failed = true;
        let mut keys: Vec<Key> = self.index.keys().chain(self.unsynced.keys()).cloned().collect();
        keys.sort();
        keys.dedup();
        let generation = self.generation + 1;
        let encode = |entry: Entry<'_>| {
            let synced = 0;
            Line {
                generation,
                synced,
                entry,
            }
            .encode()
        };
        let mut bytes = Vec::new();
        let mut index = BTreeMap::new();
        for key in keys.into_iter().filter(|key| self.has(key)) {
            let document = self.document(&key)?;
            let line = encode(Entry::Record(key.clone(), Some(&document)));
            let span = LineSpan {
                offset: bytes.len() as u64,
                length: line.len() as u64,
            };
            index.insert(key, span);
            bytes.extend(line);
        }
        let begin = Line {
            generation,
            synced: bytes.len() as u64,
            entry: Entry::Begin,
        };
        let begin = begin.encode();
        let end = (bytes.len() + begin.len()) as u64;
        if end > self.capacity {
            self.grow(end)?;
        }
        self.generation = generation;
        let other = 1 - self.current;
        let file = &self.files[other];
        // What begins the changes says that the records before it are whole: they are on the disk first.
        let written = file
            .write_all_at(&bytes, 0)
            .and_then(|()| file.sync_data())
            .and_then(|()| file.write_all_at(&begin, bytes.len() as u64))
            .and_then(|()| file.sync_data());
        written.map_err(failed("writing", &self.directory.join(NAMES[other])))?;
        self.current = other;
        self.end = end;
        self.synced = end;
        self.index = index;
        self.unsynced.clear();
        self.failed = false;
        Ok(())
    }

    /// Keeps room for what may be refused no more: half of each file for the starts of what is there, and half of that for
    /// what happens to it.
    fn ensure_capacity(&mut self, key: &Key, length: u64) -> Result<(), RecordError> {
        let used = self.index.values().map(|span| span.length).sum::<u64>() + length;
        let half = self.capacity / 2;
        let limit = if self.has(key) { half + half / 2 } else { half };
        if used > limit { self.grow(used) } else { Ok(()) }
    }

    /// Has both files so large that this is at most half of each.
    fn grow(&mut self, used: u64) -> Result<(), RecordError> {
        let new_capacity = (used * 2).next_power_of_two().max(self.capacity);
        for (file, name) in self.files.iter().zip(NAMES) {
            let grown = file.metadata().and_then(|found| {
                let length = found.len();
                // What it has got in vain is given back.
                fill(file, length, new_capacity).inspect_err(|_| drop(file.set_len(length)))
            });
            grown.map_err(failed("making room in", &self.directory.join(name)))?;
        }
        self.capacity = new_capacity;
        Ok(())
    }

    fn path(&self) -> PathBuf {
        self.directory.join(NAMES[self.current])
    }
}

/// The files, and the room that both have.
fn open_files(directory: &Path) -> Result<([File; 2], u64), RecordError> {
    let created = DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIRECTORY)
        .create(directory);
    created.map_err(failed("making", directory))?;
    let open = |name: &str| {
        let path = directory.join(name);
        let opened = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(PRIVATE)
            .open(&path);
        let opened = opened.and_then(|file| {
            let length = file.metadata()?.len();
            if length == 0 {
                overwrite_in_place(&file);
            }
            if length < initial_capacity() {
                fill(&file, length, initial_capacity())?;
            }
            Ok((file, length))
        });
        opened.map_err(failed("opening", &path))
    };
    let ((first, one), (second, other)) = (open(NAMES[0])?, open(NAMES[1])?);
    let shorter = one.min(other);
    if shorter == 0 {
        // A new file is there after a power cut when its directory is, too.
        for path in [directory, directory.parent().unwrap_or(directory)] {
            let synced = File::open(path).and_then(|directory| directory.sync_all());
            synced.map_err(failed("flushing", path))?;
        }
    }
    Ok(([first, second], shorter.max(initial_capacity())))
}

/// File systems that copy on write need new room for each write otherwise, which a full disk does not have; the others know no
/// such setting.
fn overwrite_in_place(file: &File) {
    let set = rustix::fs::ioctl_getflags(file)
        .and_then(|flags| rustix::fs::ioctl_setflags(file, flags | rustix::fs::IFlags::NOCOW));
    if let Err(error) = set {
        tracing::trace!(%error, "records are written as their file system does it");
    }
}

/// Takes room for a file by writing zeros. It is on the disk when this returns.
fn fill(file: &File, from: u64, to: u64) -> io::Result<()> {
    let zeros = vec![0; usize::try_from(ZERO_CHUNK_BYTES).unwrap_or_default()];
    let mut offset = from;
    while offset < to {
        let length = usize::try_from((to - offset).min(ZERO_CHUNK_BYTES)).unwrap_or_default();
        file.write_all_at(&zeros[..length], offset)?;
        offset += length as u64;
    }
    file.sync_all()
}

/// Reads the newest generation of a file. What is not whole is left out: it was never promised, or the disk is damaged.
fn read(file: &File) -> io::Result<FileContents> {
    let length = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let mut bytes = vec![0; length];
    file.read_exact_at(&mut bytes, 0)?;
    let (mut lines, mut rest, mut offset) = (Vec::new(), bytes.as_slice(), 0);
    while !rest.is_empty() {
        let length = rest.skip_until(b'\n')?;
        lines.extend(Line::decode(&bytes[offset..offset + length]).map(|line| (offset, length, line)));
        offset += length;
    }
    let newest = lines.iter().map(|(.., line)| line.generation).max();
    let mut found = FileContents {
        generation: newest.unwrap_or_default(),
        ..FileContents::default()
    };
    lines.retain(|(.., line)| line.generation == found.generation);
    found.synced = lines.iter().map(|(.., line)| line.synced).max().unwrap_or(0);
    for (offset, length, line) in lines {
        if (offset as u64) < found.synced {
            found.valid_bytes += length as u64;
        }
        if let Entry::Record(key, document) = line.entry {
            found.documents.insert(key, document.map(<[u8]>::to_vec));
        }
    }
    Ok(found)
}

/// [`CAPACITY`], or less by a hidden setting for tests, which start a thousand engines.
fn initial_capacity() -> u64 {
    let setting = std::env::var("BERTH_TEST_JOURNAL_BYTES").ok();
    let setting = setting.and_then(|bytes| bytes.parse::<u64>().ok());
    setting.map_or(CAPACITY, |bytes| bytes.clamp(ZERO_CHUNK_BYTES, CAPACITY))
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RecordError {
    let path = path.to_owned();
    move |source| RecordError::Journal { doing, path, source }
}

#[cfg(test)]
mod tests;
