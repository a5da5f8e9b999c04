//! The names of an incoming volume. An object without one waits beside the data directory, under its number.
//!
//! Names from the sender are single components, used relative to directories that were created here. So nothing that
//! it sends can write outside the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::rc::Rc;
use std::time::SystemTime;

use rustix::fs::{AtFlags, Mode, linkat, mkdirat, renameat, unlinkat};

use crate::attributes::Attributes;
use crate::digest::{Digest, digest_directory, mismatch};
use crate::encoding::protocol_error;
use crate::walk::{Entry, MAX_DEPTH, open_below, open_handle, proc_path};

type Name = Rc<[u8]>;

enum Node {
    Object(u64),
    Directory(Box<Directory>),
}

struct Directory {
    /// Relative to the root.
    path: Rc<Path>,
    entries: BTreeMap<Name, Node>,
    /// Its digest and mtime, as they were read back when it was last left.
    digest: Digest,
    modified: Option<SystemTime>,
}

impl Directory {
    fn new(path: &Path) -> Self {
        Self {
            path: path.into(),
            entries: BTreeMap::new(),
            digest: 0,
            modified: None,
        }
    }

    /// Fails if another program has added or removed a name here or below.
    fn check_untouched(&self, handle: &File) -> io::Result<()> {
        if self.modified != Some(handle.metadata()?.modified()?) {
            return Err(mismatch());
        }
        for (name, node) in &self.entries {
            if let Node::Directory(directory) = node {
                directory.check_untouched(&open_handle(handle, name)?)?;
            }
        }
        Ok(())
    }
}

struct OpenDirectory {
    handle: File,
    directory: Directory,
}

pub(crate) struct Tree {
    /// The directory of the objects without a name.
    pub(crate) unnamed: File,
    current: OpenDirectory,
    /// From the root to the parent of the current directory, each with the name of the next.
    parents: Vec<(OpenDirectory, Name)>,
    /// Each object with the directory and name of each of its links.
    links: BTreeSet<(u64, Rc<Path>, Name)>,
}

impl Tree {
    pub(crate) fn new(root: File, unnamed: File) -> Self {
        Self {
            unnamed,
            current: OpenDirectory {
                handle: root,
                directory: Directory::new(Path::new("")),
            },
            parents: Vec::new(),
            links: BTreeSet::new(),
        }
    }

    /// A directory and a name under which an object is, or is to be created.
    pub(crate) fn locate(&self, object: u64) -> io::Result<(File, Name)> {
        Ok(match self.first_link(object) {
            Some((path, name)) => (open_below(&self.root().handle, path)?, Rc::clone(name)),
            None => (self.unnamed.try_clone()?, object.to_string().into_bytes().into()),
        })
    }

    pub(crate) fn link(&mut self, object: u64, name: &[u8]) -> io::Result<()> {
        let name = validate_name(name)?;
        let (from, old_name) = self.locate(object)?;
        // Unlike a rename, this never replaces an entry.
        linkat(&from, &*old_name, &self.current.handle, &*name, AtFlags::empty())?;
        if self.first_link(object).is_none() {
            unlinkat(&from, &*old_name, AtFlags::empty())?;
        }
        let directory = &mut self.current.directory;
        self.links
            .insert((object, Rc::clone(&directory.path), Rc::clone(&name)));
        directory.entries.insert(name, Node::Object(object));
        Ok(())
    }

    pub(crate) fn unlink(&mut self, name: &[u8]) -> io::Result<()> {
        let removed = self.current.directory.entries.remove_entry(name);
        let (name, node) = removed.ok_or_else(|| protocol_error("unknown name"))?;
        let (parent, path) = (
            self.current.handle.try_clone()?,
            Rc::clone(&self.current.directory.path),
        );
        self.remove(&parent, &path, &name, node)
    }

    pub(crate) fn enter(&mut self, name: &[u8]) -> io::Result<()> {
        let name = validate_name(name)?;
        if self.parents.len() >= MAX_DEPTH {
            return Err(protocol_error("directories are nested too deep"));
        }
        let parent = &mut self.current;
        let directory = if let Some(Node::Directory(known)) = parent.directory.entries.remove(&name) {
            *known
        } else {
            mkdirat(&parent.handle, &*name, Mode::RWXU)?;
            Directory::new(&parent.directory.path.join(OsStr::from_bytes(&name)))
        };
        let handle = open_handle(&parent.handle, &name)?;
        let parent = std::mem::replace(parent, OpenDirectory { handle, directory });
        self.parents.push((parent, name));
        Ok(())
    }

    pub(crate) fn leave(&mut self, attributes: &Attributes) -> io::Result<()> {
        let OpenDirectory { handle, directory } = &mut self.current;
        let listing = fs::read_dir(proc_path(handle))?.map(|entry| entry.map(|entry| entry.file_name()));
        let mut names = listing.collect::<io::Result<Vec<_>>>()?;
        names.sort_unstable();
        attributes.apply(handle)?;
        let stored = Entry::new(b"", handle.try_clone()?)?;
        let entries = names.iter().map(|name| {
            let value = match directory.entries.get(name.as_bytes()) {
                Some(Node::Object(object)) => u128::from(*object),
                Some(Node::Directory(below)) => below.digest,
                None => 0,
            };
            (name.as_bytes(), value)
        });
        directory.digest = digest_directory(Attributes::read(&stored)?, entries);
        directory.modified = Some(stored.metadata.modified()?);
        if let Some((parent, name)) = self.parents.pop() {
            let left = std::mem::replace(&mut self.current, parent).directory;
            self.current
                .directory
                .entries
                .insert(name, Node::Directory(Box::new(left)));
        }
        Ok(())
    }

    pub(crate) fn digest(&self) -> io::Result<Digest> {
        let root = self.root();
        root.directory.check_untouched(&root.handle)?;
        Ok(root.directory.digest)
    }

    fn root(&self) -> &OpenDirectory {
        self.parents.first().map_or(&self.current, |(root, _)| root)
    }

    fn first_link(&self, object: u64) -> Option<(&Rc<Path>, &Name)> {
        let least = (object, Rc::clone(&self.root().directory.path), Name::default());
        let (found, path, name) = self.links.range(least..).next()?;
        (*found == object).then_some((path, name))
    }

    fn remove(&mut self, parent: &File, path: &Rc<Path>, name: &Name, node: Node) -> io::Result<()> {
        match node {
            Node::Object(object) => {
                self.links.remove(&(object, Rc::clone(path), Rc::clone(name)));
                if self.first_link(object).is_some() {
                    unlinkat(parent, &**name, AtFlags::empty())?;
                } else {
                    renameat(parent, &**name, &self.unnamed, object.to_string())?;
                }
            }
            Node::Directory(directory) => {
                let (handle, Directory { path, entries, .. }) = (open_handle(parent, name)?, *directory);
                for (name, node) in entries {
                    self.remove(&handle, &path, &name, node)?;
                }
                unlinkat(parent, &**name, AtFlags::REMOVEDIR)?;
            }
        }
        Ok(())
    }
}

fn validate_name(name: &[u8]) -> io::Result<Name> {
    if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
        return Err(protocol_error("a name is not a single component"));
    }
    Ok(name.into())
}
