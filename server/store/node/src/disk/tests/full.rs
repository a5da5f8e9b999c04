//! Disk-full handling: early detection, no data loss, and recovery once space is freed.

use super::*;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::io::Write as _;

/// A tmpfs of the given size, unmounted on drop.
struct SmallDisk {
    scratch: TempDataDir,
}

impl SmallDisk {
    fn new(kib: u64) -> SmallDisk {
        let scratch = TempDataDir::new();
        let size = std::ffi::CString::new(format!("size={kib}k")).unwrap();
        mount("tmpfs", &scratch.0, "tmpfs", MountFlags::empty(), size.as_c_str())
            .expect("these tests mount a tmpfs, which requires root");
        SmallDisk { scratch }
    }

    fn filler_file_path(&self) -> PathBuf {
        self.scratch.0.join("filler")
    }

    /// Uses up all free space.
    fn fill_up(&self) {
        let mut file = fs::File::options()
            .create(true)
            .append(true)
            .open(self.filler_file_path())
            .unwrap();
        while file.write_all(&[1; 4096]).is_ok() {}
    }

    fn remove_filler_file(&self) {
        fs::remove_file(self.filler_file_path()).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        unmount(&self.scratch.0, UnmountFlags::DETACH).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_stops_proposals_and_loses_nothing() {
    let small = SmallDisk::new(256);
    let scratch = &small.scratch;
    let mut disk = scratch.open().disk;
    let free_space = disk.free_space();
    persist(&mut disk, entries(1..=1, 1));
    wait_until("a spare segment", || scratch.segment_numbers() == [1, 2]);
    assert!(free_space.is_available());
    small.fill_up();
    // Writes still succeed in the preallocated WAL segments until the full disk is detected.
    let mut last = 1;
    while scratch.segment_numbers() == [1, 2] && last < 80 {
        last += 1;
        persist(&mut disk, entries(last..=last, 1));
    }
    wait_until("disk reported full", || !free_space.is_available());
    // The WAL still has reserve space for TTL renewals.
    assert!(disk.has_reserved_wal_space());
    while disk.has_reserved_wal_space() {
        last += 1;
        persist(&mut disk, entries(last..=last, 1));
    }
    // Writes that were already in flight still fit.
    disk.persist(&wal_write_batch(Vec::new(), Some(hard_state(1, 3, last))))
        .unwrap();
    drop(disk);

    let OpenedDisk {
        mut disk, recovered, ..
    } = scratch.open();
    assert_eq!(recovered.entries, entries(1..=last, 1));
    assert_eq!(recovered.hard_state, hard_state(1, 3, last));
    let free_space = disk.free_space();
    wait_until("disk reported full after a restart", || !free_space.is_available());
    small.remove_filler_file();
    wait_until("free space reported again", || free_space.is_available());
    assert!(disk.has_reserved_wal_space());
    for _ in 0..200 {
        last += 1;
        persist(&mut disk, entries(last..=last, 2));
    }
    drop(disk);
    assert_eq!(scratch.recover_state().entries.len() as u64, last);
}

#[test]
#[ignore = "needs root"]
fn write_waits_for_space_and_resumes() {
    let small = SmallDisk::new(256);
    let mut disk = small.scratch.open().disk;
    wait_until("a spare segment", || small.scratch.segment_numbers() == [1, 2]);
    let free_space = disk.free_space();
    small.fill_up();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("disk reported full", || !free_space.is_available());
            small.remove_filler_file();
        });
        for index in 1..=300 {
            persist(&mut disk, entries(index..=index, 1));
        }
    });
    drop(disk);
    assert_eq!(small.scratch.recover_state().entries, entries(1..=300, 1));
}

#[test]
#[ignore = "needs root"]
fn write_times_out_on_full_disk_without_corruption() {
    let small = SmallDisk::new(256);
    let options = Options {
        space_timeout: Duration::from_millis(50),
        ..super::small_options()
    };
    let mut disk = Disk::open_with(&small.scratch.data_dir(), &NewMember::default(), options)
        .unwrap()
        .disk;
    wait_until("a spare segment", || small.scratch.segment_numbers() == [1, 2]);
    small.fill_up();
    let mut written = 0;
    let error = loop {
        match disk.persist(&wal_write_batch(entries(written + 1..=written + 1, 1), None)) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, DiskError::NoSpace { .. }), "{error:?}");
    assert!(written > 60);
    assert!(matches!(disk.compact(1), Err(DiskError::Stopped)));
    drop(disk);
    assert_eq!(small.scratch.recover_state().entries, entries(1..=written, 1));
}

#[test]
#[ignore = "needs root"]
fn the_reserve_is_left_free() {
    let small = SmallDisk::new(1024);
    let options = Options {
        reserve_bytes: 512 << 10,
        ..super::small_options()
    };
    let opened = Disk::open_with(&small.scratch.data_dir(), &NewMember::default(), options).unwrap();
    let free_space = opened.disk.free_space();
    wait_until("a spare segment", || small.scratch.segment_numbers() == [1, 2]);
    assert!(free_space.is_available());
    fs::write(small.filler_file_path(), vec![1; 600 << 10]).unwrap();
    wait_until("disk reported full", || !free_space.is_available());
    small.remove_filler_file();
    wait_until("free space reported again", || free_space.is_available());
}

#[test]
#[ignore = "needs root"]
fn a_snapshot_that_does_not_fit_leaves_nothing_behind() {
    let small = SmallDisk::new(1024);
    let mut disk = small.scratch.open().disk;
    persist(&mut disk, entries(1..=9, 1));
    let result = disk.snapshots().save(&snapshot_meta(5, 1), &store_with_keys(5));
    assert!(matches!(result, Err(DiskError::NoSpace { .. })), "{result:?}");
    assert!(file_names(&small.scratch.data_dir().join("snapshots")).is_empty());
    drop(disk);
    assert!(small.scratch.recover_state().snapshot.is_none());
}
