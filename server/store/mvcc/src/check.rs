//! Request validation that does not depend on the store's state.

use crate::span::Span;
use berth_etcd3::Error;
use berth_etcd3::kv::{Operation, PutRequest, RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest};
use std::collections::BTreeSet;

/// Validates a range request.
pub fn check_range(range: &RangeRequest) -> Result<(), Error> {
    check_key(&range.key)?;
    let is_known = SortOrder::of(range.sort_order).is_some() && SortTarget::of(range.sort_target).is_some();
    is_known.then_some(()).ok_or(Error::InvalidSortOption)
}

/// Validates a transaction. Each nesting level counts its longest list (compare, success or failure), and the
/// sum along any nesting path must not exceed `max_ops`.
pub fn check_txn(txn: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_compares_and_ops(txn, max_ops)?;
    if txn.success.len() == 1 && txn.failure.is_empty() && txn.success[0].request_txn.is_none() {
        return Ok(());
    }
    WriteSet::from_branches(txn).map(drop)
}

fn check_compares_and_ops(txn: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    let max_len = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let remaining = max_ops.checked_sub(max_len).ok_or(Error::TooManyOps)?;
    txn.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.try_for_each(|op| match op.operation().ok_or(Error::KeyNotFound)? {
        Operation::Range(range) => check_range(range),
        Operation::Put(put) => check_put(put),
        Operation::Delete(delete) => check_key(&delete.key),
        Operation::Txn(nested) => check_compares_and_ops(nested, remaining),
    })
}

fn check_key(key: &[u8]) -> Result<(), Error> {
    if key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

fn check_put(put: &PutRequest) -> Result<(), Error> {
    check_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// The keys that a list of operations may put or delete.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Vec<Span<'a>>,
}

impl<'a> WriteSet<'a> {
    /// The writes of both branches. Only one branch runs, so they cannot conflict with each other.
    fn from_branches(txn: &'a TxnRequest) -> Result<WriteSet<'a>, Error> {
        let mut writes = WriteSet::from_operations(&txn.success)?;
        writes.add(WriteSet::from_operations(&txn.failure)?);
        Ok(writes)
    }

    fn from_operations(list: &'a [RequestOp]) -> Result<WriteSet<'a>, Error> {
        let mut writes = WriteSet::default();
        for operation in list.iter().filter_map(RequestOp::operation) {
            let mut more = WriteSet::default();
            match operation {
                Operation::Range(_) => {}
                Operation::Put(put) => more.puts.extend([&put.key[..]]),
                // As in etcd, an open-ended delete (`--from-key`) does not conflict with puts to that range
                // in the same transaction.
                Operation::Delete(delete) if delete.range_end[..] == [0] => {}
                Operation::Delete(delete) => more.deletes.push(Span::new(&delete.key, &delete.range_end)),
                Operation::Txn(nested) => more = WriteSet::from_branches(nested)?,
            }
            if !writes.puts.is_disjoint(&more.puts)
                || writes.deletes_any_put_of(&more)
                || more.deletes_any_put_of(&writes)
            {
                return Err(Error::DuplicateKey);
            }
            writes.add(more);
        }
        Ok(writes)
    }

    fn deletes_any_put_of(&self, other: &WriteSet<'a>) -> bool {
        !other.puts.is_empty()
            && self.deletes.iter().any(|span| {
                let first = other.puts.range(span.key..).next();
                first.is_some_and(|key| span.contains(key))
            })
    }

    fn add(&mut self, more: WriteSet<'a>) {
        self.puts.extend(more.puts);
        self.deletes.extend(more.deletes);
    }
}
