//! Mirrors of a temporary directory.

use std::ffi::OsStr;
use std::fs::Permissions;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _, symlink};

use rustix::fs::{CWD, FallocateFlags, FileType, Mode, XattrFlags};
use tempfile::TempDir;

use super::*;
use crate::tests::{assert_same_tree, volume, write_file};
use crate::walk::MAX_DEPTH;

const HOUR: Duration = Duration::from_secs(3_600);

struct Site {
    directory: TempDir,
    source: PathBuf,
    target: PathBuf,
    settings: VolumeSettings,
}

impl Site {
    fn new() -> Self {
        let (directory, source) = volume();
        Self {
            target: directory.path().join("data/_data"),
            directory,
            source,
            settings: VolumeSettings {
                name: "data".to_owned(),
                ..VolumeSettings::default()
            },
        }
    }

    /// `freeze` runs before the last pass, and gives the result of the thaw.
    fn take(&self, limit: Duration, mut freeze: impl FnMut() -> io::Result<Duration>) -> Result<Mirrors, MirrorError> {
        let volumes = [(self.settings.clone(), self.source.clone())];
        Mirrors::take(self.directory.path(), &volumes, limit, &Control::default(), || {
            let result = freeze();
            let thaw: Thaw = Box::new(move || result);
            Ok(thaw)
        })
    }

    fn assert_mirrored_after(&self, change: impl Fn()) {
        let freeze = || {
            change();
            Ok(HOUR)
        };
        let mirrors = self.take(HOUR, freeze).unwrap();
        assert_same_tree(&self.source, &self.target);
        assert_eq!(mirrors.pause, HOUR);
    }

    /// Returns the bytes that one live pass reads.
    fn pass(&self, clock: Option<fn() -> SystemTime>) -> u64 {
        let mut mirror = Mirror::open(self.directory.path(), &self.settings, &self.source).unwrap();
        (mirror.tree.clock, mirror.tree.has_reflinks) = (clock, false);
        let control = Control::default();
        mirror
            .tree
            .update(Limits {
                control: &control,
                deadline: None,
            })
            .unwrap();
        assert_same_tree(&self.source, &self.target);
        control.read_bytes()
    }
}

fn much_later() -> SystemTime {
    SystemTime::now() + HOUR
}

/// Waits until a write gets another ctime than the earlier ones.
fn wait_for_tick(site: &Site) {
    let touch = || {
        write_file(&site.directory.path().join("tick"), 1)
            .metadata()
            .unwrap()
            .modified()
            .unwrap()
    };
    let first = touch();
    while touch() <= first + Duration::from_millis(10) {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// <https://github.com/restic/restic/issues/5711>
#[test]
fn last_pass_mirrors_changed_data_also_with_equal_size_and_mtime() {
    let site = Site::new();
    let large = write_file(&site.source.join("large"), (9 << 20) + 5);
    let [grows, shrinks, sparse] =
        ["grows", "shrinks", "sparse"].map(|name| write_file(&site.source.join(name), 30_000));
    grows.set_permissions(Permissions::from_mode(0o4750)).unwrap();
    site.assert_mirrored_after(|| {
        let modified = large.metadata().unwrap().modified().unwrap();
        for offset in [0, 8_191, 5 << 20, (9 << 20) + 3] {
            large.write_all_at(b"XX", offset).unwrap();
        }
        rustix::fs::fallocate(
            &large,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            20_000,
            100_000,
        )
        .unwrap();
        large.set_modified(modified).unwrap();
        grows.write_all_at(b"more", 90_000).unwrap();
        shrinks.set_len(9_000).unwrap();
        sparse.set_len(0).unwrap();
        sparse.write_all_at(b"end", 900_000).unwrap();
        // tmpfs has user attributes only since Linux 6.6.
        let _ = rustix::fs::fsetxattr(&shrinks, "user.test", b"value", XattrFlags::empty());
    });
    assert!(fs::metadata(site.target.join("sparse")).unwrap().blocks() < 500);
}

#[test]
fn each_type_replaces_each_other_and_no_symlink_is_followed() {
    let site = Site::new();
    let outside = site.directory.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "kept").unwrap();
    write_file(&site.source.join(OsStr::from_bytes(b"\xff\n")), 0);
    write_file(&site.source.join("3-shared"), 50);
    symlink("nowhere", site.source.join("symlink")).unwrap();
    let create = |path: &Path, kind: usize| match kind {
        0 => fs::write(path, path.as_os_str().as_bytes()),
        1 => fs::create_dir(path).and_then(|()| fs::write(path.join("file"), "inside")),
        2 => symlink(&outside, path),
        3 => symlink(outside.join("file"), path),
        4 => fs::hard_link(site.source.join("3-shared"), path),
        5 => fs::hard_link(site.source.join("symlink"), path),
        _ => rustix::fs::mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0).map_err(io::Error::from),
    };
    let path = |index: usize| site.source.join(index.to_string());
    (0..49).for_each(|index| create(&path(index), index / 7).unwrap());
    site.pass(Some(much_later));
    wait_for_tick(&site);
    site.assert_mirrored_after(|| {
        for index in 0..49 {
            fs::remove_file(path(index))
                .or_else(|_| fs::remove_dir_all(path(index)))
                .unwrap();
            create(&path(index), index % 7).unwrap();
        }
    });
    assert_eq!(fs::read(outside.join("file")).unwrap(), b"kept");
}

#[test]
fn settled_files_are_not_read_until_they_change_or_their_directories_swap() {
    let site = Site::new();
    for name in ["a", "b"] {
        fs::create_dir(site.source.join(name)).unwrap();
        fs::write(site.source.join(name).join("file"), name).unwrap();
    }
    let identity = || {
        let found = fs::metadata(site.target.join("a/file")).unwrap();
        (found.ino(), found.ctime(), found.ctime_nsec())
    };
    assert_eq!(site.pass(None), 2);
    let first = identity();
    wait_for_tick(&site);
    assert_eq!(site.pass(Some(|| SystemTime::UNIX_EPOCH)), 2);
    assert_eq!(site.pass(Some(much_later)), 2);
    assert_eq!((site.pass(None), identity()), (0, first));

    let file = File::options().write(true).open(site.source.join("a/file")).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"c", 0).unwrap();
    file.set_modified(modified).unwrap();
    assert_eq!(site.pass(Some(much_later)), 1);
    assert_ne!(identity(), first);
    for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
        fs::rename(site.source.join(from), site.source.join(to)).unwrap();
    }
    assert_eq!(site.pass(None), 2);
}

#[test]
fn mirror_is_repaired_after_a_reboot() {
    let site = Site::new();
    write_file(&site.source.join("file"), 100);
    site.pass(Some(much_later));
    let path = site.target.with_file_name(RECORDS_FILE);
    fs::write(&path, fs::read_to_string(&path).unwrap().replacen('-', "+", 1)).unwrap();
    fs::write(site.target.join("file"), [0; 100]).unwrap();
    fs::create_dir_all(site.target.join("left/over")).unwrap();
    assert_eq!(site.pass(Some(much_later)), 100);
}

#[test]
fn deepest_tree_is_mirrored_and_removed() {
    let site = Site::new();
    let path = "d/".repeat(MAX_DEPTH);
    fs::create_dir_all(site.source.join(&path)).unwrap();
    site.assert_mirrored_after(|| {
        assert!(site.target.join(&path).is_dir());
        fs::remove_dir_all(site.source.join("d")).unwrap();
    });
}

#[test]
fn slow_pass_freezes_nothing_and_an_early_thaw_voids_the_copy() {
    let site = Site::new();
    let error = site.take(Duration::ZERO, || panic!("frozen")).unwrap_err();
    assert!(matches!(error, MirrorError::PauseTooLong { .. }), "{error}");
    for (kind, expected) in [(io::ErrorKind::TimedOut, 1), (io::ErrorKind::Interrupted, MAX_FREEZES)] {
        let mut freezes = 0;
        let freeze = || {
            freezes += 1;
            Err(kind.into())
        };
        site.take(HOUR, freeze).unwrap_err();
        assert_eq!(freezes, expected);
    }
}

#[test]
fn deadline_ends_the_copy_of_a_file() {
    let control = Control::default();
    let pair = data::FilePair {
        source: tempfile::tempfile().unwrap(),
        target: tempfile::tempfile().unwrap(),
        limits: Limits {
            control: &control,
            deadline: Some(Instant::now()),
        },
    };
    pair.source.write_all_at(b"data", 0).unwrap();
    assert_eq!(pair.copy(4).unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!(pair.patch(4).unwrap_err().kind(), io::ErrorKind::TimedOut);
}
