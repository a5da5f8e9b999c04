//! Estimates the transaction work that is not reflected in the request size.

use crate::keyspace::Keyspace;
use crate::span::Span;
use berth_etcd3::Error;
use berth_etcd3::kv::{Operation, RequestOp, TxnRequest};

/// In transaction cost estimates, comparing or hashing this many bytes counts the same as visiting one key.
/// All cluster members must use the same value, since it decides which transactions in the Raft log are
/// rejected.
pub(crate) const BYTES_PER_COST_STEP: u64 = 256;

/// An upper bound on a transaction's cost, covering both branches. It is deterministic for a given state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TxnCost {
    /// Estimated work units for the keys that the transaction's comparisons visit, and for the bytes that it
    /// compares or retains.
    steps: u64,
    /// Bytes of existing values that `ignore_value` puts carry into a new key version, where they count
    /// towards the storage quota again.
    kept_bytes: u64,
}

impl TxnCost {
    /// Whether the transaction's cost depends on the stored keys. If not, the cost is always zero.
    pub fn depends_on_state(txn: &TxnRequest) -> bool {
        let has_range = |txn: &TxnRequest| txn.compare.iter().any(|compare| !compare.range_end.is_empty());
        has_range(txn)
            || txn.any_operation(&mut |operation| match operation {
                Operation::Put(put) => put.ignore_value,
                Operation::Txn(nested) => has_range(nested),
                Operation::Range(_) | Operation::Delete(_) => false,
            })
    }

    fn add(&mut self, bytes: usize, max_steps: u64) -> Option<()> {
        self.steps += 1 + bytes as u64 / BYTES_PER_COST_STEP;
        (self.steps <= max_steps).then_some(())
    }
}

impl Keyspace {
    /// Rejects a transaction whose estimated work exceeds `max_steps`, or whose `ignore_value` puts would
    /// exceed the storage quota. Estimation stops at `max_steps`.
    pub fn check_cost(&self, txn: &TxnRequest, max_steps: u64, quota: u64) -> Result<(), Error> {
        let mut cost = TxnCost::default();
        self.add_cost(txn, max_steps, &mut cost).ok_or(Error::TooMuchWork)?;
        if cost.kept_bytes > quota.saturating_sub(self.bytes()) {
            return Err(Error::NoSpace);
        }
        Ok(())
    }

    fn add_cost(&self, txn: &TxnRequest, max_steps: u64, cost: &mut TxnCost) -> Option<()> {
        for compare in txn.compare.iter().filter(|compare| !compare.range_end.is_empty()) {
            let compared = compare.value.as_deref().unwrap_or_default().len();
            for version in self.versions_in_span(Span::new(&compare.key, &compare.range_end)) {
                cost.add(compared.min(version.value().len()), max_steps)?;
            }
        }
        for operation in txn.success.iter().chain(&txn.failure).filter_map(RequestOp::operation) {
            match operation {
                Operation::Put(put) if put.ignore_value => {
                    let bytes = self.get(&put.key).map_or(0, |version| version.value().len());
                    cost.kept_bytes += bytes as u64;
                    cost.add(bytes, max_steps)?;
                }
                Operation::Txn(nested) => self.add_cost(nested, max_steps, cost)?,
                Operation::Put(_) | Operation::Range(_) | Operation::Delete(_) => {}
            }
        }
        Some(())
    }
}
