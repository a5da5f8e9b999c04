//! Transactions: evaluate comparisons against the state before any write, check for all errors, then write. A
//! standalone put or delete also runs as a transaction.

use crate::hidden::HiddenKeys;
use crate::keyspace::{Keyspace, PendingRevision};
use crate::span::Span;
use crate::version::{Version, VersionFields};
use berth_etcd3::kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, Operation, PutRequest, PutResponse,
    RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use berth_etcd3::{Error, ResponseHeader};
use std::cmp::Ordering;

/// Estimated bytes that each operation adds to a transaction's response, not counting the key-value pairs it returns.
const OP_RESPONSE_OVERHEAD_BYTES: u64 = 32;

/// The result of a transaction.
#[derive(Clone, Debug)]
pub struct TxnOutcome {
    /// Whether all comparisons succeeded.
    pub succeeded: bool,
    /// For each executed operation: the keyspace revision after it ran, and its result.
    pub results: Vec<(i64, OpResult)>,
    /// What its range reads leave out.
    hidden: HiddenKeys,
}

/// The result of one operation in a transaction.
#[derive(Clone, Debug)]
pub enum OpResult {
    /// A deferred range read: a keyspace snapshot and the request. Only the cluster member that responds to
    /// the client executes it, outside the Raft apply thread.
    Range(Box<(Keyspace, RangeRequest)>),
    /// The result of a put: the key's previous version, if the request set `prev_kv`.
    Put(Option<Version>),
    /// The number of deleted keys, and their versions if the delete set `prev_kv`.
    Delete(usize, Vec<Version>),
    /// A nested transaction.
    Txn(TxnOutcome),
}

/// The branch (success or failure) that a transaction's comparisons selected, and its operations.
struct TxnPlan<'a> {
    succeeded: bool,
    /// The operations of the selected branch. A nested transaction is paired with its own selected branch.
    operations: Vec<(Operation<'a>, Option<TxnPlan<'a>>)>,
}

impl Keyspace {
    /// Runs a transaction that [`crate::check_txn`] has validated. On error, nothing changes.
    pub fn txn(&mut self, txn: &TxnRequest) -> Result<TxnOutcome, Error> {
        let plan = self.plan_txn(txn)?;
        self.counts.txns += 1;
        Ok(self.write_txn(|keyspace, step| keyspace.execute_txn_plan(plan, step)))
    }

    fn plan_txn<'a>(&self, txn: &'a TxnRequest) -> Result<TxnPlan<'a>, Error> {
        let succeeded = txn.compare.iter().all(|compare| self.evaluate_compare(compare));
        let list = if succeeded { &txn.success } else { &txn.failure };
        let planned = |operation| {
            match operation {
                Operation::Range(range) => self.check_revision(range.revision)?,
                Operation::Put(put) => self.check_put(put)?,
                Operation::Delete(_) => {}
                Operation::Txn(nested) => return Ok((operation, Some(self.plan_txn(nested)?))),
            }
            Ok((operation, None))
        };
        let operations = list.iter().filter_map(RequestOp::operation).map(planned);
        Ok(TxnPlan {
            succeeded,
            operations: operations.collect::<Result<_, Error>>()?,
        })
    }

    fn check_put(&self, put: &PutRequest) -> Result<(), Error> {
        if (put.ignore_value || put.ignore_lease) && self.get(&put.key).is_none() {
            return Err(Error::KeyNotFound);
        }
        if put.lease != 0 && self.lease(put.lease).is_none() {
            return Err(Error::LeaseNotFound);
        }
        Ok(())
    }

    /// Evaluates a comparison. A missing key has zero in all numeric fields, and fails any value comparison.
    fn evaluate_compare(&self, compare: &Compare) -> bool {
        let mut versions = self
            .versions_in_span(Span::new(&compare.key, &compare.range_end))
            .peekable();
        if versions.peek().is_none() {
            return compare.target != CompareTarget::Value as i32 && compare_matches(compare, None);
        }
        versions.all(|version| compare_matches(compare, Some(version)))
    }

    fn execute_txn_plan(&mut self, plan: TxnPlan<'_>, step: &mut PendingRevision) -> TxnOutcome {
        let mut results = Vec::with_capacity(plan.operations.len());
        for (operation, nested) in plan.operations {
            let result = match (operation, nested) {
                (Operation::Range(range), _) => OpResult::Range(Box::new((self.clone(), range.clone()))),
                (Operation::Put(put), _) => self.put(put, step),
                (Operation::Delete(delete), _) => self.delete(delete, step),
                (Operation::Txn(_), Some(nested)) => OpResult::Txn(self.execute_txn_plan(nested, step)),
                (Operation::Txn(_), None) => continue,
            };
            results.push((self.revision, result));
        }
        TxnOutcome {
            succeeded: plan.succeeded,
            results,
            hidden: HiddenKeys::default(),
        }
    }

    fn put(&mut self, put: &PutRequest, step: &mut PendingRevision) -> OpResult {
        self.counts.puts += 1;
        let old = self.get(&put.key);
        let fields = VersionFields {
            key: old.map_or_else(|| put.key[..].into(), Version::shared_key),
            created: old.map_or(step.revision, Version::create_revision),
            modified: step.revision,
            number: old.map_or(0, Version::version_number) + 1,
            lease: old.filter(|_| put.ignore_lease).map_or(put.lease, Version::lease),
            sub_revision: step.next_sub_revision(),
        };
        let version = match old.filter(|_| put.ignore_value) {
            Some(old) => old.with_same_value(fields),
            None => Version::new(fields, &put.value),
        };
        OpResult::Put(self.record_version(version).filter(|_| put.prev_kv))
    }

    fn delete(&mut self, delete: &DeleteRangeRequest, step: &mut PendingRevision) -> OpResult {
        self.counts.deletes += 1;
        let span = Span::new(&delete.key, &delete.range_end);
        let deleted: Vec<Version> = self.versions_in_span(span).cloned().collect();
        for version in &deleted {
            self.record_version(Version::tombstone(
                version.shared_key(),
                step.revision,
                step.next_sub_revision(),
            ));
        }
        OpResult::Delete(deleted.len(), if delete.prev_kv { deleted } else { Vec::new() })
    }
}

fn compare_matches(compare: &Compare, version: Option<&Version>) -> bool {
    let numbers = |of: fn(&Version) -> i64, expected: Option<i64>| version.map_or(0, of).cmp(&expected.unwrap_or(0));
    let order = match CompareTarget::of(compare.target) {
        Some(CompareTarget::Version) => numbers(Version::version_number, compare.version),
        Some(CompareTarget::Create) => numbers(Version::create_revision, compare.create_revision),
        Some(CompareTarget::Mod) => numbers(Version::mod_revision, compare.mod_revision),
        Some(CompareTarget::Lease) => numbers(Version::lease, compare.lease),
        Some(CompareTarget::Value) => {
            let value = version.map(Version::value).unwrap_or_default();
            value.cmp(compare.value.as_deref().unwrap_or_default())
        }
        None => return false,
    };
    match CompareResult::of(compare.result) {
        Some(CompareResult::Equal) => order == Ordering::Equal,
        Some(CompareResult::Greater) => order == Ordering::Greater,
        Some(CompareResult::Less) => order == Ordering::Less,
        Some(CompareResult::NotEqual) => order != Ordering::Equal,
        None => false,
    }
}

impl TxnOutcome {
    /// Leaves these keys out of the range reads, at any depth.
    pub fn hide(&mut self, hidden: HiddenKeys) {
        self.hidden = hidden;
        for (_, result) in &mut self.results {
            if let OpResult::Txn(nested) = result {
                nested.hide(hidden);
            }
        }
    }

    /// Whether [`TxnOutcome::response`] is cheap, taking only microseconds.
    pub fn is_cheap(&self) -> bool {
        self.results.iter().all(|(_, result)| match result {
            OpResult::Range(read) => read.0.is_cheap_range(&read.1),
            OpResult::Put(_) => true,
            OpResult::Delete(_, deleted) => deleted.len() <= 1_000,
            OpResult::Txn(nested) => nested.results.len() <= 1 && nested.is_cheap(),
        })
    }

    /// Estimates the response's size in memory. `steps` is a work budget: range reads subtract one per key or
    /// change visited, and the call fails if it runs out.
    pub fn response_bytes(&self, steps: &mut u64) -> Result<u64, Error> {
        let bytes = self.results.iter().map(|(_, result)| match result {
            OpResult::Range(read) => {
                let range = read.0.range_without(&read.1, self.hidden)?;
                *steps = steps.checked_sub(range.steps).ok_or(Error::TooMuchWork)?;
                Ok(range.bytes())
            }
            OpResult::Put(previous) => Ok(previous.as_ref().map_or(0, Version::bytes)),
            OpResult::Delete(_, deleted) => Ok(deleted.iter().map(Version::bytes).sum()),
            OpResult::Txn(nested) => nested.response_bytes(steps),
        });
        Ok(bytes.sum::<Result<u64, Error>>()? + self.results.len() as u64 * OP_RESPONSE_OVERHEAD_BYTES)
    }

    /// Builds the client response. Inner headers contain only the revision, and a nested transaction's header is empty.
    pub fn response(self, header: ResponseHeader) -> Result<TxnResponse, Error> {
        let responses = self.results.into_iter().map(|(revision, result)| {
            let header = ResponseHeader {
                revision,
                ..ResponseHeader::default()
            };
            result.response(header, self.hidden)
        });
        Ok(TxnResponse {
            header: Some(header),
            succeeded: self.succeeded,
            responses: responses.collect::<Result<_, _>>()?,
        })
    }
}

impl OpResult {
    fn response(self, header: ResponseHeader, hidden: HiddenKeys) -> Result<ResponseOp, Error> {
        let mut response = ResponseOp::default();
        match self {
            OpResult::Range(read) => {
                response.response_range = Some(Box::new(read.0.range_without(&read.1, hidden)?.response(header)));
            }
            OpResult::Put(previous) => {
                response.response_put = Some(Box::new(PutResponse {
                    header: Some(header),
                    prev_kv: previous.as_ref().map(Version::to_key_value),
                }));
            }
            OpResult::Delete(count, deleted) => {
                response.response_delete_range = Some(Box::new(DeleteRangeResponse {
                    header: Some(header),
                    deleted: i64::try_from(count).unwrap_or(i64::MAX),
                    prev_kvs: deleted.iter().map(Version::to_key_value).collect(),
                }));
            }
            OpResult::Txn(nested) => {
                response.response_txn = Some(Box::new(nested.response(ResponseHeader::default())?));
            }
        }
        Ok(response)
    }
}
