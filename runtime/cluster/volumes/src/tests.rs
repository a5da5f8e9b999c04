//! Whole copies between two temporary directories, over a socket pair.

mod settled;

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{CWD, FallocateFlags, FileType, Mode, XattrFlags};
use tempfile::TempDir;

use crate::blocks::{BlockReader, CHUNK_BYTES};
use crate::protocol::{Change, Channel};
use crate::staging::StagedVolume;
use crate::walk::MAX_DEPTH;
use crate::{Connection, Offer, Receiver, Sender, check_space};

pub(crate) fn volume() -> (TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("_data");
    fs::create_dir(&root).unwrap();
    (directory, root)
}

/// Writes a file in which neighbouring blocks differ.
pub(crate) fn write_file(path: &Path, bytes: usize) -> File {
    let mut file = File::create(path).unwrap();
    file.write_all(&b"0123456789abc".repeat(bytes / 13 + 1)[..bytes])
        .unwrap();
    file
}

/// Runs `change` between the live passes and the last one.
fn copy(source: &Path, target: &Path, change: impl FnOnce()) -> io::Result<()> {
    let (near, far) = UnixStream::pair()?;
    std::thread::scope(|scope| {
        scope.spawn(move || Receiver::new(far, Arc::default())?.run(Ok(vec![target.to_owned()])));
        let mut sender = Sender::new(near, vec![source.to_owned()], Arc::default())?;
        sender.copy_live(&Offer::default())?;
        change();
        sender.finish()
    })
}

pub(crate) fn assert_same_tree(source: &Path, target: &Path) {
    let describe = |path: &Path| {
        let found = fs::symlink_metadata(path).unwrap();
        (
            found.mode(),
            found.uid(),
            found.gid(),
            found.nlink(),
            found.modified().unwrap(),
            fs::read_link(path).ok(),
            rustix::fs::lgetxattr(path, "user.test", &mut [0_u8; 64]).ok(),
        )
    };
    assert_eq!(describe(source), describe(target), "{source:?}");
    let metadata = fs::symlink_metadata(source).unwrap();
    if metadata.is_file() {
        assert!(fs::read(source).unwrap() == fs::read(target).unwrap(), "{source:?}");
    } else if metadata.is_dir() {
        assert_eq!(
            fs::read_dir(source).unwrap().count(),
            fs::read_dir(target).unwrap().count()
        );
        for entry in fs::read_dir(source).unwrap().map(Result::unwrap) {
            assert_same_tree(&entry.path(), &target.join(entry.file_name()));
        }
    }
}

#[test]
fn copy_keeps_types_links_attributes_and_holes() {
    let ((beside, source), (_target, target)) = (volume(), volume());
    let outside = beside.path().join("outside");
    write_file(&outside, 10).set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::create_dir_all(source.join("a/empty")).unwrap();
    let program = write_file(&source.join("a/program"), 100);
    program.set_permissions(Permissions::from_mode(0o4750)).unwrap();
    // tmpfs has user attributes only since Linux 6.6.
    let has_xattr = rustix::fs::fsetxattr(&program, "user.test", b"value", XattrFlags::empty()).is_ok();
    write_file(&source.join(OsStr::from_bytes(b"\xff\n")), 0);
    write_file(&source.join("sparse"), 1)
        .write_all_at(b"end", 8 << 20)
        .unwrap();
    symlink(&outside, source.join("symlink")).unwrap();
    rustix::fs::mknodat(CWD, source.join("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    fs::hard_link(source.join("a/program"), source.join("link")).unwrap();
    fs::hard_link(source.join("symlink"), source.join("a/symlink")).unwrap();
    fs::set_permissions(&source, Permissions::from_mode(0o1770)).unwrap();

    copy(&source, &target, || ()).unwrap();

    assert_same_tree(&source, &target);
    assert!(fs::metadata(target.join("sparse")).unwrap().blocks() < 1_000);
    let mut value = [0_u8; 5];
    let read = rustix::fs::getxattr(target.join("link"), "user.test", &mut value);
    assert_eq!(read.is_ok() && value == *b"value", has_xattr);
    assert_eq!(fs::metadata(outside).unwrap().mtime(), 0);
    assert!(!target.with_file_name("objects").exists());
}

#[test]
fn last_pass_copies_every_kind_of_change() {
    let ((_source, source), (_target, target)) = (volume(), volume());
    let large = write_file(&source.join("large"), CHUNK_BYTES + 50_000);
    let [grows, shrinks, emptied] = ["grows", "shrinks", "emptied"].map(|name| write_file(&source.join(name), 30_000));
    for name in ["renamed", "replaced"] {
        write_file(&source.join(name), 10);
    }
    let change = || {
        let modified = large.metadata().unwrap().modified().unwrap();
        for offset in [0, 8_191, 3 << 20, CHUNK_BYTES as u64 - 1] {
            large.write_all_at(b"XX", offset).unwrap();
        }
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&large, punch, 20_000, 100_000).unwrap();
        large.set_modified(modified).unwrap();
        grows.write_all_at(b"more", 90_000).unwrap();
        shrinks.set_len(9_000).unwrap();
        emptied.set_len(0).unwrap();
        emptied.set_len(20_000).unwrap();
        fs::remove_file(source.join("replaced")).unwrap();
        symlink("nowhere", source.join("replaced")).unwrap();
        fs::create_dir(source.join("new")).unwrap();
        fs::rename(source.join("renamed"), source.join("new/name")).unwrap();
        write_file(&source.join("renamed"), 20);
    };
    copy(&source, &target, change).unwrap();
    assert_same_tree(&source, &target);
}

#[test]
fn differing_tree_is_not_verified() {
    let ((_source, source), (_target, target)) = (volume(), volume());
    let error = copy(&source, &target, || fs::create_dir(target.join("extra")).unwrap()).unwrap_err();
    assert!(error.to_string().contains("differs from the original"), "{error}");
}

#[test]
fn too_deep_a_tree_is_refused() {
    let ((_source, source), (_target, target)) = (volume(), volume());
    fs::create_dir_all(source.join("d/".repeat(MAX_DEPTH + 1))).unwrap();
    let error = copy(&source, &target, || ()).unwrap_err();
    assert!(error.to_string().contains("more than 256 deep"), "{error}");
}

#[test]
fn invalid_names_and_frames_are_refused() {
    let (_target, target) = volume();
    let (mut staged, mut reader) = (StagedVolume::create(target).unwrap(), BlockReader::new(0));
    for name in ["", ".", "..", "../beside", "a/b"].map(str::as_bytes) {
        for change in [
            Change::Enter { name },
            Change::Link { object: 1, name },
            Change::Unlink { name },
        ] {
            let error = staged.apply(&change, &mut reader).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{change:?}");
        }
    }
    // Too long, unknown, and truncated.
    for frame in [[u64::MAX, 0], [8, 99], [8, 4]] {
        let mut channel = Channel::new(io::Cursor::new(frame.map(u64::to_be_bytes).concat()));
        assert_eq!(channel.receive().unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}

#[test]
fn full_target_rejects_the_offer() {
    let (_source, source) = volume();
    let full = check_space(&File::open(&source).unwrap(), u64::MAX).unwrap_err();
    let (near, far) = UnixStream::pair().unwrap();
    let receiver = std::thread::spawn(move || Receiver::new(far, Arc::default())?.run(Err(full)));
    let mut sender = Sender::new(near, vec![source], Arc::default()).unwrap();
    let error = sender.copy_live(&Offer::default()).unwrap_err();
    assert!(error.to_string().starts_with("not enough space: "), "{error}");
    assert!(receiver.join().unwrap().is_err());
}

#[tokio::test]
async fn error_of_the_target_reaches_a_sender_that_is_still_writing() {
    let (_source, source) = volume();
    write_file(&source.join("large"), 2 * CHUNK_BYTES);
    let (near, far) = tokio::io::duplex(64 << 10);
    let (connection, near) = Connection::start(Box::new(near)).unwrap();
    let (_connection, far) = Connection::start(Box::new(far)).unwrap();
    let receiver = tokio::task::spawn_blocking(move || {
        let mut channel = Channel::new(far);
        channel.receive_offer()?;
        channel.respond(&Ok(Vec::new()))?;
        channel.receive()?;
        channel.respond(&Err("the disk has failed".into()))
    });
    let control = connection.control();
    let sender =
        tokio::task::spawn_blocking(move || Sender::new(near, vec![source], control)?.copy_live(&Offer::default()));
    assert_eq!(sender.await.unwrap().unwrap_err().to_string(), "the disk has failed");
    receiver.await.unwrap().unwrap();
}
