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

/// A file or directory that is copied. It holds no descriptor, since a wildcard can match more files than a process may
/// have open.
#[derive(Debug)]
pub(super) struct ResolvedSource {
    root: Arc<RootfsMount>,
    /// The path before symlink resolution.
    pub(super) path: PathBuf,
    /// The path after it.
    real_path: PathBuf,
    /// What is copied of a directory. `None` for any other file.
    contents: Option<CopyFilter>,
    /// Never unpack this source, even if it is an archive.
    pub(super) never_unpack: bool,
}

impl ResolvedSource {
    /// Finds a path, following symlinks; `None` if it does not exist.
    pub(super) fn find(root: &Arc<RootfsMount>, path: &Path) -> Result<Option<Self>, Failure> {
        let real_path = resolve_symlinks(root, path)?;
        Ok(root.metadata(&real_path, false)?.map(|metadata| Self {
            root: Arc::clone(root),
            path: path.to_owned(),
            real_path,
            contents: (metadata.kind() == FileType::Directory).then(CopyFilter::default),
            never_unpack: false,
        }))
    }

    pub(super) fn is_directory(&self) -> bool {
        self.contents.is_some()
    }

    /// Opens it for one copy or digest.
    pub(super) fn open(&self) -> Result<CopySource, Failure> {
        let source = match &self.contents {
            Some(filter) => {
                let directory = self.root.open_directory(&self.real_path)?;
                directory.map(|directory| CopySource::Contents(directory, filter.clone()))
            }
            None => {
                let location = self.root.open_parent(&self.real_path)?;
                location.map(|(parent, real_name)| CopySource::File(parent, real_name, self.name().as_bytes().to_vec()))
            }
        };
        source.ok_or_else(|| Failure::NoSuchThing(format!("stat {}: file does not exist", self.path.display())))
    }

    /// Applies exclude patterns to a directory's contents or a file's name. Returns false if the source
    /// itself is excluded.
    pub(super) fn apply_excludes(&mut self, ignored: &IgnoreRules) -> Result<bool, Failure> {
        let Some(filter) = &mut self.contents else {
            return Ok(!ignored.excludes(&self.name().to_string_lossy()));
        };
        if let Some(directory) = self.root.open_directory(&self.real_path)? {
            filter.exclude_matching(&directory, ignored)?;
        }
        Ok(true)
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
    let found = found.iter().map(|path| ResolvedSource::find(root, path));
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
    let has_matches = root.open_directory(&pivot)?.is_some() && !only.is_empty();
    Ok(has_matches.then(|| ResolvedSource {
        root: Arc::clone(root),
        path: pivot.clone(),
        real_path: pivot,
        contents: Some(CopyFilter {
            included: only,
            ..CopyFilter::default()
        }),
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
