//! Fuzz tests for segments and data directories: recovery must never panic or return a record that was not
//! written at that offset.

use super::*;
use crate::mutate::{FuzzRng, Mutator, PrintInputOnPanic, ROUNDS, corpus, rounds};
use berth_replica::encode_entry;
use berth_replica::wal::{
    self, HEADER_BYTES, Kind, Record, RecordPosition, ReplayedLog, SEGMENT_HEADER_BYTES, WalError,
};

/// Number of corrupted data directories to open; each costs several filesystem calls.
const DIRECTORY_ROUNDS: u64 = 400;

/// A record's kind, index, term and data, without its offset.
type RecordContent = (Kind, u64, u64, Vec<u8>);

fn record_content(record: &Record) -> RecordContent {
    (record.kind, record.index, record.term, record.data.clone())
}

fn entry_record(entry: &Entry) -> Record {
    Record {
        kind: Kind::Entry,
        index: entry.index,
        term: entry.term,
        data: encode_entry(entry),
    }
}

/// Sample batches for a segment: overwritten entries, a snapshot marker, hard states, and optionally a seal record.
fn sample_batches(sealed: bool) -> Vec<Vec<Record>> {
    let of = |entries: Vec<Entry>| entries.iter().map(entry_record).collect::<Vec<_>>();
    let mut batches = vec![vec![Record::hard_state(&hard_state(1, 2, 0))], of(entries(1..=3, 1))];
    batches.push(vec![
        entry_record(&entry(4, 1, b"")),
        Record::hard_state(&hard_state(2, 0, 3)),
    ]);
    batches.push(of(entries(3..=5, 2)));
    batches.push(vec![
        Record::snapshot(&snapshot_meta(9, 3)),
        entry_record(&entry(10, 3, b"after the mark")),
    ]);
    batches.extend(sealed.then(|| vec![Record::seal()]));
    batches
}

/// Encodes a segment as if each batch was synced before the next.
fn encode_segment(salt: u64, batches: &[Vec<Record>], zeros: usize) -> Vec<u8> {
    let mut bytes = wal::encode_segment_header(1, salt).to_vec();
    let seed = wal::checksum_seed(&bytes);
    for batch in batches {
        let synced = u32::try_from(bytes.len()).unwrap();
        for (number, record) in batch.iter().enumerate() {
            let position = RecordPosition {
                seed,
                offset: u32::try_from(bytes.len()).unwrap(),
                synced,
                last: number + 1 == batch.len(),
            };
            wal::write_record(&mut bytes, record, &position);
        }
    }
    bytes.resize(bytes.len() + zeros, 0);
    bytes
}

/// Returns a segment's records and the result of replaying them.
fn scan_and_replay_segment(bytes: &[u8]) -> Result<(Vec<RecordContent>, ReplayedLog), WalError> {
    let path = Path::new("segment");
    let seed = wal::check_header(path, 1, bytes)?;
    let scan = wal::scan(path, seed, bytes)?;
    let mut replay = ReplayedLog::default();
    replay.apply(path, bytes, &scan, 0)?;
    let records = scan.records.iter();
    let contents = records.map(|found| (found.kind, found.index, found.term, found.data.to_vec()));
    Ok((contents.collect(), replay))
}

/// Sample segments with distinct headers, paired with their records.
fn sample_segments() -> Vec<(Vec<u8>, Vec<RecordContent>)> {
    [(7, false, 64), (8, true, 0), (9, true, 40)]
        .map(|(salt, sealed, zeros)| {
            let batches = sample_batches(sealed);
            let records = batches.iter().flatten().map(record_content).collect();
            (encode_segment(salt, &batches, zeros), records)
        })
        .to_vec()
}

#[test]
fn corpus_segments_still_decode() {
    for (name, bytes) in corpus("segment") {
        let read = scan_and_replay_segment(&bytes);
        assert_eq!(read.is_err(), name.starts_with("bad"), "{name}: {read:?}");
        if let Ok((found, _)) = read {
            let known = sample_segments()
                .into_iter()
                .find(|(segment, _)| segment[..SEGMENT_HEADER_BYTES] == bytes[..SEGMENT_HEADER_BYTES]);
            let (_, records) = known.unwrap_or_else(|| panic!("{name} is not a known segment"));
            let torn = name.starts_with("torn");
            assert!(
                records.starts_with(&found) && torn == (found.len() < records.len()),
                "{name}"
            );
        }
    }
}

#[test]
fn mutated_segments_never_fabricate_records() {
    let known = sample_segments();
    let seeds = known.iter().map(|(bytes, _)| bytes.clone()).collect();
    let dictionary: &[&[u8]] = &[b"BERTHLOG", &[0; 8], &[0xff; 4], &[1, 0, 0, 0], &[0; 64]];
    let mut inputs = Mutator::new("segment", seeds, dictionary, 4 << 10);
    let (mut intact, mut shorter) = (0, 0);
    for round in 0..rounds(ROUNDS) {
        let input = inputs.next();
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        let Ok((found, replay)) = scan_and_replay_segment(&input) else {
            continue;
        };
        let mut same = known
            .iter()
            .filter(|(bytes, _)| bytes[..SEGMENT_HEADER_BYTES] == input[..SEGMENT_HEADER_BYTES]);
        let (_, records) = same.next().expect("accepted a header that was never written");
        assert!(records.starts_with(&found), "{found:?}");
        assert!(replay.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index));
        if found.len() == records.len() {
            intact += 1;
        } else {
            shorter += 1;
        }
    }
    println!("{intact} intact, {shorter} treated as torn");
    assert!(intact > 0 && shorter > 0);
}

/// Recomputes both checksums of the record at offset `at`.
fn fix_checksums(bytes: &mut [u8], seed: u32, at: usize, length: usize) {
    let position = u32::try_from(at).unwrap().to_le_bytes();
    let head = crc32c::crc32c_append(seed, &position);
    let data = crc32c::crc32c_append(head, &bytes[at + HEADER_BYTES..at + length]);
    bytes[at + 4..at + 8].copy_from_slice(&data.to_le_bytes());
    let crc = crc32c::crc32c_append(head, &bytes[at + 4..at + HEADER_BYTES]);
    bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn corrupt_records_with_valid_checksums_are_handled_safely() {
    let batches = sample_batches(false);
    let intact = encode_segment(7, &batches, 64);
    let seed = wal::checksum_seed(&intact[..SEGMENT_HEADER_BYTES]);
    let mut spans = Vec::new();
    let mut at = SEGMENT_HEADER_BYTES;
    for record in batches.iter().flatten() {
        spans.push((at, record.disk_size()));
        at += record.disk_size();
    }
    let mut rng = FuzzRng::new("resealed records");
    let mut accepted = 0;
    for round in 0..rounds(ROUNDS) {
        let mut input = intact.clone();
        for _ in 0..=rng.below(2) {
            let (at, length) = *rng.pick(&spans);
            for _ in 0..=rng.below(2) {
                let spot = at + 8 + rng.below(length - 8);
                match rng.below(3) {
                    0 => input[spot] = rng.byte(),
                    1 => input[spot] ^= 1 << rng.below(8),
                    _ => {
                        let number = rng.boundary_value().to_le_bytes();
                        let field = at + 8 + 4 * rng.below(7);
                        input[field..field + 4].copy_from_slice(&number[..4]);
                    }
                }
            }
            fix_checksums(&mut input, seed, at, length);
        }
        let _report_on_panic = PrintInputOnPanic { round, input: &input };
        if let Ok((_, mut replay)) = scan_and_replay_segment(&input) {
            accepted += 1;
            assert!(replay.entries.windows(2).all(|pair| pair[0].index + 1 == pair[1].index));
            let snapshot = snapshot_meta(rng.next() % 12, rng.next() % 4);
            // The snapshot may or may not match the log; this only checks for panics.
            drop(replay.suffix_after(Some(&snapshot).filter(|_| rng.one_in(2))));
        }
    }
    assert!(accepted > rounds(ROUNDS) / 100, "only {accepted} were accepted");
}

fn all_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(all_files(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Randomly corrupts one file, and returns its path and original content.
fn corrupt_random_file(rng: &mut FuzzRng, files: &[PathBuf]) -> (PathBuf, Vec<u8>) {
    let path = rng.pick(files).clone();
    let before = fs::read(&path).unwrap();
    let mut bytes = before.clone();
    match rng.below(5) {
        0 => bytes.truncate(rng.below(bytes.len() + 1)),
        1 => bytes.extend((0..rng.below(100)).map(|_| rng.byte())),
        2 if !bytes.is_empty() => {
            let at = rng.below(bytes.len());
            bytes[at..].fill(0);
        }
        _ if !bytes.is_empty() => {
            for _ in 0..=rng.below(3) {
                // Target the start of the file: a segment is mostly zeros after its records.
                let at = rng.below(bytes.len().min(700));
                bytes[at] ^= 1 << rng.below(8);
            }
        }
        _ => bytes.push(rng.byte()),
    }
    fs::write(&path, bytes).unwrap();
    (path, before)
}

#[test]
fn corrupt_directory_is_rejected_or_recovers_a_prefix() {
    let scratch = TempDataDir::new();
    scratch.with_disk(|disk| {
        for index in 1..=60 {
            persist(disk, entries(index..=index, 1 + index / 30));
        }
    });
    let expected = scratch.recover_state().entries;
    let files = all_files(&scratch.data_dir());
    assert!(files.len() > 3, "{files:?}");
    let mut rng = FuzzRng::new("directories");
    let (mut refused, mut opened) = (0, 0);
    for round in 0..rounds(DIRECTORY_ROUNDS).min(10 * DIRECTORY_ROUNDS) {
        let originals: Vec<_> = files
            .iter()
            .map(|path| (path.clone(), fs::read(path).unwrap()))
            .collect();
        let (path, _) = corrupt_random_file(&mut rng, &files);
        match scratch.try_open() {
            Ok(found) => {
                opened += 1;
                let entries = &found.recovered.entries;
                assert!(expected.starts_with(entries), "round {round}: {}", path.display());
            }
            Err(error) => {
                refused += 1;
                assert!(!error.to_string().is_empty());
            }
        }
        for path in all_files(&scratch.data_dir()) {
            fs::remove_file(path).unwrap();
        }
        for (path, bytes) in originals {
            fs::write(path, bytes).unwrap();
        }
    }
    println!("{refused} refused, {opened} opened");
    assert!(refused > 0 && opened > 0);
    assert_eq!(scratch.recover_state().entries, expected);
}
