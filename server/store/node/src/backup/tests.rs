//! Tests that backups round-trip, that corruption is reported, and that a restore creates a new cluster.

#![allow(
    clippy::unwrap_used,
    reason = "the lint spares test functions, but not what they call"
)]

use super::*;
use crate::config::InitialCluster;
use crate::disk::{Disk, NewMember};
use crate::mutate::{Mutator, PrintInputOnPanic, ROUNDS, rounds};
use berth_store::{Key, Kind, Put, Restorer};
use std::fs;
use std::path::Path;

fn header() -> BackupHeader {
    BackupHeader {
        encrypted: false,
        id: "1".to_owned(),
        cluster: "c".to_owned(),
        member: "m".to_owned(),
        name: "n".to_owned(),
        index: 40,
        raft_index: 50,
        term: 3,
        nodes: 40,
        v3_keys: 0,
        revision: 1,
        taken: 0,
        version: "0".to_owned(),
    }
}

/// A store with `keys` keys, each with a value of `bytes` bytes.
fn store_with_keys(keys: u64, bytes: usize) -> Store {
    let mut store = Store::new();
    for number in 0..keys {
        let key = Key::parse(format!("/dir/{number}")).unwrap();
        let put = Put::file(key, format!("{number:0bytes$}").into_bytes());
        store.apply(&Kind::Set(put).into()).unwrap();
    }
    store
}

fn backup_bytes(store: &Store) -> Vec<u8> {
    let mut body = BackupBody::new(header(), store);
    std::iter::from_fn(|| body.next_block()).flatten().collect()
}

/// Reads a backup in blocks of the given size.
fn read_backup_in_blocks(bytes: &[u8], block: usize) -> Result<(BackupHeader, Store), BackupError> {
    let mut check = BackupVerifier::default();
    let mut restorer = Restorer::new();
    for block in bytes.chunks(block) {
        check.read(block, |number, chunk| {
            restorer.push(number, chunk).map_err(BackupError::from)
        })?;
    }
    Ok((check.finish()?, restorer.finish()?))
}

#[test]
fn backup_round_trips_with_any_block_size() {
    for (keys, bytes) in [(0, 1), (3, 10), (40, 30_000)] {
        let store = store_with_keys(keys, bytes);
        let backup = backup_bytes(&store);
        for block_size in [1, 7, 4096, 1 << 20] {
            if block_size == 1 && backup.len() > 100_000 {
                continue;
            }
            let (actual, read) = read_backup_in_blocks(&backup, block_size).unwrap();
            assert_eq!((actual, read.digest()), (header(), store.digest()));
        }
    }
}

#[test]
fn blocks_stay_small_for_a_large_store() {
    let store = store_with_keys(200, 30_000);
    let mut body = BackupBody::new(header(), &store);
    let block_sizes: Vec<usize> = std::iter::from_fn(|| body.next_block().map(|block| block.len())).collect();
    assert!(block_sizes.len() > 90, "{}", block_sizes.len());
    assert!(
        block_sizes.iter().all(|bytes| *bytes < 2 * DOWNLOAD_BLOCK_BYTES),
        "{block_sizes:?}"
    );
}

#[test]
fn every_truncation_and_bit_flip_is_detected() {
    let backup = backup_bytes(&store_with_keys(3, 10));
    for end in 0..backup.len() {
        let error = read_backup_in_blocks(&backup[..end], 64).unwrap_err();
        let BackupError::Truncated { at } = error else {
            panic!("cut at {end}: {error}");
        };
        assert_eq!(at, end as u64);
    }
    for at in 0..backup.len() {
        for bit in 0..8 {
            let mut flipped = backup.clone();
            flipped[at] ^= 1 << bit;
            assert!(read_backup_in_blocks(&flipped, 64).is_err(), "byte {at} bit {bit}");
        }
    }
    let mut longer = backup.clone();
    longer.push(0);
    assert_eq!(
        read_backup_in_blocks(&longer, 64).unwrap_err().to_string(),
        format!("the file is damaged at byte {}: bytes follow the end", backup.len())
    );
}

#[test]
fn foreign_files_and_newer_formats_have_distinct_errors() {
    for (bytes, text) in [
        (&b"{\"key\":\"/a\"}\n"[..], "the file is not a berth backup"),
        (b"berth-backup 1x", "the file is not a berth backup"),
        (
            b"berth-backup 22\nH",
            "unsupported backup format \"22\", expected 1 or 2",
        ),
        (b"", "the file is truncated at byte 0"),
    ] {
        assert_eq!(read_backup_in_blocks(bytes, 4096).unwrap_err().to_string(), text);
    }
}

#[test]
fn arbitrary_input_does_not_panic() {
    let dictionary: [&[u8]; 5] = [
        MAGIC,
        b"H\0\0\0\x02{}",
        b"C\0\0\0\x08",
        b"E\0\0\0\x30",
        b"\xff\xff\xff\xff",
    ];
    let valid = backup_bytes(&store_with_keys(2, 5));
    let mut mutator = Mutator::new("backup", vec![valid.clone()], &dictionary, 4096);
    for round in 0..rounds(ROUNDS / 10) {
        let input = mutator.next();
        let _naming = PrintInputOnPanic { round, input: &input };
        assert!(
            read_backup_in_blocks(&input, 97).is_err() || input == valid,
            "a mutated backup was accepted"
        );
    }
}

fn create_temp_dir() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

fn options(dir: &Path, name: &str, cluster: Option<&str>) -> RestoreOptions {
    RestoreOptions {
        host_id: None,
        data_dir: dir.join(name),
        name: name.to_owned(),
        initial_cluster: cluster.map(|list| InitialCluster {
            members: InitialCluster::parse(list).unwrap(),
            token: "t".to_owned(),
            existing: false,
        }),
        skip_hash_check: false,
        bump_revision: 0,
        ca_keys: None,
        cluster_writes: |_| Vec::new(),
    }
}

#[test]
fn restored_members_form_one_new_cluster_with_the_data() {
    let scratch = create_temp_dir();
    let (file, other) = (scratch.path().join("backup"), scratch.path().join("other"));
    let store = store_with_keys(40, 3_000);
    fs::write(&file, backup_bytes(&store)).unwrap();
    let second = BackupHeader {
        id: "2".to_owned(),
        ..header()
    };
    let mut body = BackupBody::new(second, &store);
    let bytes: Vec<u8> = std::iter::from_fn(|| body.next_block()).flatten().collect();
    fs::write(&other, bytes).unwrap();
    let list = "a=http://h:1,b=http://h:2,c=http://h:3";
    let restored = |name| restore(&file, &options(scratch.path(), name, Some(list))).unwrap();
    let all = [restored("a"), restored("b"), restored("c")];
    assert!(all.iter().all(|member| member.cluster == all[0].cluster));
    assert!(all[0].member != all[1].member && all[1].member != all[2].member);
    // Another backup with the same member list and token gives a different cluster, as does a restore without a list.
    let mut again = options(scratch.path(), "a2", Some(list));
    again.name = "a".to_owned();
    assert_ne!(restore(&other, &again).unwrap().cluster, all[0].cluster);
    // So does another revision.
    (again.data_dir, again.bump_revision) = (scratch.path().join("a3"), 5);
    assert_ne!(restore(&file, &again).unwrap().cluster, all[0].cluster);
    for name in ["a", "b", "c"] {
        let opened = Disk::open(&scratch.path().join(name), &NewMember::default()).unwrap();
        let (mark, snapshot) = opened.recovered.snapshot.unwrap();
        assert_eq!((mark.index, mark.term, mark.voters.len()), (50, 3, 3));
        assert_eq!(snapshot.digest(), store.digest());
        assert_eq!(opened.origin.initial_members.len(), 3);
        assert_eq!(opened.recovered.hard_state.commit, 50);
    }
    let alone = restore(&file, &options(scratch.path(), "alone", None)).unwrap();
    let twice = restore(&file, &options(scratch.path(), "twice", None)).unwrap();
    assert!(alone.cluster != twice.cluster && alone.cluster != all[0].cluster);
}

#[test]
fn restore_rejects_non_empty_directory_and_corrupt_backup() {
    let scratch = create_temp_dir();
    let file = scratch.path().join("backup");
    let mut bytes = backup_bytes(&store_with_keys(40, 3_000));
    fs::write(&file, &bytes).unwrap();
    restore(&file, &options(scratch.path(), "a", None)).unwrap();
    let error = restore(&file, &options(scratch.path(), "a", None)).unwrap_err();
    assert!(error.to_string().ends_with("a: the directory is not empty"), "{error}");
    fs::create_dir(scratch.path().join("empty")).unwrap();
    restore(&file, &options(scratch.path(), "empty", None)).unwrap();
    let error = restore(&file, &options(scratch.path(), "b", Some("x=http://h:1"))).unwrap_err();
    assert!(error.to_string().contains("does not name this member"), "{error}");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, &bytes).unwrap();
    let error = restore(&file, &options(scratch.path(), "b", None)).unwrap_err();
    assert!(matches!(error, RestoreError::Backup { .. }), "{error}");
    assert!(!scratch.path().join("b").exists() && !scratch.path().join("b.restoring").exists());
}

#[test]
fn concurrent_restore_to_the_same_directory_fails() {
    let scratch = create_temp_dir();
    let file = scratch.path().join("file");
    fs::write(&file, backup_bytes(&store_with_keys(10, 100))).unwrap();
    // Simulate another restore in progress.
    let temp_dir = scratch.path().join("a.restoring");
    fs::create_dir(&temp_dir).unwrap();
    fs::write(temp_dir.join("half"), "x").unwrap();
    let lock = fs::File::open(&temp_dir).unwrap();
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap();
    assert!(restore(&file, &options(scratch.path(), "a", None)).is_err());
    assert!(temp_dir.join("half").exists() && !scratch.path().join("a").exists());
    // Simulate the concurrent restore being interrupted. Its partial files must not end up in the next
    // restore's result.
    drop(lock);
    restore(&file, &options(scratch.path(), "a", None)).unwrap();
    assert!(!temp_dir.exists() && !scratch.path().join("a").join("half").exists());
}
