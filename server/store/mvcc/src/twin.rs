//! Two copies of a persistent map that take turns, so that a write need not copy a path of the one that readers hold.
//!
//! ```text
//!   batch 1   readers hold A    edit B in place
//!   batch 2   readers hold B    repeat batch 1 on A, and edit A in place
//! ```
//!
//! Writes never block: if a reader still holds the older copy, the map copies the paths that change. The
//! copies share their keys and values.

use std::ops::Deref;
use std::sync::Arc;

/// The spare is given up once it lacks this many edits, and one for every [`ENTRIES_PER_EDIT`] entries. Freeing it then
/// costs less than repeating them.
const MAX_MISSED_EDITS: usize = if cfg!(debug_assertions) { 64 } else { 4_096 };
const ENTRIES_PER_EDIT: usize = 8;

/// A map whose clones share their memory, and whose edits can be repeated.
pub trait Editable: Clone {
    /// A change.
    type Edit: Clone;
    /// What a change takes out of the map.
    type Removed;

    /// Makes a change.
    fn edit(&mut self, edit: Self::Edit) -> Self::Removed;

    /// The number of entries.
    fn entry_count(&self) -> usize;
}

/// A map with a spare copy. A clone has only the map.
pub struct Twin<M: Editable> {
    current: Arc<M>,
    spare: Option<Arc<M>>,
    /// The edits that `spare` lacks.
    missed: Vec<M::Edit>,
}

/// A state to which [`Twin::roll_back`] returns.
#[derive(Debug)]
pub struct Savepoint<M> {
    map: M,
    missed: usize,
}

impl<M: Editable> Twin<M> {
    /// Makes a change.
    pub fn edit(&mut self, edit: M::Edit) -> M::Removed {
        self.leave_readers();
        if self.missed.len() >= MAX_MISSED_EDITS.max(self.current.entry_count() / ENTRIES_PER_EDIT) {
            (self.spare, self.missed) = (None, Vec::new());
        }
        if self.spare.is_some() {
            self.missed.push(edit.clone());
        }
        Arc::make_mut(&mut self.current).edit(edit)
    }

    /// Repeats the missed edits now, so that the spare keeps nothing in memory that the map has dropped.
    pub fn catch_up(&mut self, mut on_removed: impl FnMut(M::Removed)) {
        if let Some(spare) = self.spare.as_mut().filter(|_| !self.missed.is_empty()) {
            let spare = Arc::make_mut(spare);
            self.missed.drain(..).for_each(|edit| on_removed(spare.edit(edit)));
            self.missed.shrink_to(MAX_MISSED_EDITS);
        }
    }

    /// A clone that does not make the copies change places.
    #[must_use]
    pub fn detached(&self) -> Twin<M> {
        Twin::from(M::clone(&self.current))
    }

    /// Marks the present state. It is valid until the next clone or [`Twin::catch_up`].
    pub fn savepoint(&mut self) -> Savepoint<M> {
        self.leave_readers();
        Savepoint {
            map: M::clone(&self.current),
            missed: self.missed.len(),
        }
    }

    /// Undoes the edits since the savepoint.
    pub fn roll_back(&mut self, savepoint: Savepoint<M>) {
        self.current = Arc::new(savepoint.map);
        self.missed.truncate(savepoint.missed);
    }

    /// Afterwards no clone shares `current`.
    fn leave_readers(&mut self) {
        if Arc::get_mut(&mut self.current).is_some() {
            return;
        }
        self.catch_up(drop);
        let spare = self.spare.get_or_insert_with(|| Arc::clone(&self.current));
        std::mem::swap(spare, &mut self.current);
        Arc::make_mut(&mut self.current);
    }
}

impl<M: Editable> From<M> for Twin<M> {
    fn from(map: M) -> Twin<M> {
        Twin {
            current: Arc::new(map),
            spare: None,
            missed: Vec::new(),
        }
    }
}

impl<M: Editable + Default> Default for Twin<M> {
    fn default() -> Twin<M> {
        Twin::from(M::default())
    }
}

impl<M: Editable> Clone for Twin<M> {
    fn clone(&self) -> Twin<M> {
        Twin {
            current: Arc::clone(&self.current),
            spare: None,
            missed: Vec::new(),
        }
    }
}

impl<M: Editable> Deref for Twin<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.current
    }
}

impl<M: Editable> std::fmt::Debug for Twin<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Twin({} entries)", self.current.entry_count())
    }
}

#[cfg(test)]
mod tests {
    use super::{Editable, MAX_MISSED_EDITS, Twin};
    use std::cell::Cell;
    use std::rc::Rc;

    /// A list that counts how often it is copied.
    #[derive(Default)]
    struct List(Vec<u32>, Rc<Cell<usize>>);

    impl Clone for List {
        fn clone(&self) -> List {
            self.1.set(self.1.get() + 1);
            List(self.0.clone(), Rc::clone(&self.1))
        }
    }

    impl Editable for List {
        type Edit = u32;
        type Removed = ();

        fn edit(&mut self, number: u32) {
            self.0.push(number);
        }

        fn entry_count(&self) -> usize {
            self.0.len()
        }
    }

    #[test]
    fn batches_copy_nothing_while_readers_hold_only_the_last_state() {
        let mut twin = Twin::<List>::default();
        let mut published = twin.clone();
        for batch in 0..100 {
            (0..3).for_each(|_| twin.edit(batch));
            assert_eq!(published.0.len() + 3, twin.0.len());
            published = twin.clone();
        }
        assert_eq!(twin.1.get(), 1);
    }

    #[test]
    fn every_clone_keeps_its_state_through_any_edits_and_rollbacks() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut twin, mut model) = (Twin::<List>::default(), Vec::new());
            let mut readers: Vec<(Twin<List>, Vec<u32>)> = Vec::new();
            for _ in 0..100 {
                let count = if random.u8(..20) == 0 {
                    MAX_MISSED_EDITS + 1
                } else {
                    random.usize(..4)
                };
                let edits = Vec::from_iter(std::iter::repeat_with(|| random.u32(..)).take(count));
                let savepoint = (random.u8(..4) == 0).then(|| twin.savepoint());
                for edit in &edits {
                    twin.edit(*edit);
                    drop(twin.detached());
                }
                match savepoint {
                    Some(savepoint) => twin.roll_back(savepoint),
                    None => model.extend(edits),
                }
                match random.u8(..6) {
                    0..3 => readers.push((twin.clone(), model.clone())),
                    3 => twin.catch_up(drop),
                    _ => readers.retain(|_| random.bool()),
                }
                assert_eq!(twin.0, model, "seed {seed}");
                assert!(readers.iter().all(|(reader, state)| reader.0 == *state), "seed {seed}");
            }
        }
    }
}
