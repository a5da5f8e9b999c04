//! Answers of DNS in as many bytes as whoever asks takes.

use std::ops::Range;

use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::serialize::binary::{BinEncodable, BinEncoder};

/// The longest message at all, in bytes: its length has two of them in a stream.
const LONGEST: usize = 65_535;

/// Where a message says how many answers it has.
const ANSWERS: Range<usize> = 6..8;

/// The message in at most `room` bytes; none when not even its question fits.
///
/// Records that nobody asked for go first. Of the answers as many stay as fit: some clients take nothing else, as haproxy and
/// musl before 1.2.4. The message says then that it was cut, so that others ask again by a stream; in a `stream` there is
/// nothing else to ask for, and it does not.
#[must_use]
pub fn fit_answer(mut message: Message, room: usize, stream: bool) -> Option<Vec<u8>> {
    let room = room.min(LONGEST);
    if let Some(bytes) = whole(&message, room) {
        return Some(bytes);
    }
    message.additionals.clear();
    if let Some(bytes) = whole(&message, room) {
        return Some(bytes);
    }
    message.authorities.clear();
    // What is said of EDNS stands behind the answers, and is kept.
    let edns = message.edns.take();
    let mut head = message.truncate();
    let without = head.to_vec().ok()?.len();
    head.edns.clone_from(&edns);
    let behind = head.to_vec().ok()?.len() - without;
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(u16::try_from(room.checked_sub(behind)?).ok()?);
    message.emit(&mut encoder).ok()?;
    let count = bytes.get(ANSWERS)?.try_into().map(u16::from_be_bytes).ok()?;
    message.answers.truncate(usize::from(count));
    message.edns = edns;
    message.metadata.truncation = !stream;
    message.to_vec().ok().filter(|bytes| bytes.len() <= room)
}

/// The bytes of a message that has room for all of it.
fn whole(message: &Message, room: usize) -> Option<Vec<u8>> {
    let bytes = message.to_vec().ok()?;
    // One that is too long for any message is cut while it is written.
    let is_cut = !message.metadata.truncation && is_cut(&bytes);
    (bytes.len() <= room && !is_cut).then_some(bytes)
}

/// Whether a message says that there is more.
pub(crate) fn is_cut(message: &[u8]) -> bool {
    /// The bit of the third byte.
    const CUT: u8 = 2;
    message.get(2).is_some_and(|flags| flags & CUT != 0)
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
    fn as_many_answers_as_fit_are_there() {
        for (count, edns, room, stream, wanted) in [
            // 12 bytes, 15 for the question, 16 for each record, 11 for EDNS.
            (20, false, 512, false, (false, 20, 1)),
            (30, false, 512, false, (false, 30, 0)),
            (31, false, 512, false, (true, 30, 0)),
            (31, true, 512, false, (true, 29, 0)),
            (31, true, 1232, false, (false, 31, 1)),
            (3, false, 30, false, (true, 0, 0)),
        ] {
            let bytes = fit_answer(message(count, edns), room, stream).expect("an answer");
            assert!(bytes.len() <= room);
            let found = Message::from_vec(&bytes).expect("a message");
            assert_eq!(found.metadata.message_type, MessageType::Response);
            assert_eq!(found.edns.is_some(), edns);
            let found = (
                found.metadata.truncation,
                found.answers.len(),
                found.additionals.len(),
            );
            assert_eq!(found, wanted, "{count} in {room}");
        }
        assert_eq!(fit_answer(message(3, false), 20, false), None);
        // In a stream more than a message can hold.
        let bytes = fit_answer(message(6000, true), usize::MAX, true).expect("an answer");
        let found = Message::from_vec(&bytes).expect("a message");
        assert!(!found.metadata.truncation && (2000..6000).contains(&found.answers.len()));
    }
}
