//! WAL recovery after corruption or torn writes: it must never panic or return an entry that was not written.

use super::*;
use berth_replica::wal::{
    self, HEADER_BYTES, Kind, Record, RecordPosition, ReplayedLog, SEGMENT_HEADER_BYTES, WalError,
};

/// Writes five synced batches to one segment and returns their end offsets.
fn write_five_batches(scratch: &TempDataDir) -> Vec<usize> {
    let mut ends = Vec::new();
    scratch.with_disk(|disk| {
        for index in 1..=5 {
            persist(disk, entries(index..=index, 1));
            ends.push(SEGMENT_HEADER_BYTES + usize::try_from(disk.metrics().bytes_written()).unwrap());
        }
    });
    ends
}

fn zero_bytes(path: &Path, range: std::ops::Range<usize>) {
    let mut bytes = fs::read(path).unwrap();
    bytes[range].fill(0);
    fs::write(path, bytes).unwrap();
}

/// Decodes the entries from the bytes of segment 1.
fn decode_segment_entries(bytes: &[u8]) -> Result<Vec<Entry>, WalError> {
    let path = Path::new("segment");
    let seed = wal::check_header(path, 1, bytes)?;
    let mut replay = ReplayedLog::default();
    replay.apply(path, bytes, &wal::scan(path, seed, bytes)?, 0)?;
    Ok(replay.entries)
}

#[test]
fn torn_final_write_is_discarded_at_any_offset() {
    let scratch = TempDataDir::new();
    let ends = write_five_batches(&scratch);
    let intact = fs::read(scratch.segment_path(1)).unwrap();
    for cut in ends[3]..ends[4] {
        let mut zeroed = intact.clone();
        zeroed[cut..].fill(0);
        fs::write(scratch.segment_path(1), zeroed).unwrap();
        let OpenedDisk {
            mut disk, recovered, ..
        } = scratch.open();

        // The last record survives only if the lost bytes were all zeros.
        let harmless = intact[cut..ends[4]].iter().all(|byte| *byte == 0) && recovered.entries.len() == 5;
        let kept = if harmless { 5 } else { 4 };
        assert_eq!(recovered.entries, entries(1..=kept, 1), "cut at {cut}");
        persist(&mut disk, entries(kept + 1..=kept + 1, 2));
        drop(disk);
        let expected = [entries(1..=kept, 1), entries(kept + 1..=kept + 1, 2)].concat();
        assert_eq!(scratch.recover_state().entries, expected, "after a cut at {cut}");
    }
}

#[test]
fn a_short_file_opens_only_if_it_ends_between_writes() {
    let scratch = TempDataDir::new();
    let ends = write_five_batches(&scratch);
    let intact = fs::read(scratch.segment_path(1)).unwrap();
    for cut in ends[2] + HEADER_BYTES..ends[3] {
        fs::write(scratch.segment_path(1), &intact[..cut]).unwrap();
        assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })), "{cut}");
    }

    fs::write(scratch.segment_path(1), &intact[..ends[2]]).unwrap();
    assert_eq!(scratch.recover_state().entries, entries(1..=3, 1));
}

#[test]
fn tail_of_discarded_write_does_not_reappear() {
    let scratch = TempDataDir::new();
    let mut start = 0;
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=1, 1));
        start = SEGMENT_HEADER_BYTES + usize::try_from(disk.metrics().bytes_written()).unwrap();
        persist(disk, entries(2..=20, 1));
    });
    // Simulate a torn write: the first sector of the last write is lost, while its other sectors reached the disk.
    zero_bytes(&scratch.segment_path(1), start..512);
    scratch.with_disk(|disk| persist(disk, entries(2..=2, 1)));
    assert_eq!(scratch.recover_state().entries, entries(1..=2, 1));
}

#[test]
fn batches_are_atomic() {
    let scratch = TempDataDir::new();
    let mut end = 0;
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=1, 1));
        disk.persist(&wal_write_batch(entries(2..=4, 2), Some(hard_state(2, 8, 2))))
            .unwrap();
        end = SEGMENT_HEADER_BYTES + usize::try_from(disk.metrics().bytes_written()).unwrap();
    });
    zero_bytes(&scratch.segment_path(1), end - 8..end);
    let recovered = scratch.recover_state();
    assert_eq!(recovered.entries, entries(1..=1, 1));
    assert_eq!(recovered.hard_state, HardState::default());
}

#[test]
fn bit_flips_in_last_segment_never_fabricate_entries() {
    let scratch = TempDataDir::new();
    let ends = write_five_batches(&scratch);
    let intact = fs::read(scratch.segment_path(1)).unwrap();
    let written = entries(1..=5, 1);
    for bit in 0..intact.len() * 8 {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let Ok(found) = decode_segment_entries(&bytes) else {
            continue;
        };

        assert!(
            bit / 8 >= ends[3],
            "only the last batch may be treated as torn: bit {bit}"
        );
        let kept = if bit / 8 < ends[4] { 4 } else { 5 };
        assert_eq!(found, written[..kept], "bit {bit}");
    }
}

#[test]
fn each_damaged_byte_of_an_idle_log_is_harmless_or_refused_with_a_remedy() {
    let scratch = TempDataDir::new();
    let mut end = 0;
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=1, 1));
        disk.persist(&wal_write_batch(entries(2..=3, 1), Some(hard_state(1, 1, 1))))
            .unwrap();
        disk.confirm_if_idle(wal::CONFIRMATION_DELAY_MS).unwrap();
        end = SEGMENT_HEADER_BYTES + usize::try_from(disk.metrics().bytes_written()).unwrap();
    });
    let intact = fs::read(scratch.segment_path(1)).unwrap();

    let mut random = fastrand::Rng::with_seed(1);
    for offset in SEGMENT_HEADER_BYTES..end + HEADER_BYTES {
        let mut bytes = intact.clone();
        bytes[offset] ^= random.u8(1..);
        fs::write(scratch.segment_path(1), bytes).unwrap();

        match scratch.try_open() {
            Ok(opened) => assert_eq!(opened.recovered.entries, entries(1..=3, 1), "offset {offset}"),
            // For this error, the member advises a replacement or a restore.
            Err(error) => assert!(matches!(error, DiskError::Corrupt { .. }), "offset {offset}: {error}"),
        }
    }
}

#[test]
fn lost_committed_entries_are_detected() {
    let scratch = TempDataDir::new();
    let mut end = 0;
    scratch.with_disk(|disk| {
        disk.persist(&wal_write_batch(entries(1..=2, 1), Some(hard_state(1, 1, 2))))
            .unwrap();
        end = SEGMENT_HEADER_BYTES + usize::try_from(disk.metrics().bytes_written()).unwrap();
    });
    // Simulate a disk that kept the commit index but lost the committed entries.
    let seed = wal::checksum_seed(&fs::read(scratch.segment_path(1)).unwrap()[..SEGMENT_HEADER_BYTES]);
    let mut bytes = fs::read(scratch.segment_path(1)).unwrap();
    let mut out = Vec::new();
    let position = RecordPosition {
        seed,
        offset: u32::try_from(end).unwrap(),
        synced: u32::try_from(end).unwrap(),
        last: true,
    };
    wal::write_record(&mut out, &Record::hard_state(&hard_state(1, 1, 3)), &position);
    bytes[end..end + out.len()].copy_from_slice(&out);
    fs::write(scratch.segment_path(1), bytes).unwrap();
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
}

#[test]
fn corruption_in_older_segment_is_reported_with_offset() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        for index in 1..=90 {
            persist(disk, entries(index..=index, 1));
        }
    });
    let intact = fs::read(scratch.segment_path(1)).unwrap();
    let used = 4096 - intact.iter().rev().take_while(|byte| **byte == 0).count();
    // Round up to include the trailing zero bytes (the term field) of the segment's final record, which were
    // mistaken for unused space.
    let used = used.next_multiple_of(8);
    for offset in 0..used {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1 << (offset % 8);
        fs::write(scratch.segment_path(1), bytes).unwrap();
        match scratch.try_open() {
            Err(DiskError::Corrupt {
                path, offset: found, ..
            }) => {
                assert_eq!(path, scratch.segment_path(1));
                assert!(found <= offset as u64, "damage at {offset}, reported at {found}");
            }
            // A version error is expected only if the corrupted byte is in the segment header's version field.
            Err(DiskError::Version { .. }) => assert!((8..12).contains(&offset)),
            other => panic!(
                "damage at {offset}: {:?}",
                other.map(|opened| opened.recovered.entries.len())
            ),
        }
    }
    let mut cut = intact.clone();
    cut.truncate(used / 2);
    fs::write(scratch.segment_path(1), cut).unwrap();
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
    fs::write(scratch.segment_path(1), intact).unwrap();
    assert_eq!(scratch.recover_state().entries, entries(1..=90, 1));
}

#[test]
fn open_fails_on_missing_files() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        for index in 1..=300 {
            persist(disk, entries(index..=index, 1));
        }
    });
    assert!(scratch.segment_numbers().len() > 3);
    for name in ["log/0000000000000001.wal", "log/0000000000000002.wal", "member"] {
        let path = scratch.data_dir().join(name);
        let moved = scratch.0.join("aside");
        fs::rename(&path, &moved).unwrap();
        let result = scratch.try_open().map(|opened| opened.recovered.entries.len());
        assert!(matches!(result, Err(DiskError::Corrupt { .. })), "{name}: {result:?}");
        fs::rename(&moved, &path).unwrap();
    }
    assert_eq!(scratch.recover_state().entries.len(), 300);

    for number in scratch.segment_numbers().into_iter().skip(1) {
        fs::remove_file(scratch.segment_path(number)).unwrap();
    }
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
    fs::remove_dir_all(scratch.data_dir().join("log")).unwrap();
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
}

#[test]
fn a_spare_segment_alone_is_no_empty_log() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=1, 1));
        wait_until("a spare segment", || scratch.segment_numbers() == [1, 2]);
    });

    fs::remove_file(scratch.segment_path(1)).unwrap();
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { .. })));
}

#[test]
fn corrupt_spare_segment_is_recreated() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        persist(disk, entries(1..=1, 1));
        wait_until("a spare segment", || scratch.segment_numbers() == [1, 2]);
    });
    for corrupted in [
        Vec::new(),
        vec![0; 4096],
        fs::read(scratch.segment_path(2)).unwrap()[..100].to_vec(),
    ] {
        fs::write(scratch.segment_path(2), corrupted).unwrap();
        assert_eq!(scratch.recover_state().entries, entries(1..=1, 1));
    }
    scratch.with_disk(|disk| {
        for index in 2..=100 {
            persist(disk, entries(index..=index, 1));
        }
    });
    assert_eq!(scratch.recover_state().entries, entries(1..=100, 1));
}

#[test]
fn newer_versions_and_record_kinds_are_rejected() {
    let scratch = TempDataDir::new();
    let ends = write_five_batches(&scratch);
    let intact = fs::read(scratch.segment_path(1)).unwrap();

    let mut newer = intact.clone();
    newer[8] = 2;
    fs::write(scratch.segment_path(1), newer).unwrap();
    let result = scratch.try_open().map(|opened| opened.recovered.entries.len());
    assert!(
        matches!(result, Err(DiskError::Version { found: 2, known: 1, .. })),
        "{result:?}"
    );

    // An otherwise valid record with an unknown kind, then one with an unknown flag.
    for (field, value) in [(16, 77), (20, 3)] {
        let mut bytes = intact.clone();
        let offset = ends[3];
        bytes[offset + field] = value;
        let position = u32::try_from(offset).unwrap().to_le_bytes();
        let head = crc32c::crc32c_append(wal::checksum_seed(&bytes[..SEGMENT_HEADER_BYTES]), &position);
        let crc = crc32c::crc32c_append(head, &bytes[offset + 4..offset + HEADER_BYTES]);
        bytes[offset..offset + 4].copy_from_slice(&crc.to_le_bytes());
        fs::write(scratch.segment_path(1), bytes).unwrap();
        let result = scratch.try_open().map(|opened| opened.recovered.entries.len());
        match result {
            Err(DiskError::Record { path, offset, .. }) => {
                assert_eq!((path, offset), (scratch.segment_path(1), ends[3] as u64));
            }
            other => panic!("{other:?}"),
        }
    }
    fs::write(scratch.segment_path(1), intact).unwrap();
    assert_eq!(scratch.recover_state().entries.len(), 5);

    let member = scratch.data_dir().join("member");
    let text = fs::read_to_string(&member).unwrap();
    fs::write(&member, text.replace("berth-data 1", "berth-data 4")).unwrap();
    assert!(matches!(scratch.try_open(), Err(DiskError::Version { found: 4, .. })));
    fs::write(&member, text.replace("cluster ", "cluster 1")).unwrap();
    assert!(matches!(scratch.try_open(), Err(DiskError::Corrupt { path, .. }) if path == member));
}

#[test]
fn random_bytes_yield_no_entries() {
    let scratch = TempDataDir::new();
    drop(scratch.open());
    let head = fs::read(scratch.segment_path(1)).unwrap()[..SEGMENT_HEADER_BYTES].to_vec();
    for seed in 0..2000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let length = random.usize(..5000);
        let mut bytes: Vec<u8> = (0..length).map(|_| random.u8(..)).collect();
        if seed % 4 != 0 {
            bytes.splice(..SEGMENT_HEADER_BYTES.min(length), head.iter().copied());
        }
        let found = decode_segment_entries(&bytes);
        assert!(found.is_err() || found.unwrap().is_empty(), "seed {seed}");
        if seed % 100 == 1 {
            fs::write(scratch.segment_path(1), &bytes).unwrap();
            match scratch.try_open().map(|opened| opened.recovered) {
                Ok(recovered) => assert!(recovered.entries.is_empty() && recovered.hard_state == HardState::default()),
                Err(error) => assert!(matches!(error, DiskError::Corrupt { .. }), "seed {seed}: {error}"),
            }
        }
    }
}

#[test]
fn well_formed_records_with_random_contents_do_not_panic() {
    let header = wal::encode_segment_header(1, 42);
    let seed = wal::checksum_seed(&header);
    for round in 0..2000 {
        let mut random = fastrand::Rng::with_seed(round);
        let mut bytes = header.to_vec();
        for _ in 0..random.u8(..8) {
            let kinds = [Kind::Entry, Kind::HardState, Kind::Snapshot, Kind::Seal];
            let length = random.u8(..64);
            let any = Record {
                kind: kinds[random.usize(..4)],
                index: if random.u8(..8) == 0 { u64::MAX } else { random.u64(..4) },
                term: random.u64(..4),
                data: (0..length).map(|_| random.u8(..)).collect(),
            };
            let position = RecordPosition {
                seed,
                offset: u32::try_from(bytes.len()).unwrap(),
                synced: random.u32(..400),
                last: random.u8(..3) != 0,
            };
            wal::write_record(&mut bytes, &any, &position);
        }
        bytes.resize(bytes.len() + 100, random.u8(..));
        // Any result is fine as long as it does not panic.
        let _ = decode_segment_entries(&bytes).map(|found| found.len());
    }
}
