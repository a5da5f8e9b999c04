//! Converts received `fsutil` entries into a tar archive.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use tar::{Builder, EntryType, Header};

use crate::proto::session::Stat;
use berth_grpc::{Code, Status};

/// The tar block size.
const BLOCK_SIZE: u64 = 512;

/// Bits of Go's `FileMode`.
const GO_MODE_DIR: u32 = 1 << 31;
const GO_MODE_SYMLINK: u32 = 1 << 27;
const GO_MODE_DEVICE: u32 = 1 << 26;
const GO_MODE_NAMED_PIPE: u32 = 1 << 25;
const GO_MODE_SOCKET: u32 = 1 << 24;
const GO_MODE_SETUID: u32 = 1 << 23;
const GO_MODE_SETGID: u32 = 1 << 22;
const GO_MODE_CHAR_DEVICE: u32 = 1 << 21;
const GO_MODE_STICKY: u32 = 1 << 20;
const GO_MODE_IRREGULAR: u32 = 1 << 19;
const GO_MODE_TYPE_MASK: u32 = GO_MODE_DIR
    | GO_MODE_SYMLINK
    | GO_MODE_DEVICE
    | GO_MODE_NAMED_PIPE
    | GO_MODE_SOCKET
    | GO_MODE_CHAR_DEVICE
    | GO_MODE_IRREGULAR;

/// The extended attribute for file capabilities, the only one that is kept in images.
const CAPABILITY_XATTR: &str = "security.capability";

const NANOS_PER_SECOND: i64 = 1_000_000_000;

impl Stat {
    /// Whether this is a regular file with its own contents, as opposed to a hard link.
    pub(crate) fn is_file(&self) -> bool {
        self.mode & GO_MODE_TYPE_MASK == 0 && self.link.is_empty()
    }

    pub(super) fn is_link(&self) -> bool {
        self.mode & GO_MODE_SYMLINK != 0
    }

    pub(super) fn length(&self) -> u64 {
        u64::try_from(self.size).unwrap_or(0)
    }

    /// Moves the entry under `directory`. Hard link targets are prefixed too; symlink targets are relative to
    /// the link and stay unchanged.
    pub(super) fn with_prefix(mut self, directory: &str) -> Self {
        if directory.is_empty() {
            return self;
        }
        let prefixed = |path: &[u8]| {
            let path = path.strip_prefix(b"/").unwrap_or(path);
            [directory.as_bytes(), b"/", path].concat()
        };
        self.path = prefixed(&self.path);
        if self.mode & GO_MODE_TYPE_MASK == 0 && !self.link.is_empty() {
            self.link = prefixed(&self.link);
        }
        self
    }

    fn permissions(&self) -> u32 {
        let special = [
            (GO_MODE_SETUID, 0o4000),
            (GO_MODE_SETGID, 0o2000),
            (GO_MODE_STICKY, 0o1000),
        ];
        let special = special.iter().filter(|(bit, _)| self.mode & bit != 0);
        special.fold(self.mode & 0o777, |mode, (_, unix_bit)| mode | unix_bit)
    }

    fn kind(&self) -> Option<EntryType> {
        Some(match self.mode & GO_MODE_TYPE_MASK {
            0 if self.link.is_empty() => EntryType::Regular,
            0 => EntryType::Link,
            GO_MODE_DIR => EntryType::Directory,
            GO_MODE_SYMLINK => EntryType::Symlink,
            GO_MODE_NAMED_PIPE => EntryType::Fifo,
            GO_MODE_DEVICE => EntryType::Block,
            kind if kind & GO_MODE_CHAR_DEVICE != 0 => EntryType::Char,
            _ => return None,
        })
    }
}

/// Converts a tar entry's type and permissions to Go's `FileMode`.
pub(crate) fn to_go_file_mode(kind: EntryType, mode: u32) -> u32 {
    let kinds = [
        (kind.is_dir(), GO_MODE_DIR),
        (kind.is_symlink(), GO_MODE_SYMLINK),
        (kind.is_fifo(), GO_MODE_NAMED_PIPE),
        (kind.is_block_special(), GO_MODE_DEVICE),
        (kind.is_character_special(), GO_MODE_DEVICE | GO_MODE_CHAR_DEVICE),
    ];
    let kind = kinds
        .iter()
        .find(|(is_match, _)| *is_match)
        .map_or(0, |(_, bits)| *bits);
    let special = [
        (GO_MODE_SETUID, 0o4000),
        (GO_MODE_SETGID, 0o2000),
        (GO_MODE_STICKY, 0o1000),
    ];
    let special = special.iter().filter(|(_, unix_bit)| mode & unix_bit != 0);
    special.fold(kind | (mode & 0o777), |mode, (bit, _)| mode | bit)
}

/// An archive that is being written.
pub(super) struct Archive {
    builder: Builder<Vec<u8>>,
    /// Remaining bytes of the current file.
    remaining: u64,
    /// Padding needed to fill the current file's last block.
    padding: u64,
    name: String,
}

impl Default for Archive {
    fn default() -> Self {
        Self {
            builder: Builder::new(Vec::new()),
            remaining: 0,
            padding: 0,
            name: String::new(),
        }
    }
}

impl Archive {
    /// Returns the previous entry's padding followed by this entry's header.
    pub(super) fn begin_entry(&mut self, stat: &Stat) -> Result<Option<Bytes>, Status> {
        self.end_file()?;
        let path = Path::new(OsStr::from_bytes(&stat.path));
        self.name = path.display().to_string();
        // Skip sockets, since a copied socket is useless.
        if let Some(kind) = stat.kind() {
            self.write_header(stat, kind, path)
                .map_err(|error| Status::new(Code::InvalidArgument, format!("{}: {error}", self.name)))?;
        }
        Ok(self.take_written_bytes())
    }

    fn write_header(&mut self, stat: &Stat, kind: EntryType, path: &Path) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(stat.permissions());
        header.set_uid(stat.uid.into());
        header.set_gid(stat.gid.into());
        header.set_mtime(u64::try_from(stat.modified / NANOS_PER_SECOND).unwrap_or(0));
        header.set_size(0);
        if let Some(capabilities) = stat.attributes.get(CAPABILITY_XATTR) {
            let name = format!("SCHILY.xattr.{CAPABILITY_XATTR}");
            self.builder
                .append_pax_extensions([(name.as_str(), capabilities.as_slice())])?;
        }
        if kind.is_hard_link() || kind.is_symlink() {
            let target = Path::new(OsStr::from_bytes(&stat.link));
            return self.builder.append_link(&mut header, path, target);
        }
        if kind.is_block_special() || kind.is_character_special() {
            header.set_device_major(u32::try_from(stat.major).unwrap_or(0))?;
            header.set_device_minor(u32::try_from(stat.minor).unwrap_or(0))?;
        }
        if kind.is_file() {
            self.remaining = stat.length();
            self.padding = self.remaining.next_multiple_of(BLOCK_SIZE) - self.remaining;
            header.set_size(self.remaining);
        }
        self.builder.append_data(&mut header, path, io::empty())
    }

    /// Returns the next chunk of file data for the archive, discarding anything beyond the size in the file's header.
    pub(super) fn accept_file_chunk(&mut self, mut data: Bytes) -> Option<Bytes> {
        data.truncate(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        self.remaining -= data.len() as u64;
        Some(data).filter(|data| !data.is_empty())
    }

    fn end_file(&mut self) -> Result<(), Status> {
        if self.remaining > 0 {
            let reason = format!("{}: file shrank during transfer", self.name);
            return Err(Status::new(Code::FailedPrecondition, reason));
        }
        let padding = usize::try_from(self.padding).unwrap_or(0);
        self.builder.get_mut().resize(padding, 0);
        self.padding = 0;
        Ok(())
    }

    fn take_written_bytes(&mut self) -> Option<Bytes> {
        let bytes = std::mem::take(self.builder.get_mut());
        Some(Bytes::from(bytes)).filter(|bytes| !bytes.is_empty())
    }

    /// Returns the last entry's padding and the end-of-archive marker.
    pub(super) fn finish(mut self) -> Result<Bytes, Status> {
        self.end_file()?;
        let end = self.builder.into_inner();
        end.map(Bytes::from)
            .map_err(|error| Status::new(Code::Unknown, error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    fn test_stat(path: &str, mode: u32, size: i64, link: &str) -> Stat {
        Stat {
            path: path.as_bytes().to_vec(),
            mode,
            size,
            link: link.as_bytes().to_vec(),
            modified: 7 * NANOS_PER_SECOND,
            ..Stat::default()
        }
    }

    #[test]
    fn builds_tar_from_received_entries() {
        let long = "d/".to_owned() + &"x".repeat(200);
        let mut archive = Archive::default();
        let mut bytes = Vec::new();
        let mut put = |chunk: Option<Bytes>| bytes.extend(chunk.into_iter().flatten());
        put(archive
            .begin_entry(&test_stat("d", GO_MODE_DIR | GO_MODE_STICKY | 0o777, 0, ""))
            .unwrap());
        put(archive
            .begin_entry(&test_stat(&long, GO_MODE_SETUID | 0o755, 5, ""))
            .unwrap());
        put(archive.accept_file_chunk(Bytes::from_static(b"abc")));
        put(archive.accept_file_chunk(Bytes::from_static(b"defg")));
        put(archive.begin_entry(&test_stat("e", 0o600, 0, "")).unwrap());
        put(archive
            .begin_entry(&test_stat("l", GO_MODE_SYMLINK | 0o777, 0, "d"))
            .unwrap());
        put(archive
            .begin_entry(&test_stat("s", GO_MODE_SOCKET | 0o777, 0, ""))
            .unwrap());
        put(archive.begin_entry(&test_stat("same", 0o755, 0, &long)).unwrap());
        put(Some(archive.finish().unwrap()));
        let mut read = tar::Archive::new(bytes.as_slice());
        let entries = read.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            let link = entry.link_name().unwrap().map(|link| link.display().to_string().len());
            let path = entry.path().unwrap().display().to_string().len();
            (path, entry.header().mode().unwrap(), text, link)
        });
        let wanted = [
            (1, 0o1777, "", None),
            (202, 0o4755, "abcde", None),
            (1, 0o600, "", None),
            (1, 0o777, "", Some(1)),
            (4, 0o755, "", Some(202)),
        ];
        let wanted = wanted.map(|(path, mode, text, link)| (path, mode, text.to_owned(), link));
        assert_eq!(Vec::from_iter(entries), wanted);
    }

    #[test]
    fn prefix_applies_to_paths_and_hard_links() {
        for (mode, link, wanted) in [
            (0o644, "", ""),
            (0o644, "b", "d/0/b"),
            (GO_MODE_SYMLINK | 0o777, "b", "b"),
        ] {
            let prefixed = test_stat("a", mode, 0, link).with_prefix("d/0");
            assert_eq!(
                (prefixed.path.as_slice(), prefixed.link.as_slice()),
                (&b"d/0/a"[..], wanted.as_bytes())
            );
        }
        assert_eq!(test_stat("a", 0o644, 0, "").with_prefix("").path, b"a");
    }

    #[test]
    fn a_file_that_shrinks_fails() {
        let mut archive = Archive::default();
        archive.begin_entry(&test_stat("a", 0o644, 5, "")).unwrap();
        archive.accept_file_chunk(Bytes::from_static(b"abc"));
        let error = archive.begin_entry(&test_stat("b", 0o644, 0, "")).unwrap_err();
        assert_eq!(error.message(), "a: file shrank during transfer");
    }
}
