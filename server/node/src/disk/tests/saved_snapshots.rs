//! SavedSnapshots: published whole, checked before use, two of them kept together with the log they need.

use super::*;
use berth_replica::wal::SavedSnapshots as _;

fn save(disk: &Disk, mark: &SnapshotMark, store: &Store) {
    disk.snapshots().save(mark, store).unwrap();
}

fn received(mark: SnapshotMark, store: Store, entries: Vec<Entry>, state: HardState) -> Persist {
    Persist {
        snapshot: Some((mark, Box::new(store))),
        must_sync: false,
        ..batch(entries, Some(state))
    }
}

/// 300 entries in many segments, snapshots at 100 and 200, the log compacted as far as it may be.
fn two_snapshots(scratch: &Scratch) {
    scratch.fill(|disk| {
        for index in 1..=300 {
            disk.persist(&batch(
                entries(index..=index, 1),
                Some(hard_state(1, 1, index - 1)),
            ))
            .unwrap();
            if index == 100 || index == 200 {
                save(disk, &mark(index, 1), &store(index));
                disk.compact(index).unwrap();
            }
            let first = scratch.segments()[0];
            assert!(
                first == 1 || index >= 200,
                "with one snapshot the whole log is kept"
            );
        }
        disk.compact(200).unwrap();
        disk.compact(299).unwrap();
    });
}

fn damage_database(scratch: &Scratch, index: u64) {
    flip(&scratch.snapshot(index, 1).join("image/db"), 300, 4);
}

fn check_snapshot(recovered: &Recovered, index: u64) {
    let (found, snapshot) = recovered.snapshot.as_ref().unwrap();
    assert_eq!(*found, mark(index, 1));
    assert_eq!(snapshot.digest(), store(index).digest());
}

#[test]
fn a_snapshot_comes_back_with_the_entries_after_it() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        disk.persist(&batch(entries(1..=10, 1), Some(hard_state(1, 4, 9))))
            .unwrap();
        save(disk, &mark(6, 1), &store(6));
        save(disk, &mark(6, 1), &store(6));
    });
    for _ in 0..3 {
        let recovered = scratch.recovered();
        check_snapshot(&recovered, 6);
        assert_eq!(recovered.entries, entries(7..=10, 1));
        assert_eq!(recovered.hard_state, hard_state(1, 4, 9));
    }
}

#[test]
fn a_large_snapshot_and_an_empty_one_come_back() {
    let scratch = Scratch::new();
    let mut large = store(2000);
    // With their events, too much to be checked by a second copy.
    for number in 0..5 {
        let put = Put::file(Key::parse(format!("/large{number}")).unwrap(), vec![3; 1 << 20]);
        large.apply(&Kind::Set(put).into()).unwrap();
    }
    scratch.fill(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &mark(1, 1), &Store::new());
    });
    assert_eq!(
        scratch.recovered().snapshot.unwrap().1.digest(),
        Store::new().digest()
    );
    scratch.fill(|disk| save(disk, &mark(9, 1), &large));
    assert_eq!(scratch.recovered().snapshot.unwrap().1.digest(), large.digest());
}

#[test]
fn a_very_large_state_is_a_plain_file_without_v3_too() {
    let scratch = Scratch::new();
    let mut large = Store::new();
    // Each stands in its key and in its event.
    for number in 0..33 {
        let put = Put::file(Key::parse(format!("/large{number}")).unwrap(), vec![3; 1 << 20]);
        large.apply(&Kind::Set(put).into()).unwrap();
    }
    scratch.fill(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &mark(9, 1), &large);
    });
    assert_eq!(names(&scratch.snapshot(9, 1).join("image")), ["chunks"]);
    let (found, state) = scratch.recovered().snapshot.unwrap();
    assert_eq!((found, state.digest()), (mark(9, 1), large.digest()));
}

#[test]
fn the_newest_two_are_kept() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=9, 1));
        for index in [2, 5, 3, 8] {
            save(disk, &mark(index, 1), &store(index));
        }
    });
    let kept = [8, 5].map(|index| format!("{index:016x}-{:016x}", 1));
    let mut names = names(&scratch.data().join("snapshots"));
    names.reverse();
    assert_eq!(names, kept);
}

#[test]
fn compaction_keeps_what_the_older_snapshot_needs() {
    let scratch = Scratch::new();
    two_snapshots(&scratch);
    let first = scratch.segments()[0];
    assert!(first > 2, "{:?}", scratch.segments());
    let recovered = scratch.recovered();
    check_snapshot(&recovered, 200);
    assert_eq!(recovered.entries, entries(201..=300, 1));
    assert_eq!(recovered.hard_state, hard_state(1, 1, 299));

    damage_database(&scratch, 200);
    for _ in 0..2 {
        let recovered = scratch.recovered();
        check_snapshot(&recovered, 100);
        assert_eq!(recovered.entries, entries(101..=300, 1));
    }
    // The damaged one counts no longer, so the good one stays when another is saved.
    scratch.fill(|disk| {
        save(disk, &mark(300, 1), &store(300));
        disk.compact(300).unwrap();
    });
    damage_database(&scratch, 300);
    check_snapshot(&scratch.recovered(), 100);
    assert_eq!(scratch.recovered().entries.len(), 200);
}

#[test]
fn compaction_goes_no_further_than_the_replica_allows() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        for index in 1..=200 {
            persist(disk, entries(index..=index, 1));
        }
        save(disk, &mark(150, 1), &store(150));
        save(disk, &mark(200, 1), &store(200));
        disk.compact(20).unwrap();
    });
    assert_eq!(scratch.segments()[0], 1);
    scratch.fill(|disk| {
        disk.compact(80).unwrap();
        wait_until("the first segment is gone", || scratch.segments()[0] > 1);
    });
    assert_eq!(scratch.recovered().snapshot.unwrap().0.index, 200);
}

#[test]
fn without_a_readable_snapshot_a_log_that_begins_later_is_refused() {
    let scratch = Scratch::new();
    two_snapshots(&scratch);
    damage_database(&scratch, 200);
    damage_database(&scratch, 100);
    for _ in 0..2 {
        let refused = scratch.try_open().map(|opened| opened.recovered.entries.len());
        assert!(matches!(refused, Err(DiskError::Corrupt { path, .. })
            if path == scratch.snapshot(200, 1).join("image")));
    }
    fs::remove_dir_all(scratch.data().join("snapshots")).unwrap();
    let refused = scratch.try_open().map(|opened| opened.recovered.entries.len());
    assert!(matches!(refused, Err(DiskError::Corrupt { path, .. }) if path == scratch.data().join("log")));
}

#[test]
fn a_log_from_the_beginning_makes_up_for_a_lost_snapshot() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &mark(5, 1), &store(5));
    });
    fs::write(scratch.snapshot(5, 1).join("manifest"), b"").unwrap();
    let recovered = scratch.recovered();
    assert!(recovered.snapshot.is_none());
    assert_eq!(recovered.entries, entries(1..=9, 1));
}

#[test]
fn damage_anywhere_in_a_snapshot_is_noticed() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=60, 1));
        save(disk, &mark(50, 1), &store(50));
    });
    drop(scratch.open());
    let aside = crate::disk::Aside::new(std::sync::Arc::default());
    let snapshots = crate::disk::Snapshots::open(&scratch.data().join("snapshots"), aside).unwrap();
    let snapshot = scratch.snapshot(50, 1);
    let inside = names(&snapshot.join("image"));
    let paths = inside.iter().map(|name| snapshot.join("image").join(name));
    let paths = paths.filter(|path| path.is_file());
    for path in paths.chain(["manifest", "level"].map(|name| snapshot.join(name))) {
        let length = fs::metadata(&path).unwrap().len();
        let length = usize::try_from(length).unwrap();
        for offset in (0..length).step_by((length / 64).max(1)) {
            flip(&path, offset, 2);
            assert!(snapshots.load((50, 1)).is_err(), "{} at {offset}", path.display());
            flip(&path, offset, 2);
        }
        let whole = fs::read(&path).unwrap();
        fs::write(&path, &whole[..length - 1]).unwrap();
        assert!(snapshots.load((50, 1)).is_err(), "{} cut", path.display());
        fs::write(&path, whole).unwrap();
    }
    assert_eq!(snapshots.load((50, 1)).unwrap().1.digest(), store(50).digest());
    // As earlier versions leave it.
    fs::remove_file(snapshot.join("level")).unwrap();
    assert_eq!(
        snapshots.load((50, 1)).unwrap().0,
        SnapshotMark {
            level: 0,
            ..mark(50, 1)
        }
    );
}

#[test]
fn what_was_left_half_made_is_cleared_away() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &mark(5, 1), &store(5));
    });
    let draft = scratch.snapshot(9, 1).with_extension("tmp");
    fs::create_dir_all(draft.join("image")).unwrap();
    fs::write(draft.join("image/db"), b"half").unwrap();
    let generating = scratch
        .snapshot(5, 1)
        .join("image/snap.00FFFFFFFFFFFFFF.generating");
    fs::write(&generating, b"").unwrap();
    fs::write(scratch.data().join("log/prepare.tmp"), b"half").unwrap();
    check_snapshot(&scratch.recovered(), 5);
    assert!(!draft.exists() && !generating.exists());
}

#[test]
fn a_snapshot_of_a_newer_version_is_refused() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=9, 1));
        save(disk, &mark(5, 1), &store(5));
    });
    let manifest = scratch.snapshot(5, 1).join("manifest");
    let text = fs::read_to_string(&manifest).unwrap();
    fs::write(&manifest, text.replace("berth-snapshot 1", "berth-snapshot 3")).unwrap();
    let refused = scratch.try_open().map(|opened| opened.recovered.entries.len());
    assert!(matches!(refused, Err(DiskError::Version { path, found: 3, known: 2 }) if path == manifest));
}

#[test]
fn a_received_snapshot_voids_what_stood_before() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=8, 1));
        disk.persist(&received(
            mark(100, 1),
            store(100),
            Vec::new(),
            hard_state(3, 2, 100),
        ))
        .unwrap();
        persist(disk, entries(101..=103, 3));
    });
    let recovered = scratch.recovered();
    check_snapshot(&recovered, 100);
    assert_eq!(recovered.entries, entries(101..=103, 3));
    assert_eq!(recovered.hard_state, hard_state(3, 2, 100));

    // The log before it cannot stand in for it.
    damage_database(&scratch, 100);
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
}

#[test]
fn a_received_snapshot_overrules_the_entries_behind_its_mark() {
    let scratch = Scratch::new();
    scratch.fill(|disk| {
        persist(disk, entries(1..=8, 0));
        disk.persist(&received(
            mark(5, 1),
            store(5),
            entries(6..=6, 1),
            hard_state(1, 2, 5),
        ))
        .unwrap();
    });
    let recovered = scratch.recovered();
    check_snapshot(&recovered, 5);
    assert_eq!(recovered.entries, entries(6..=6, 1));
}

#[test]
fn a_snapshot_that_was_saved_before_the_log_knew_counts() {
    // The process ended between the snapshot and its mark in the log: ahead of the log, and against it.
    for (last, term) in [(3, 1), (8, 0)] {
        let scratch = Scratch::new();
        scratch.fill(|disk| {
            disk.persist(&batch(entries(1..=last, term), Some(hard_state(term, 2, 1))))
                .unwrap();
            save(disk, &mark(5, 1), &store(5));
        });
        let mut opened = scratch.open();
        check_snapshot(&opened.recovered, 5);
        assert!(opened.recovered.entries.is_empty());
        assert_eq!(
            (
                opened.recovered.hard_state.term,
                opened.recovered.hard_state.commit
            ),
            (1, 5)
        );
        persist(&mut opened.disk, entries(6..=7, 2));
        drop(opened);
        for _ in 0..2 {
            let recovered = scratch.recovered();
            check_snapshot(&recovered, 5);
            assert_eq!(recovered.entries, entries(6..=7, 2));
        }
    }
}

#[test]
fn snapshots_are_saved_while_the_log_is_written() {
    let scratch = Scratch::new();
    let mut disk = scratch.open().disk;
    persist(&mut disk, entries(1..=1, 1));
    let snapshots = disk.snapshots();
    let saver = std::thread::spawn(move || {
        for index in 1..=5 {
            snapshots.save(&mark(index, 1), &store(index)).unwrap();
        }
    });
    for index in 2..=200 {
        persist(&mut disk, entries(index..=index, 1));
        disk.compact(index).unwrap();
    }
    saver.join().unwrap();
    drop(disk);
    let recovered = scratch.recovered();
    check_snapshot(&recovered, 5);
    assert_eq!(recovered.entries, entries(6..=200, 1));
}

#[test]
fn with_v3_a_snapshot_is_a_plain_file_and_a_damaged_one_leads_back_to_the_database() {
    let scratch = Scratch::new();
    let with_v3 = SnapshotMark {
        level: berth_store::V3_LEVEL,
        ..mark(2_000, 1)
    };
    scratch.fill(|disk| {
        disk.persist(&batch(entries(1..=2_000, 1), Some(hard_state(1, 1, 2_000))))
            .unwrap();
        save(disk, &mark(100, 1), &store(100));
        save(disk, &with_v3, &store(2_000));
    });
    let (found, state) = scratch.open().recovered.snapshot.unwrap();
    assert_eq!((found, state.digest()), (with_v3, store(2_000).digest()));
    flip(&scratch.snapshot(2_000, 1).join("image/chunks"), 9_000, 4);
    check_snapshot(&scratch.open().recovered, 100);
}

/// Receives states of many shapes, so that no log stands in for them. sled rewrites about one in eight when it reads them.
fn with_many_snapshots(check: impl Fn(&Scratch, &std::path::Path, &Store)) {
    for keys in (20..70).step_by(2) {
        let (scratch, mut state) = (Scratch::new(), store(20 + keys));
        for number in 0..keys {
            let put = Put::file(Key::parse(format!("/l{number}")).unwrap(), vec![3; 3000]);
            state.apply(&Kind::Set(put).into()).unwrap();
        }
        let snapshot = received(mark(9, 1), state.clone(), Vec::new(), hard_state(1, 0, 9));
        scratch.fill(|disk| disk.persist(&snapshot).unwrap());
        check(&scratch, &scratch.snapshot(9, 1).join("image"), &state);
    }
}

#[test]
fn loading_a_snapshot_changes_none_of_its_files() {
    with_many_snapshots(|scratch, image, state| {
        let contents = || (names(image), std::fs::read(image.join("db")).unwrap());
        let before = contents();
        assert_eq!(scratch.recovered().snapshot.unwrap().1.digest(), state.digest());
        assert!(contents() == before);
        assert_eq!(
            names(&scratch.data().join("snapshots")).len(),
            1,
            "the copy stays"
        );
    });
}

#[test]
fn a_snapshot_that_an_earlier_version_has_read_in_place_is_the_last_resort() {
    let rewritten = std::cell::Cell::new(0);
    with_many_snapshots(|scratch, image, state| {
        let before = names(image);
        let config = sled::Config::new().path(image).flush_every_ms(None);
        assert!(config.open().unwrap().iter().count() > 0);
        // sled's threads may write until they release its lock.
        std::fs::File::open(image.join("db")).unwrap().lock().unwrap();
        let is_rewritten = names(image) != before;
        rewritten.set(rewritten.get() + usize::from(is_rewritten));
        let opened = scratch.open();
        assert_eq!(opened.recovered.snapshot.unwrap().1.digest(), state.digest());
        assert_eq!(opened.disk.snapshots().load((9, 1)).is_err(), is_rewritten);
    });
    assert!(rewritten.get() > 0, "sled has rewritten none");
}

#[test]
fn a_rewritten_snapshot_stands_in_for_a_newer_one_that_is_damaged() {
    let scratch = Scratch::new();
    two_snapshots(&scratch);
    damage_database(&scratch, 200);
    // So it is after the next start: sled's new page table is not in the manifest, and was removed.
    let image = scratch.snapshot(100, 1).join("image");
    let table = names(&image).into_iter().find(|name| name.starts_with("snap."));
    std::fs::remove_file(image.join(table.unwrap())).unwrap();
    let recovered = scratch.recovered();
    check_snapshot(&recovered, 100);
    assert_eq!(recovered.entries, entries(101..=300, 1));
}
