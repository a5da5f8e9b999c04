//! Background I/O loses no data, whether throttled or not.

use super::*;
use crate::disk::files;
use crate::disk::throttle::{FilesPendingDeletion, IoThrottle};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

const LARGE_FILE_BYTES: u64 = 5 << 20;

fn large_file(path: &Path) -> fs::File {
    let file = files::create(path).unwrap();
    files::write_zeros(&file, path, 0, LARGE_FILE_BYTES).unwrap();
    file
}

#[test]
fn segment_is_fully_allocated_and_zeroed_even_when_urgent() {
    for is_awaited in [false, true] {
        let (scratch, throttle) = (TempDataDir::new(), IoThrottle::new(Arc::default()));
        let path = scratch.0.join("segment");
        let file = files::create(&path).unwrap();
        throttle.set_disabled(is_awaited);
        throttle.write_zeros(&file, &path, 0, LARGE_FILE_BYTES).unwrap();
        let bytes = fs::read(&path).unwrap();
        assert!(bytes.len() as u64 == LARGE_FILE_BYTES && berth_replica::wal::is_all_zeros(&bytes));
        assert!(
            file.metadata().unwrap().blocks() * 512 >= LARGE_FILE_BYTES,
            "the segment is sparse"
        );
    }
}

#[test]
fn wal_recovers_when_writes_outpace_zero_fill() {
    let scratch = TempDataDir::new();
    let options = Options {
        segment_bytes: 4 << 20,
        ..small_options()
    };
    let open = || Disk::open_with(&scratch.data_dir(), &NewMember::default(), options.clone()).unwrap();
    let written: Vec<Entry> = (1..=12).map(|at| entry(at.into(), 1, &vec![at; 1 << 20])).collect();
    for part in written.chunks(7) {
        let mut disk = open().disk;
        part.iter().for_each(|one| persist(&mut disk, vec![one.clone()]));
    }
    assert!(open().recovered.entries == written);
}

#[test]
fn unlinked_files_are_truncated_but_hard_linked_files_stay_intact() {
    let scratch = TempDataDir::new();
    let (dir, copy) = (scratch.0.join("old"), scratch.0.join("copy"));
    fs::create_dir(&dir).unwrap();
    let [single, linked] = ["single", "linked"].map(|name| large_file(&dir.join(name)));
    fs::hard_link(dir.join("linked"), copy).unwrap();
    let held = FilesPendingDeletion::open(&dir);
    fs::remove_dir_all(&dir).unwrap();
    IoThrottle::new(Arc::default()).truncate_unlinked_files(held);
    let lengths = [single, linked].map(|file| file.metadata().unwrap().len());
    assert_eq!(lengths, [1 << 20, LARGE_FILE_BYTES]);
}
