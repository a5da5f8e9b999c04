//! Tests the checker with hand-written histories and against brute force.

use super::{Call, CallResult, Compare, NEVER_RETURNED, Op, RegisterState, RegisterValue, Verdict, check};
use crate::prng::Prng;

fn op(invoke: u64, returned_at: u64, call: Call, response: CallResult) -> Op {
    Op {
        invoke,
        returned_at,
        call,
        response,
    }
}

fn successful_write(modified: u64, prev: Option<(u64, u64)>) -> CallResult {
    CallResult::Done {
        modified,
        prev: prev.map(register_value),
    }
}

fn register_value((value, modified): (u64, u64)) -> RegisterValue {
    RegisterValue { value, modified }
}

fn successful_read(value: u64, modified: u64) -> CallResult {
    CallResult::Found(register_value((value, modified)))
}

#[test]
fn detects_stale_read() {
    let writes = [
        op(0, 1, Call::Set(7), successful_write(1, None)),
        op(2, 3, Call::Set(8), successful_write(2, Some((7, 1)))),
    ];
    let with = |read| check(&[writes[0], writes[1], read]);
    assert_eq!(with(op(4, 5, Call::Read, successful_read(8, 2))), Verdict::Linearizable);
    assert_eq!(with(op(4, 5, Call::Read, successful_read(7, 1))), Verdict::Violation);
    assert_eq!(with(op(2, 5, Call::Read, successful_read(7, 1))), Verdict::Linearizable);
    assert_eq!(with(op(4, 5, Call::Read, successful_read(8, 3))), Verdict::Violation);
    assert_eq!(with(op(4, 5, Call::Read, CallResult::Missing)), Verdict::Violation);
}

#[test]
fn detects_lost_write_and_double_swap() {
    let set = op(0, 1, Call::Set(7), successful_write(1, None));
    let lost = op(2, 3, Call::Create(8), successful_write(2, None));
    assert_eq!(check(&[set, lost]), Verdict::Violation);
    let swap = |value, modified| {
        let call = Call::Swap {
            value,
            prev: Compare::Value(7),
        };
        op(2, 9, call, successful_write(modified, Some((7, 1))))
    };
    assert_eq!(check(&[set, swap(8, 2)]), Verdict::Linearizable);
    assert_eq!(check(&[set, swap(8, 2), swap(9, 3)]), Verdict::Violation);
}

#[test]
fn an_operation_without_a_return_may_happen_late_or_never_but_not_undo_itself() {
    let open = op(0, NEVER_RETURNED, Call::Set(7), successful_write(3, None));
    let read = |at, response| op(at, at + 1, Call::Read, response);
    assert_eq!(check(&[open, read(5, CallResult::Missing)]), Verdict::Linearizable);
    assert_eq!(check(&[open, read(5, successful_read(7, 3))]), Verdict::Linearizable);
    let late = [open, read(5, CallResult::Missing), read(8, successful_read(7, 3))];
    assert_eq!(check(&late), Verdict::Linearizable);
    let undone = [open, read(5, successful_read(7, 3)), read(8, CallResult::Missing)];
    assert_eq!(check(&undone), Verdict::Violation);
}

/// Checks linearizability by trying every order.
fn brute_force_is_linearizable(ops: &[Op], state: RegisterState, done: &mut Vec<bool>) -> bool {
    let open = |done: &[bool], at: usize| !done[at];
    if (0..ops.len()).all(|at| done[at] || ops[at].returned_at == NEVER_RETURNED) {
        return true;
    }
    for at in 0..ops.len() {
        let earliest_return = (0..ops.len())
            .filter(|other| open(done, *other))
            .map(|other| ops[other].returned_at)
            .min();
        if done[at] || Some(ops[at].invoke) > earliest_return {
            continue;
        }
        if let Some(next) = state.apply_operation(ops[at].call, ops[at].response) {
            done[at] = true;
            let works = brute_force_is_linearizable(ops, next, done);
            done[at] = false;
            if works {
                return true;
            }
        }
    }
    false
}

/// Generates a linearizable history: each operation takes effect at one instant between its invocation and return.
fn random_linearizable_history(prng: &mut Prng) -> Vec<Op> {
    let mut moments: Vec<u64> = (0..prng.between(2, 7)).map(|_| prng.below(60)).collect();
    moments.sort_unstable();
    let mut state: Option<RegisterValue> = None;
    let mut index = 0;
    let mut ops = Vec::new();
    for (value, moment) in moments.into_iter().enumerate() {
        let value = value as u64 + 1;
        let compare = match prng.flip_coin() {
            true => Compare::Value(prng.between(1, 7)),
            false => Compare::Index(prng.between(1, 4)),
        };
        let call = match prng.below(8) {
            0 | 1 => Call::Read,
            2 => Call::Set(value),
            3 => Call::Create(value),
            4 => Call::Update(value),
            5 => Call::Swap { value, prev: compare },
            6 => Call::Delete,
            _ => Call::CompareDelete(compare),
        };
        let response = apply_call(call, &mut state, &mut index);
        let (invoke, returned_at) = (moment.saturating_sub(prng.below(15)), moment + prng.below(15));
        if prng.below(6) == 0 && call != Call::Read {
            ops.push(op(invoke, NEVER_RETURNED, call, response));
        } else {
            ops.push(op(invoke, returned_at, call, response));
        }
    }
    ops
}

fn apply_call(call: Call, state: &mut Option<RegisterValue>, index: &mut u64) -> CallResult {
    let prev = *state;
    let (value, compare) = match call {
        Call::Read => return prev.map_or(CallResult::Missing, CallResult::Found),
        Call::Create(_) if prev.is_some() => return CallResult::Exists,
        Call::Set(value) | Call::Create(value) => (Some(value), None),
        _ if prev.is_none() => return CallResult::Missing,
        Call::Update(value) => (Some(value), None),
        Call::Swap { value, prev } => (Some(value), Some(prev)),
        Call::CompareDelete(prev) => (None, Some(prev)),
        Call::Delete | Call::Expire => (None, None),
    };
    if let (Some(cell), Some(expected)) = (prev, compare)
        && !cell.satisfies_condition(expected)
    {
        return CallResult::CompareFailed;
    }
    *index += 1;
    *state = value.map(|value| register_value((value, *index)));
    CallResult::Done { modified: *index, prev }
}

#[test]
fn valid_histories_pass_and_verdicts_match_brute_force() {
    let mut prng = Prng::new(11, "histories");
    let mut violations = 0;
    for round in 0..3_000 {
        let mut ops = random_linearizable_history(&mut prng);
        assert_eq!(check(&ops), Verdict::Linearizable, "round {round}: {ops:?}");
        // Mutate the history: copy another operation's response, or shift one operation in time.
        let (a, b) = (prng.below(ops.len() as u64), prng.below(ops.len() as u64));
        let [a, b] = [a, b].map(|at| usize::try_from(at).expect("small"));
        if prng.flip_coin() {
            ops[a].response = ops[b].response;
        } else {
            let shift = prng.below(40);
            ops[a].invoke += shift;
            ops[a].returned_at = ops[a].returned_at.saturating_add(shift);
        }
        let truth = brute_force_is_linearizable(&ops, RegisterState::default(), &mut vec![false; ops.len()]);
        let expected = if truth {
            Verdict::Linearizable
        } else {
            Verdict::Violation
        };
        assert_eq!(check(&ops), expected, "round {round}: {ops:?}");
        violations += u32::from(!truth);
    }
    assert!(violations > 300, "only {violations} mutations caused a violation");
}
