//! How many parts a request has, counted before it is decoded: two bytes on the wire can take hundreds in memory.

use berth_etcd3::kv::{Operation, TxnRequest};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// A transaction may have this many times `--max-txn-ops` conditions and operations, at all depths together.
const NESTING_FACTOR: usize = 64;

/// What one of them takes in memory.
pub(super) const PART_BYTES: usize = 256;

/// In JSON each has at most this many objects, and fields.
const OBJECTS_PER_PART: usize = 2;
const FIELDS_PER_PART: usize = 14;

/// The decoder refuses what is nested more deeply.
const MAX_DEPTH: u32 = 100;

pub(super) fn max_parts(txn_ops: usize) -> usize {
    txn_ops.max(128).saturating_mul(NESTING_FACTOR)
}

/// The conditions and operations of a transaction.
pub(super) fn parts(txn: &TxnRequest) -> usize {
    let mut parts = txn.compare.len();
    txn.any(&mut |operation| {
        parts += 1;
        if let Operation::Txn(nested) = operation {
            parts += nested.compare.len();
        }
        false
    });
    parts
}

/// The same for an encoded one, as far as it can be decoded.
pub(super) fn encoded_parts(txn: &[u8]) -> usize {
    fn count(txn: &[u8], depth: u32) -> usize {
        let nested = |operation| {
            fields(operation)
                .filter(|(number, _)| *number == 4)
                .map(|(_, txn)| count(txn, depth + 1))
                .sum::<usize>()
        };
        let parts = fields(txn).map(|(number, bytes)| match number {
            2 | 3 if depth < MAX_DEPTH => 1 + nested(bytes),
            _ => 1,
        });
        parts.sum()
    }
    count(txn, 0)
}

/// The fields of a protocol buffer that have a length, up to the first error.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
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

/// The least number of parts that would explain a document's structure. Base64 has none of these characters.
pub(super) fn json_parts(document: &[u8]) -> usize {
    let count =
        |wanted: char| str::from_utf8(document).map_or(document.len(), |text| text.matches(wanted).count());
    (count('{') / OBJECTS_PER_PART).max((count(',') + count('[')) / FIELDS_PER_PART)
}

#[cfg(test)]
mod tests {
    use super::{encoded_parts, json_parts, parts};
    use berth_etcd3::kv::{Compare, PutRequest, TxnRequest};
    use berth_etcd3::{Message as _, json};

    #[test]
    fn all_encodings_count_nested_parts() {
        let inner = TxnRequest {
            compare: vec![Compare::default(); 3],
            ..TxnRequest::only(PutRequest::default())
        };
        let txn = TxnRequest {
            failure: vec![inner.clone().into(); 2],
            ..inner
        };
        assert_eq!((parts(&txn), encoded_parts(&txn.encode_to_vec())), (14, 14));
        assert!((7..=14).contains(&json_parts(json::to_string(&txn).as_bytes())));
    }
}
