//! Checks that one key's history is linearizable, using the search of Wing and Gong ("Testing and verifying
//! concurrent objects", 1993) with Lowe's memoization ("Testing for linearizability", 2017).

use std::collections::BTreeSet;

use crate::prng::mix64;

/// Maximum search steps per key; beyond this the verdict is `Undecided`. Unique values and indexes leave
/// almost no choice, so a valid history needs about one step per operation.
const MAX_SEARCH_STEPS: u64 = 200_000;

/// The return time of an operation that got no response: it may have taken effect at any time after its
/// invocation, or never.
pub const NEVER_RETURNED: u64 = u64::MAX;

/// The register's value and modification index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RegisterValue {
    /// The key's value: a number that is unique to the write that stored it.
    pub value: u64,
    /// etcd's `modifiedIndex`.
    pub modified: u64,
}

/// An operation on the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// A linearizable read.
    Read,
    /// An unconditional write.
    Set(u64),
    /// Write only if the key does not exist.
    Create(u64),
    /// Write only if the key exists.
    Update(u64),
    /// Compare-and-swap.
    Swap {
        /// The value to write.
        value: u64,
        /// The condition that must hold for the swap to succeed.
        prev: Compare,
    },
    /// An unconditional delete.
    Delete,
    /// Compare-and-delete.
    CompareDelete(Compare),
    /// A TTL expiry, which no client requested.
    Expire,
}

/// The condition of a compare-and-swap or compare-and-delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The key must have this value.
    Value(u64),
    /// The key must have this `modifiedIndex`.
    Index(u64),
}

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// A read returned this value.
    Found(RegisterValue),
    /// The key did not exist.
    Missing,
    /// A successful write or delete.
    Done {
        /// The `modifiedIndex` that the store assigned to this write or delete.
        modified: u64,
        /// The key's value before the operation, if it existed.
        prev: Option<RegisterValue>,
    },
    /// The condition did not hold.
    CompareFailed,
    /// A create failed because the key already existed.
    Exists,
}

/// One operation on the key.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    /// The invocation time, in any unit.
    pub invoke: u64,
    /// The return time; [`NEVER_RETURNED`] if there was no response.
    pub returned_at: u64,
    /// The requested operation.
    pub call: Call,
    /// The operation's response or, if the response was lost, the result that the client would have received.
    pub response: CallResult,
}

/// The result of the linearizability check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The history is linearizable: some sequential order of its operations is consistent with every response.
    Linearizable,
    /// No order explains all responses.
    Violation,
    /// The search exceeded its step limit.
    Undecided,
}

/// The register's value and the index of the last change, which later changes must exceed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RegisterState {
    cell: Option<RegisterValue>,
    last_index: u64,
}

/// Checks whether the operations can be ordered, each between its invocation and return, so that every
/// response is explained.
pub fn check(ops: &[Op]) -> Verdict {
    let mut ops: Vec<Op> = ops.to_vec();
    ops.sort_by_key(|op| (op.returned_at, op.invoke));
    let end = ops.len();
    let mut by_invocation: Vec<usize> = (0..end).collect();
    by_invocation.sort_by_key(|op| ops[*op].invoke);
    let mut changes: Vec<usize> = (0..end).filter(|op| ops[*op].is_acknowledged_change()).collect();
    changes.sort_by_key(|op| ops[*op].change_index());
    Search {
        remaining: ops.iter().filter(|op| op.returned_at != NEVER_RETURNED).count(),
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
    /// The index of the change that the operation made, if any.
    fn change_index(&self) -> Option<u64> {
        match self.response {
            CallResult::Done { modified, .. } => Some(modified),
            CallResult::Found(_) | CallResult::Missing | CallResult::CompareFailed | CallResult::Exists => None,
        }
    }

    /// Whether the operation is an acknowledged write or delete.
    fn is_acknowledged_change(&self) -> bool {
        self.returned_at != NEVER_RETURNED && self.change_index().is_some()
    }
}

/// A doubly linked list of operations not yet linearized. Removed entries must be restored in reverse order
/// (dancing links).
struct OpList {
    /// For each operation, the index of the next one in the list. The extra last element is the sentinel that
    /// joins the list's two ends.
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

    fn sentinel_index(&self) -> usize {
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
        let after = |op: usize| Some(self.next[op]).filter(|next| *next != self.sentinel_index());
        std::iter::successors(after(self.sentinel_index()), move |op| after(*op))
    }
}

struct Search {
    /// All operations, sorted by return time. The next one to be linearized must have been invoked by the
    /// earliest remaining return time.
    ops: Vec<Op>,
    by_return: OpList,
    by_invocation: OpList,
    /// Acknowledged writes that are not yet linearized, ordered by their store index.
    by_change: OpList,
    /// The number of operations with a response that are not yet linearized.
    remaining: usize,
    linearized: Vec<bool>,
    /// Identifies the set of operations linearized so far: the XOR of their hashes. A collision is very
    /// unlikely, and could only cause a false violation, never a false pass.
    linearized_hash: u128,
    /// Scratch buffer for the operations that could be linearized next.
    candidates: Vec<usize>,
    visited: BTreeSet<(u128, RegisterState)>,
}

struct SearchFrame {
    state: RegisterState,
    /// The next candidate operation to linearize at this level of the backtracking search.
    next: usize,
    /// The operation that was added to the linearization at this level of the backtracking search.
    linearized: Option<usize>,
}

/// Hashes an operation's index to 128 bits. The XOR of these hashes identifies a set of linearized operations.
fn op_hash(op: usize) -> u128 {
    let op = op as u64;
    u128::from(mix64(op + 0x9e37_79b9_7f4a_7c15)) << 64 | u128::from(mix64(!op))
}

impl Search {
    fn run(mut self) -> Verdict {
        let mut stack = vec![SearchFrame {
            state: RegisterState::default(),
            next: 0,
            linearized: None,
        }];
        for _ in 0..MAX_SEARCH_STEPS {
            if self.remaining == 0 {
                return Verdict::Linearizable;
            }
            let Some(top) = stack.last_mut() else {
                return Verdict::Violation;
            };
            match self.try_next_candidate(top) {
                Some(frame) => stack.push(frame),
                None => {
                    let linearized = stack.pop().and_then(|frame| frame.linearized);
                    linearized.into_iter().for_each(|op| self.toggle_linearized(op));
                }
            }
        }
        Verdict::Undecided
    }

    /// Extends the linearization with the next untried operation that is valid at `frame`; `None` if all have
    /// been tried.
    fn try_next_candidate(&mut self, frame: &mut SearchFrame) -> Option<SearchFrame> {
        let first_to_return = self.by_return.iter().next()?;
        let latest = self.ops[first_to_return].returned_at;
        let mut candidates = std::mem::take(&mut self.candidates);
        candidates.clear();
        let invoked = self.by_invocation.iter();
        candidates.extend(invoked.take_while(|op| self.ops[*op].invoke <= latest));
        // Try the operations with the earliest return time first.
        candidates.sort_unstable();
        let next = self.try_candidates(&candidates, frame);
        self.candidates = candidates;
        next
    }

    fn try_candidates(&mut self, candidates: &[usize], frame: &mut SearchFrame) -> Option<SearchFrame> {
        if frame.next == 0
            && let Some(at) = self.find_read_only_op(candidates, frame.state)
        {
            frame.next = self.ops.len();
            return self.linearize(at, frame.state);
        }
        let first = frame.next;
        // Writes must be linearized in the order of their store indexes, so only the lowest remaining one is
        // a candidate.
        let next_change = self.by_change.iter().next().and_then(|op| self.ops[op].change_index());
        for at in candidates.iter().copied().filter(|at| *at >= first) {
            let op = self.ops[at];
            frame.next = at + 1;
            if next_change.is_some_and(|next| op.change_index() > Some(next)) {
                continue;
            }
            let Some(state) = frame.state.apply_operation(op.call, op.response) else {
                continue;
            };
            if let Some(linearized) = self.linearize(at, state) {
                return Some(linearized);
            }
        }
        frame.next = self.ops.len();
        None
    }

    /// Finds an operation that is valid in the current state and does not change it. Linearizing it right
    /// away never rules out a valid order, so no alternative needs to be tried.
    fn find_read_only_op(&self, candidates: &[usize], state: RegisterState) -> Option<usize> {
        let changes_nothing = |at: &usize| {
            let op = self.ops[*at];
            state.apply_operation(op.call, op.response) == Some(state)
        };
        candidates.iter().copied().find(changes_nothing)
    }

    /// Appends the operation `at` to the candidate linearization; `None` if the search has already visited
    /// the resulting state.
    fn linearize(&mut self, at: usize, state: RegisterState) -> Option<SearchFrame> {
        self.toggle_linearized(at);
        if self.visited.insert((self.linearized_hash, state)) {
            return Some(SearchFrame {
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
        let completed = usize::from(self.ops[op].returned_at != NEVER_RETURNED);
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

impl RegisterState {
    /// The state after an operation with this response; `None` if the response is impossible in the current state.
    fn apply_operation(self, call: Call, response: CallResult) -> Option<RegisterState> {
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
                        (!cell.satisfies_condition(prev)).then_some(self)
                    }
                    Call::Read | Call::Set(_) | Call::Create(_) | Call::Update(_) | Call::Delete | Call::Expire => None,
                }
            }
            CallResult::Done { modified, prev } => self.apply_successful_write(call, modified, prev),
        }
    }

    fn apply_successful_write(self, call: Call, modified: u64, prev: Option<RegisterValue>) -> Option<RegisterState> {
        if self.cell != prev || modified <= self.last_index {
            return None;
        }
        let written = |value| RegisterValue { value, modified };
        let cell = match call {
            Call::Read => return None,
            Call::Set(value) => Some(written(value)),
            Call::Create(value) => prev.is_none().then(|| Some(written(value)))?,
            Call::Update(value) => prev.map(|_| Some(written(value)))?,
            Call::Swap { value, prev: expected } => {
                prev?.satisfies_condition(expected).then(|| Some(written(value)))?
            }
            Call::Delete | Call::Expire => prev.map(|_| None)?,
            Call::CompareDelete(expected) => prev?.satisfies_condition(expected).then_some(None)?,
        };
        Some(RegisterState {
            cell,
            last_index: modified,
        })
    }
}

impl RegisterValue {
    fn satisfies_condition(self, expected: Compare) -> bool {
        match expected {
            Compare::Value(value) => value == self.value,
            Compare::Index(index) => index == self.modified,
        }
    }
}

#[cfg(test)]
mod tests;
