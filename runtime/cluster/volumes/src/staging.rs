//! An incoming volume on the target's disk: numbered objects, to which its [`Tree`] gives names.

use std::collections::HashMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::iter::Peekable;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::PathBuf;

use rustix::fs::{AtFlags, FallocateFlags, FileType, Mode, OFlags};

use crate::attributes::Attributes;
use crate::blocks::{Block, BlockReader};
use crate::digest::{Digest, digest_object};
use crate::encoding::protocol_error;
use crate::protocol::Change;
use crate::tree::Tree;
use crate::walk::{Entry, MAX_ENTRIES, open_handle};

const OBJECTS_DIR: &str = "objects";
/// The target's store and containers need space too. A copy that would leave less fails.
const MIN_FREE_BYTES: u64 = 64 << 20;
/// The files of one pass, and those of the one before that are not yet known to have vanished. More fail the copy.
const MAX_FILES: usize = 2 * MAX_ENTRIES;

/// Fails with `StorageFull` unless the file system of `file` can take `bytes` more.
pub fn check_space(file: &File, bytes: u64) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    // A tmpfs without a limit reports no blocks at all.
    if space.f_blocks == 0 || free >= bytes.saturating_add(MIN_FREE_BYTES) {
        return Ok(());
    }
    let (free, needed, reserve) = (free >> 20, bytes.div_ceil(1 << 20), MIN_FREE_BYTES >> 20);
    let message = match needed {
        0 => format!("{free} MiB are free, and {reserve} MiB must stay free"),
        _ => format!("{free} MiB are free, at least {needed} MiB are needed, and {reserve} MiB must stay free"),
    };
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

pub(crate) struct StagedVolume {
    root: PathBuf,
    tree: Tree,
    /// The regular files other than the open one, by object, with the hashes that were read back from them.
    files: HashMap<u64, Vec<Block>>,
    open: Option<OpenFile>,
    /// Of each complete object, as it was read back.
    digests: HashMap<u64, Digest>,
}

impl StagedVolume {
    pub(crate) fn create(root: PathBuf) -> io::Result<Self> {
        let objects = root.with_file_name(OBJECTS_DIR);
        DirBuilder::new().mode(0o700).create(&objects)?;
        Ok(Self {
            tree: Tree::new(File::open(&root)?, File::open(objects)?),
            files: HashMap::new(),
            open: None,
            digests: HashMap::new(),
            root,
        })
    }

    pub(crate) fn apply(&mut self, change: &Change<'_>, reader: &mut BlockReader) -> io::Result<()> {
        if !matches!(change, Change::Data { .. } | Change::Hole { .. }) {
            self.close_file();
        }
        match change {
            Change::Open { object, size } => self.open_file(*object, *size)?,
            Change::Data { offset, bytes } => self.current_file()?.write(*offset, bytes, reader)?,
            Change::Hole { start, end } => self.current_file()?.punch(*start..*end)?,
            Change::Remove { object } => {
                self.files.remove(object);
                self.digests.remove(object);
                rustix::fs::unlinkat(&self.tree.unnamed, object.to_string(), AtFlags::empty())?;
            }
            Change::Complete { object, attributes } => self.complete(*object, attributes)?,
            Change::Link { object, name } => self.tree.link(*object, name)?,
            Change::Unlink { name } => self.tree.unlink(name)?,
            Change::Enter { name } => {
                check_space(&self.tree.unnamed, 0)?;
                self.tree.enter(name)?;
            }
            Change::Leave { attributes } => self.tree.leave(attributes)?,
        }
        Ok(())
    }

    /// Also reports any failed writeback since the volume was created.
    pub(crate) fn sync_file_system(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(&self.tree.unnamed)?)
    }

    /// Leaves only the tree, and returns its digest.
    pub(crate) fn finish(&mut self) -> io::Result<Vec<u8>> {
        fs::remove_dir_all(self.root.with_file_name(OBJECTS_DIR))?;
        let digest = self.digests.values().fold(self.tree.digest()?, |all, one| all ^ one);
        Ok(digest.to_be_bytes().to_vec())
    }

    fn open_file(&mut self, object: u64, size: u64) -> io::Result<()> {
        if self.files.len() > MAX_FILES {
            return Err(protocol_error("too many files"));
        }
        let known = self.files.remove(&object);
        self.digests.remove(&object);
        let (directory, name) = self.tree.locate(object)?;
        let mut flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // An object of another type is not in `files`, so this never opens a symlink or a device.
        flags.set(OFlags::CREATE | OFlags::EXCL, known.is_none());
        let file = File::from(rustix::fs::openat(&directory, &*name, flags, Mode::RUSR | Mode::WUSR)?);
        if file.metadata()?.len() != size {
            file.set_len(size)?;
        }
        let blocks = known.unwrap_or_default();
        self.open = Some(OpenFile {
            object,
            file,
            size,
            passed: Vec::new(),
            ahead: blocks.into_iter().peekable(),
        });
        Ok(())
    }

    fn close_file(&mut self) {
        if let Some(open) = self.open.take() {
            let mut blocks = open.passed;
            blocks.extend(open.ahead);
            blocks.shrink_to_fit();
            self.files.insert(open.object, blocks);
        }
    }

    fn complete(&mut self, object: u64, attributes: &Attributes) -> io::Result<()> {
        if attributes.file_type() != FileType::RegularFile {
            attributes.create(&self.tree.unnamed, object.to_string().as_bytes())?;
        }
        let (directory, name) = self.tree.locate(object)?;
        let handle = open_handle(&directory, &name)?;
        attributes.apply(&handle)?;
        let stored = Entry::new(b"", handle)?;
        let blocks = self.files.get(&object).map(Vec::as_slice);
        let digest = digest_object(object, &stored, Attributes::read(&stored)?, blocks.unwrap_or_default());
        self.digests.insert(object, digest);
        Ok(())
    }

    fn current_file(&mut self) -> io::Result<&mut OpenFile> {
        self.open.as_mut().ok_or_else(|| protocol_error("no file is open"))
    }
}

/// A file that is being changed from its start to its end.
struct OpenFile {
    object: u64,
    file: File,
    size: u64,
    /// Its blocks up to the last change.
    passed: Vec<Block>,
    /// Those after it.
    ahead: Peekable<std::vec::IntoIter<Block>>,
}

impl OpenFile {
    fn write(&mut self, offset: u64, bytes: &[u8], reader: &mut BlockReader) -> io::Result<()> {
        let end = offset.saturating_add(bytes.len() as u64);
        if end > self.size {
            return Err(protocol_error("data lies beyond the end of its file"));
        }
        check_space(&self.file, end - offset)?;
        self.file.write_all_at(bytes, offset)?;
        self.forget_blocks(offset..end);
        let (_, blocks) = reader.read(&self.file, offset..end)?;
        self.passed.extend(blocks);
        Ok(())
    }

    fn punch(&mut self, range: Range<u64>) -> io::Result<()> {
        if range.start < range.end.min(self.size) {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&self.file, flags, range.start, range.end - range.start)?;
        }
        self.forget_blocks(range);
        Ok(())
    }

    fn forget_blocks(&mut self, range: Range<u64>) {
        while let Some(block) = self.ahead.next_if(|block| block.offset < range.end) {
            if block.offset < range.start {
                self.passed.push(block);
            }
        }
    }
}
