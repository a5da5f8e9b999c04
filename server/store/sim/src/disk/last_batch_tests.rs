//! The end of the log: damage must not pass for a torn write, nor a torn write for damage.

#![allow(
    clippy::unwrap_used,
    reason = "the lint exempts test functions, but not their helpers"
)]

use super::{Disk, WAL_DIR};
use crate::prng::Prng;
use crate::sim_fs::{CrashMode, DiskError};
use berth_replica::wal::{
    self, CONFIRMATION_DELAY_MS, CONFIRMATION_SYNC_DELAY_MS, Files as _, SEGMENT_HEADER_BYTES, WalError,
};
use berth_replica::{Entry, HardState, Millis, Persist};
use std::path::{Path, PathBuf};

const SEGMENT_BYTES: u64 = 2_048;
const MAX_VALUE_BYTES: u64 = 800;

/// A disk, and the entries that were acknowledged on it.
struct TestLog {
    disk: Disk,
    prng: Prng,
    acknowledged: Vec<Entry>,
}

impl TestLog {
    fn new(seed: u64) -> TestLog {
        TestLog::with_segments_of(SEGMENT_BYTES, seed)
    }

    fn with_segments_of(segment_bytes: u64, seed: u64) -> TestLog {
        let tears_between = seed.is_multiple_of(2);
        let mut log = TestLog {
            disk: Disk::new(segment_bytes, Prng::new(seed, "salts"), None, tears_between),
            prng: Prng::new(seed, "log"),
            acknowledged: Vec::new(),
        };
        log.disk.recover_from_files().unwrap();
        log
    }

    fn write(&mut self, values: Vec<Vec<u8>>, has_hard_state: bool) -> Result<(), DiskError> {
        let commit = self.acknowledged.len() as u64;
        let entry = |(index, value): (u64, Vec<u8>)| Entry {
            index,
            term: 1,
            data: value.into(),
            ..Entry::default()
        };
        let persist = Persist {
            number: 1,
            snapshot: None,
            entries: (commit + 1..).zip(values).map(entry).collect(),
            hard_state: has_hard_state.then_some(HardState {
                term: 1,
                vote: 1,
                commit,
            }),
            must_sync: true,
            send_after: Vec::new(),
        };

        self.disk.execute_write(&persist)?;
        self.acknowledged.extend(persist.entries);
        Ok(())
    }

    /// Writes one or two values. Some are all zeros, which is what a lost sector looks like.
    fn write_random_batch(&mut self) -> Result<(), DiskError> {
        let mut values = Vec::new();
        for _ in 0..=self.prng.below(2) {
            let length = usize::try_from(self.prng.below(MAX_VALUE_BYTES)).unwrap();
            values.push(vec![if self.prng.flip_coin() { 0 } else { 7 }; length]);
        }
        let has_hard_state = self.prng.flip_coin();
        self.write(values, has_hard_state)
    }

    fn stay_idle(&mut self, idle_ms: Millis) -> Result<(), DiskError> {
        self.disk.confirm_if_idle(idle_ms * 1_000)
    }

    fn crash(&mut self, mode: CrashMode) {
        self.disk.close_wal();
        self.disk.files.0.borrow_mut().crash(mode, &mut self.prng);
    }

    fn cut_power_soon(&mut self, max_operations: u64) {
        self.disk.files.0.borrow_mut().power_loss_countdown = Some(self.prng.below(max_operations));
    }

    fn last_segment(&self) -> (PathBuf, Vec<u8>) {
        let path = self.disk.files.list(Path::new(WAL_DIR)).unwrap().pop().unwrap();
        let bytes = self.disk.files.read(&path, wal::MAX_SEGMENT_BYTES).unwrap();
        (path, bytes)
    }

    /// Starts on the last segment with one byte changed, and returns the entries, or `None` if it is refused.
    fn start_with_damage(&mut self, offset: usize, bits: u8) -> Option<Vec<Entry>> {
        self.start_after(|bytes| bytes[offset] ^= bits)
    }

    fn start_after(&mut self, damage: impl FnOnce(&mut [u8])) -> Option<Vec<Entry>> {
        let (path, intact) = self.last_segment();
        let mut damaged = intact.clone();
        damage(&mut damaged);
        self.disk.files.0.borrow_mut().overwrite_file(&path, damaged);
        let outcome = self.disk.recover_from_files();
        self.disk.files.0.borrow_mut().overwrite_file(&path, intact);

        let is_refused = matches!(outcome, Err(DiskError::Wal(WalError::Corrupt { .. })));
        (!is_refused).then(|| outcome.unwrap().entries)
    }
}

#[test]
fn no_damaged_byte_of_an_idle_log_loses_a_write() {
    type Ending = fn(&mut TestLog);
    let endings: [(&str, Ending); 5] = [
        ("killed after a short pause", |log| {
            log.stay_idle(CONFIRMATION_DELAY_MS).unwrap();
            log.crash(CrashMode::KeepAll);
        }),
        ("a power cut after a long pause", |log| {
            log.stay_idle(CONFIRMATION_DELAY_MS).unwrap();
            log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
            log.crash(CrashMode::LoseAll);
        }),
        ("a full disk", |log| {
            log.disk.set_full(true);
            log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
            log.crash(CrashMode::LoseAll);
        }),
        ("a clean stop", |log| {
            let running = log.disk.running.as_mut().unwrap();
            running.journal.confirm_last_batch().unwrap();
            log.crash(CrashMode::LoseAll);
        }),
        ("idle only after a restart", |log| {
            log.crash(CrashMode::LoseAll);
            log.disk.recover_from_files().unwrap();
            log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
            log.crash(CrashMode::LoseAll);
        }),
    ];

    for (case, end) in endings {
        for seed in 0..20 {
            let mut log = TestLog::new(seed);
            (0..=seed % 5).for_each(|_| log.write_random_batch().unwrap());
            end(&mut log);

            let (_, intact) = log.last_segment();
            for (offset, byte) in intact.into_iter().enumerate().skip(SEGMENT_HEADER_BYTES) {
                // A byte that becomes zero looks most like a tear.
                let random = u8::try_from(1 + log.prng.below(255)).unwrap();
                for bits in [random, byte] {
                    let served = log.start_with_damage(offset, bits);
                    let is_safe = served.is_none_or(|entries| entries == log.acknowledged);
                    assert!(is_safe, "{case}, seed {seed}, offset {offset}");
                }
            }
        }
    }
}

#[test]
fn no_lost_sector_of_an_idle_log_loses_a_write() {
    const LARGE_SEGMENT_BYTES: usize = 16_384;
    type Ending = fn(&mut TestLog);
    let endings: [(&str, usize, Ending); 3] = [
        ("a pause of ten seconds", 4_096, |log| {
            log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
            log.stay_idle(10_000).unwrap();
        }),
        ("a pause of a second", 512, |log| {
            log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
        }),
        ("a clean stop", 4_096, |log| {
            let running = log.disk.running.as_mut().unwrap();
            running.journal.confirm_last_batch().unwrap();
        }),
    ];

    for (case, sector_bytes, end) in endings {
        for seed in 0..200 {
            let mut log = TestLog::with_segments_of(LARGE_SEGMENT_BYTES as u64, seed);
            (0..=seed % 6).for_each(|_| log.write_random_batch().unwrap());
            end(&mut log);
            log.crash(CrashMode::LoseAll);

            for start in (0..LARGE_SEGMENT_BYTES).step_by(sector_bytes) {
                let sector = start.max(SEGMENT_HEADER_BYTES)..start + sector_bytes;
                let served = log.start_after(|bytes| bytes[sector].fill(0));
                let is_safe = served.is_none_or(|entries| entries == log.acknowledged);
                assert!(is_safe, "{case}, seed {seed}, sector at {start}");
            }
        }
    }
}

#[test]
fn a_batch_is_confirmed_on_a_full_disk_wherever_it_ends() {
    for length in 1..1_000 {
        let mut log = TestLog::new(1);
        let has_hard_state = true;
        log.write(vec![vec![7; 900]], has_hard_state).unwrap();
        log.write(vec![vec![0; length]], has_hard_state).unwrap();

        log.disk.set_full(true);
        log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
        log.crash(CrashMode::LoseAll);

        let (path, bytes) = log.last_segment();
        let seed = wal::checksum_seed(&bytes[..SEGMENT_HEADER_BYTES]);
        let records = wal::scan(&path, seed, &bytes).unwrap().records;
        let entry = records.iter().find(|record| record.index == 2).unwrap();
        assert_eq!(
            log.start_with_damage(entry.offset, bytes[entry.offset] | 1),
            None,
            "{length}"
        );
    }
}

#[test]
fn only_a_pause_costs_records_and_only_once() {
    let mut log = TestLog::new(1);
    log.write_random_batch().unwrap();
    let written = log.last_segment();

    log.stay_idle(CONFIRMATION_DELAY_MS - 1).unwrap();
    assert_eq!(log.last_segment(), written);

    log.stay_idle(CONFIRMATION_DELAY_MS).unwrap();
    assert_ne!(log.last_segment(), written);

    log.stay_idle(CONFIRMATION_SYNC_DELAY_MS).unwrap();
    let confirmed = log.last_segment();
    log.stay_idle(2 * CONFIRMATION_SYNC_DELAY_MS).unwrap();
    assert_eq!(log.last_segment(), confirmed);
}

#[test]
fn a_damaged_value_is_refused_even_before_its_confirmation() {
    const VALUE_BYTES: usize = 700;
    let mut log = TestLog::new(1);
    let has_hard_state = true;
    log.write(vec![vec![b'v'; VALUE_BYTES]], has_hard_state).unwrap();
    log.crash(CrashMode::LoseAll);

    let (_, bytes) = log.last_segment();
    let start = bytes.windows(8).position(|window| window == b"vvvvvvvv").unwrap();
    for offset in start..start + VALUE_BYTES {
        for bits in [1, b'v'] {
            assert_eq!(log.start_with_damage(offset, bits), None, "offset {offset}");
        }
    }
}

#[test]
fn the_member_starts_after_any_power_cut() {
    for seed in 0..20_000 {
        let mut log = TestLog::new(seed);
        log.cut_power_soon(20);
        let mut written = Ok(());
        while written.is_ok() {
            let idle_ms = [0, CONFIRMATION_DELAY_MS, CONFIRMATION_SYNC_DELAY_MS];
            let idle_ms = log.prng.pick(&idle_ms).unwrap();
            written = log.write_random_batch().and_then(|()| log.stay_idle(idle_ms));
        }
        assert_eq!(written, Err(DiskError::PowerLoss), "seed {seed}");

        // The next cuts come during the start, which erases the torn write.
        for _ in 0..3 {
            let mode = CrashMode::random(&mut log.prng);
            log.crash(mode);
            log.cut_power_soon(8);
            let error = log.disk.recover_from_files().err();
            assert!(
                matches!(error, None | Some(DiskError::PowerLoss)),
                "seed {seed}: {error:?}"
            );
        }

        log.crash(CrashMode::KeepPrefix);
        let recovered = log.disk.recover_from_files();
        let entries = recovered.unwrap_or_else(|error| panic!("seed {seed}: {error}")).entries;
        assert!(entries.starts_with(&log.acknowledged), "seed {seed}");
    }
}
