//! Finding the files that an instruction names.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use berth_exec::{FileType, Root};
use berth_images::{CopyFilter, CopySource, IgnoreRules, is_pattern, matching_names};

use crate::model::error::Failure;

/// As many links as the kernel follows on one path.
const MAX_SYMLINKS: usize = 40;

/// A file or directory that is copied.
#[derive(Debug)]
pub(super) struct ResolvedSource {
    /// As it was found.
    pub(super) path: PathBuf,
    pub(super) source: CopySource,
    pub(super) is_directory: bool,
    /// It is no archive that is to be unpacked, whatever is in it.
    pub(super) never_unpack: bool,
}

impl ResolvedSource {
    /// Looks at a path; none when nothing is there. A link stands for what it leads to.
    pub(super) fn open(root: &Arc<Root>, path: &Path) -> Result<Option<Self>, Failure> {
        let real = resolve_symlinks(root, path)?;
        let Some(metadata) = root.metadata(&real, false)? else {
            return Ok(None);
        };
        let is_directory = metadata.kind() == FileType::Directory;
        let source = if is_directory {
            root.directory(&real)?
                .map(|directory| CopySource::Contents(directory, CopyFilter::default()))
        } else {
            let name = path.file_name().unwrap_or_default().as_bytes().to_vec();
            let location = root.parent(&real)?;
            location.map(|(parent, real)| CopySource::File(parent, real, name))
        };
        Ok(source.map(|source| Self {
            path: path.to_owned(),
            source,
            is_directory,
            never_unpack: false,
        }))
    }

    /// Leaves out what patterns say, by names below it, or by its own if it is a file. Whether something is left.
    pub(super) fn apply_excludes(&mut self, ignored: &IgnoreRules) -> Result<bool, Failure> {
        if let CopySource::Contents(directory, choice) = &mut self.source {
            choice.exclude_matching(directory, ignored)?;
            return Ok(true);
        }
        Ok(!ignored.excludes(&self.name().to_string_lossy()))
    }

    /// What the last part of its path is.
    pub(super) fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }
}

/// Where a path leads if a link is at its end.
pub(super) fn resolve_symlinks(root: &Root, path: &Path) -> Result<PathBuf, Failure> {
    let mut real = path.to_owned();
    for _ in 0..MAX_SYMLINKS {
        let Some(link) = root.metadata(&real, false)?.and_then(|found| found.link) else {
            break;
        };
        real = clean(&real.parent().unwrap_or(Path::new("/")).join(link));
    }
    Ok(real)
}

/// All that a path with patterns means, in order.
pub(super) fn find(root: &Arc<Root>, pattern: &str) -> Result<Vec<ResolvedSource>, Failure> {
    let found = expand_glob(root, PathBuf::from("/"), pattern, false)?;
    let found = found.iter().map(|path| ResolvedSource::open(root, path));
    found.filter_map(Result::transpose).collect()
}

/// The same as one directory, of which only that is copied, with the directories that it is in. Those before `/./` are not.
pub(super) fn find_with_parents(root: &Arc<Root>, pattern: &str) -> Result<Option<ResolvedSource>, Failure> {
    let (before, pattern) = pattern.split_once("/./").unwrap_or(("/", pattern));
    let pivot = clean(&Path::new("/").join(before));
    let mut only = Vec::new();
    for path in expand_glob(root, pivot.clone(), pattern, true)? {
        let below = path.strip_prefix(&pivot).unwrap_or(&path);
        if root.metadata(&path, false)?.is_some() {
            only.push(below.as_os_str().as_bytes().to_vec());
        }
    }
    let directory = root.directory(&pivot)?.filter(|_| !only.is_empty());
    let choice = |only| CopyFilter {
        included: only,
        ..CopyFilter::default()
    };
    Ok(directory.map(|directory| ResolvedSource {
        path: pivot,
        source: CopySource::Contents(directory, choice(only)),
        is_directory: true,
        never_unpack: true,
    }))
}

/// The paths that a pattern below a directory means; in a deep one `**` stands for any number of directories.
fn expand_glob(
    root: &Arc<Root>,
    from: PathBuf,
    pattern: &str,
    recursive: bool,
) -> Result<Vec<PathBuf>, Failure> {
    let mut found = vec![from];
    let parts = clean(&Path::new("/").join(pattern));
    for part in parts.iter().skip(1) {
        let text = part.to_string_lossy();
        if !is_pattern(&text) {
            found
                .iter_mut()
                .for_each(|path| path.push(OsStr::from_bytes(&unescape(part.as_bytes()))));
            continue;
        }
        let mut next = Vec::new();
        for path in found {
            if recursive && text == "**" {
                collect_directories(root, path, &mut next)?;
            } else if let Some(directory) = root.directory(&path)? {
                let names = matching_names(&directory, &text)?;
                next.extend(names.into_iter().map(|name| path.join(name)));
            }
        }
        found = next;
    }
    Ok(found)
}

/// A directory and all that are below it; links are not followed.
fn collect_directories(root: &Arc<Root>, path: PathBuf, found: &mut Vec<PathBuf>) -> Result<(), Failure> {
    let mut pending = vec![path];
    while let Some(path) = pending.pop() {
        let is_directory = root
            .metadata(&path, false)?
            .is_some_and(|found| found.kind() == FileType::Directory);
        if let Some(directory) = root.directory(&path)?.filter(|_| is_directory) {
            let names = matching_names(&directory, "*")?;
            pending.extend(names.into_iter().rev().map(|name| path.join(name)));
            found.push(path);
        }
    }
    Ok(())
}

/// A name without the backslashes that take their meaning from letters.
fn unescape(name: &[u8]) -> Vec<u8> {
    let mut bytes = name.iter().copied();
    let mut plain = Vec::new();
    while let Some(byte) = bytes.next() {
        plain.push(if byte == b'\\' {
            bytes.next().unwrap_or(byte)
        } else {
            byte
        });
    }
    plain
}

/// An absolute path without `.` and `..`.
pub(super) fn clean(path: &Path) -> PathBuf {
    let mut done = PathBuf::from("/");
    for part in path.components() {
        match part {
            Component::Normal(name) => done.push(name),
            Component::ParentDir => drop(done.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    done
}
