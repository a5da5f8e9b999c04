//! Describes what is at the source of a bind mount. Client and engine both use this, so their results compare.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use berth_wire::binds::{PathKind, PathState};
use rustix::fs::{Mode, OFlags};

use crate::digest::Writer;
use crate::local_system::LocalSystem;
use crate::pack::entries::linux_mode;
use crate::pack::portable::{MAX_COPY_BYTES, MAX_COPY_ENTRIES, without_group_write};

/// Files that only keep a directory in version control, or that a file manager has left there.
const PLACEHOLDERS: [&str; 7] = [
    ".gitkeep",
    ".keep",
    ".gitignore",
    ".hgkeep",
    ".placeholder",
    ".empty",
    ".DS_Store",
];
/// A tree with more directories counts as content, without a search for files.
const MAX_EMPTY_DIRECTORIES: usize = 256;
/// As in Git, a file is binary if this many first bytes have a zero.
const BINARY_PREFIX_BYTES: u64 = 8000;
/// The `statfs` types of NFS, CIFS, SMB2, Ceph, FUSE, 9P, GFS2, OCFS2 and Lustre.
const REMOTE_FILE_SYSTEMS: [i128; 9] = [
    0x6969,
    0xff53_4d42,
    0xfe53_4d42,
    0x00c3_6400,
    0x6573_5546,
    0x0102_1997,
    0x0116_1970,
    0x7461_636f,
    0x0bd0_0bd0,
];

/// What is at a path, without a digest. A directory that cannot be read counts as having content.
#[must_use]
pub fn path_state(path: &Path) -> PathState {
    let file_system = path.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    let is_remote = file_system.is_some_and(|one| REMOTE_FILE_SYSTEMS.contains(&i128::from(one.f_type)));
    let Ok(metadata) = fs::metadata(path) else {
        return PathState {
            is_remote,
            ..PathState::default()
        };
    };
    let kind = match (metadata.is_dir(), metadata.is_file()) {
        (true, _) if is_empty(path, LocalSystem::CURRENT).unwrap_or(false) => PathKind::EmptyDirectory,
        (true, _) => PathKind::Directory,
        (_, true) if metadata.len() == 0 => PathKind::EmptyFile,
        (_, true) => PathKind::File,
        _ => PathKind::Special,
    };
    #[cfg(target_os = "linux")]
    let boot = berth_linux::identity::boot_id().unwrap_or_default();
    // No host has this ID, so no path there passes for this one.
    #[cfg(not(target_os = "linux"))]
    let boot = "client";
    PathState {
        kind,
        identity: format!("{}:{}:{}", boot.trim(), metadata.dev(), metadata.ino()),
        is_remote,
        resembles_data: kind == PathKind::File && (metadata.mode() & 0o044 == 0 || is_binary(path).unwrap_or(true)),
        ..PathState::default()
    }
}

/// The digest of a file or tree, whatever its times, owners, group write bits and `.git`. It is empty if the content
/// cannot be read, or exceeds the limits of a copy.
#[must_use]
pub fn path_digest(path: &Path) -> String {
    list(path, LocalSystem::CURRENT)
        .and_then(|entries| hash(path, &entries))
        .unwrap_or_default()
}

fn is_empty(root: &Path, system: LocalSystem) -> io::Result<bool> {
    let (mut pending, mut count) = (vec![root.to_owned()], 0);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if system.is_metadata_file(entry.file_name().as_bytes()) {
                continue;
            }
            if entry.file_type()?.is_dir() && count < MAX_EMPTY_DIRECTORIES {
                count += 1;
                pending.push(entry.path());
            } else if PLACEHOLDERS.iter().all(|name| entry.file_name() != *name) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Does not wait if a FIFO has taken the file's place.
fn open(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
}

fn is_binary(path: &Path) -> io::Result<bool> {
    let mut prefix = Vec::new();
    open(path)?.take(BINARY_PREFIX_BYTES).read_to_end(&mut prefix)?;
    Ok(prefix.contains(&0))
}

/// The sorted entries of a tree, with its root.
fn list(root: &Path, system: LocalSystem) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let (mut entries, mut pending, mut bytes) = (Vec::new(), vec![(root.to_owned(), fs::metadata(root)?)], 0);
    while let Some((path, metadata)) = pending.pop() {
        if metadata.is_dir() {
            for entry in fs::read_dir(&path)?.take(MAX_COPY_ENTRIES + 2) {
                let entry = entry?;
                let name = entry.file_name();
                if name != ".git" && !system.is_metadata_file(name.as_bytes()) {
                    pending.push((entry.path(), entry.metadata()?));
                }
            }
        } else {
            bytes += metadata.len();
        }
        if bytes > MAX_COPY_BYTES || entries.len() + pending.len() > MAX_COPY_ENTRIES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        entries.push((path, metadata));
    }
    entries.sort_by(|one, other| one.0.as_os_str().cmp(other.0.as_os_str()));
    Ok(entries)
}

fn hash(root: &Path, entries: &[(PathBuf, Metadata)]) -> io::Result<String> {
    let mut writer = Writer::new(io::sink());
    for (path, metadata) in entries {
        writer.write_all(path.strip_prefix(root).unwrap_or(path).as_os_str().as_bytes())?;
        // A directory inherits its setgid bit from the one that holds the checkout.
        write!(
            writer,
            "\0{:o}\0",
            without_group_write(linux_mode(metadata.mode())) & !0o2000
        )?;
        if metadata.is_file() {
            write!(writer, "{}\0", metadata.len())?;
            io::copy(&mut open(path)?.take(metadata.len()), &mut writer)?;
        } else if metadata.is_symlink() {
            writer.write_all(fs::read_link(path)?.as_os_str().as_bytes())?;
            writer.write_all(b"\0")?;
        }
    }
    Ok(writer.finish().0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn write(root: &Path, name: &str, content: &str, mode: u32) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, content).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn placeholders_are_no_content_and_databases_resemble_data() {
        let root = tempfile::tempdir().unwrap();
        for (file, content, mode, probed, expected) in [
            ("data/db/.gitkeep", "", 0o644, "data", (PathKind::EmptyDirectory, false)),
            ("data/db/rows", "", 0o644, "data", (PathKind::Directory, false)),
            ("acme.json", "", 0o600, "acme.json", (PathKind::EmptyFile, false)),
            ("acme.json", "{}", 0o600, "acme.json", (PathKind::File, true)),
            ("db", "SQLite format 3\0", 0o644, "db", (PathKind::File, true)),
            ("conf", "text", 0o644, "conf", (PathKind::File, false)),
            ("conf", "text", 0o644, "conf/below", (PathKind::Missing, false)),
        ] {
            write(root.path(), file, content, mode);
            let state = path_state(&root.path().join(probed));
            assert_eq!((state.kind, state.resembles_data), expected, "{file}");
        }
    }

    #[test]
    fn checkouts_compare_by_names_content_and_permissions() {
        let digest = |name, content, mode| {
            let root = tempfile::tempdir().unwrap();
            write(root.path(), name, content, mode);
            write(root.path(), ".git/index", &root.path().to_string_lossy(), 0o644);
            path_digest(root.path())
        };
        let first = digest("a/b", "one", 0o644);
        assert_eq!(digest("a/b", "one", 0o664), first);
        for other in [
            digest("a/c", "one", 0o644),
            digest("a/b", "two", 0o644),
            digest("a/b", "one", 0o755),
        ] {
            assert_ne!(other, first);
        }
    }

    #[test]
    fn the_files_of_the_finder_are_no_content_on_a_mac() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let digest = |system| hash(root, &list(root, system).unwrap()).unwrap();
        write(root, "a/.gitkeep", "", 0o644);
        let clean = digest(LocalSystem::Linux);

        write(root, ".DS_Store", "x", 0o644);
        write(root, "a/._.gitkeep", "x", 0o644);
        assert_eq!(digest(LocalSystem::MacOs), clean);
        assert_ne!(digest(LocalSystem::Linux), clean);
        assert!(is_empty(root, LocalSystem::MacOs).unwrap());
        assert!(!is_empty(root, LocalSystem::Linux).unwrap());
    }
}
