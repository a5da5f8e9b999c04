//! Shared helpers for the disk tests: temporary directories, and shortcuts for writing and recovering.

#![allow(
    clippy::unwrap_used,
    reason = "the lint exempts test functions, but not their helpers"
)]

mod corruption;
mod full;
mod fuzz;
mod log;
mod saved_snapshots;
mod throttle;

use crate::disk::{Disk, DiskError, NewMember, OpenedDisk, Options};
use berth_replica::{Entry, HardState, Membership, Persist, Recovered, SnapshotMeta};
use berth_store::{Key, Kind, Put, Store};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A temporary directory, removed on drop.
struct TempDataDir(PathBuf);

impl TempDataDir {
    fn new() -> TempDataDir {
        static NEXT_TEMP_DIR_ID: AtomicU64 = AtomicU64::new(0);
        let number = NEXT_TEMP_DIR_ID.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("berth-disk-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        TempDataDir(path)
    }

    fn data_dir(&self) -> PathBuf {
        self.0.join("data")
    }

    fn segment_path(&self, number: u64) -> PathBuf {
        self.data_dir().join(format!("log/{number:016x}.wal"))
    }

    fn snapshot_path(&self, index: u64, term: u64) -> PathBuf {
        self.data_dir().join(format!("snapshots/{index:016x}-{term:016x}"))
    }

    fn try_open(&self) -> Result<OpenedDisk, DiskError> {
        Disk::open_with(&self.data_dir(), &NewMember::default(), small_options())
    }

    fn open(&self) -> OpenedDisk {
        self.try_open().unwrap()
    }

    fn recover_state(&self) -> Recovered {
        self.open().recovered
    }

    /// Opens the disk, runs `write`, and closes it.
    fn with_disk(&self, write: impl FnOnce(&mut Disk)) {
        write(&mut self.open().disk);
    }

    /// The sorted WAL segment numbers.
    fn segment_numbers(&self) -> Vec<u64> {
        let mut numbers: Vec<u64> = file_names(&self.data_dir().join("log"))
            .iter()
            .filter_map(|name| u64::from_str_radix(name.strip_suffix(".wal")?, 16).ok())
            .collect();
        numbers.sort_unstable();
        numbers
    }
}

impl Drop for TempDataDir {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

fn file_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn small_options() -> Options {
    Options {
        segment_bytes: 4096,
        reserve_bytes: 0,
        space_timeout: Duration::from_secs(10),
    }
}

fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
    Entry {
        index,
        term,
        data: data.to_vec().into(),
        ..Entry::default()
    }
}

/// Entries with distinct payloads.
fn entries(indices: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    indices
        .map(|index| entry(index, term, format!("entry {index} of term {term}").as_bytes()))
        .collect()
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit }
}

fn wal_write_batch(entries: Vec<Entry>, hard_state: Option<HardState>) -> Persist {
    Persist {
        number: 1,
        snapshot: None,
        entries,
        hard_state,
        must_sync: true,
        send_after: Vec::new(),
    }
}

fn persist(disk: &mut Disk, entries: Vec<Entry>) {
    disk.persist(&wal_write_batch(entries, None)).unwrap();
}

fn snapshot_meta(index: u64, term: u64) -> SnapshotMeta {
    SnapshotMeta {
        index,
        term,
        voters: vec![7, 9],
        membership: Membership::bootstrap(&[7, 9]),
        level: 2,
    }
}

/// A store with the given number of keys.
fn store_with_keys(keys: u64) -> Store {
    let mut store = Store::new();
    for number in 0..keys {
        let put = Put::file(
            Key::parse(format!("/dir/{number}")).unwrap(),
            format!("value {number}").into_bytes(),
        );
        store.apply(&Kind::Set(put).into()).unwrap();
    }
    store
}

fn flip_bit(path: &Path, offset: usize, bit: u32) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1 << bit;
    fs::write(path, bytes).unwrap();
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out after 20 s: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn claims_apply_again_after_force_new_cluster() {
    let dir = TempDataDir::new();
    let opened = dir.open();
    opened.disk.overrule_claims().unwrap();
    assert!(opened.claim_marker.is_overruled());
    opened.disk.record_force_new_cluster().unwrap();
    assert!(!opened.claim_marker.is_overruled());
}
