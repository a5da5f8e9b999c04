//! Messages of the etcd v3 `KV` service.

use crate::ResponseHeader;

enumerations! {
    /// The sort direction of a range request.
    SortOrder { None "NONE", Ascend "ASCEND", Descend "DESCEND" }
    /// The field by which a range is sorted.
    SortTarget { Key "KEY", Version "VERSION", Create "CREATE", Mod "MOD", Value "VALUE" }
    /// The comparison operator of a transaction condition.
    CompareResult { Equal "EQUAL", Greater "GREATER", Less "LESS", NotEqual "NOT_EQUAL" }
    /// The key attribute that a transaction condition compares.
    CompareTarget { Version "VERSION", Create "CREATE", Mod "MOD", Value "VALUE", Lease "LEASE" }
}

messages! {
    /// One version of a key.
    KeyValue {
        1 key: bytes, 2 create_revision: int64, 3 mod_revision: int64, 4 version: int64, 5 value: bytes, 6 lease: int64,
    }

    /// Reads a key, or the range from `key` to `range_end`.
    RangeRequest {
        1 key: bytes, 2 range_end: bytes, 3 limit: int64, 4 revision: int64,
        5 sort_order: (named SortOrder), 6 sort_target: (named SortTarget),
        7 serializable: bool, 8 keys_only: bool, 9 count_only: bool,
        10 min_mod_revision: int64, 11 max_mod_revision: int64, 12 min_create_revision: int64, 13 max_create_revision: int64,
    }

    /// The response to a range request: the matching key-value pairs.
    RangeResponse { 1 header: (one ResponseHeader), 2 kvs: (many KeyValue), 3 more: bool, 4 count: int64, }

    /// Writes a key.
    PutRequest {
        1 key: bytes, 2 value: bytes, 3 lease: int64, 4 prev_kv: bool, 5 ignore_value: bool, 6 ignore_lease: bool,
    }

    /// The response to a put.
    PutResponse { 1 header: (one ResponseHeader), 2 prev_kv: (one KeyValue), }

    /// Deletes a key, or the range from `key` to `range_end`.
    DeleteRangeRequest { 1 key: bytes, 2 range_end: bytes, 3 prev_kv: bool, }

    /// The response to a range delete.
    DeleteRangeResponse { 1 header: (one ResponseHeader), 2 deleted: int64, 3 prev_kvs: (many KeyValue), }

    /// An operation of a transaction; see [`RequestOp::operation`].
    RequestOp {
        1 request_range: (boxed RangeRequest), 2 request_put: (boxed PutRequest),
        3 request_delete_range: (boxed DeleteRangeRequest), 4 request_txn: (boxed TxnRequest),
    }

    /// The response to one operation of a transaction.
    ResponseOp {
        1 response_range: (boxed RangeResponse), 2 response_put: (boxed PutResponse),
        3 response_delete_range: (boxed DeleteRangeResponse), 4 response_txn: (boxed TxnResponse),
    }

    /// A condition of a transaction.
    Compare {
        1 result: (named CompareResult), 2 target: (named CompareTarget), 3 key: bytes,
        4 version: (optional int64), 5 create_revision: (optional int64), 6 mod_revision: (optional int64),
        7 value: (optional bytes), 8 lease: (optional int64), 64 range_end: bytes,
    }

    /// Runs `success` if all conditions hold, else `failure`.
    TxnRequest { 1 compare: (many Compare), 2 success: (many RequestOp), 3 failure: (many RequestOp), }

    /// Which branch of a transaction ran, and its responses.
    TxnResponse { 1 header: (one ResponseHeader), 2 succeeded: bool, 3 responses: (many ResponseOp), }

    /// Discards the history before a revision.
    CompactionRequest { 1 revision: int64, 2 physical: bool, }
}

/// A borrowed view of one transaction operation.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'a> {
    /// Reads a key range.
    Range(&'a RangeRequest),
    /// Writes a key.
    Put(&'a PutRequest),
    /// Deletes a key range.
    Delete(&'a DeleteRangeRequest),
    /// A nested transaction.
    Txn(&'a TxnRequest),
}

impl RequestOp {
    /// Returns the range, put, delete or nested transaction that this request holds. If several `oneof`
    /// fields are set, the first wins.
    pub fn operation(&self) -> Option<Operation<'_>> {
        let range = self.request_range.as_deref().map(Operation::Range);
        range
            .or(self.request_put.as_deref().map(Operation::Put))
            .or(self.request_delete_range.as_deref().map(Operation::Delete))
            .or(self.request_txn.as_deref().map(Operation::Txn))
    }
}

macro_rules! operations {
    ($($request:ident $field:ident)*) => {$(
        impl From<$request> for RequestOp {
            fn from(request: $request) -> RequestOp {
                RequestOp { $field: Some(Box::new(request)), ..RequestOp::default() }
            }
        }
    )*};
}

operations! { RangeRequest request_range PutRequest request_put DeleteRangeRequest request_delete_range TxnRequest request_txn }

impl TxnRequest {
    /// An unconditional transaction with a single operation.
    pub fn with_single_operation(operation: impl Into<RequestOp>) -> TxnRequest {
        TxnRequest {
            success: vec![operation.into()],
            ..TxnRequest::default()
        }
    }

    /// Whether the predicate matches any operation in either branch, including nested transactions.
    pub fn any_operation(&self, predicate: &mut impl FnMut(Operation<'_>) -> bool) -> bool {
        let branches = self.success.iter().chain(&self.failure);
        branches.filter_map(RequestOp::operation).any(|operation| {
            predicate(operation) || matches!(operation, Operation::Txn(nested) if nested.any_operation(predicate))
        })
    }

    /// Whether the transaction contains a put or delete.
    pub fn has_writes(&self) -> bool {
        self.any_operation(&mut |operation| matches!(operation, Operation::Put(_) | Operation::Delete(_)))
    }

    /// Whether the transaction contains a put, and so may need more storage.
    pub fn has_puts(&self) -> bool {
        self.any_operation(&mut |operation| matches!(operation, Operation::Put(_)))
    }
}

/// The `range_end` that selects all keys starting with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> crate::Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte < 0xff) else {
        return crate::Bytes::from_static(b"\0");
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}
