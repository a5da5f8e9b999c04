//! Encodes events and key versions as protobuf directly from the shared data. One change may go to thousands
//! of watches, and building a message for each would cost ten times as much.

use crate::history::Change;
use crate::version::Version;
use std::sync::Arc;

/// A protobuf field's tag byte: field number and wire type (varint or length-delimited).
const fn varint_tag(field: u8) -> u8 {
    field << 3
}

const fn bytes_tag(field: u8) -> u8 {
    field << 3 | 2
}

/// The encoded `type` field of a delete event.
const DELETE_EVENT_TYPE_FIELD: [u8; 2] = [varint_tag(1), 1];

/// Size limit for caching an encoded batch of watch events. The cache would keep larger batches in memory
/// even after compaction.
const MAX_CACHED_BYTES: u64 = 1 << 20;

/// Encodes watch events as protobuf. Caches the last shared batch of events, since the watches that receive
/// the same batch are served consecutively.
#[derive(Debug, Default)]
pub struct EventEncoder {
    changes: Arc<[Change]>,
    with_previous: bool,
    bytes: Vec<u8>,
}

impl EventEncoder {
    /// Appends the changes to an encoded `WatchResponse` as its `events`.
    pub fn append(&mut self, changes: Arc<[Change]>, with_previous: bool, out: &mut Vec<u8>) {
        if with_previous == self.with_previous && Arc::ptr_eq(&changes, &self.changes) {
            return out.extend_from_slice(&self.bytes);
        }
        let start = out.len();
        for change in changes.iter() {
            change.append_event(with_previous, out);
        }
        let is_shared = Arc::strong_count(&changes) > 1;
        if is_shared && changes.iter().map(Change::bytes).sum::<u64>() <= MAX_CACHED_BYTES {
            self.bytes.clear();
            self.bytes.extend_from_slice(&out[start..]);
            (self.changes, self.with_previous) = (changes, with_previous);
        }
    }
}

impl Change {
    /// Appends [`Change::event`] to the `events` of an encoded `WatchResponse`.
    fn append_event(&self, with_previous: bool, out: &mut Vec<u8>) {
        let kind = if self.version.is_tombstone() {
            &DELETE_EVENT_TYPE_FIELD[..]
        } else {
            &[]
        };
        let previous = self.previous.as_ref().filter(|_| with_previous);
        let versions = [(2, Some(&self.version)), (3, previous)];
        let versions = versions.map(|(field, version)| version.map(|version| (field, version, version.message_len())));
        let bytes = kind.len()
            + versions
                .iter()
                .flatten()
                .map(|(_, _, length)| delimited_len(*length))
                .sum::<usize>();
        out.reserve(delimited_len(bytes));
        put_tagged_varint(out, bytes_tag(11), bytes as u64);
        out.extend_from_slice(kind);
        for (field, version, length) in versions.into_iter().flatten() {
            put_tagged_varint(out, bytes_tag(field), length as u64);
            version.append_message(out);
        }
    }
}

impl Version {
    /// Appends the protobuf encoding of [`Version::to_key_value`].
    pub fn append_message(&self, out: &mut Vec<u8>) {
        put_bytes(out, 1, self.key());
        put_int64_field(out, 2, self.create_revision());
        put_int64_field(out, 3, self.mod_revision());
        put_int64_field(out, 4, self.version_number());
        put_bytes(out, 5, self.value());
        put_int64_field(out, 6, self.lease());
    }

    /// The encoded length of the message. Zero and empty fields are omitted.
    pub fn message_len(&self) -> usize {
        let texts = [self.key().len(), self.value().len()].into_iter();
        let numbers = [
            self.create_revision(),
            self.mod_revision(),
            self.version_number(),
            self.lease(),
        ]
        .into_iter();
        let numbers = numbers
            .filter(|number| *number != 0)
            .map(|number| 1 + varint_len(number.cast_unsigned()));
        texts
            .filter(|length| *length > 0)
            .map(delimited_len)
            .chain(numbers)
            .sum()
    }
}

/// The encoded size of a length-delimited field with a `length`-byte payload.
fn delimited_len(length: usize) -> usize {
    1 + varint_len(length as u64) + length
}

/// The encoded size of a varint: one byte per seven bits.
fn varint_len(number: u64) -> usize {
    (number | 1).ilog2() as usize / 7 + 1
}

fn put_tagged_varint(out: &mut Vec<u8>, tag: u8, mut number: u64) {
    out.push(tag);
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

fn put_int64_field(out: &mut Vec<u8>, field: u8, number: i64) {
    if number != 0 {
        put_tagged_varint(out, varint_tag(field), number.cast_unsigned());
    }
}

fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        put_tagged_varint(out, bytes_tag(field), bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::EventEncoder;
    use crate::history::Change;
    use crate::version::{Version, VersionFields};
    use berth_etcd3::Message as _;
    use berth_etcd3::watch::WatchResponse;
    use std::sync::Arc;

    #[test]
    fn encoding_matches_prost() {
        let put = |length: usize, number: i64| {
            let fields = VersionFields {
                key: b"key"[..].into(),
                created: 2,
                modified: 128,
                number: 127,
                lease: number,
                sub_revision: 0,
            };
            Version::new(fields, &vec![7; length])
        };
        let puts = [(0, 0), (100, -1), (127, i64::MAX), (128, 16_383), (20_000, 16_384)];
        let mut versions = puts.map(|(length, lease)| put(length, lease)).to_vec();
        versions.push(Version::tombstone(b"key"[..].into(), 9, 0));
        for (version, with_previous) in versions.iter().flat_map(|version| [(version, false), (version, true)]) {
            let change = Change {
                version: version.clone(),
                previous: Some(put(5, 1)),
            };
            let message = WatchResponse {
                events: vec![change.event(with_previous)],
                ..WatchResponse::default()
            };
            let mut bytes = Vec::new();
            change.append_event(with_previous, &mut bytes);
            assert_eq!(bytes, message.encode_to_vec());
        }
    }

    #[test]
    fn cached_batch_is_reused_only_for_the_same_events() {
        let [a, b, c] = [1, 2, 3].map(|revision| Change {
            version: Version::tombstone(b"key"[..].into(), revision, 0),
            previous: Some(Version::tombstone(b"key"[..].into(), 9, 0)),
        });
        let [first, second]: [Arc<[Change]>; 2] = [[a.clone(), b].into(), [a, c].into()];
        let mut encoder = EventEncoder::default();
        for (batch, with_previous) in [(&first, false), (&first, false), (&first, true), (&second, true)] {
            let message = WatchResponse {
                events: batch.iter().map(|change| change.event(with_previous)).collect(),
                ..WatchResponse::default()
            };
            let mut bytes = vec![0];
            encoder.append(Arc::clone(batch), with_previous, &mut bytes);
            assert_eq!(bytes[1..], message.encode_to_vec());
        }
    }
}
