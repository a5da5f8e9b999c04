//! Whether the answers about one key could have come from a single register: the search of Wing and Gong ("Testing and
//! verifying concurrent objects", 1993) with Lowe's memo of what was tried ("Testing for linearizability", 2017).

use std::collections::BTreeSet;

use crate::prng::mix64;

/// Steps of the search for one key. Unique values and indexes leave almost no choice, so a sound history needs little more
/// than one step an operation; beyond this the verdict stays open, and is counted as such.
const MAX_STEPS: u64 = 200_000;

/// An operation whose client never got its answer returns here: it may have happened at any time since, or never.
pub const NEVER: u64 = u64::MAX;

/// What the register holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegisterValue {
    /// Values are unique numbers.
    pub value: u64,
    /// `modifiedIndex`.
    pub modified: u64,
}

/// What was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// A read that must see the newest state.
    Read,
    /// Write, whatever is there.
    Set(u64),
    /// Write if there is nothing.
    Create(u64),
    /// Write if there is something.
    Update(u64),
    /// Write on a condition.
    Swap {
        /// What to write.
        value: u64,
        /// The condition.
        prev: Compare,
    },
    /// Remove what is there.
    Delete,
    /// Remove on a condition.
    CompareDelete(Compare),
    /// Not asked for by anybody: the time was over.
    Expire,
}

/// The condition of a swap or a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// This value is there.
    Value(u64),
    /// What is there was written with this index.
    Index(u64),
}

/// What was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// A read.
    Found(RegisterValue),
    /// There was nothing.
    Missing,
    /// A write or removal with this index, and what was there before.
    Done {
        /// The index of the change.
        modified: u64,
        /// What was there before.
        prev: Option<RegisterValue>,
    },
    /// The condition did not hold.
    CompareFailed,
    /// There was something already.
    Exists,
}

/// One operation on the key.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    /// When it was asked for, in any unit.
    pub invoke: u64,
    /// [`NEVER`] if there was no answer.
    pub returned_at: u64,
    /// What was asked.
    pub call: Call,
    /// What was answered, or would have been.
    pub response: CallResult,
}

/// What the search found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order explains every answer.
    Linearizable,
    /// None does.
    Violation,
    /// Too many possibilities.
    Undecided,
}

/// The register, and the index of the last change: a later one has a higher index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    cell: Option<RegisterValue>,
    last_index: u64,
}

/// Whether some order of the operations, with each between its invocation and its return, explains every answer.
pub fn check(ops: &[Op]) -> Verdict {
    let mut ops: Vec<Op> = ops.to_vec();
    ops.sort_by_key(|op| (op.returned_at, op.invoke));
    let end = ops.len();
    let mut by_invocation: Vec<usize> = (0..end).collect();
    by_invocation.sort_by_key(|op| ops[*op].invoke);
    let mut changes: Vec<usize> = (0..end).filter(|op| ops[*op].is_acknowledged_change()).collect();
    changes.sort_by_key(|op| ops[*op].change_index());
    Search {
        remaining: ops.iter().filter(|op| op.returned_at != NEVER).count(),
        by_return: OpList::new(end, 0..end),
        by_invocation: OpList::new(end, by_invocation),
        by_change: OpList::new(end, changes),
        linearized: vec![false; ops.len()],
        linearized_hash: 0,
        candidates: Vec::new(),
        ops,
        visited: BTreeSet::new(),
    }
    .run()
}

impl Op {
    /// The index of the change that it made.
    fn change_index(&self) -> Option<u64> {
        match self.response {
            CallResult::Done { modified, .. } => Some(modified),
            CallResult::Found(_) | CallResult::Missing | CallResult::CompareFailed | CallResult::Exists => {
                None
            }
        }
    }

    /// It has an answer that tells of a change.
    fn is_acknowledged_change(&self) -> bool {
        self.returned_at != NEVER && self.change_index().is_some()
    }
}

/// The operations that are not placed, or some of them, in some order. What is taken out comes back in the reverse order of that.
struct OpList {
    /// The neighbours of each operation; the last is the end, before the first and behind the last operation.
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl OpList {
    fn new(end: usize, order: impl IntoIterator<Item = usize>) -> OpList {
        let mut queue = OpList {
            next: vec![end; end + 1],
            previous: vec![end; end + 1],
        };
        let mut last = end;
        for op in order {
            queue.next[last] = op;
            queue.previous[op] = last;
            last = op;
        }
        queue.previous[end] = last;
        queue
    }

    fn end(&self) -> usize {
        self.next.len() - 1
    }

    fn unlink(&mut self, op: usize) {
        let (previous, next) = (self.previous[op], self.next[op]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn relink(&mut self, op: usize) {
        let (previous, next) = (self.previous[op], self.next[op]);
        self.next[previous] = op;
        self.previous[next] = op;
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        let after = |op: usize| Some(self.next[op]).filter(|next| *next != self.end());
        std::iter::successors(after(self.end()), move |op| after(*op))
    }
}

struct Search {
    /// By return: the first that is not placed bounds what can come next.
    ops: Vec<Op>,
    by_return: OpList,
    by_invocation: OpList,
    /// Those that must be placed and changed something, by the index of that.
    by_change: OpList,
    /// Operations with an answer that are not placed.
    remaining: usize,
    linearized: Vec<bool>,
    /// The set of placed operations, as the exclusive or of what stands for each: two sets that look alike are alike, all but
    /// certainly, and if not, a sound history would be called a violation, never the other way round.
    linearized_hash: u128,
    /// What can come next, while it is looked at.
    candidates: Vec<usize>,
    visited: BTreeSet<(u128, State)>,
}

struct Frame {
    state: State,
    /// The next operation to try.
    next: usize,
    /// The operation that led here.
    linearized: Option<usize>,
}

/// What stands for an operation in a set of them.
fn op_hash(op: usize) -> u128 {
    let op = op as u64;
    u128::from(mix64(op + 0x9e37_79b9_7f4a_7c15)) << 64 | u128::from(mix64(!op))
}

impl Search {
    fn run(mut self) -> Verdict {
        let mut stack = vec![Frame {
            state: State::default(),
            next: 0,
            linearized: None,
        }];
        for _ in 0..MAX_STEPS {
            if self.remaining == 0 {
                return Verdict::Linearizable;
            }
            let Some(top) = stack.last_mut() else {
                return Verdict::Violation;
            };
            match self.advance(top) {
                Some(frame) => stack.push(frame),
                None => {
                    let linearized = stack.pop().and_then(|frame| frame.linearized);
                    linearized.into_iter().for_each(|op| self.toggle_linearized(op));
                }
            }
        }
        Verdict::Undecided
    }

    /// Places the next operation that can stand here; none if all were tried.
    fn advance(&mut self, frame: &mut Frame) -> Option<Frame> {
        let first_to_return = self.by_return.iter().next()?;
        let latest = self.ops[first_to_return].returned_at;
        let mut candidates = std::mem::take(&mut self.candidates);
        candidates.clear();
        let invoked = self.by_invocation.iter();
        candidates.extend(invoked.take_while(|op| self.ops[*op].invoke <= latest));
        // Those that must be placed soon come first.
        candidates.sort_unstable();
        let next = self.try_each(&candidates, frame);
        self.candidates = candidates;
        next
    }

    fn try_each(&mut self, candidates: &[usize], frame: &mut Frame) -> Option<Frame> {
        if frame.next == 0
            && let Some(at) = self.find_read_only(candidates, frame.state)
        {
            frame.next = self.ops.len();
            return self.linearize(at, frame.state);
        }
        let first = frame.next;
        // Behind a later change an earlier one cannot stand.
        let next_change = self
            .by_change
            .iter()
            .next()
            .and_then(|op| self.ops[op].change_index());
        for at in candidates.iter().copied().filter(|at| *at >= first) {
            let op = self.ops[at];
            frame.next = at + 1;
            if next_change.is_some_and(|next| op.change_index() > Some(next)) {
                continue;
            }
            let Some(state) = frame.state.after(op.call, op.response) else {
                continue;
            };
            if let Some(linearized) = self.linearize(at, state) {
                return Some(linearized);
            }
        }
        frame.next = self.ops.len();
        None
    }

    /// An operation that can stand here and changes nothing. Whatever order explains the answers, it still does so with
    /// this operation moved here, so nothing else need be tried.
    fn find_read_only(&self, candidates: &[usize], state: State) -> Option<usize> {
        let changes_nothing = |at: &usize| {
            let op = self.ops[*at];
            state.after(op.call, op.response) == Some(state)
        };
        candidates.iter().copied().find(changes_nothing)
    }

    /// Places an operation; none if the same situation was tried before.
    fn linearize(&mut self, at: usize, state: State) -> Option<Frame> {
        self.toggle_linearized(at);
        if self.visited.insert((self.linearized_hash, state)) {
            return Some(Frame {
                state,
                next: 0,
                linearized: Some(at),
            });
        }
        self.toggle_linearized(at);
        None
    }

    fn toggle_linearized(&mut self, op: usize) {
        self.linearized_hash ^= op_hash(op);
        self.linearized[op] = !self.linearized[op];
        let completed = usize::from(self.ops[op].returned_at != NEVER);
        if self.linearized[op] {
            self.by_return.unlink(op);
            self.by_invocation.unlink(op);
            if self.ops[op].is_acknowledged_change() {
                self.by_change.unlink(op);
            }
            self.remaining -= completed;
        } else {
            if self.ops[op].is_acknowledged_change() {
                self.by_change.relink(op);
            }
            self.by_invocation.relink(op);
            self.by_return.relink(op);
            self.remaining += completed;
        }
    }
}

impl State {
    /// The register after an operation with this answer; none if it cannot give this answer now.
    fn after(self, call: Call, response: CallResult) -> Option<State> {
        match response {
            CallResult::Found(found) => (self.cell == Some(found) && call == Call::Read).then_some(self),
            CallResult::Missing => {
                let possible = !matches!(call, Call::Set(_) | Call::Create(_) | Call::Expire);
                (self.cell.is_none() && possible).then_some(self)
            }
            CallResult::Exists => (self.cell.is_some() && matches!(call, Call::Create(_))).then_some(self),
            CallResult::CompareFailed => {
                let cell = self.cell?;
                match call {
                    Call::Swap { prev, .. } | Call::CompareDelete(prev) => {
                        (!cell.meets(prev)).then_some(self)
                    }
                    Call::Read
                    | Call::Set(_)
                    | Call::Create(_)
                    | Call::Update(_)
                    | Call::Delete
                    | Call::Expire => None,
                }
            }
            CallResult::Done { modified, prev } => self.after_done(call, modified, prev),
        }
    }

    fn after_done(self, call: Call, modified: u64, prev: Option<RegisterValue>) -> Option<State> {
        if self.cell != prev || modified <= self.last_index {
            return None;
        }
        let written = |value| RegisterValue { value, modified };
        let cell = match call {
            Call::Read => return None,
            Call::Set(value) => Some(written(value)),
            Call::Create(value) => prev.is_none().then(|| Some(written(value)))?,
            Call::Update(value) => prev.map(|_| Some(written(value)))?,
            Call::Swap {
                value,
                prev: expected,
            } => prev?.meets(expected).then(|| Some(written(value)))?,
            Call::Delete | Call::Expire => prev.map(|_| None)?,
            Call::CompareDelete(expected) => prev?.meets(expected).then_some(None)?,
        };
        Some(State {
            cell,
            last_index: modified,
        })
    }
}

impl RegisterValue {
    fn meets(self, expected: Compare) -> bool {
        match expected {
            Compare::Value(value) => value == self.value,
            Compare::Index(index) => index == self.modified,
        }
    }
}

#[cfg(test)]
mod tests;
