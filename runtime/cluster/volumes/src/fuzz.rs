//! The fuzz target `volume-frames`. Its input is what the source of a move sends, with or without the offer. The
//! changes are applied to a real directory, as root.
//!
//! - However the bytes are split into reads, they are the same requests, and each is the same after a round trip.
//! - Read as segments, exactly the complete ones are relayed.
//! - No change touches anything beside the volume, or gets a name accepted that is not one component.
//! - If all changes are accepted, the volume has the names, hard links and data of a model.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use tokio::runtime::{Builder, Runtime};

use crate::blocks::BlockReader;
use crate::connection::receive_segments;
use crate::control::Control;
use crate::protocol::{Change, Channel, Request};
use crate::staging::StagedVolume;
use crate::walk::{Entry, Visit, Walk};

/// A longer input is ignored. So every complete frame is also a valid segment.
const MAX_INPUT_BYTES: usize = 64 << 10;
/// How much of each file's data the model keeps.
const MAX_MODELLED_BYTES: u64 = 20 << 10;
/// In encoded attributes, the target of a symlink follows eight numbers.
const TARGET_OFFSET: usize = size_of::<[u64; 8]>();
/// A file beside the volume, for symlinks and names to aim at.
const NEIGHBOUR: &str = "outside";

thread_local! {
    static RUNTIME: Runtime = Builder::new_current_thread().enable_time().build().expect("a runtime");
    static READER: RefCell<BlockReader> = RefCell::new(BlockReader::new(0));
}

/// Panics if the input breaks a property of the receiver.
pub fn check(input: &[u8]) {
    if input.len() > MAX_INPUT_BYTES {
        return;
    }
    check_segments(input);

    let requests = skip_offer(input);
    check_round_trips(requests);
    drop(check_changes(requests));
}

/// A stream in memory.
struct Wire<'a> {
    input: &'a [u8],
    bytes_per_read: usize,
    output: Option<&'a mut Vec<u8>>,
}

impl Read for Wire<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(self.bytes_per_read);
        self.input.read(&mut buffer[..length])
    }
}

impl Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.as_mut().map_or(Ok(0), |output| output.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn reading(input: &[u8], bytes_per_read: usize) -> Channel<Wire<'_>> {
    Channel::new(Wire {
        input,
        bytes_per_read,
        output: None,
    })
}

fn written(write: impl FnOnce(&mut Channel<Wire<'_>>) -> io::Result<()>) -> Vec<u8> {
    let mut output = Vec::new();
    let mut channel = Channel::new(Wire {
        input: &[],
        bytes_per_read: 0,
        output: Some(&mut output),
    });
    write(&mut channel).and_then(|()| channel.flush()).expect("memory");
    drop(channel);
    output
}

/// The contents of the complete frames.
fn frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk::<8>()?;
        let (frame, rest) = rest.split_at_checked(u64::from_be_bytes(*length).try_into().ok()?)?;
        bytes = rest;
        Some(frame)
    })
}

fn check_segments(input: &[u8]) {
    let mut relayed = Vec::new();
    drop(RUNTIME.with(|runtime| runtime.block_on(receive_segments(input, &mut relayed))));
    assert_eq!(relayed, Vec::from_iter(frames(input)).concat());
}

/// Checks the offer, if the input begins with one, and returns what follows it.
fn skip_offer(input: &[u8]) -> &[u8] {
    let Ok(offer) = reading(input, usize::MAX).receive_offer() else {
        return input;
    };
    let sent = written(|channel| channel.send_offer(&offer));
    let again = reading(&sent, usize::MAX).receive_offer().expect("an offer");
    assert_eq!(format!("{again:?}"), format!("{offer:?}"));

    let frame = frames(input).next().expect("a complete frame");
    &input[size_of::<u64>() + frame.len()..]
}

fn check_round_trips(input: &[u8]) {
    let mut requests = Vec::new();
    let sent = written(|channel| {
        let mut source = reading(input, 3);
        while let Ok(request) = source.receive() {
            channel.send(&request)?;
            let has_attributes = matches!(request, Request::Change(Change::Complete { .. } | Change::Leave { .. }));
            requests.push((format!("{request:?}"), has_attributes));
        }
        Ok(())
    });

    for bytes in [input, &sent] {
        let mut channel = reading(bytes, usize::MAX);
        for (request, _) in &requests {
            assert_eq!(format!("{:?}", channel.receive().expect("a request")), *request);
        }
        channel.receive().expect_err("no further request");
    }

    // Bytes after the last field are ignored, and extended attributes are sorted.
    for ((original, again), (request, has_attributes)) in frames(input).zip(frames(&sent)).zip(&requests) {
        assert!(*has_attributes || original.starts_with(again), "{request}");
    }
}

/// Applies the changes as the receiver does, but all to one volume. Fails with the first that is rejected.
fn check_changes(input: &[u8]) -> io::Result<()> {
    let scratch = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let (parent, root) = (scratch.path().join("volume"), scratch.path().join("volume/_data"));
    fs::create_dir_all(&root).expect("a directory");
    fs::write(parent.join(NEIGHBOUR), NEIGHBOUR).expect("a file");
    let mut volume = StagedVolume::create(root.clone()).expect("a volume");
    let surroundings = describe_surroundings(&parent);

    let mut model = Model::default();
    let mut channel = reading(input, usize::MAX);
    while let Ok(request) = channel.receive() {
        let change = match request {
            Request::Change(change) if is_confined(&change) => change,
            Request::Change(_) | Request::Select(_) | Request::Sync => continue,
            Request::Verify => {
                // Only a directory that has been left has a digest.
                drop(volume.finish());
                break;
            }
        };

        let result = READER.with_borrow_mut(|reader| volume.apply(&change, reader));
        assert_eq!(describe_surroundings(&parent), surroundings, "{change:?}");
        result?;
        model.apply(&change);
    }
    model.compare(&root);
    Ok(())
}

/// Whether even a faulty receiver would stay in the scratch directory. That excludes devices, absolute paths, and any
/// `..` but a leading one. Other changes are skipped, to protect the machine that runs the test.
fn is_confined(change: &Change<'_>) -> bool {
    let is_near = |path: &[u8]| {
        let mut later = path.split(|byte| *byte == b'/').skip(1);
        !path.starts_with(b"/") && later.all(|name| name != b"..")
    };
    match change {
        Change::Link { name, .. } | Change::Unlink { name } | Change::Enter { name } => is_near(name),
        Change::Complete { attributes, .. } => {
            let encoded = attributes.encode();
            let target = frames(&encoded[TARGET_OFFSET..]).next();
            let is_device = matches!(
                attributes.file_type(),
                FileType::BlockDevice | FileType::CharacterDevice
            );
            !is_device && target.is_some_and(is_near)
        }
        Change::Open { .. }
        | Change::Data { .. }
        | Change::Hole { .. }
        | Change::Remove { .. }
        | Change::Leave { .. } => true,
    }
}

/// The metadata of the volume's parent and its neighbour. On tmpfs, a directory's size counts its entries.
fn describe_surroundings(parent: &Path) -> [impl PartialEq + std::fmt::Debug + use<>; 2] {
    [parent.to_owned(), parent.join(NEIGHBOUR)].map(|path| {
        let found = fs::symlink_metadata(path).expect("an untouched path");
        let times = [found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec()];
        (
            found.mode(),
            found.uid(),
            found.gid(),
            found.nlink(),
            found.len(),
            times,
        )
    })
}

/// A regular file's size, and its first [`MAX_MODELLED_BYTES`].
#[derive(Default, PartialEq, Eq)]
struct Contents {
    size: u64,
    start: Vec<u8>,
}

/// What the accepted changes must have built.
#[derive(Default)]
struct Model {
    /// The object at each path; `None` for a directory.
    names: BTreeMap<PathBuf, Option<u64>>,
    files: BTreeMap<u64, Contents>,
    current_directory: PathBuf,
    open_object: u64,
}

fn modelled(offset: u64) -> usize {
    usize::try_from(offset.min(MAX_MODELLED_BYTES)).expect("a small number")
}

impl Model {
    fn apply(&mut self, change: &Change<'_>) {
        match *change {
            Change::Open { object, size } => {
                self.open_object = object;
                let file = self.files.entry(object).or_default();
                file.size = size;
                file.start.resize(modelled(size), 0);
            }
            Change::Data { offset, bytes } => {
                let old = &mut self.open_file()[modelled(offset)..];
                let length = old.len().min(bytes.len());
                old[..length].copy_from_slice(&bytes[..length]);
            }
            Change::Hole { start, end } => {
                let data = self.open_file();
                let end = modelled(end).min(data.len());
                data[modelled(start).min(end)..end].fill(0);
            }
            Change::Remove { object } => {
                if !self.names.values().any(|named| *named == Some(object)) {
                    self.files.remove(&object);
                }
            }
            Change::Complete { .. } => {}

            Change::Link { object, name } => {
                let replaced = self.names.insert(self.path_of(name), Some(object));
                assert_eq!(replaced, None);
            }
            Change::Unlink { name } => {
                let removed = self.path_of(name);
                self.names.retain(|path, _| !path.starts_with(&removed));
            }
            Change::Enter { name } => {
                self.current_directory = self.path_of(name);
                let replaced = self.names.insert(self.current_directory.clone(), None);
                assert_eq!(replaced.flatten(), None);
            }
            Change::Leave { .. } => {
                self.current_directory.pop();
            }
        }
    }

    fn open_file(&mut self) -> &mut [u8] {
        &mut self.files.get_mut(&self.open_object).expect("an open file").start
    }

    fn path_of(&self, name: &[u8]) -> PathBuf {
        let name = OsStr::from_bytes(name);
        assert_eq!(Path::new(name).file_name(), Some(name));
        self.current_directory.join(name)
    }

    fn compare(&self, root: &Path) {
        let mut unseen = self.names.clone();
        let mut directory = PathBuf::new();
        let mut links = BTreeSet::new();
        let mut visitor = |visit: Visit, entry: &Entry<'_>| -> io::Result<()> {
            let path = directory.join(OsStr::from_bytes(entry.name));
            match visit {
                Visit::Enter => {
                    assert_eq!(unseen.remove(&path), Some(None), "{path:?}");
                    directory = path;
                }
                Visit::Leave => {
                    directory.pop();
                }
                Visit::Leaf => {
                    let object = unseen.remove(&path).flatten().expect("a name that was linked");
                    links.insert((object, entry.metadata.ino()));
                    assert!(read_contents(entry)?.as_ref() == self.files.get(&object), "{path:?}");
                }
            }
            Ok(())
        };
        let (control, is_live) = (Control::default(), false);
        let walked = Walk::new(&control, is_live).run(root, &mut visitor);
        walked.expect("a readable volume");
        assert_eq!(unseen, BTreeMap::new());

        let (objects, inodes): (BTreeSet<u64>, BTreeSet<u64>) = links.iter().copied().unzip();
        assert_eq!([objects.len(), inodes.len()], [links.len(); 2]);
    }
}

/// `None` unless the entry is a regular file.
fn read_contents(entry: &Entry<'_>) -> io::Result<Option<Contents>> {
    if !entry.metadata.is_file() {
        return Ok(None);
    }
    let size = entry.metadata.len();
    let mut start = vec![0; modelled(size)];
    entry.open()?.read_exact(&mut start)?;
    Ok(Some(Contents { size, start }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutate::{corpus, replay};

    #[test]
    #[ignore = "needs root"]
    fn only_the_saved_inputs_that_say_so_are_rejected() {
        for (name, input) in corpus("volume-frames") {
            let result = check_changes(skip_offer(&input));
            assert_eq!(result.is_err(), name.starts_with("rejected-"), "{name}: {result:?}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn saved_inputs_and_their_mutations_pass() {
        replay("volume-frames", 5_000, check);
    }
}
