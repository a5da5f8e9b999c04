//! The writes of `KV`. A put and a delete are transactions of one operation.

use super::call::{Call, Freshness, Written};
use super::failure::Failure;
use super::inbound::Wire;
use super::outbound::Reply;
use berth_etcd3::kv::{
    CompactionRequest, DeleteRangeRequest, Operation, PutRequest, PutResponse, TxnRequest, TxnResponse,
};
use berth_etcd3::{Done, Error, Message as _, ResponseHeader};
use berth_mvcc::{Answer, Keyspace, Outcome, Version, check_txn};
use berth_store::{Rights, V3Write};

pub(super) async fn put(call: Call, request: PutRequest) -> Result<PutResponse, Failure> {
    let (header, mut outcome) = run(&call, TxnRequest::only(request)).await?;
    let Some((_, Answer::Put(previous))) = outcome.answers.pop() else {
        return Err(Error::Timeout.into());
    };
    Ok(PutResponse {
        header: Some(header),
        prev_kv: previous.as_ref().map(Version::message),
    })
}

pub(super) async fn delete(call: Call, request: DeleteRangeRequest) -> Result<Reply, Failure> {
    reply(&call, TxnRequest::only(request), |mut txn| {
        let deleted = txn
            .responses
            .pop()
            .and_then(|response| response.response_delete_range);
        let mut deleted = *deleted.unwrap_or_default();
        deleted.header = txn.header;
        deleted
    })
    .await
}

pub(super) async fn txn(call: Call, request: TxnRequest) -> Result<Reply, Failure> {
    reply(&call, request, |txn| txn).await
}

pub(super) async fn compact(call: Call, request: CompactionRequest) -> Result<Done, Failure> {
    call.administer(V3Write::Compact(request.revision)).await
}

async fn reply<A: Wire>(call: &Call, txn: TxnRequest, shape: fn(TxnResponse) -> A) -> Result<Reply, Failure> {
    let (header, outcome) = run(call, txn).await?;
    let (encoding, is_short) = (call.encoding, outcome.is_short());
    let encode = move || Ok(encoding.whole(&shape(outcome.response(header)?)));
    if is_short {
        encode()
    } else {
        call.aside(encode).await?
    }
}

/// Runs a transaction: through the log if it may write, else on the published state.
pub(super) async fn run(call: &Call, txn: TxnRequest) -> Result<(ResponseHeader, Outcome), Failure> {
    check_txn(&txn, call.shared().limits.v3.txn_ops)?;
    if !txn.writes() {
        return Box::pin(read(call, txn)).await;
    }
    if txn.encoded_len() > call.shared().limits.v3.request_bytes {
        return Err(Error::RequestTooLarge.into());
    }
    let may_run = |rights: &Rights<'_>, keyspace: &Keyspace| rights.check_txn(&txn, keyspace);
    let (caller, _) = call.permit(may_run).await?;
    let Written { header, outcome } = call.write(caller, V3Write::Txn(txn)).await?;
    Ok((header, outcome.ok_or(Error::Timeout)?))
}

async fn read(call: &Call, txn: TxnRequest) -> Result<(ResponseHeader, Outcome), Failure> {
    let may_run = |rights: &Rights<'_>, keyspace: &Keyspace| rights.check_txn(&txn, keyspace);
    let is_loose =
        |operation: Operation<'_>| matches!(operation, Operation::Range(range) if range.serializable);
    let freshness = if txn.any(&mut { is_loose }) && !txn.any(&mut |operation| !is_loose(operation)) {
        Freshness::Serializable
    } else {
        Freshness::Linearizable
    };
    let mut keyspace = Keyspace::clone(call.read(freshness, may_run).await?.1.view.v3());
    let header = call.header_at(keyspace.revision());
    let outcome = if txn.compare.iter().all(|compare| compare.range_end.is_empty()) {
        keyspace.txn(&txn)
    } else {
        call.aside(move || keyspace.txn(&txn)).await?
    };
    Ok((header, outcome?))
}
