//! WAL tests without faults: written data is recovered after reopening.

use super::*;

#[test]
fn first_start_is_empty_and_creates_persistent_identity() {
    let scratch = TempDataDir::new();
    let OpenedDisk {
        disk,
        origin,
        recovered,
        ..
    } = scratch.open();
    assert!(origin.identity.member != 0 && origin.identity.cluster != 0);
    assert_eq!(recovered.hard_state, HardState::default());
    assert!(recovered.snapshot.is_none() && recovered.entries.is_empty());
    drop(disk);
    assert_eq!(scratch.open().origin, origin);
    assert_ne!(TempDataDir::new().open().origin, origin);
}

#[test]
fn the_directory_is_private_and_locked() {
    use std::os::unix::fs::PermissionsExt as _;
    let scratch = TempDataDir::new();
    let opened = scratch.open();
    let mode = fs::metadata(scratch.data_dir()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    assert!(matches!(scratch.try_open(), Err(DiskError::InUse { path, .. }) if path == scratch.data_dir()));
    drop(opened);
    scratch.open();
}

#[test]
fn entries_and_hard_state_are_recovered() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        disk.persist(&wal_write_batch(entries(1..=3, 1), Some(hard_state(1, 5, 0))))
            .unwrap();
        persist(disk, entries(4..=4, 2));
        disk.persist(&Persist {
            must_sync: false,
            ..wal_write_batch(Vec::new(), Some(hard_state(2, 6, 3)))
        })
        .unwrap();
        let metrics = disk.metrics();
        assert_eq!(metrics.fsync_count(), 2);
        assert!(metrics.bytes_written() > 4 * 40 && metrics.last_fsync_us() > 0);
    });
    for _ in 0..2 {
        let recovered = scratch.recover_state();
        assert_eq!(recovered.entries, [entries(1..=3, 1), entries(4..=4, 2)].concat());
        assert_eq!(recovered.hard_state, hard_state(2, 6, 3));
    }
}

#[test]
fn overwriting_entries_truncates_log_suffix() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=5, 1));
        persist(disk, entries(3..=4, 2));
        persist(disk, entries(5..=5, 3));
        persist(disk, entries(4..=4, 4));
    });
    let expected = [entries(1..=2, 1), entries(3..=3, 2), entries(4..=4, 4)].concat();
    assert_eq!(scratch.recover_state().entries, expected);
    scratch.with_disk(|disk| persist(disk, entries(1..=1, 5)));
    assert_eq!(scratch.recover_state().entries, entries(1..=1, 5));
}

#[test]
fn log_spans_segments_and_restarts() {
    let scratch = TempDataDir::new();
    for run in 0..5 {
        scratch.with_disk(|disk| {
            for index in run * 40 + 1..=run * 40 + 40 {
                let state = hard_state(run + 1, 3, index - 1);
                disk.persist(&wal_write_batch(entries(index..=index, run + 1), Some(state)))
                    .unwrap();
            }
        });
    }
    assert!(scratch.segment_numbers().len() > 5, "{:?}", scratch.segment_numbers());
    let recovered = scratch.recover_state();
    let expected: Vec<Entry> = (0..5)
        .flat_map(|run| entries(run * 40 + 1..=run * 40 + 40, run + 1))
        .collect();
    assert_eq!(recovered.entries, expected);
    assert_eq!(recovered.hard_state, hard_state(5, 3, 199));
}

#[test]
fn batches_and_entries_may_be_larger_than_a_segment() {
    let scratch = TempDataDir::new();
    let large = entry(201, 2, &[8; 10_000]);
    scratch.with_disk(|disk| {
        disk.persist(&wal_write_batch(entries(1..=200, 1), Some(hard_state(1, 2, 150))))
            .unwrap();
        persist(disk, vec![large.clone()]);
        let many = [
            entries(202..=300, 2),
            vec![entry(301, 2, &[9; 5000])],
            entries(302..=310, 2),
        ];
        disk.persist(&wal_write_batch(many.concat(), Some(hard_state(2, 0, 200))))
            .unwrap();
    });
    let recovered = scratch.recover_state();
    assert_eq!(recovered.entries.len(), 310);
    assert_eq!(recovered.entries[200], large);
    assert_eq!(recovered.entries[300].data[..], [9; 5000]);
    assert_eq!(recovered.hard_state, hard_state(2, 0, 200));
    scratch.with_disk(|disk| persist(disk, entries(311..=311, 2)));
    assert_eq!(scratch.recover_state().entries.len(), 311);
}

#[test]
fn gaps_and_oversized_entries_are_rejected() {
    let scratch = TempDataDir::new();
    let mut disk = scratch.open().disk;
    persist(&mut disk, entries(1..=2, 1));
    let gap = disk.persist(&wal_write_batch(entries(4..=4, 1), None));
    assert!(matches!(gap, Err(DiskError::Gap { after: 2, found: 4 })));
    let next = disk.persist(&wal_write_batch(entries(3..=3, 1), None));
    assert!(matches!(next, Err(DiskError::Stopped)));
    drop(disk);

    let mut disk = scratch.open().disk;
    let huge = entry(3, 1, &vec![0; berth_replica::MAX_ENTRY_BYTES]);
    let result = disk.persist(&wal_write_batch(vec![huge], None));
    assert!(matches!(result, Err(DiskError::TooLarge { index: 3, .. })));
    drop(disk);
    assert_eq!(scratch.recover_state().entries, entries(1..=2, 1));
}

#[test]
fn long_log_is_recovered() {
    const LOG_ENTRY_COUNT: u64 = 100_000;
    let scratch = TempDataDir::new();
    let mut disk = Disk::open(&scratch.data_dir(), &NewMember::default()).unwrap().disk;
    for first in (1..=LOG_ENTRY_COUNT).step_by(1000) {
        let thousand = (first..first + 1000).map(|index| entry(index, 1, &[5; 256]));
        persist(&mut disk, thousand.collect());
    }
    drop(disk);
    let opened = Disk::open(&scratch.data_dir(), &NewMember::default()).unwrap();
    assert_eq!(opened.recovered.entries.len() as u64, LOG_ENTRY_COUNT);
}

#[test]
fn stopped_store_gives_up_its_spare_segment_and_no_entry() {
    for count in [1, 60, 200] {
        let scratch = TempDataDir::new();
        scratch.with_disk(|disk| {
            for entry in entries(1..=count, 1) {
                persist(disk, vec![entry]);
            }
            wait_until("a spare segment", || disk.log.preparer().has_spare());
        });
        let mut segments = scratch.segment_numbers();

        crate::disk::log::remove_spares(&scratch.data_dir().join("log"), &small_options()).unwrap();

        segments.pop();
        assert_eq!(scratch.segment_numbers(), segments);
        assert_eq!(scratch.recover_state().entries, entries(1..=count, 1));
    }
}
