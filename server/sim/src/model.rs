//! Reference model of a member's log, built from the writes it issued; recovery is checked against it.

use crate::sim_fs::DiskError;
use berth_replica::wal::{HEADER_BYTES, LogPosition};
use berth_replica::{Entry, HardState, Membership, Persist, Recovered, SnapshotMeta, encode_entry};
use berth_store::Store;
use std::collections::{BTreeMap, VecDeque};

/// A log and its base snapshot.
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
        // Recovery fell back to a snapshot older than the model's compaction point, along with the entries
        // after it. Like all entries, those are checked against the committed history.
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

/// The disk state that must survive a crash, and the writes that may.
#[derive(Debug, Default)]
pub(crate) struct DiskModel {
    /// The state that must survive a crash.
    pub(crate) synced: LogState,
    /// Other hard states that may be on disk. Recovery adjusts the hard state to the snapshot, so the model
    /// could not determine which one survived.
    ambiguous_hard_states: Vec<HardState>,
    /// Writes that a crash may lose, oldest first.
    unsynced: VecDeque<UnsyncedWrite>,
    /// Metadata and digest of every snapshot ever started.
    snapshots: BTreeMap<LogPosition, (SnapshotMeta, u64)>,
}

impl DiskModel {
    /// Records the start of a write.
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

    /// Checks that the recovered state is the synced state plus some prefix of the unsynced writes, then
    /// adopts it. Set `older_snapshot` if the newest snapshot may be corrupt.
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

    /// All states, built from `state` plus a prefix of the unsynced writes, that match the recovered state.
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
        // If the modelled log does not reach the snapshot, the log was reset or older entries were recovered.
        if let Some((meta, _)) = recovered
            .snapshot
            .as_ref()
            .filter(|(meta, _)| !state.matches_snapshot(meta))
        {
            // The recovered entries start right after the snapshot, which a later recovery may fall back to.
            if recovered
                .entries
                .first()
                .is_none_or(|first| first.index == meta.index + 1)
            {
                state.base = Some((meta.index, meta.term));
            }
            state.entries = recovered.entries.iter().cloned().collect();
            state.hard_state.clone_from(&recovered.hard_state);
            // Recovery wrote the hard state along with a snapshot record, so the model now knows which hard
            // state is on disk.
            self.ambiguous_hard_states.clear();
        }
        state.snapshot.clone_from(&recovered.snapshot);
        self.synced = state;
    }

    /// Mutable access to the snapshots' metadata, for planted bugs.
    pub(crate) fn snapshot_metas(&mut self) -> impl Iterator<Item = &mut SnapshotMeta> {
        self.snapshots.values_mut().map(|(meta, _)| meta)
    }

    /// Compacts the log through an index.
    pub(crate) fn compact(&mut self, through: u64) {
        self.synced.compact(through);
    }
}

/// Planted bug: clears a snapshot's membership.
pub(crate) fn clear_membership(meta: &mut SnapshotMeta) {
    meta.voters.clear();
    meta.membership = Membership::default();
}

/// Whether `state` matches the recovered state.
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

/// Whether the recovered state matches a prefix of a write that exceeds a segment and so was split into
/// batches: term and vote first, commit index last.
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
