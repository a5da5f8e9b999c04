//! Counts a request's conditions and operations before decoding, because two bytes on the wire can take
//! hundreds in memory.

use berth_etcd3::kv::{Operation, TxnRequest};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// A transaction's total conditions and operations, including nested ones, are limited to this factor times
/// `--max-txn-ops`.
const NESTED_OPS_LIMIT_FACTOR: usize = 64;

/// Memory used by one decoded condition or operation.
pub(super) const DECODED_OPERATION_BYTES: usize = 256;

/// Maximum JSON objects and fields per condition or operation.
const JSON_OBJECTS_PER_OPERATION: usize = 2;
const JSON_FIELDS_PER_OPERATION: usize = 14;

/// The protobuf decoder's recursion limit.
const MAX_DEPTH: u32 = 100;

pub(super) fn max_compares_and_ops(txn_ops: usize) -> usize {
    txn_ops.max(128).saturating_mul(NESTED_OPS_LIMIT_FACTOR)
}

/// Counts a transaction's conditions and operations, including nested ones.
pub(super) fn count_compares_and_ops(txn: &TxnRequest) -> usize {
    let mut parts = txn.compare.len();
    txn.any_operation(&mut |operation| {
        parts += 1;
        if let Operation::Txn(nested) = operation {
            parts += nested.compare.len();
        }
        false
    });
    parts
}

/// Counts the conditions and operations of a protobuf-encoded transaction, up to the first error.
pub(super) fn count_protobuf_compares_and_ops(txn: &[u8]) -> usize {
    fn count_ops_recursively(txn: &[u8], depth: u32) -> usize {
        let nested = |operation| {
            length_delimited_fields(operation)
                .filter(|(number, _)| *number == 4)
                .map(|(_, txn)| count_ops_recursively(txn, depth + 1))
                .sum::<usize>()
        };
        let parts = length_delimited_fields(txn).map(|(number, bytes)| match number {
            2 | 3 if depth < MAX_DEPTH => 1 + nested(bytes),
            _ => 1,
        });
        parts.sum()
    }
    count_ops_recursively(txn, 0)
}

/// Iterates over a protobuf message's length-delimited fields, up to the first error.
fn length_delimited_fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((number, message.split_off(..length)?));
            }
            skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// A lower bound on the conditions and operations in a JSON request, from counting `{`, `[` and `,`. Base64
/// contains none of these.
pub(super) fn estimate_json_compares_and_ops(document: &[u8]) -> usize {
    let count = |wanted: char| str::from_utf8(document).map_or(document.len(), |text| text.matches(wanted).count());
    (count('{') / JSON_OBJECTS_PER_OPERATION).max((count(',') + count('[')) / JSON_FIELDS_PER_OPERATION)
}

#[cfg(test)]
mod tests {
    use super::{count_compares_and_ops, count_protobuf_compares_and_ops, estimate_json_compares_and_ops};
    use berth_etcd3::kv::{Compare, PutRequest, TxnRequest};
    use berth_etcd3::{Message as _, json};

    #[test]
    fn all_encodings_count_nested_compares_and_ops() {
        let inner = TxnRequest {
            compare: vec![Compare::default(); 3],
            ..TxnRequest::with_single_operation(PutRequest::default())
        };
        let txn = TxnRequest {
            failure: vec![inner.clone().into(); 2],
            ..inner
        };
        assert_eq!(
            (
                count_compares_and_ops(&txn),
                count_protobuf_compares_and_ops(&txn.encode_to_vec())
            ),
            (14, 14)
        );
        assert!((7..=14).contains(&estimate_json_compares_and_ops(json::to_string(&txn).as_bytes())));
    }
}
