//! Reference model of a member's log, built from the writes it issued; recovery is checked against it.

use crate::sim_fs::DiskError;
use berth_replica::wal::{HEADER_BYTES, LogPosition};
use berth_replica::{Entry, HardState, Membership, Persist, Recovered, SnapshotMeta, encode_entry};
use berth_store::Store;
use std::collections::{BTreeMap, VecDeque};

/// A model of a member's Raft storage: its snapshot, log entries and hard state.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogState {
    pub(crate) snapshot: Option<(SnapshotMeta, Store)>,
    /// Index and term of the snapshot at which the log was last reset, if any.
    base: Option<LogPosition>,
    pub(crate) entries: VecDeque<Entry>,
    pub(crate) hard_state: HardState,
}

impl LogState {
    /// Applies a write. A received snapshot discards the whole log, since entries after its index belong to a
    /// divergent log.
    pub(crate) fn write(
        &mut self,
        snapshot: Option<&(SnapshotMeta, Box<Store>)>,
        entries: &[Entry],
        hard_state: Option<&HardState>,
    ) {
        if let Some((meta, store)) = snapshot {
            self.snapshot = Some((meta.clone(), (**store).clone()));
            self.base = Some((meta.index, meta.term));
            self.entries.clear();
        }
        if let Some(first) = entries.first() {
            while self.entries.back().is_some_and(|last| last.index >= first.index) {
                self.entries.pop_back();
            }
            self.entries.extend(entries.iter().cloned());
        }
        if let Some(hard_state) = hard_state {
            self.hard_state = hard_state.clone();
        }
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.as_ref().map_or(0, |(meta, _)| meta.index)
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.entries.back().map_or(self.snapshot_index(), |entry| entry.index)
    }

    pub(crate) fn entry(&self, index: u64) -> Option<&Entry> {
        let first = self.entries.front()?.index;
        let at = usize::try_from(index.checked_sub(first)?).ok()?;
        self.entries.get(at)
    }

    /// Whether the log or its snapshot contains the entry.
    pub(crate) fn contains(&self, index: u64, term: u64) -> bool {
        index <= self.snapshot_index() || self.entry(index).is_some_and(|entry| entry.term == term)
    }

    pub(crate) fn compact(&mut self, through: u64) {
        while self.entries.front().is_some_and(|first| first.index <= through) {
            self.entries.pop_front();
        }
    }

    /// Whether the log continues from the snapshot: it reaches the snapshot's index with the same term.
    fn matches_snapshot(&self, meta: &SnapshotMeta) -> bool {
        let entry = self.entry(meta.index);
        self.base == Some((meta.index, meta.term)) || entry.is_some_and(|entry| entry.term == meta.term)
    }

    /// Whether `recovered` equals this log's entries after the snapshot, or all of them if there is none.
    fn suffix_equals(&self, meta: Option<&SnapshotMeta>, recovered: &[Entry]) -> bool {
        let index = meta.map_or(0, |meta| meta.index);
        let first = self
            .entries
            .front()
            .map_or(self.snapshot_index() + 1, |entry| entry.index);
        // Detect whether recovery used a snapshot older than the model's first entry. The extra entries that
        // it recovered are skipped here; like all entries, they are checked against the committed history.
        let fell_back = first > index + 1 && recovered.first().is_some_and(|entry| entry.index < first);
        let fits = fell_back || meta.is_none_or(|meta| self.matches_snapshot(meta));
        let expected = self.entries.iter().filter(|entry| fits && entry.index > index);
        let recovered = recovered.iter().skip_while(|entry| fell_back && entry.index < first);
        expected.eq(recovered)
    }
}

/// An unsynced write, which may or may not survive a crash.
#[derive(Debug)]
struct UnsyncedWrite {
    snapshot: Option<(SnapshotMeta, Box<Store>)>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
}

/// A reference model of a member's disk: the synced state, which must survive a crash, and the unsynced
/// writes, which may or may not.
#[derive(Debug, Default)]
pub(crate) struct DiskModel {
    /// The log state that has been synced to disk and so must survive a crash.
    pub(crate) synced: LogState,
    /// Alternative Raft hard states that may be on disk. Recovery raises the term and commit index to the
    /// snapshot's, which can hide which write survived a crash.
    ambiguous_hard_states: Vec<HardState>,
    /// Writes that a crash may lose, oldest first.
    unsynced: VecDeque<UnsyncedWrite>,
    /// The metadata and store digest of every snapshot that the member ever began to write, by log position.
    snapshots: BTreeMap<LogPosition, (SnapshotMeta, u64)>,
}

impl DiskModel {
    /// Records a WAL write that has been issued but is not yet synced.
    pub(crate) fn begin_write(&mut self, persist: &Persist) {
        if let Some((meta, store)) = &persist.snapshot {
            self.begin_snapshot(meta, store);
        }
        self.unsynced.push_back(UnsyncedWrite {
            snapshot: persist.snapshot.clone(),
            entries: persist.entries.clone(),
            hard_state: persist.hard_state.clone(),
        });
    }

    /// Marks all started writes as durable.
    pub(crate) fn sync(&mut self) {
        for write in self.unsynced.drain(..) {
            let UnsyncedWrite {
                snapshot,
                entries,
                hard_state,
            } = &write;
            self.synced.write(snapshot.as_ref(), entries, hard_state.as_ref());
            if hard_state.is_some() {
                self.ambiguous_hard_states.clear();
            }
        }
    }

    pub(crate) fn begin_snapshot(&mut self, meta: &SnapshotMeta, store: &Store) {
        let position = (meta.index, meta.term);
        self.snapshots.insert(position, (meta.clone(), store.digest()));
    }

    /// Marks a snapshot as durable.
    pub(crate) fn save_snapshot(&mut self, meta: &SnapshotMeta, store: &Store) {
        if meta.index > self.synced.snapshot_index() {
            self.synced.snapshot = Some((meta.clone(), store.clone()));
        }
    }

    /// Checks that the state recovered from disk equals the synced state plus some prefix of the unsynced
    /// writes, then makes it the model's state. Set `older_snapshot` if the newest snapshot may be corrupt.
    pub(crate) fn check_recovery(
        &mut self,
        recovered: &Recovered,
        segment_bytes: u64,
        older_snapshot: bool,
    ) -> Result<(), DiskError> {
        let broken = |reason| Err(DiskError::ModelMismatch(reason));
        if let Some((meta, store)) = &recovered.snapshot {
            let known = self.snapshots.get(&(meta.index, meta.term));
            if known != Some(&(meta.clone(), store.digest())) {
                return broken("a snapshot that was never written");
            }
        }
        let index = recovered.snapshot.as_ref().map_or(0, |(meta, _)| meta.index);
        if index < self.synced.snapshot_index() && !older_snapshot {
            return broken("the newest snapshot is lost");
        }
        let mut candidates = vec![self.synced.clone()];
        candidates.extend(self.ambiguous_hard_states.iter().map(|hard_state| LogState {
            hard_state: hard_state.clone(),
            ..self.synced.clone()
        }));
        let all = candidates.into_iter();
        let possible: Vec<LogState> = all
            .flat_map(|state| self.matching_states(state, recovered, segment_bytes))
            .collect();
        let Some(state) = possible.first().cloned() else {
            return broken("entries or hard state are lost, or are not what was written");
        };
        self.ambiguous_hard_states = possible.into_iter().skip(1).map(|state| state.hard_state).collect();
        self.ambiguous_hard_states.retain(|other| *other != state.hard_state);
        self.ambiguous_hard_states.dedup();
        self.adopt_recovered_state(state, recovered);
        Ok(())
    }

    /// Applies each prefix of the unsynced writes to `state`, and returns the results that match what the
    /// member recovered.
    fn matching_states(&self, mut state: LogState, recovered: &Recovered, segment_bytes: u64) -> Vec<LogState> {
        let mut possible = Vec::new();
        if matches_recovered(&state, recovered) {
            possible.push(state.clone());
        }
        for write in &self.unsynced {
            if possible.is_empty() {
                let mut partial = state.clone();
                if matches_partial_write(&mut partial, write, recovered, segment_bytes) {
                    possible.push(partial);
                    break;
                }
            }
            state.write(write.snapshot.as_ref(), &write.entries, write.hard_state.as_ref());
            if matches_recovered(&state, recovered) {
                possible.push(state.clone());
            }
        }
        possible
    }

    fn adopt_recovered_state(&mut self, mut state: LogState, recovered: &Recovered) {
        self.unsynced.clear();
        // If the model's log does not match the recovered snapshot, take over the recovered log: recovery
        // either reset the log or restored older entries.
        if let Some((meta, _)) = recovered
            .snapshot
            .as_ref()
            .filter(|(meta, _)| !state.matches_snapshot(meta))
        {
            // If the recovered entries start right after the snapshot, record it as the start of the log: a
            // later recovery may fall back to this snapshot.
            if recovered
                .entries
                .first()
                .is_none_or(|first| first.index == meta.index + 1)
            {
                state.base = Some((meta.index, meta.term));
            }
            state.entries = recovered.entries.iter().cloned().collect();
            state.hard_state.clone_from(&recovered.hard_state);
            // Recovery rewrote the hard state when it appended a snapshot record, so discard the other
            // candidates for the on-disk hard state.
            self.ambiguous_hard_states.clear();
        }
        state.snapshot.clone_from(&recovered.snapshot);
        self.synced = state;
    }

    /// Mutable access to the snapshots' metadata, so that injected bugs can corrupt it.
    pub(crate) fn snapshot_metas(&mut self) -> impl Iterator<Item = &mut SnapshotMeta> {
        self.snapshots.values_mut().map(|(meta, _)| meta)
    }

    /// Compacts the log through an index.
    pub(crate) fn compact(&mut self, through: u64) {
        self.synced.compact(through);
    }
}

/// Erases the membership from a snapshot's metadata. Used to inject a bug.
pub(crate) fn clear_membership(meta: &mut SnapshotMeta) {
    meta.voters.clear();
    meta.membership = Membership::default();
}

/// Whether the model's expected log `state` equals what the member recovered from its disk.
fn matches_recovered(state: &LogState, recovered: &Recovered) -> bool {
    let meta = recovered.snapshot.as_ref().map(|(meta, _)| meta);
    let (index, term) = meta.map_or((0, 0), |meta| (meta.index, meta.term));
    let mut hard_state = state.hard_state.clone();
    hard_state.commit = hard_state.commit.max(index);
    if hard_state.term < term {
        hard_state.term = term;
        hard_state.vote = 0;
    }
    recovered.hard_state == hard_state && state.suffix_equals(meta, &recovered.entries)
}

/// Whether the recovered state matches a partly completed `write`. This applies to writes larger than a WAL
/// segment, which are split into batches with the term and vote first and the commit index last.
fn matches_partial_write(
    state: &mut LogState,
    write: &UnsyncedWrite,
    recovered: &Recovered,
    segment_bytes: u64,
) -> bool {
    let sizes = write
        .entries
        .iter()
        .map(|entry| (HEADER_BYTES + 8 + encode_entry(entry).len()) as u64);
    if sizes.sum::<u64>() + 512 < segment_bytes {
        return false;
    }
    let early = write.hard_state.as_ref().map(|hard_state| HardState {
        commit: state.hard_state.commit,
        ..hard_state.clone()
    });
    let mut partial = state.clone();
    partial.write(None, &[], early.as_ref());
    if matches_recovered(&partial, recovered) {
        *state = partial;
        return true;
    }
    for end in 1..=write.entries.len() {
        let mut partial = state.clone();
        partial.write(write.snapshot.as_ref(), &write.entries[..end], early.as_ref());
        if matches_recovered(&partial, recovered) {
            *state = partial;
            return true;
        }
    }
    false
}
