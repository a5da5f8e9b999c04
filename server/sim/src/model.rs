//! What a member's log must hold, worked out from what it was given to write: the measure of what recovery finds.

use crate::sim_fs::DiskError;
use berth_replica::wal::{HEADER_BYTES, Position};
use berth_replica::{Entry, HardState, Membership, Persist, Recovered, SnapshotMeta, encode_entry};
use berth_store::Store;
use std::collections::{BTreeMap, VecDeque};

/// A log with the snapshot it stands on.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogState {
    pub(crate) snapshot: Option<(SnapshotMeta, Store)>,
    /// Index and term of the snapshot with which the log was begun anew, if it ever was.
    base: Option<Position>,
    pub(crate) entries: VecDeque<Entry>,
    pub(crate) hard_state: HardState,
}

impl LogState {
    /// Carries out a write. A received snapshot voids the whole log: what stood behind its mark belonged to another one.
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

    pub(crate) fn last(&self) -> u64 {
        self.entries
            .back()
            .map_or(self.snapshot_index(), |entry| entry.index)
    }

    pub(crate) fn entry(&self, index: u64) -> Option<&Entry> {
        let first = self.entries.front()?.index;
        let at = usize::try_from(index.checked_sub(first)?).ok()?;
        self.entries.get(at)
    }

    /// Whether this log proves the entry, by itself or by a snapshot that contains it.
    pub(crate) fn contains(&self, index: u64, term: u64) -> bool {
        index <= self.snapshot_index() || self.entry(index).is_some_and(|entry| entry.term == term)
    }

    pub(crate) fn compact(&mut self, through: u64) {
        while self.entries.front().is_some_and(|first| first.index <= through) {
            self.entries.pop_front();
        }
    }

    /// Whether this log goes on from a snapshot: it reaches it, and was not overruled there.
    fn matches_snapshot(&self, meta: &SnapshotMeta) -> bool {
        let entry = self.entry(meta.index);
        self.base == Some((meta.index, meta.term)) || entry.is_some_and(|entry| entry.term == meta.term)
    }

    /// Whether these are the entries of this log that go on from a snapshot, or from nothing.
    fn suffix_equals(&self, meta: Option<&SnapshotMeta>, recovered: &[Entry]) -> bool {
        let index = meta.map_or(0, |meta| meta.index);
        let first = self
            .entries
            .front()
            .map_or(self.snapshot_index() + 1, |entry| entry.index);
        // A snapshot that is older than what this log was cut to came back, and with it the entries from then on: they are
        // compared with what was committed, as all are.
        let fell_back = first > index + 1 && recovered.first().is_some_and(|entry| entry.index < first);
        let fits = fell_back || meta.is_none_or(|meta| self.matches_snapshot(meta));
        let expected = self.entries.iter().filter(|entry| fits && entry.index > index);
        let recovered = recovered
            .iter()
            .skip_while(|entry| fell_back && entry.index < first);
        expected.eq(recovered)
    }
}

/// A write that a crash may have left or taken.
#[derive(Debug)]
struct Write {
    snapshot: Option<(SnapshotMeta, Box<Store>)>,
    entries: Vec<Entry>,
    hard_state: Option<HardState>,
}

/// What must be there, and what may be.
#[derive(Debug, Default)]
pub(crate) struct Model {
    /// What survives a crash.
    pub(crate) synced: LogState,
    /// Other terms, votes and commits that may stand on the disk as well: a snapshot beside them hid which of them it is.
    ambiguous_hard_states: Vec<HardState>,
    /// What a crash can take, oldest first.
    unsynced: VecDeque<Write>,
    /// Every snapshot that was ever begun.
    snapshots: BTreeMap<Position, (SnapshotMeta, u64)>,
}

impl Model {
    /// A write begins.
    pub(crate) fn begin(&mut self, persist: &Persist) {
        if let Some((meta, store)) = &persist.snapshot {
            self.begin_snapshot(meta, store);
        }
        self.unsynced.push_back(Write {
            snapshot: persist.snapshot.clone(),
            entries: persist.entries.clone(),
            hard_state: persist.hard_state.clone(),
        });
    }

    /// Everything begun so far is safe.
    pub(crate) fn sync(&mut self) {
        for write in self.unsynced.drain(..) {
            let Write {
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

    /// A snapshot is safe.
    pub(crate) fn save_snapshot(&mut self, meta: &SnapshotMeta, store: &Store) {
        if meta.index > self.synced.snapshot_index() {
            self.synced.snapshot = Some((meta.clone(), store.clone()));
        }
    }

    /// Compares what was recovered with everything that may be: what is safe, followed by any number of the writes that
    /// were begun after. Goes on from what was found. `older_snapshot` where the newest may have been damaged.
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
            return broken("entries or promises are lost, or are not what was written");
        };
        self.ambiguous_hard_states = possible
            .into_iter()
            .skip(1)
            .map(|state| state.hard_state)
            .collect();
        self.ambiguous_hard_states
            .retain(|other| *other != state.hard_state);
        self.ambiguous_hard_states.dedup();
        self.adopt(state, recovered);
        Ok(())
    }

    /// What was safe, followed by any number of the writes that were begun after, as far as that is what was found.
    fn matching_states(
        &self,
        mut state: LogState,
        recovered: &Recovered,
        segment_bytes: u64,
    ) -> Vec<LogState> {
        let mut possible = Vec::new();
        if matches(&state, recovered) {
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
            if matches(&state, recovered) {
                possible.push(state.clone());
            }
        }
        possible
    }

    fn adopt(&mut self, mut state: LogState, recovered: &Recovered) {
        self.unsynced.clear();
        // Where the log does not reach the snapshot it was begun anew, or more of it came back.
        if let Some((meta, _)) = recovered
            .snapshot
            .as_ref()
            .filter(|(meta, _)| !state.matches_snapshot(meta))
        {
            // What came back begins right behind the snapshot, which may be what a later start falls back to.
            if recovered
                .entries
                .first()
                .is_none_or(|first| first.index == meta.index + 1)
            {
                state.base = Some((meta.index, meta.term));
            }
            state.entries = recovered.entries.iter().cloned().collect();
            state.hard_state.clone_from(&recovered.hard_state);
            // The log was told of the snapshot, and of these with it.
            self.ambiguous_hard_states.clear();
        }
        state.snapshot.clone_from(&recovered.snapshot);
        self.synced = state;
    }

    /// What the snapshots tell beside their states, for planted bugs.
    pub(crate) fn snapshot_metas(&mut self) -> impl Iterator<Item = &mut SnapshotMeta> {
        self.snapshots.values_mut().map(|(meta, _)| meta)
    }

    /// Gives up the log up to an index.
    pub(crate) fn compact(&mut self, through: u64) {
        self.synced.compact(through);
    }
}

/// Planted: a snapshot forgets its membership.
pub(crate) fn clear_membership(meta: &mut SnapshotMeta) {
    meta.voters.clear();
    meta.membership = Membership::default();
}

/// Whether this is what was found.
fn matches(state: &LogState, recovered: &Recovered) -> bool {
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

/// Whether the beginning of a write was found that does not fit into a segment and so becomes several batches: the term
/// and vote first, the commit last.
fn matches_partial_write(
    state: &mut LogState,
    write: &Write,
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
    if matches(&partial, recovered) {
        *state = partial;
        return true;
    }
    for end in 1..=write.entries.len() {
        let mut partial = state.clone();
        partial.write(write.snapshot.as_ref(), &write.entries[..end], early.as_ref());
        if matches(&partial, recovered) {
            *state = partial;
            return true;
        }
    }
    false
}
