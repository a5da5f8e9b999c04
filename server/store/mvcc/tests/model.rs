//! Tests the keyspace against a model that keeps a full copy of the keys for every revision.

use berth_etcd3::kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, Operation, PutRequest, RangeRequest,
    RequestOp, SortOrder, SortTarget, TxnRequest,
};
use berth_etcd3::{Bytes, Error};
use berth_mvcc::{Builder, Keyspace, WatchCompacted, WatchSlot, WatchSpec, Watches, check_txn};
use fastrand::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type KeyValueMap = BTreeMap<Bytes, KeyValue>;

#[derive(Clone)]
struct Model {
    /// The keys at each revision; revisions 0 and 1 are empty.
    states: Vec<KeyValueMap>,
    /// Each change, as the new and the previous key-value.
    events: Vec<(KeyValue, Option<KeyValue>)>,
    leases: BTreeSet<i64>,
    compacted: i64,
}

fn is_in_range(key: &[u8], first: &[u8], end: &[u8]) -> bool {
    key == first && end.is_empty() || key >= first && (end == b"\0" || key < end)
}

impl Model {
    fn revision(&self) -> i64 {
        i64::try_from(self.states.len()).expect("a small count") - 1
    }

    fn keys_at(&self, revision: i64) -> &KeyValueMap {
        &self.states[usize::try_from(revision).expect("not negative")]
    }

    fn apply_change(&mut self, keys: &mut KeyValueMap, after: KeyValue) {
        let before = match after.version {
            0 => keys.remove(&after.key),
            _ => keys.insert(after.key.clone(), after.clone()),
        };
        self.events.push((after, before));
    }

    fn delete(&mut self, keys: &mut KeyValueMap, matches: impl Fn(&KeyValue) -> bool) {
        for deleted in keys.clone().into_values().filter(matches) {
            let tombstone = KeyValue {
                key: deleted.key,
                mod_revision: self.revision() + 1,
                ..KeyValue::default()
            };
            self.apply_change(keys, tombstone);
        }
    }

    /// Applies writes to a copy, which becomes the next revision if they succeed and change something.
    fn apply_writes(
        &mut self,
        write: impl FnOnce(&mut Model, &mut KeyValueMap) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut keys, events) = (self.keys_at(self.revision()).clone(), self.events.len());
        write(self, &mut keys).inspect_err(|_| self.events.truncate(events))?;
        if self.events.len() > events {
            self.states.push(keys);
        }
        Ok(())
    }

    fn txn(&mut self, txn: &TxnRequest, keys: &mut KeyValueMap) -> Result<(), Error> {
        let holds = |compare: &Compare| {
            let before = self.keys_at(self.revision()).get(&compare.key);
            before.map_or(0, |kv| kv.version) > compare.version.expect("a version")
        };
        let list = if txn.compare.iter().all(holds) {
            &txn.success
        } else {
            &txn.failure
        };
        for operation in list.iter().filter_map(RequestOp::operation) {
            match operation {
                Operation::Put(put) if put.lease != 0 && !self.leases.contains(&put.lease) => {
                    return Err(Error::LeaseNotFound);
                }
                Operation::Put(put) => {
                    let (old, next) = (keys.get(&put.key), self.revision() + 1);
                    let after = KeyValue {
                        key: put.key.clone(),
                        create_revision: old.map_or(next, |old| old.create_revision),
                        mod_revision: next,
                        version: old.map_or(1, |old| old.version + 1),
                        value: put.value.clone(),
                        lease: put.lease,
                    };
                    self.apply_change(keys, after);
                }
                Operation::Delete(delete) => {
                    self.delete(keys, |kv| is_in_range(&kv.key, &delete.key, &delete.range_end))
                }
                Operation::Txn(nested) => self.txn(nested, keys)?,
                Operation::Range(_) => {}
            }
        }
        Ok(())
    }
}

fn random_key(rng: &mut Rng) -> Bytes {
    (0..rng.usize(1..4)).map(|_| rng.u8(b'a'..b'd')).collect()
}

fn random_span(rng: &mut Rng) -> (Bytes, Bytes) {
    let first = random_key(rng);
    let end = match rng.u8(..4) {
        0 => Bytes::new(),
        1 => berth_etcd3::kv::prefix_end(&first),
        2 => Bytes::from_static(b"\0"),
        _ => random_key(rng),
    };
    (first, end)
}

fn random_txn(rng: &mut Rng) -> TxnRequest {
    let list = |rng: &mut Rng| -> Vec<RequestOp> {
        let operations = (0..rng.usize(..4)).map(|_| match rng.u8(..12) {
            0 => random_txn(rng).into(),
            1 => {
                let (key, range_end) = random_span(rng);
                DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: false,
                }
                .into()
            }
            _ => PutRequest {
                key: random_key(rng),
                value: random_key(rng),
                lease: rng.i64(-8..3).max(0),
                ..PutRequest::default()
            }
            .into(),
        });
        operations.collect()
    };
    let compare = Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Version as i32,
        key: random_key(rng),
        version: Some(rng.i64(..3).max(0)),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![compare],
        success: list(rng),
        failure: list(rng),
    }
}

fn apply_random_write(rng: &mut Rng, keyspace: &mut Keyspace, model: &mut Model) {
    let lease = rng.i64(1..3);
    match rng.u8(..100) {
        0 => {
            let revision = rng.i64(model.compacted..=model.revision());
            assert_eq!(keyspace.compact(revision).is_ok(), revision > model.compacted);
            model.compacted = revision;
        }
        1..8 => assert_eq!(keyspace.grant(lease, 5).is_ok(), model.leases.insert(lease)),
        8..11 => {
            assert_eq!(keyspace.revoke(lease).is_ok(), model.leases.remove(&lease));
            let revoked = model.apply_writes(|model, keys| {
                model.delete(keys, |kv| kv.lease == lease);
                Ok(())
            });
            assert_eq!(revoked, Ok(()));
        }
        _ => {
            let txn = random_txn(rng);
            if check_txn(&txn, 128).is_ok() {
                let expected = model.apply_writes(|model, keys| model.txn(&txn, keys));
                assert_eq!(keyspace.txn(&txn).map(drop), expected);
            }
        }
    }
    assert_eq!(keyspace.revision(), model.revision());
}

fn check_random_read(rng: &mut Rng, keyspace: &Keyspace, model: &Model) {
    let (key, range_end) = random_span(rng);
    let by_age = rng.bool();
    let range = RangeRequest {
        revision: rng.i64((model.compacted - 1).max(1)..model.revision() + 2),
        limit: rng.i64(0..5),
        sort_order: if by_age { SortOrder::Descend } else { SortOrder::None } as i32,
        sort_target: if by_age { SortTarget::Mod } else { SortTarget::Key } as i32,
        key,
        range_end,
        ..RangeRequest::default()
    };
    let actual = keyspace
        .range(&range)
        .map(|actual| (actual.count, actual.more, actual.collect::<Vec<_>>()));
    if range.revision > model.revision() {
        return assert_eq!(actual, Err(Error::FutureRevision));
    } else if range.revision < model.compacted {
        return assert_eq!(actual, Err(Error::Compacted));
    }
    let keys = model.keys_at(range.revision).values().cloned();
    let mut kvs: Vec<KeyValue> = keys
        .filter(|kv| is_in_range(&kv.key, &range.key, &range.range_end))
        .collect();
    kvs.sort_by_key(|kv| if by_age { -kv.mod_revision } else { 0 });
    let count = i64::try_from(kvs.len()).expect("a small count");
    let more = (1..count).contains(&range.limit);
    kvs.truncate(usize::try_from(if more { range.limit } else { count }).expect("a small count"));
    assert_eq!(actual, Ok((count, more, kvs)), "{range:?}");
}

fn rebuild_keyspace(keyspace: &Keyspace) -> Keyspace {
    let mut builder = Builder::new(
        keyspace.revision(),
        keyspace.compacted_revision(),
        keyspace.grant_count(),
    )
    .expect("valid revisions");
    for (id, lease) in keyspace.leases() {
        builder.add_lease(id, lease.ttl, Some(lease.serial)).expect("a lease");
    }
    for version in keyspace.versions() {
        builder
            .add_version(&version.to_key_value(), version.sub_revision())
            .expect("a version");
    }
    builder.finish()
}

/// Checks a watch's next batch, starting at revision `next`, against the model. Returns false if compaction
/// cancelled the watch.
fn check_next_batch(
    watches: &mut Watches<()>,
    (slot, spec, next): &mut (WatchSlot, WatchSpec, i64),
    model: &Model,
) -> bool {
    let batch = match watches.next_batch(*slot, 2_000) {
        Ok(batch) => batch,
        Err(WatchCompacted(at)) => {
            assert!(at == model.compacted && *next < at);
            watches.close(*slot);
            return false;
        }
    };
    let expected = model.events.iter().filter(|(kv, _)| {
        (*next..=batch.through).contains(&kv.mod_revision) && is_in_range(&kv.key, &spec.key, &spec.end)
    });
    assert_eq!(batch.changes.len(), expected.clone().count());
    for (change, (after, before)) in batch.changes.iter().zip(expected) {
        let event = change.event(true);
        assert_eq!(event.kv.as_ref(), Some(after));
        assert!(event.prev_kv == *before || event.prev_kv.is_none() && after.mod_revision <= model.compacted);
    }
    assert_eq!(batch.more, batch.through < model.revision());
    *next = (*next).max(batch.through + 1);
    true
}

#[test]
fn writes_historical_reads_watches_and_snapshots_match_the_model() {
    for seed in 0..12 {
        let rng = &mut Rng::with_seed(seed);
        let mut keyspace = Keyspace::default();
        let mut model = Model {
            states: vec![KeyValueMap::new(); 2],
            events: Vec::new(),
            leases: BTreeSet::new(),
            compacted: 0,
        };
        let (mut watches, mut open) = (Watches::new(Arc::new(keyspace.clone())), Vec::new());
        for _ in 0..1_500 {
            apply_random_write(rng, &mut keyspace, &mut model);
            check_random_read(rng, &keyspace, &model);
            if rng.u8(..100) == 0 {
                let again = rebuild_keyspace(&keyspace);
                assert_eq!((again.digest(), again.bytes()), (keyspace.digest(), keyspace.bytes()));
                keyspace = again;
            }
            if rng.u8(..4) > 0 {
                continue;
            }
            watches.advance(&Arc::new(keyspace.clone()), |()| {});
            open.retain_mut(|watch| rng.u8(..8) > 0 || check_next_batch(&mut watches, watch, &model));
            if open.len() < 8 {
                let ((key, end), start) = (random_span(rng), rng.i64(model.compacted.max(1)..model.revision() + 5));
                let spec = WatchSpec {
                    key,
                    end,
                    start,
                    ..WatchSpec::default()
                };
                open.push((watches.open(spec.clone(), ()), spec, start));
            }
        }
        assert!(
            model.revision() > 500 && model.compacted > 0,
            "seed {seed} exercised too little"
        );
    }
}

fn put(keyspace: &mut Keyspace, key: String) {
    let put = PutRequest {
        key: key.into(),
        ..PutRequest::default()
    };
    keyspace.txn(&TxnRequest::with_single_operation(put)).expect("a put");
}

fn delete_all(keyspace: &mut Keyspace) {
    let all = DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: false,
    };
    keyspace.txn(&TxnRequest::with_single_operation(all)).expect("a delete");
}

#[test]
fn large_range_is_complete_and_respects_its_limit() {
    let mut keyspace = Keyspace::default();
    (0..1_000).for_each(|number| put(&mut keyspace, format!("k{number:04}")));
    put(&mut keyspace, "z".to_owned());
    for (limit, expected) in [(0, 1_000), (256, 256), (257, 257), (512, 512), (2_000, 1_000)] {
        let range = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            limit,
            ..RangeRequest::default()
        };
        let keys = keyspace.range(&range).unwrap().map(|kv| kv.key);
        assert!(
            keys.eq((0..expected).map(|number| format!("k{number:04}"))),
            "limit {limit}"
        );
    }
}

#[test]
fn unread_watch_lags_but_misses_no_events() {
    let mut keyspace = Keyspace::default();
    let mut watches = Watches::new(Arc::new(keyspace.clone()));
    let slot = watches.open(
        WatchSpec {
            key: "k".into(),
            end: "l".into(),
            start: 2,
            ..WatchSpec::default()
        },
        (),
    );
    (0..2_500).for_each(|number| put(&mut keyspace, format!("k{number}")));
    delete_all(&mut keyspace);
    let mut woken = 0;
    watches.advance(&Arc::new(keyspace), |()| woken += 1);
    assert_eq!((woken, watches.lag_counts()), (1, (1, 0)));
    let batches = std::iter::repeat_with(|| watches.next_batch(slot, 1 << 20).unwrap().changes.len());
    let sizes: Vec<usize> = batches.take_while(|size| *size > 0).collect();
    assert_eq!(sizes.iter().sum::<usize>(), 5_000);
    assert!(sizes.last() >= Some(&2_500), "a revision is never divided: {sizes:?}");
}

/// A simulated client watching the key prefix `k`. It fetches changes only when notified, or when its last
/// batch had `more` set.
struct Reader {
    slot: WatchSlot,
    spec: WatchSpec,
    /// The revisions received so far.
    received: Vec<i64>,
    is_due: bool,
}

impl Reader {
    fn read_batch(&mut self, watches: &mut Watches<usize>, max_bytes: u64) {
        let batch = watches.next_batch(self.slot, max_bytes).expect("no compaction");
        self.received
            .extend(batch.changes.iter().map(|change| change.version.mod_revision()));
        self.is_due = batch.more;
    }
}

#[test]
fn watches_sharing_a_span_miss_no_events_at_any_read_rate() {
    for seed in 0..8 {
        let (mut rng, mut keyspace) = (Rng::with_seed(seed), Keyspace::default());
        let (mut watches, mut readers) = (Watches::new(Arc::new(keyspace.clone())), Vec::<Reader>::new());
        // The revision of each change, and whether it is a delete.
        let (mut changes, mut fell_behind) = (Vec::new(), false);
        for round in 0..400 {
            if round % 20 == 0 {
                let spec = WatchSpec {
                    key: "k".into(),
                    end: "l".into(),
                    start: (keyspace.revision() + rng.i64(-2..5)).max(1),
                    no_puts: rng.u8(..4) == 0,
                    no_deletes: rng.u8(..4) == 0,
                };
                let (slot, received) = (watches.open(spec.clone(), readers.len()), Vec::new());
                readers.push(Reader {
                    slot,
                    spec,
                    received,
                    is_due: true,
                });
            }
            for _ in 0..if rng.u8(..100) == 0 { 1_200 } else { rng.usize(..20) } {
                put(&mut keyspace, format!("k{}", changes.len()));
                changes.push((keyspace.revision(), false));
            }
            if rng.u8(..10) == 0 {
                let count = keyspace.key_count();
                delete_all(&mut keyspace);
                changes.extend(std::iter::repeat_n((keyspace.revision(), true), count));
            }
            watches.advance(&Arc::new(keyspace.clone()), |number| readers[*number].is_due = true);
            fell_behind |= watches.lag_counts().0 > 1;
            for (number, reader) in readers.iter_mut().enumerate() {
                if reader.is_due && rng.usize(..=number * number / 4) == 0 {
                    reader.read_batch(&mut watches, [1, 5_000, 1 << 20][rng.usize(..3)]);
                }
            }
        }
        for mut reader in readers {
            while reader.is_due {
                reader.read_batch(&mut watches, 1 << 20);
            }
            let WatchSpec {
                start,
                no_puts,
                no_deletes,
                ..
            } = reader.spec;
            let expected = changes
                .iter()
                .filter(|(at, deletes)| *at >= start && !if *deletes { no_deletes } else { no_puts });
            assert!(
                expected.map(|(at, _)| at).eq(&reader.received),
                "seed {seed}: {:?}",
                reader.spec
            );
        }
        assert!(fell_behind && watches.lag_counts() == (0, 0), "seed {seed}");
    }
}

/// Regression test for etcd-io/etcd#19179 (lost events) and #16779 (space not freed).
#[test]
fn a_compaction_at_a_delete_frees_its_keys_and_keeps_its_events() {
    let mut keyspace = Keyspace::default();
    put(&mut keyspace, "k".to_owned());
    delete_all(&mut keyspace);
    keyspace.compact(3).unwrap();
    assert_eq!(keyspace.bytes(), 0);
    let mut watches = Watches::new(Arc::new(keyspace));
    let slot = watches.open(
        WatchSpec {
            key: "k".into(),
            start: 3,
            ..WatchSpec::default()
        },
        (),
    );
    assert!(watches.next_batch(slot, 1).unwrap().changes[0].version.is_tombstone());
}
