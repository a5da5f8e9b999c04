//! An index of the keys changed in each block of the history. Watches resuming from old revisions share it to
//! skip irrelevant blocks.

use super::MAX_SCANNED_CHANGES;
use crate::key::SharedKey;
use crate::keyspace::Keyspace;
use crate::span::Span;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// Maximum history blocks that a lagging watch skips per call, so that it does not block the event loop for long.
const MAX_SKIPPED_BLOCKS: usize = 64;

/// The keys changed in a run of consecutive revisions.
#[derive(Debug)]
struct Block {
    first: i64,
    /// The keys changed in the block, sorted.
    keys: Box<[SharedKey]>,
}

/// The blocks of history indexed so far, keyed by their exclusive end revision.
#[derive(Debug, Default)]
pub(super) struct HistorySummary(BTreeMap<i64, Block>);

impl HistorySummary {
    /// Returns the revision at which a history scan should resume, skipping blocks after `from` that change
    /// no key in `span`. `Break` means that the per-call work limit was reached.
    pub(super) fn skip_unrelated_revisions(
        &mut self,
        keyspace: &Keyspace,
        span: Span<'_>,
        mut from: i64,
    ) -> ControlFlow<i64, i64> {
        let mut has_built = false;
        for _ in 0..MAX_SKIPPED_BLOCKS {
            let (end, block) = match self.0.range(from.saturating_add(1)..).next() {
                Some((end, block)) if block.first <= from => (*end, block),
                _ if has_built => break,
                next => {
                    let until = next.map_or(i64::MAX, |(_, block)| block.first);
                    let Some((end, block)) = build_block(keyspace, from, until) else {
                        return ControlFlow::Continue(from);
                    };
                    has_built = true;
                    (end, &*self.0.entry(end).or_insert(block))
                }
            };
            let first = block.keys.partition_point(|key| key.as_ref() < span.key);
            if block.keys.get(first).is_some_and(|key| span.contains(key.as_ref())) {
                return ControlFlow::Continue(from);
            }
            from = end;
        }
        ControlFlow::Break(from)
    }

    /// Drops the index blocks that cover any revision before the compaction `revision`.
    pub(super) fn compact(&mut self, revision: i64) {
        self.0.retain(|_, block| block.first >= revision);
    }
}

/// Indexes the keys changed in one block of history, from revision `first` to at most `until`. `None` if too
/// little history remains for a full block.
fn build_block(keyspace: &Keyspace, first: i64, until: i64) -> Option<(i64, Block)> {
    let last = keyspace
        .history
        .revision_at(keyspace.history.first_index_at_revision(first) + MAX_SCANNED_CHANGES)?;
    let end = until.min(last + 1);
    let versions = keyspace.changes_since(first).map(|change| &change.version);
    let versions = versions.take_while(|version| version.mod_revision() < end);
    let mut keys: Vec<SharedKey> = versions.map(crate::Version::shared_key).collect();
    keys.sort_unstable();
    keys.dedup();
    Some((
        end,
        Block {
            first,
            keys: keys.into(),
        },
    ))
}

#[cfg(test)]
mod tests {
    use crate::{Keyspace, WatchSpec, Watches};
    use berth_etcd3::kv::{PutRequest, TxnRequest};

    #[test]
    fn resumed_watches_get_their_changes_and_skip_the_blocks_that_others_have_read() {
        let (mut keyspace, quiet) = (Keyspace::default(), [2, 1_026, 1_027, 9_000, 20_000]);
        for revision in 2..=20_000 {
            let key = if quiet.contains(&revision) { "quiet/a" } else { "busy" };
            keyspace
                .txn(&TxnRequest::with_single_operation(PutRequest {
                    key: key.into(),
                    ..PutRequest::default()
                }))
                .unwrap();
        }
        let mut watches = Watches::new(keyspace.into());
        let mut resume = |start| {
            let slot = watches.open(
                WatchSpec {
                    key: "quiet/".into(),
                    end: "quiet0".into(),
                    start,
                    ..WatchSpec::default()
                },
                (),
            );
            let (mut received, mut calls, mut more) = (Vec::new(), 0, true);
            while more {
                let batch = watches.next_batch(slot, u64::MAX).unwrap();
                received.extend(batch.changes.iter().map(|change| change.version.mod_revision()));
                (calls, more) = (calls + 1, batch.more);
            }
            assert!(
                received.iter().eq(quiet.iter().filter(|revision| **revision >= start)),
                "{start}: {received:?}"
            );
            calls
        };
        let calls = [8_999, 9_001, 1_027, 2, 2, i64::MAX].map(&mut resume);
        assert!(calls[4] <= 6, "{calls:?}");
    }
}
