//! Resolves the source paths and wildcards of an instruction.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_exec::{FileType, RootfsMount};
use berth_images::{CopyFilter, CopySource, IgnoreRules, is_pattern, matching_names};
use berth_plan::normalize_path;

use crate::model::error::Failure;

/// The kernel's limit on symlinks followed in one path.
const MAX_SYMLINKS: usize = 40;

/// A file or directory that is copied.
#[derive(Debug)]
pub(super) struct ResolvedSource {
    /// The path before symlink resolution.
    pub(super) path: PathBuf,
    pub(super) source: CopySource,
    pub(super) is_directory: bool,
    /// Never unpack this source, even if it is an archive.
    pub(super) never_unpack: bool,
}

impl ResolvedSource {
    /// Opens a path, following symlinks; `None` if it does not exist.
    pub(super) fn open(root: &Arc<RootfsMount>, path: &Path) -> Result<Option<Self>, Failure> {
        let real = resolve_symlinks(root, path)?;
        let Some(metadata) = root.metadata(&real, false)? else {
            return Ok(None);
        };
        let is_directory = metadata.kind() == FileType::Directory;
        let source = if is_directory {
            root.open_directory(&real)?
                .map(|directory| CopySource::Contents(directory, CopyFilter::default()))
        } else {
            let name = path.file_name().unwrap_or_default().as_bytes().to_vec();
            let location = root.open_parent(&real)?;
            location.map(|(parent, real)| CopySource::File(parent, real, name))
        };
        Ok(source.map(|source| Self {
            path: path.to_owned(),
            source,
            is_directory,
            never_unpack: false,
        }))
    }

    /// Applies exclude patterns to a directory's contents or a file's name. Returns false if the source
    /// itself is excluded.
    pub(super) fn apply_excludes(&mut self, ignored: &IgnoreRules) -> Result<bool, Failure> {
        if let CopySource::Contents(directory, choice) = &mut self.source {
            choice.exclude_matching(directory, ignored)?;
            return Ok(true);
        }
        Ok(!ignored.excludes(&self.name().to_string_lossy()))
    }

    /// The last path component.
    pub(super) fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }
}

/// Resolves symlinks in the last path component.
pub(super) fn resolve_symlinks(root: &RootfsMount, path: &Path) -> Result<PathBuf, Failure> {
    let mut real = path.to_owned();
    for _ in 0..MAX_SYMLINKS {
        let Some(link) = root.metadata(&real, false)?.and_then(|found| found.link) else {
            break;
        };
        real = normalize_path(&real.parent().unwrap_or(Path::new("/")).join(link));
    }
    Ok(real)
}

/// All sources that match a glob pattern, in order.
pub(super) fn find_matching_sources(root: &Arc<RootfsMount>, pattern: &str) -> Result<Vec<ResolvedSource>, Failure> {
    let found = expand_glob(root, PathBuf::from("/"), pattern, false)?;
    let found = found.iter().map(|path| ResolvedSource::open(root, path));
    found.filter_map(Result::transpose).collect()
}

/// Resolves a `COPY --parents` pattern to a single source directory, filtered to the matching paths and their
/// parents. Path components before `/./` are stripped.
pub(super) fn find_with_parents(root: &Arc<RootfsMount>, pattern: &str) -> Result<Option<ResolvedSource>, Failure> {
    let (before, pattern) = pattern.split_once("/./").unwrap_or(("/", pattern));
    let pivot = normalize_path(&Path::new("/").join(before));
    let mut only = Vec::new();
    for path in expand_glob(root, pivot.clone(), pattern, true)? {
        let below = path.strip_prefix(&pivot).unwrap_or(&path);
        if root.metadata(&path, false)?.is_some() {
            only.push(below.as_os_str().as_bytes().to_vec());
        }
    }
    let directory = root.open_directory(&pivot)?.filter(|_| !only.is_empty());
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

/// Expands a glob pattern under a directory. If `recursive`, `**` matches any number of directories.
fn expand_glob(
    root: &Arc<RootfsMount>,
    from: PathBuf,
    pattern: &str,
    recursive: bool,
) -> Result<Vec<PathBuf>, Failure> {
    let mut found = vec![from];
    let parts = normalize_path(&Path::new("/").join(pattern));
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
            } else if let Some(directory) = root.open_directory(&path)? {
                let names = matching_names(&directory, &text)?;
                next.extend(names.into_iter().map(|name| path.join(name)));
            }
        }
        found = next;
    }
    Ok(found)
}

/// Collects a directory and all its subdirectories, without following symlinks.
fn collect_directories(root: &Arc<RootfsMount>, path: PathBuf, found: &mut Vec<PathBuf>) -> Result<(), Failure> {
    let mut pending = vec![path];
    while let Some(path) = pending.pop() {
        let is_directory = root
            .metadata(&path, false)?
            .is_some_and(|found| found.kind() == FileType::Directory);
        if let Some(directory) = root.open_directory(&path)?.filter(|_| is_directory) {
            let names = matching_names(&directory, "*")?;
            pending.extend(names.into_iter().rev().map(|name| path.join(name)));
            found.push(path);
        }
    }
    Ok(())
}

/// Removes backslash escapes from a name.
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
