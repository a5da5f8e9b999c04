//! Transactions: decide by the state before the first write, find every failure, then write. A lone put or delete is one too.

use crate::keyspace::{Keyspace, Step};
use crate::span::Span;
use crate::version::{Fields, Version};
use berth_etcd3::kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, Operation, PutRequest,
    PutResponse, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};
use berth_etcd3::{Error, ResponseHeader};
use std::cmp::Ordering;

/// The response to an operation, without its keys.
const OPERATION_BYTES: u64 = 32;

/// What a transaction did.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// For each operation that ran: the revision after it, and its answer.
    pub answers: Vec<(i64, Answer)>,
}

/// What an operation did.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The state that a range saw. Only the member that answers reads it, and not on the thread that applies the log.
    Range(Box<(Keyspace, RangeRequest)>),
    /// What a put replaced, if it asked for that.
    Put(Option<Version>),
    /// How many keys a delete took, and which if it asked for that.
    Delete(usize, Vec<Version>),
    /// A transaction within.
    Txn(Outcome),
}

/// The operations that a transaction runs.
struct Plan<'a> {
    succeeded: bool,
    /// Each with the plan of the transaction that it is, if it is one.
    operations: Vec<(Operation<'a>, Option<Plan<'a>>)>,
}

impl Keyspace {
    /// Runs a transaction that [`crate::check_txn`] has passed. One that fails changes nothing.
    pub fn txn(&mut self, txn: &TxnRequest) -> Result<Outcome, Error> {
        let plan = self.plan(txn)?;
        self.counts.txns += 1;
        Ok(self.step(|keyspace, step| keyspace.run(plan, step)))
    }

    fn plan<'a>(&self, txn: &'a TxnRequest) -> Result<Plan<'a>, Error> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let list = if succeeded { &txn.success } else { &txn.failure };
        let planned = |operation| {
            match operation {
                Operation::Range(range) => self.check_revision(range.revision)?,
                Operation::Put(put) => self.check_put(put)?,
                Operation::Delete(_) => {}
                Operation::Txn(nested) => return Ok((operation, Some(self.plan(nested)?))),
            }
            Ok((operation, None))
        };
        let operations = list.iter().filter_map(RequestOp::operation).map(planned);
        Ok(Plan {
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

    /// A missing key counts as zeros, but it has no value that could be compared.
    fn holds(&self, compare: &Compare) -> bool {
        let mut versions = self
            .within(Span::new(&compare.key, &compare.range_end))
            .peekable();
        if versions.peek().is_none() {
            return compare.target != CompareTarget::Value as i32 && compares(compare, None);
        }
        versions.all(|version| compares(compare, Some(version)))
    }

    fn run(&mut self, plan: Plan<'_>, step: &mut Step) -> Outcome {
        let mut answers = Vec::with_capacity(plan.operations.len());
        for (operation, nested) in plan.operations {
            let answer = match (operation, nested) {
                (Operation::Range(range), _) => Answer::Range(Box::new((self.clone(), range.clone()))),
                (Operation::Put(put), _) => self.put(put, step),
                (Operation::Delete(delete), _) => self.delete(delete, step),
                (Operation::Txn(_), Some(nested)) => Answer::Txn(self.run(nested, step)),
                (Operation::Txn(_), None) => continue,
            };
            answers.push((self.revision, answer));
        }
        Outcome {
            succeeded: plan.succeeded,
            answers,
        }
    }

    fn put(&mut self, put: &PutRequest, step: &mut Step) -> Answer {
        self.counts.puts += 1;
        let old = self.get(&put.key);
        let fields = Fields {
            key: old.map_or_else(|| put.key[..].into(), Version::shared_key),
            created: old.map_or(step.revision, Version::created),
            modified: step.revision,
            number: old.map_or(0, Version::number) + 1,
            lease: old.filter(|_| put.ignore_lease).map_or(put.lease, Version::lease),
            order: step.next_order(),
        };
        let version = match old.filter(|_| put.ignore_value) {
            Some(old) => old.with_same_value(fields),
            None => Version::new(fields, &put.value),
        };
        Answer::Put(self.record(version).filter(|_| put.prev_kv))
    }

    fn delete(&mut self, delete: &DeleteRangeRequest, step: &mut Step) -> Answer {
        self.counts.deletes += 1;
        let span = Span::new(&delete.key, &delete.range_end);
        let gone: Vec<Version> = self.within(span).cloned().collect();
        for version in &gone {
            self.record(Version::tombstone(
                version.shared_key(),
                step.revision,
                step.next_order(),
            ));
        }
        Answer::Delete(gone.len(), if delete.prev_kv { gone } else { Vec::new() })
    }
}

fn compares(compare: &Compare, version: Option<&Version>) -> bool {
    let numbers =
        |of: fn(&Version) -> i64, wanted: Option<i64>| version.map_or(0, of).cmp(&wanted.unwrap_or(0));
    let order = match CompareTarget::of(compare.target) {
        Some(CompareTarget::Version) => numbers(Version::number, compare.version),
        Some(CompareTarget::Create) => numbers(Version::created, compare.create_revision),
        Some(CompareTarget::Mod) => numbers(Version::modified, compare.mod_revision),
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

impl Outcome {
    /// Whether [`Outcome::response`] takes only some microseconds.
    pub fn is_short(&self) -> bool {
        self.answers.iter().all(|(_, answer)| match answer {
            Answer::Range(read) => read.0.is_short(&read.1),
            Answer::Put(_) => true,
            Answer::Delete(_, gone) => gone.len() <= 1_000,
            Answer::Txn(nested) => nested.answers.len() <= 1 && nested.is_short(),
        })
    }

    /// About the bytes that its response takes in memory. Each key or change that its ranges visit uses up one of `steps`.
    pub fn response_bytes(&self, steps: &mut u64) -> Result<u64, Error> {
        let bytes = self.answers.iter().map(|(_, answer)| match answer {
            Answer::Range(read) => {
                let found = read.0.range(&read.1)?;
                *steps = steps.checked_sub(found.steps).ok_or(Error::TooMuchWork)?;
                Ok(found.bytes())
            }
            Answer::Put(previous) => Ok(previous.as_ref().map_or(0, Version::bytes)),
            Answer::Delete(_, gone) => Ok(gone.iter().map(Version::bytes).sum()),
            Answer::Txn(nested) => nested.response_bytes(steps),
        });
        Ok(bytes.sum::<Result<u64, Error>>()? + self.answers.len() as u64 * OPERATION_BYTES)
    }

    /// As the client sees it. Headers within have nothing but the revision, and that of a nested transaction not even this.
    pub fn response(self, header: ResponseHeader) -> Result<TxnResponse, Error> {
        let responses = self.answers.into_iter().map(|(revision, answer)| {
            let header = ResponseHeader {
                revision,
                ..ResponseHeader::default()
            };
            answer.response(header)
        });
        Ok(TxnResponse {
            header: Some(header),
            succeeded: self.succeeded,
            responses: responses.collect::<Result<_, _>>()?,
        })
    }
}

impl Answer {
    fn response(self, header: ResponseHeader) -> Result<ResponseOp, Error> {
        let mut response = ResponseOp::default();
        match self {
            Answer::Range(read) => {
                response.response_range = Some(Box::new(read.0.range(&read.1)?.response(header)));
            }
            Answer::Put(previous) => {
                response.response_put = Some(Box::new(PutResponse {
                    header: Some(header),
                    prev_kv: previous.as_ref().map(Version::message),
                }));
            }
            Answer::Delete(count, gone) => {
                response.response_delete_range = Some(Box::new(DeleteRangeResponse {
                    header: Some(header),
                    deleted: i64::try_from(count).unwrap_or(i64::MAX),
                    prev_kvs: gone.iter().map(Version::message).collect(),
                }));
            }
            Answer::Txn(nested) => {
                response.response_txn = Some(Box::new(nested.response(ResponseHeader::default())?));
            }
        }
        Ok(response)
    }
}
