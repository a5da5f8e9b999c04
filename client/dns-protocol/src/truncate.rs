//! Truncates DNS responses to the client's size limit.

use std::ops::Range;

use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::serialize::binary::{BinEncodable, BinEncoder};

/// Maximum DNS message size in bytes, set by the two-byte TCP length prefix.
const MAX_MESSAGE_BYTES: usize = 65_535;

/// Byte range of ANCOUNT in the DNS header.
const ANCOUNT_RANGE: Range<usize> = 6..8;

/// Encodes the message in at most `max_size` bytes; `None` if not even the question section fits.
///
/// Additional and authority records are dropped first. As many answers as fit are kept, because some clients
/// (haproxy, musl before 1.2.4) never retry over TCP. Over UDP the TC bit is then set so that other clients
/// retry; over TCP it is not, since a retry would not help.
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
    // Reserve space for the EDNS OPT record, which follows the answers.
    let edns = message.edns.take();
    let mut header_only = message.truncate();
    let base_len = header_only.to_vec().ok()?.len();
    header_only.edns.clone_from(&edns);
    let edns_len = header_only.to_vec().ok()?.len() - base_len;
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(u16::try_from(max_size.checked_sub(edns_len)?).ok()?);
    message.emit(&mut encoder).ok()?;
    let count = bytes.get(ANCOUNT_RANGE)?.try_into().map(u16::from_be_bytes).ok()?;
    message.answers.truncate(usize::from(count));
    message.edns = edns;
    message.metadata.truncation = !is_tcp;
    message.to_vec().ok().filter(|bytes| bytes.len() <= max_size)
}

/// Encodes the message only if it fits completely.
fn encode_if_fits(message: &Message, max_size: usize) -> Option<Vec<u8>> {
    let bytes = message.to_vec().ok()?;
    // Check whether the encoder set the TC bit, which it does instead of failing when a message exceeds the
    // DNS maximum size.
    let is_truncated = !message.metadata.truncation && is_truncated(&bytes);
    (bytes.len() <= max_size && !is_truncated).then_some(bytes)
}

/// Whether the TC (truncated) bit is set.
pub(crate) fn is_truncated(message: &[u8]) -> bool {
    /// The TC bit in the third header byte.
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

    fn response_with_records(count: u32, edns: bool) -> Message {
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
            // 12 bytes for the header, 15 for the question, 16 per record, 11 for EDNS.
            (20, false, 512, false, (false, 20, 1)),
            (30, false, 512, false, (false, 30, 0)),
            (31, false, 512, false, (true, 30, 0)),
            (31, true, 512, false, (true, 29, 0)),
            (31, true, 1232, false, (false, 31, 1)),
            (3, false, 30, false, (true, 0, 0)),
        ] {
            let bytes = encode_within_limit(response_with_records(count, edns), max_size, is_tcp).expect("an answer");
            assert!(bytes.len() <= max_size);
            let found = Message::from_vec(&bytes).expect("a message");
            assert_eq!(found.metadata.message_type, MessageType::Response);
            assert_eq!(found.edns.is_some(), edns);
            let found = (found.metadata.truncation, found.answers.len(), found.additionals.len());
            assert_eq!(found, wanted, "{count} in {max_size}");
        }
        assert_eq!(encode_within_limit(response_with_records(3, false), 20, false), None);
        // Over TCP, records beyond the maximum message size are dropped without setting the truncation bit.
        let bytes = encode_within_limit(response_with_records(6000, true), usize::MAX, true).expect("an answer");
        let found = Message::from_vec(&bytes).expect("a message");
        assert!(!found.metadata.truncation && (2000..6000).contains(&found.answers.len()));
    }
}
