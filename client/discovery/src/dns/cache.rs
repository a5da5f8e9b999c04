//! Answers that are ready: the same question gets the same bytes until a service changes, each time those that begin with the
//! next instance.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use super::answer::CUT;

/// Questions whose answers are kept. A change forgets them all, and so does one more.
const MOST_QUESTIONS: usize = 4096;

/// Instances of an answer that is kept once for each of them to be the first; longer ones are made anew each time.
const MOST_TURNS: usize = 16;

/// Where an answer says how many records it has.
const COUNT: std::ops::Range<usize> = 6..8;

/// The number of a question, which is no part of it.
pub(super) const ID: usize = 2;

#[derive(Debug, Default)]
pub(super) struct Cache(RwLock<Kept>);

#[derive(Debug, Default)]
struct Kept {
    version: u64,
    answers: HashMap<Box<[u8]>, Arc<Answers>>,
}

/// The answers to one question, by what they begin with.
#[derive(Debug)]
struct Answers {
    next: AtomicUsize,
    by_turn: Vec<OnceLock<Vec<u8>>>,
}

impl Cache {
    /// Writes the answer to a question into `out`. `make` makes one of this version of the services, by the turn that it is
    /// to begin with, or as it comes; false when it makes none.
    pub(super) fn answer(
        &self,
        version: u64,
        question: &[u8],
        out: &mut Vec<u8>,
        make: impl Fn(Option<usize>) -> Option<Vec<u8>>,
    ) -> bool {
        out.clear();
        let Some((id, asked)) = question.split_at_checked(ID) else {
            return false;
        };
        let kept = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let known = kept.answers.get(asked).filter(|_| kept.version == version);
        let known = known.map(Arc::clone);
        drop(kept);
        let Some(answers) = known else {
            return match make(None) {
                Some(answer) => {
                    self.keep(version, asked, &answer);
                    out.extend_from_slice(&answer);
                    true
                }
                None => false,
            };
        };
        let turn = answers.next.fetch_add(1, Ordering::Relaxed) % answers.by_turn.len();
        let answer = answers.by_turn[turn].get_or_init(|| make(Some(turn)).unwrap_or_default());
        out.extend_from_slice(answer);
        if let Some(own) = out.get_mut(..ID) {
            own.copy_from_slice(id);
        }
        !out.is_empty()
    }

    /// Has the next answers to a question kept, if they are short enough.
    fn keep(&self, version: u64, asked: &[u8], answer: &[u8]) {
        let count = answer.get(COUNT).map_or(0, |count| {
            count
                .iter()
                .fold(0, |count, byte| (count << 8) | usize::from(*byte))
        });
        // One that was cut has others each time, and does not say how many there are.
        let is_cut = answer.get(2).is_some_and(|flags| flags & CUT != 0);
        if count > MOST_TURNS || is_cut {
            return;
        }
        let mut kept = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if kept.version != version || kept.answers.len() >= MOST_QUESTIONS {
            kept.answers.clear();
            kept.version = version;
        }
        let answers = Answers {
            next: AtomicUsize::new(0),
            by_turn: (0..count.max(1)).map(|_| OnceLock::new()).collect(),
        };
        kept.answers.insert(asked.into(), Arc::new(answers));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn answers_take_turns_until_something_changes() {
        let cache = Cache::default();
        let made = Cell::new(0);
        let ask = |version: u64, id: u8| {
            let mut out = Vec::new();
            let make = |turn: Option<usize>| {
                made.set(made.get() + 1);
                // Two records; the last byte is the turn.
                let turn = u8::try_from(turn.unwrap_or(9)).expect("a small number");
                Some(vec![0, id, 0, 0, 0, 0, 0, 2, turn])
            };
            assert!(cache.answer(version, &[0, id, 7], &mut out, make));
            assert_eq!(out[..2], [0, id]);
            out[8]
        };
        assert_eq!([1, 2, 3, 4, 5].map(|id| ask(1, id)), [9, 0, 1, 0, 1]);
        assert_eq!(made.get(), 3);
        assert_eq!([ask(2, 1), ask(2, 1)], [9, 0]);
        assert!(!cache.answer(2, &[0, 1, 8], &mut Vec::new(), |_| None));
        assert!(!cache.answer(2, &[0], &mut Vec::new(), |_| None));
    }
}
