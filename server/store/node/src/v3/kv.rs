//! The write methods of the `KV` service. Put and delete run as single-operation transactions.

use super::call::{Call, ReadConsistency, WriteResult, allow_any_user};
use super::complexity;
use super::failure::RpcFailure;
use super::inbound::ApiMessage;
use super::outbound::Reply;
use crate::api::wait_for_slot;
use crate::budget::{Permit, Reservation};
use berth_etcd3::kv::{
    CompactionRequest, DeleteRangeRequest, Operation, PutRequest, PutResponse, TxnRequest, TxnResponse,
};
use berth_etcd3::{Done, Error, Message as _, ResponseHeader};
use berth_grpc::Code;
use berth_mvcc::{Keyspace, OpResult, TxnCost, TxnOutcome, Version, check_txn};
use berth_store::{Caller, CallerPermissions, RANGE_READ_OVERHEAD_BYTES, V3Write};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Limit on the work a transaction may do, since applying it blocks other writes. Measured in [`TxnCost`] steps;
/// raised to twice the number of keys in the store if that is larger.
const MAX_TXN_STEPS: u64 = 1_000_000;

/// Transactions whose estimated work exceeds this many steps run one at a time, and their cost is checked on
/// the blocking pool.
const MAX_CHEAP_TXN_STEPS: u64 = 256;

/// Transactions that attach keys to more leases than this run one at a time, unless the caller is unrestricted.
const MAX_CHEAP_TXN_LEASES: usize = 4;

/// The work limit for a transaction's range reads is this multiple of the limit for its writes, because reads
/// do not block the event loop.
const RANGE_STEP_LIMIT_FACTOR: u64 = 16;

/// Responses larger than this are encoded on the blocking pool.
const MAX_INLINE_RESPONSE_BYTES: usize = 4 << 20;

pub(super) async fn put(call: Call, request: PutRequest) -> Result<Reply, RpcFailure> {
    let (header, mut outcome) = run_txn(&call, TxnRequest::with_single_operation(request)).await?;
    let Some((_, OpResult::Put(previous))) = outcome.results.pop() else {
        return Err(Error::Timeout.into());
    };
    let response = PutResponse {
        header: Some(header),
        prev_kv: previous.as_ref().map(Version::to_key_value),
    };
    Ok(call.respond(&response).await)
}

pub(super) async fn delete(call: Call, request: DeleteRangeRequest) -> Result<Reply, RpcFailure> {
    run_txn_and_respond(&call, TxnRequest::with_single_operation(request), |mut txn| {
        let deleted = txn.responses.pop().and_then(|response| response.response_delete_range);
        let mut deleted = *deleted.unwrap_or_default();
        deleted.header = txn.header;
        deleted
    })
    .await
}

pub(super) async fn txn(call: Call, request: TxnRequest) -> Result<Reply, RpcFailure> {
    run_txn_and_respond(&call, request, |txn| txn).await
}

pub(super) async fn compact(call: Call, request: CompactionRequest) -> Result<Done, RpcFailure> {
    call.admin_write(V3Write::Compact(request.revision)).await
}

/// Runs a transaction and encodes its response, which `shape` converts to the method's message.
async fn run_txn_and_respond<A: ApiMessage>(
    call: &Call,
    txn: TxnRequest,
    shape: fn(TxnResponse) -> A,
) -> Result<Reply, RpcFailure> {
    let writes = txn.has_writes();
    let mut ranges = 0_usize;
    // Count the range reads of a write transaction. Returning false makes the search visit every operation.
    txn.any_operation(&mut |operation| {
        ranges += usize::from(writes && matches!(operation, Operation::Range(_)));
        false
    });
    let _range_read_memory = call
        .connection_memory()
        .track_memory(ranges.saturating_sub(1) * RANGE_READ_OVERHEAD_BYTES);

    let (header, outcome) = run_txn(call, txn).await?;

    let encoding = call.encoding;
    let is_cheap = outcome.is_cheap();
    let reserved = reserve_response_memory(call, outcome, is_cheap).await;
    let (outcome, bytes, reservation) = reserved.map_err(|mut failure| {
        if writes {
            failure.text = format!("the transaction was applied, but {}", failure.text).into();
        }
        failure
    })?;

    let encode = move || {
        Ok(Reply::Complete(reservation.attach_to_buffer(
            encoding.encode_unary(&shape(outcome.response(header)?)),
        )))
    };
    if is_cheap && bytes <= MAX_INLINE_RESPONSE_BYTES {
        encode()
    } else {
        Box::pin(call.run_blocking(encode)).await?
    }
}

/// Computes the response size and reserves memory for it. Returns `outcome` again, with that size in bytes and the
/// reservation. Unless `is_cheap`, the size is computed on the blocking pool.
async fn reserve_response_memory(
    call: &Call,
    outcome: TxnOutcome,
    is_cheap: bool,
) -> Result<(TxnOutcome, usize, Reservation), RpcFailure> {
    let mut steps = RANGE_STEP_LIMIT_FACTOR * txn_work_limit(call.shared().published.load().view.v3());
    let measure = move || (outcome.response_bytes(&mut steps), outcome);
    let (bytes, outcome) = if is_cheap {
        measure()
    } else {
        Box::pin(call.run_blocking(measure)).await?
    };
    let bytes = call
        .encoding
        .estimate_encoded_len(usize::try_from(bytes?).unwrap_or(usize::MAX));

    let limit = call.shared().budget.shares.max_response;
    if bytes > limit {
        let text = format!(
            "the response would have more than {} MiB: read the keys with Range",
            limit >> 20
        );
        return Err(RpcFailure::new(Code::ResourceExhausted, text));
    }

    let reservation = match call.connection_memory().try_reserve(bytes) {
        Some(reservation) => reservation,
        None => {
            let _version_pin = call.pin_store_version();
            call.reserve(bytes).await
        }
    };
    Ok((outcome, bytes, reservation))
}

/// Runs a transaction: through Raft if it may write, otherwise against the local copy of the store.
pub(super) async fn run_txn(call: &Call, txn: TxnRequest) -> Result<(ResponseHeader, TxnOutcome), RpcFailure> {
    check_txn(&txn, call.shared().limits.v3.txn_ops)?;
    if complexity::count_compares_and_ops(&txn) > complexity::max_compares_and_ops(call.shared().limits.v3.txn_ops) {
        return Err(Error::TooManyOps.into());
    }
    if !txn.has_writes() {
        return Box::pin(run_read_only_txn(call, txn)).await;
    }
    if txn.encoded_len() > call.shared().limits.v3.request_bytes {
        return Err(Error::RequestTooLarge.into());
    }
    let permit = if uses_many_leases(&txn) {
        Box::pin(serialize_lease_checks(call)).await?
    } else {
        None
    };
    let may_run = |permissions: &CallerPermissions<'_>, keyspace: &Keyspace| permissions.check_txn(&txn, keyspace);
    let (hidden, caller) = {
        let (caller, published) = call.authorize(may_run).await?;
        (call.hidden_keys(&caller, &published), caller)
    };
    let WriteResult { header, outcome } = if permit.is_some() || TxnCost::depends_on_state(&txn) {
        Box::pin(write_within_limits(call, caller, txn, permit)).await?
    } else {
        call.write(caller, V3Write::Txn(txn)).await?
    };

    let mut outcome = outcome.ok_or(Error::Timeout)?;
    outcome.hide(hidden);
    Ok((header, outcome))
}

fn uses_many_leases(txn: &TxnRequest) -> bool {
    let mut leases = BTreeSet::new();
    txn.any_operation(&mut |operation| {
        matches!(operation, Operation::Put(put) if put.lease != 0 && leases.insert(put.lease))
            && leases.len() > MAX_CHEAP_TXN_LEASES
    })
}

/// Takes the slot for costly transactions if the user is restricted, since each lease is then checked against all
/// of the user's permissions.
async fn serialize_lease_checks(call: &Call) -> Result<Option<Permit>, RpcFailure> {
    let is_restricted = {
        let (caller, published) = call.authorize(allow_any_user).await?;
        call.permissions(published.view.auth(), &caller)?.check_root().is_err()
    };
    Ok(if is_restricted {
        Some(wait_for_slot(&call.app.costly_txns).await?)
    } else {
        None
    })
}

fn txn_work_limit(keyspace: &Keyspace) -> u64 {
    MAX_TXN_STEPS.max(2 * keyspace.key_count() as u64)
}

/// Proposes a write transaction after checking its cost against the current state. The state may change
/// before it is applied, so the cost limits are also put in the log entry.
/// `permit` is the slot for costly transactions, if the caller has taken it already.
async fn write_within_limits(
    call: &Call,
    caller: Caller,
    txn: TxnRequest,
    permit: Option<Permit>,
) -> Result<WriteResult, RpcFailure> {
    let keyspace = || Arc::clone(call.shared().published.load().view.v3());
    let quota = call.shared().limits.v3.quota_bytes;
    let limited = |txn, max_steps| V3Write::LimitedTxn { txn, max_steps, quota };

    if permit.is_none() && keyspace().check_cost(&txn, MAX_CHEAP_TXN_STEPS, quota).is_ok() {
        match call
            .write(caller.clone(), limited(txn.clone(), 4 * MAX_CHEAP_TXN_STEPS))
            .await
        {
            // The keyspace grew after the cost check, so the transaction exceeded its limit and was not
            // applied. Retry it on the path for expensive transactions.
            Err(failure) if failure == Error::TooMuchWork.into() => {}
            written => return written,
        }
    }

    let permit = match permit {
        Some(permit) => permit,
        None => wait_for_slot(&call.app.costly_txns).await?,
    };
    let keyspace = keyspace();
    let max_steps = txn_work_limit(&keyspace);
    let txn = call
        .run_blocking(move || keyspace.check_cost(&txn, max_steps, quota).map(|()| txn))
        .await??;
    call.write_with_permit(caller, limited(txn, max_steps), permit).await
}

async fn run_read_only_txn(call: &Call, txn: TxnRequest) -> Result<(ResponseHeader, TxnOutcome), RpcFailure> {
    let may_run = |permissions: &CallerPermissions<'_>, keyspace: &Keyspace| permissions.check_txn(&txn, keyspace);
    let is_serializable = |operation: Operation<'_>| matches!(operation, Operation::Range(range) if range.serializable);
    let consistency = if txn.any_operation(&mut { is_serializable })
        && !txn.any_operation(&mut |operation| !is_serializable(operation))
    {
        ReadConsistency::Serializable
    } else {
        ReadConsistency::Linearizable
    };
    let (mut keyspace, hidden) = {
        let (caller, published) = call.read(consistency, may_run).await?;
        (
            Keyspace::clone(published.view.v3()),
            call.hidden_keys(&caller, &published),
        )
    };

    let header = call.header_at(keyspace.revision());
    let outcome = if keyspace.check_cost(&txn, MAX_CHEAP_TXN_STEPS, 0).is_ok() {
        keyspace.txn(&txn)
    } else {
        call.run_blocking(move || {
            keyspace
                .check_cost(&txn, txn_work_limit(&keyspace), 0)
                .and_then(|()| keyspace.txn(&txn))
        })
        .await?
    };

    let mut outcome = outcome?;
    outcome.hide(hidden);
    Ok((header, outcome))
}
