//! Saved snapshots: published atomically, verified before use, and the newest two retained with the log they need.

use super::*;
use berth_replica::wal::SavedSnapshots as _;

fn save(disk: &Disk, mark: &SnapshotMeta, store: &Store) {
    disk.snapshots().save(mark, store).unwrap();
}

fn received_snapshot(mark: SnapshotMeta, store: Store, entries: Vec<Entry>, state: HardState) -> Persist {
    Persist {
        snapshot: Some((mark, Box::new(store))),
        must_sync: false,
        ..wal_write_batch(entries, Some(state))
    }
}

/// Writes 300 entries across many segments, snapshots at 100 and 200, and compacts as far as allowed.
fn write_log_with_two_snapshots(scratch: &TempDataDir) {
    scratch.with_disk(|disk| {
        for index in 1..=300 {
            disk.persist(&wal_write_batch(
                entries(index..=index, 1),
                Some(hard_state(1, 1, index - 1)),
            ))
            .unwrap();
            if index == 100 || index == 200 {
                save(disk, &snapshot_meta(index, 1), &store_with_keys(index));
                disk.compact(index).unwrap();
            }
            let first = scratch.segment_numbers()[0];
            assert!(first == 1 || index >= 200, "with one snapshot the whole log is kept");
        }
        disk.compact(200).unwrap();
        disk.compact(299).unwrap();
    });
}

fn corrupt_snapshot(scratch: &TempDataDir, index: u64) {
    flip_bit(&scratch.snapshot_path(index, 1).join("image/chunks"), 300, 4);
}

fn rewrite_as_database(scratch: &TempDataDir, index: u64, store: &Store) {
    let (path, mark) = (scratch.snapshot_path(index, 1), snapshot_meta(index, 1));
    crate::disk::snapshots::rewrite_as_database(&path, &mark, store).unwrap();
}

fn check_snapshot(recovered: &Recovered, index: u64) {
    let (found, snapshot) = recovered.snapshot.as_ref().unwrap();
    assert_eq!(*found, snapshot_meta(index, 1));
    assert_eq!(snapshot.digest(), store_with_keys(index).digest());
}

#[test]
fn snapshot_is_recovered_with_later_entries() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        disk.persist(&wal_write_batch(entries(1..=10, 1), Some(hard_state(1, 4, 9))))
            .unwrap();
        save(disk, &snapshot_meta(6, 1), &store_with_keys(6));
        save(disk, &snapshot_meta(6, 1), &store_with_keys(6));
    });
    for _ in 0..3 {
        let recovered = scratch.recover_state();
        check_snapshot(&recovered, 6);
        assert_eq!(recovered.entries, entries(7..=10, 1));
        assert_eq!(recovered.hard_state, hard_state(1, 4, 9));
    }
}

#[test]
fn large_and_empty_snapshots_are_recovered() {
    let scratch = TempDataDir::new();
    let mut large = store_with_keys(2000);
    for number in 0..5 {
        let put = Put::file(Key::parse(format!("/large{number}")).unwrap(), vec![3; 1 << 20]);
        large.apply(&Kind::Set(put).into()).unwrap();
    }
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &snapshot_meta(1, 1), &Store::new());
    });
    assert_eq!(
        scratch.recover_state().snapshot.unwrap().1.digest(),
        Store::new().digest()
    );
    scratch.with_disk(|disk| save(disk, &snapshot_meta(9, 1), &large));
    assert_eq!(scratch.recover_state().snapshot.unwrap().1.digest(), large.digest());
}

#[test]
fn newest_two_snapshots_are_kept() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=9, 1));
        for index in [2, 5, 3, 8] {
            save(disk, &snapshot_meta(index, 1), &store_with_keys(index));
        }
    });
    let kept = [8, 5].map(|index| format!("{index:016x}-{:016x}", 1));
    let mut names = file_names(&scratch.data_dir().join("snapshots"));
    names.reverse();
    assert_eq!(names, kept);
}

#[test]
fn compaction_keeps_entries_needed_by_older_snapshot() {
    let scratch = TempDataDir::new();
    write_log_with_two_snapshots(&scratch);
    let first = scratch.segment_numbers()[0];
    assert!(first > 2, "{:?}", scratch.segment_numbers());
    let recovered = scratch.recover_state();
    check_snapshot(&recovered, 200);
    assert_eq!(recovered.entries, entries(201..=300, 1));
    assert_eq!(recovered.hard_state, hard_state(1, 1, 299));

    corrupt_snapshot(&scratch, 200);
    for _ in 0..2 {
        let recovered = scratch.recover_state();
        check_snapshot(&recovered, 100);
        assert_eq!(recovered.entries, entries(101..=300, 1));
    }
    // The corrupt snapshot no longer counts as one of the two retained, so saving another keeps the older, valid one.
    scratch.with_disk(|disk| {
        save(disk, &snapshot_meta(300, 1), &store_with_keys(300));
        disk.compact(300).unwrap();
    });
    corrupt_snapshot(&scratch, 300);
    check_snapshot(&scratch.recover_state(), 100);
    assert_eq!(scratch.recover_state().entries.len(), 200);
}

#[test]
fn compaction_goes_no_further_than_the_replica_allows() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        for index in 1..=200 {
            persist(disk, entries(index..=index, 1));
        }
        save(disk, &snapshot_meta(150, 1), &store_with_keys(150));
        save(disk, &snapshot_meta(200, 1), &store_with_keys(200));
        disk.compact(20).unwrap();
    });
    assert_eq!(scratch.segment_numbers()[0], 1);
    scratch.with_disk(|disk| {
        disk.compact(80).unwrap();
        wait_until("the first segment is gone", || scratch.segment_numbers()[0] > 1);
    });
    assert_eq!(scratch.recover_state().snapshot.unwrap().0.index, 200);
}

#[test]
fn compacted_log_without_valid_snapshot_is_rejected() {
    let scratch = TempDataDir::new();
    write_log_with_two_snapshots(&scratch);
    corrupt_snapshot(&scratch, 200);
    corrupt_snapshot(&scratch, 100);
    for _ in 0..2 {
        let result = scratch.try_open().map(|opened| opened.recovered.entries.len());
        assert!(matches!(result, Err(DiskError::Corrupt { path, .. })
            if path == scratch.snapshot_path(200, 1).join("image")));
    }
    fs::remove_dir_all(scratch.data_dir().join("snapshots")).unwrap();
    let result = scratch.try_open().map(|opened| opened.recovered.entries.len());
    assert!(matches!(result, Err(DiskError::Corrupt { path, .. }) if path == scratch.data_dir().join("log")));
}

#[test]
fn complete_log_recovers_without_snapshot() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &snapshot_meta(5, 1), &store_with_keys(5));
    });
    fs::write(scratch.snapshot_path(5, 1).join("manifest"), b"").unwrap();
    let recovered = scratch.recover_state();
    assert!(recovered.snapshot.is_none());
    assert_eq!(recovered.entries, entries(1..=9, 1));
}

#[test]
fn corruption_anywhere_in_snapshot_is_detected() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=60, 1));
        save(disk, &snapshot_meta(50, 1), &store_with_keys(50));
    });
    drop(scratch.open());
    let throttle = crate::disk::IoThrottle::new(std::sync::Arc::default());
    let snapshots = crate::disk::Snapshots::open(&scratch.data_dir().join("snapshots"), throttle).unwrap();
    let snapshot = scratch.snapshot_path(50, 1);
    let inside = file_names(&snapshot.join("image"));
    let paths = inside.iter().map(|name| snapshot.join("image").join(name));
    let paths = paths.filter(|path| path.is_file());
    for path in paths.chain(["manifest", "level"].map(|name| snapshot.join(name))) {
        let length = fs::metadata(&path).unwrap().len();
        let length = usize::try_from(length).unwrap();
        for offset in (0..length).step_by((length / 64).max(1)) {
            flip_bit(&path, offset, 2);
            assert!(snapshots.load((50, 1)).is_err(), "{} at {offset}", path.display());
            flip_bit(&path, offset, 2);
        }
        let intact = fs::read(&path).unwrap();
        fs::write(&path, &intact[..length - 1]).unwrap();
        assert!(snapshots.load((50, 1)).is_err(), "{} cut", path.display());
        fs::write(&path, intact).unwrap();
    }
    assert_eq!(
        snapshots.load((50, 1)).unwrap().1.digest(),
        store_with_keys(50).digest()
    );
    // A snapshot from an older release has no `level` file, and must load with feature level 0.
    fs::remove_file(snapshot.join("level")).unwrap();
    assert_eq!(
        snapshots.load((50, 1)).unwrap().0,
        SnapshotMeta {
            level: 0,
            ..snapshot_meta(50, 1)
        }
    );
}

#[test]
fn leftover_temporary_files_are_removed() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &snapshot_meta(5, 1), &store_with_keys(5));
    });
    let temp_dir = scratch.snapshot_path(9, 1).with_extension("tmp");
    fs::create_dir_all(temp_dir.join("image")).unwrap();
    fs::write(temp_dir.join("image/db"), b"half").unwrap();
    let generating = scratch
        .snapshot_path(5, 1)
        .join("image/snap.00FFFFFFFFFFFFFF.generating");
    fs::write(&generating, b"").unwrap();
    fs::write(scratch.data_dir().join("log/prepare.tmp"), b"half").unwrap();
    check_snapshot(&scratch.recover_state(), 5);
    assert!(!temp_dir.exists() && !generating.exists());
}

#[test]
fn snapshot_with_newer_format_is_rejected() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &snapshot_meta(5, 1), &store_with_keys(5));
    });
    let manifest = scratch.snapshot_path(5, 1).join("manifest");
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace("berth-snapshot 2", "berth-snapshot 3")).unwrap();
    let result = scratch.try_open().map(|opened| opened.recovered.entries.len());
    assert!(matches!(result, Err(DiskError::Version { path, found: 3, known: 2 }) if path == manifest));
}

#[test]
fn received_snapshot_supersedes_earlier_log() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=8, 1));
        disk.persist(&received_snapshot(
            snapshot_meta(100, 1),
            store_with_keys(100),
            Vec::new(),
            hard_state(3, 2, 100),
        ))
        .unwrap();
        persist(disk, entries(101..=103, 3));
    });
    let recovered = scratch.recover_state();
    check_snapshot(&recovered, 100);
    assert_eq!(recovered.entries, entries(101..=103, 3));
    assert_eq!(recovered.hard_state, hard_state(3, 2, 100));

    // If a snapshot received from the leader is corrupt, opening fails: the older local log cannot rebuild that state.
    corrupt_snapshot(&scratch, 100);
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
}

#[test]
fn received_snapshot_discards_old_entries_after_its_index() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=8, 0));
        disk.persist(&received_snapshot(
            snapshot_meta(5, 1),
            store_with_keys(5),
            entries(6..=6, 1),
            hard_state(1, 2, 5),
        ))
        .unwrap();
    });
    let recovered = scratch.recover_state();
    check_snapshot(&recovered, 5);
    assert_eq!(recovered.entries, entries(6..=6, 1));
}

#[test]
fn snapshot_without_wal_marker_is_used() {
    // Crash between saving the snapshot and writing its WAL marker. The snapshot is ahead of the log in one
    // case and conflicts with it in the other.
    for (last, term) in [(3, 1), (8, 0)] {
        let scratch = TempDataDir::new();
        scratch.with_disk(|disk| {
            disk.persist(&wal_write_batch(entries(1..=last, term), Some(hard_state(term, 2, 1))))
                .unwrap();
            save(disk, &snapshot_meta(5, 1), &store_with_keys(5));
        });
        let mut opened = scratch.open();
        check_snapshot(&opened.recovered, 5);
        assert!(opened.recovered.entries.is_empty());
        assert_eq!(
            (opened.recovered.hard_state.term, opened.recovered.hard_state.commit),
            (1, 5)
        );
        persist(&mut opened.disk, entries(6..=7, 2));
        drop(opened);
        for _ in 0..2 {
            let recovered = scratch.recover_state();
            check_snapshot(&recovered, 5);
            assert_eq!(recovered.entries, entries(6..=7, 2));
        }
    }
}

#[test]
fn snapshots_are_saved_while_the_log_is_written() {
    let scratch = TempDataDir::new();
    let mut disk = scratch.open().disk;
    persist(&mut disk, entries(1..=1, 1));
    let snapshots = disk.snapshots();
    let saver = std::thread::spawn(move || {
        for index in 1..=5 {
            snapshots
                .save(&snapshot_meta(index, 1), &store_with_keys(index))
                .unwrap();
        }
    });
    for index in 2..=200 {
        persist(&mut disk, entries(index..=index, 1));
        disk.compact(index).unwrap();
    }
    saver.join().unwrap();
    drop(disk);
    let recovered = scratch.recover_state();
    check_snapshot(&recovered, 5);
    assert_eq!(recovered.entries, entries(6..=200, 1));
}

#[test]
fn a_corrupt_file_falls_back_to_the_database_of_an_older_release() {
    let scratch = TempDataDir::new();
    let with_v3 = SnapshotMeta {
        level: berth_store::V3_FEATURE_LEVEL,
        ..snapshot_meta(2_000, 1)
    };
    scratch.with_disk(|disk| {
        disk.persist(&wal_write_batch(entries(1..=2_000, 1), Some(hard_state(1, 1, 2_000))))
            .unwrap();
        save(disk, &snapshot_meta(100, 1), &store_with_keys(100));
        save(disk, &with_v3, &store_with_keys(2_000));
    });
    rewrite_as_database(&scratch, 100, &store_with_keys(100));
    let (found, state) = scratch.open().recovered.snapshot.unwrap();
    assert_eq!((found, state.digest()), (with_v3, store_with_keys(2_000).digest()));
    flip_bit(&scratch.snapshot_path(2_000, 1).join("image/chunks"), 9_000, 4);
    check_snapshot(&scratch.open().recovered, 100);
}

/// Runs `check` on snapshots of many sizes, because sled rewrites only about one database in eight when
/// reading it. Each is installed as if received from the leader, so that recovery cannot fall back to the
/// log.
fn with_many_snapshots(check: impl Fn(&TempDataDir, &std::path::Path, &Store)) {
    for keys in (20..70).step_by(2) {
        let (scratch, mut state) = (TempDataDir::new(), store_with_keys(20 + keys));
        for number in 0..keys {
            let put = Put::file(Key::parse(format!("/l{number}")).unwrap(), vec![3; 3000]);
            state.apply(&Kind::Set(put).into()).unwrap();
        }
        let snapshot = received_snapshot(snapshot_meta(9, 1), state.clone(), Vec::new(), hard_state(1, 0, 9));
        scratch.with_disk(|disk| disk.persist(&snapshot).unwrap());
        rewrite_as_database(&scratch, 9, &state);
        check(&scratch, &scratch.snapshot_path(9, 1).join("image"), &state);
    }
}

#[test]
fn loading_a_snapshot_changes_none_of_its_files() {
    with_many_snapshots(|scratch, database_dir, state| {
        let contents = || {
            (
                file_names(database_dir),
                std::fs::read(database_dir.join("db")).unwrap(),
            )
        };
        let before = contents();
        assert_eq!(scratch.recover_state().snapshot.unwrap().1.digest(), state.digest());
        assert!(contents() == before);
        assert_eq!(
            file_names(&scratch.data_dir().join("snapshots")).len(),
            1,
            "the temporary copy was not removed"
        );
    });
}

#[test]
fn snapshot_rewritten_by_older_release_is_last_resort() {
    let rewritten = std::cell::Cell::new(0);
    with_many_snapshots(|scratch, database_dir, state| {
        let before = file_names(database_dir);
        let config = sled::Config::new().path(database_dir).flush_every_ms(None);
        assert!(config.open().unwrap().iter().count() > 0);
        // Wait for sled to release its file lock, since its background threads may write until then.
        std::fs::File::open(database_dir.join("db")).unwrap().lock().unwrap();
        let is_rewritten = file_names(database_dir) != before;
        rewritten.set(rewritten.get() + usize::from(is_rewritten));
        let opened = scratch.open();
        assert_eq!(opened.recovered.snapshot.unwrap().1.digest(), state.digest());
        assert_eq!(opened.disk.snapshots().load((9, 1)).is_err(), is_rewritten);
    });
    assert!(rewritten.get() > 0, "sled has rewritten none");
}

#[test]
fn rewritten_snapshot_is_used_if_newer_one_is_corrupt() {
    let scratch = TempDataDir::new();
    write_log_with_two_snapshots(&scratch);
    corrupt_snapshot(&scratch, 200);
    rewrite_as_database(&scratch, 100, &store_with_keys(100));
    // Simulate a snapshot that sled rewrote, as seen after a restart: it has no page table file, because the
    // rewritten one was deleted for not being in the manifest.
    let database_dir = scratch.snapshot_path(100, 1).join("image");
    let table = file_names(&database_dir)
        .into_iter()
        .find(|name| name.starts_with("snap."));
    std::fs::remove_file(database_dir.join(table.unwrap())).unwrap();
    let recovered = scratch.recover_state();
    check_snapshot(&recovered, 100);
    assert_eq!(recovered.entries, entries(101..=300, 1));
}
