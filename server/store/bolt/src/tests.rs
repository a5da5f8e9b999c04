//! Tests with snapshots written by etcd, snapshots written by this crate, and corrupt ones.

#[path = "../../../../tests/fuzz/mutate.rs"]
mod mutate;

use std::io::Cursor;

use berth_etcd3::kv::KeyValue;

use super::*;
use mutate::{Mutator, PrintInputOnPanic, corpus, rounds};

impl History for Vec<Version> {
    fn versions(&self) -> impl Iterator<Item = Version> {
        self.iter().cloned()
    }
}

fn read_snapshot(file: &[u8], skip_hash_check: bool) -> Result<(SnapshotTables, Vec<Version>, i64), ReadError> {
    let import = SnapshotImport::open(Cursor::new(file), skip_hash_check)?;
    let (tables, revision, mut versions) = (import.tables.clone(), import.revision, Vec::new());
    import.for_each_version(|version| {
        versions.push(version);
        true
    })?;
    Ok((tables, versions, revision))
}

fn write_snapshot(tables: &SnapshotTables, versions: &Vec<Version>) -> Vec<u8> {
    let export = SnapshotExport::new(tables, versions).unwrap();
    let mut file = Vec::new();
    let checksum = export.write(&mut file).unwrap();
    assert_eq!(file.len() as u64, export.bytes());
    file.extend(checksum);
    file
}

fn generate_put_versions(count: i64, bytes: impl Fn(i64) -> usize) -> Vec<Version> {
    let put = |main: i64| Version {
        main,
        sub: 0,
        is_tombstone: false,
        kv: KeyValue {
            key: format!("k{main}").into_bytes().into(),
            create_revision: main,
            mod_revision: main,
            version: 1,
            value: vec![b'v'; bytes(main)].into(),
            lease: 0,
        },
    };
    (2..count + 2).map(put).collect()
}

#[test]
fn reads_etcd_snapshots_and_matches_etcd_hashes() {
    for (name, file) in corpus("bolt") {
        let (tables, versions, revision) = read_snapshot(&file, false).unwrap();
        assert_eq!((revision, tables.compacted), (13, Some(6)), "{name}");
        assert_eq!(tables.leases, [Lease { id: 7, ttl: 600 }], "{name}");
        assert!(tables.is_auth_enabled, "{name}");
        let users = tables.users.iter().map(|user| (&*user.name, user.roles.concat()));
        assert_eq!(
            users.collect::<Vec<_>>(),
            [("cert", "app".into()), ("root", "root".into())]
        );
        assert_eq!(tables.roles[0].permissions[0].range_end[..], *b"app0", "{name}");
        // Recorded from `etcdctl endpoint hashkv --rev` with etcd 3.4.23 and 3.5.1.
        for (at, hash) in [
            (7, 2_376_216_130),
            (8, 3_916_847_464),
            (9, 1_238_071_057),
            (13, 3_550_872_000),
        ] {
            assert_eq!(hash_kv(&versions, tables.compacted, at), hash, "{name} at {at}");
        }
        let again = read_snapshot(&write_snapshot(&tables, &versions), false).unwrap();
        assert_eq!(again, (tables, versions, revision), "{name}");
    }
}

#[test]
fn trees_of_every_shape_round_trip() {
    // Test counts near the B+tree split points. Each key version fills a leaf page, so a branch page is full
    // at 99 versions, and its parent at about 99 × 98.
    for count in [0, 1, 2, 98, 99, 100, 101, 197, 198, 199] {
        let versions = generate_put_versions(count, |_| 2100);
        let file = write_snapshot(&SnapshotTables::default(), &versions);
        assert_eq!(read_snapshot(&file, false).unwrap().1, versions, "{count}");
    }
    for versions in [
        generate_put_versions(10_000, |_| 2100),
        generate_put_versions(300, |main| (main * main % 9001).try_into().unwrap()),
    ] {
        let file = write_snapshot(&SnapshotTables::default(), &versions);
        assert!(read_snapshot(&file[..file.len() - 32], true).unwrap().1 == versions);
    }
}

#[test]
fn full_hash_covers_leases_as_well_as_keys() {
    let versions = generate_put_versions(2, |_| 1);
    let leased = SnapshotTables {
        leases: vec![Lease { id: 1, ttl: 5 }],
        ..SnapshotTables::default()
    };
    assert_ne!(
        hash_all_buckets(&leased, &versions),
        hash_all_buckets(&SnapshotTables::default(), &versions)
    );
    assert_ne!(
        hash_all_buckets(&leased, &versions),
        hash_all_buckets(&leased, &generate_put_versions(2, |_| 2))
    );
}

#[test]
fn errors_describe_the_corruption() {
    // The offsets below rely on this page order: two meta pages, the freelist, three leaf pages of the `key`
    // bucket, then their branch page.
    let file = write_snapshot(&SnapshotTables::default(), &generate_put_versions(3, |_| 2100));
    let without_checksum = &file[..file.len() - 32];
    let error_of = |file: &[u8], skip| read_snapshot(file, skip).unwrap_err().to_string();
    let error_with_byte = |file: &[u8], at: usize, byte: u8| {
        let mut file = file.to_vec();
        file[at] = byte;
        error_of(&file, true)
    };
    let page = |number: usize| number * 4096;
    for (actual, expected) in [
        (error_of(&[0; 4096], true), "the file is not an etcd snapshot"),
        (error_of(&[], true), "the file is truncated: it has 0 of 80 bytes"),
        (
            error_of(&file[..page(5)], false),
            "the file is truncated: it has 20480 of",
        ),
        (error_of(without_checksum, false), "the file has no checksum at its end"),
        (
            error_with_byte(&file, page(4) + 100, 0),
            "the checksum at its end does not match",
        ),
        (
            error_with_byte(without_checksum, page(1) + 40, 9),
            "page 1 is damaged: its checksum does not match",
        ),
        (
            error_with_byte(without_checksum, page(4), 9),
            "page 4 is damaged: it has the number of another page",
        ),
        (
            error_with_byte(without_checksum, page(4) + 8, 9),
            "page 4 is damaged: it is neither a branch nor a leaf",
        ),
        (
            error_with_byte(without_checksum, page(4) + 11, 9),
            "page 4 is damaged: its element table exceeds the page",
        ),
        (
            error_with_byte(without_checksum, page(4) + 31, 9),
            "page 4 is damaged: an element has an invalid offset",
        ),
        (
            error_with_byte(without_checksum, page(4) + 39, 1),
            "page 4 is damaged: its keys are out of order",
        ),
        (
            error_with_byte(without_checksum, page(4) + 40, b'x'),
            "of the bucket key is damaged",
        ),
        (
            error_with_byte(without_checksum, page(6) + 24, 6),
            "page 6 is damaged: it is used twice",
        ),
        (
            error_with_byte(without_checksum, page(6) + 24, 99),
            "page 99 is damaged: it lies beyond the end",
        ),
    ] {
        assert!(actual.contains(expected), "{actual:?} instead of {expected:?}");
    }
}

#[test]
fn page_header_bit_flip_never_silently_loses_records() {
    let own = write_snapshot(
        &SnapshotTables {
            compacted: Some(20),
            ..SnapshotTables::default()
        },
        &generate_put_versions(24, |_| 900),
    );
    for mut file in corpus("bolt").into_iter().map(|(_, file)| file).chain([own]) {
        file.truncate(file.len() - 32);
        let original = read_snapshot(&file, true).unwrap();
        for at in (0..file.len()).step_by(4096).flat_map(|page| page + 8..page + 12) {
            for bit in 0..8 {
                file[at] ^= 1 << bit;
                assert!(
                    read_snapshot(&file, true).ok().is_none_or(|actual| actual == original),
                    "byte {at}, bit {bit}"
                );
                file[at] ^= 1 << bit;
            }
        }
    }
    let mut versions = generate_put_versions(5, |_| 1);
    versions.remove(2);
    assert!(matches!(
        read_snapshot(&write_snapshot(&SnapshotTables::default(), &versions), false),
        Err(ReadError::RevisionGap(5))
    ));
}

#[test]
fn fuzz_any_file_is_read_or_rejected() {
    let mut seeds: Vec<Vec<u8>> = corpus("bolt").into_iter().map(|(_, file)| file).collect();
    seeds.push(write_snapshot(
        &SnapshotTables::default(),
        &generate_put_versions(8, |_| 900),
    ));
    seeds.iter_mut().for_each(|file| file.truncate(file.len() - 32));
    let mut mutator = Mutator::new("bolt", seeds.clone(), &[], 1 << 17);
    let (mut valid, mut rejected) = (0, 0);
    for round in 0..rounds(2000) {
        let mut input = mutator.next();
        if !mutator.rng.one_in(4) {
            // Usually corrupt page and element headers in place, because mutations that insert or delete
            // bytes misalign the pages and are rejected immediately.
            let rng = &mut mutator.rng;
            input.clone_from(rng.pick(&seeds));
            for _ in 0..=rng.below(3) {
                let reach = *rng.pick(&[16, 64, 600]);
                let at = rng.below(input.len() / 4096) * 4096 + rng.below(reach);
                let bytes = rng.boundary_value().to_le_bytes();
                let length = *rng.pick(&[1, 2, 4, 8]);
                input[at..at + length].copy_from_slice(&bytes[..length]);
            }
        }
        let _naming = PrintInputOnPanic { round, input: &input };
        match read_snapshot(&input, true) {
            Ok((_, versions, revision)) => {
                assert!(versions.is_sorted_by_key(|version| (version.main, version.sub)));
                assert!(versions.iter().all(|version| version.main <= revision));
                valid += 1;
            }
            Err(ReadError::Io(error)) => panic!("corruption was reported as an I/O error: {error}"),
            Err(_) => rejected += 1,
        }
    }
    assert!(valid > 0 && rejected > 0, "{valid} were read, {rejected} refused");
}
