//! Journal tests for restarts, power loss and disk errors.

use std::fs;

use super::*;

/// The unit in which the disk persists or loses data.
const DISK_PAGE_BYTES: usize = 4096;

fn container_key(id: u32) -> Key {
    (Kind::Container, id.to_string())
}

fn records_as_strings(journal: &Journal) -> Vec<(String, String)> {
    let all = journal.read_all(Kind::Container).unwrap().into_iter();
    all.map(|(id, document)| (id, String::from_utf8(document).unwrap()))
        .collect()
}

#[test]
fn records_survive_restarts_across_generations() {
    /// Enough writes to trigger several journal compactions.
    const WRITE_COUNT: u32 = 700;
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("journal");
    let mut journal = Journal::open(&directory).unwrap();
    let long = "x".repeat(10_000);
    for change in 0..WRITE_COUNT {
        let document = format!("{change}{long}").into_bytes();
        journal.write(container_key(change % 5), Some(document)).unwrap();
        if change % 7 == 0 {
            journal.write(container_key(3), None).unwrap();
        }
    }
    assert!(journal.generation > 3, "{}", journal.generation);
    journal.write(container_key(2), None).unwrap();
    let expected = records_as_strings(&journal);
    let numbers: Vec<&str> = expected.iter().map(|(_, text)| text.trim_matches('x')).collect();
    assert_eq!(numbers, ["695", "696", "698", "699"]);
    for _ in 0..3 {
        // Simulate a killed engine: drop the journal without an fsync.
        drop(journal);
        journal = Journal::open(&directory).unwrap();
        assert_eq!(records_as_strings(&journal), expected);
        assert!(journal.has(&container_key(0)) && !journal.has(&container_key(2)));
    }
    assert_eq!(journal.capacity, INITIAL_FILE_BYTES);
}

/// Simulates power loss: each page keeps either its last synced or its latest contents.
fn simulate_power_loss(synced: &[u8], written: &[u8], random: &mut fastrand::Rng) -> Vec<u8> {
    let mut left = written.to_vec();
    for (new, old) in left.chunks_mut(DISK_PAGE_BYTES).zip(synced.chunks(DISK_PAGE_BYTES)) {
        if random.bool() {
            new.copy_from_slice(old);
        }
    }
    left
}

#[test]
fn synced_records_survive_power_loss() {
    /// Number of simulated power losses, and number of writes before and after each fsync.
    const POWER_LOSSES: u64 = 60;
    const WRITES_PER_BATCH: u32 = 40;
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("journal");
    let disk = || FILE_NAMES.map(|name| fs::read(directory.join(name)).unwrap());
    let mut journal = Journal::open(&directory).unwrap();
    let mut last: BTreeMap<u32, Option<u64>> = BTreeMap::new();
    for seed in 0..POWER_LOSSES {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut change = |journal: &mut Journal, number: u64| {
            let id = random.u32(..8);
            let document = random.u8(..4) > 0;
            let text = format!("{number} {}", "y".repeat(random.usize(..20_000)));
            journal
                .write(container_key(id), document.then(|| text.into_bytes()))
                .unwrap();
            (id, document.then_some(number))
        };
        for number in 0..WRITES_PER_BATCH {
            let (id, document) = change(&mut journal, seed * 1000 + u64::from(number));
            last.insert(id, document);
        }
        journal.sync().unwrap();
        let (synced, generation) = (disk(), journal.generation);
        let mut later: BTreeMap<u32, Vec<Option<u64>>> = BTreeMap::new();
        for number in 0..WRITES_PER_BATCH {
            let (id, document) = change(&mut journal, seed * 1000 + 500 + u64::from(number));
            later.entry(id).or_default().push(document);
            if journal.generation > generation {
                break;
            }
        }
        let written = disk();
        drop(journal);
        for ((name, synced), written) in FILE_NAMES.iter().zip(&synced).zip(&written) {
            fs::write(directory.join(name), simulate_power_loss(synced, written, &mut random)).unwrap();
        }
        journal = Journal::open(&directory).unwrap();
        for id in 0..8 {
            let found = journal
                .has(&container_key(id))
                .then(|| journal.read_document(&container_key(id)).unwrap());
            let found = found.map(|text| {
                let text = String::from_utf8(text).unwrap();
                text.split(' ').next().unwrap().parse::<u64>().unwrap()
            });
            let flushed = last.get(&id).copied().flatten();
            let later = later.get(&id).map_or(&[][..], Vec::as_slice);
            assert!(
                found == flushed || later.contains(&found),
                "seed {seed}, record {id}: {found:?} instead of {flushed:?} or one of {later:?}"
            );
            last.insert(id, found);
        }
    }
}

#[test]
fn failed_writes_are_retried_when_disk_recovers() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("journal");
    let mut journal = Journal::open(&directory).unwrap();
    journal.write(container_key(1), Some(b"1".to_vec())).unwrap();
    journal.write(container_key(2), Some(b"2".to_vec())).unwrap();
    journal.sync().unwrap();
    let readable = || FILE_NAMES.map(|name| File::open(directory.join(name)).unwrap());
    let working = std::mem::replace(&mut journal.files, readable());
    let result = journal.try_write(container_key(3), b"record".to_vec());
    assert!(
        matches!(&result, Err(RecordError::Journal { path, .. }) if path.starts_with(&directory)),
        "{result:?}"
    );
    journal.write(container_key(1), Some(b"4".to_vec())).unwrap_err();
    journal.write(container_key(2), None).unwrap_err();
    journal.sync().unwrap_err();
    assert!(!journal.has(&container_key(3)));
    journal.files = working;
    journal.sync().unwrap();
    let expected = [("1".to_owned(), "4".to_owned())];
    assert_eq!(records_as_strings(&journal), expected);
    drop(journal);
    assert_eq!(records_as_strings(&Journal::open(&directory).unwrap()), expected);
}

#[test]
fn both_files_grow_before_half_of_one_is_in_use() {
    let temp_dir = tempfile::tempdir().unwrap();
    let directory = temp_dir.path().join("journal");
    let mut journal = Journal::open(&directory).unwrap();
    let length = usize::try_from(INITIAL_FILE_BYTES / 5).unwrap();
    for id in 0..2 {
        journal.try_write(container_key(id), vec![b'x'; length]).unwrap();
    }
    assert_eq!(journal.capacity, INITIAL_FILE_BYTES);
    // Updating an existing record does not grow the files yet, because updates have a higher fill threshold
    // than new records.
    journal.try_write(container_key(0), vec![b'y'; length]).unwrap();
    assert_eq!(journal.capacity, INITIAL_FILE_BYTES);
    journal.try_write(container_key(2), vec![b'x'; length]).unwrap();
    assert_eq!(journal.capacity, INITIAL_FILE_BYTES * 2);
    for name in FILE_NAMES {
        assert_eq!(
            fs::metadata(directory.join(name)).unwrap().len(),
            INITIAL_FILE_BYTES * 2
        );
    }
    drop(journal);
    let journal = Journal::open(&directory).unwrap();
    assert_eq!(records_as_strings(&journal).len(), 3);
    assert!(records_as_strings(&journal)[0].1.starts_with('y'));
}

#[test]
fn corrupt_line_loses_only_that_change() {
    let location = tempfile::tempdir().unwrap();
    let directory = location.path().join("journal");
    let mut journal = Journal::open(&directory).unwrap();
    for (id, text) in [(1, "old"), (2, "two"), (1, "new"), (3, "three")] {
        journal.write(container_key(id), Some(text.into())).unwrap();
        journal.sync().unwrap();
    }
    let path = journal.path();
    drop(journal);
    let mut bytes = fs::read(&path).unwrap();
    let location = bytes.windows(3).position(|window| window == b"new").unwrap();
    bytes[location] = b'N';
    fs::write(&path, bytes).unwrap();
    let texts = records_as_strings(&Journal::open(&directory).unwrap());
    let texts: Vec<&str> = texts.iter().map(|(_, text)| text.as_str()).collect();
    assert_eq!(texts, ["old", "two", "three"]);
}
