//! Answers of DNS in as many bytes as whoever asks takes.

use std::ops::Range;

use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::serialize::binary::{BinEncodable, BinEncoder};

/// The longest message at all, in bytes: its length has two of them in a stream.
const MAX_MESSAGE_BYTES: usize = 65_535;

/// Where a message says how many answers it has.
const ANCOUNT_RANGE: Range<usize> = 6..8;

/// The message in at most `room` bytes; none when not even its question fits.
///
/// Records that nobody asked for go first. Of the answers as many stay as fit: some clients take nothing else, as haproxy and
/// musl before 1.2.4. The message says then that it was cut, so that others ask again by a stream; in a `stream` there is
/// nothing else to ask for, and it does not.
#[must_use]
pub fn encode_within_limit(mut message: Message, max_size: usize, is_tcp: bool) -> Option<Vec<u8>> {
    let max_size = max_size.min(MAX_MESSAGE_BYTES);
    if let Some(bytes) = encode_if_fits(&message, max_size) {
        return Some(bytes);
    }
    message.additionals.clear();
    if let Some(bytes) = encode_if_fits(&message, max_size) {
        return Some(bytes);
    }
    message.authorities.clear();
    // What is said of EDNS stands behind the answers, and is kept.
    let edns = message.edns.take();
    let mut header_only = message.truncate();
    let base_len = header_only.to_vec().ok()?.len();
    header_only.edns.clone_from(&edns);
    let edns_len = header_only.to_vec().ok()?.len() - base_len;
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(u16::try_from(max_size.checked_sub(edns_len)?).ok()?);
    message.emit(&mut encoder).ok()?;
    let count = bytes
        .get(ANCOUNT_RANGE)?
        .try_into()
        .map(u16::from_be_bytes)
        .ok()?;
    message.answers.truncate(usize::from(count));
    message.edns = edns;
    message.metadata.truncation = !is_tcp;
    message.to_vec().ok().filter(|bytes| bytes.len() <= max_size)
}

/// The bytes of a message that has room for all of it.
fn encode_if_fits(message: &Message, max_size: usize) -> Option<Vec<u8>> {
    let bytes = message.to_vec().ok()?;
    // One that is too long for any message is cut while it is written.
    let is_truncated = !message.metadata.truncation && is_truncated(&bytes);
    (bytes.len() <= max_size && !is_truncated).then_some(bytes)
}

/// Whether a message says that there is more.
pub(crate) fn is_truncated(message: &[u8]) -> bool {
    /// The bit of the third byte.
    const TC_FLAG: u8 = 2;
    message.get(2).is_some_and(|flags| flags & TC_FLAG != 0)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_resolver::proto::op::{Edns, MessageType, OpCode, Query};
    use hickory_resolver::proto::rr::rdata::A;
    use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};

    use super::*;

    fn message(count: u32, edns: bool) -> Message {
        let name = Name::from_ascii("web.berth.").expect("a name");
        let mut message = Message::response(7, OpCode::Query);
        message.add_query(Query::query(name.clone(), RecordType::A));
        let address = |at| RData::A(A(Ipv4Addr::from_bits(0x0a00_0000 + at)));
        message.add_answers((0..count).map(|at| Record::from_rdata(name.clone(), 0, address(at))));
        message.add_additional(Record::from_rdata(name, 0, address(0)));
        message.edns = edns.then(Edns::new);
        message
    }

    #[test]
    fn keeps_as_many_answers_as_fit() {
        for (count, edns, max_size, is_tcp, wanted) in [
            // 12 bytes, 15 for the question, 16 for each record, 11 for EDNS.
            (20, false, 512, false, (false, 20, 1)),
            (30, false, 512, false, (false, 30, 0)),
            (31, false, 512, false, (true, 30, 0)),
            (31, true, 512, false, (true, 29, 0)),
            (31, true, 1232, false, (false, 31, 1)),
            (3, false, 30, false, (true, 0, 0)),
        ] {
            let bytes = encode_within_limit(message(count, edns), max_size, is_tcp).expect("an answer");
            assert!(bytes.len() <= max_size);
            let found = Message::from_vec(&bytes).expect("a message");
            assert_eq!(found.metadata.message_type, MessageType::Response);
            assert_eq!(found.edns.is_some(), edns);
            let found = (
                found.metadata.truncation,
                found.answers.len(),
                found.additionals.len(),
            );
            assert_eq!(found, wanted, "{count} in {max_size}");
        }
        assert_eq!(encode_within_limit(message(3, false), 20, false), None);
        // In a stream more than a message can hold.
        let bytes = encode_within_limit(message(6000, true), usize::MAX, true).expect("an answer");
        let found = Message::from_vec(&bytes).expect("a message");
        assert!(!found.metadata.truncation && (2000..6000).contains(&found.answers.len()));
    }
}
