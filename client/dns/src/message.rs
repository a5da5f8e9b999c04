//! Messages that servers of every kind answer with.

use std::net::IpAddr;

use hickory_resolver::proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, RecordType};

use crate::fit::{fit_answer, is_cut};

/// The longest datagram to a client that does not say that it takes more, in bytes.
const SHORT: usize = 512;

/// The longest datagram at all: a longer answer comes by a stream.
const LONG: usize = 4096;

/// The longest message of a stream.
const LONGEST: usize = 65_535;

/// The answer to a question, without records yet.
#[must_use]
pub fn response(question: &Message, code: ResponseCode) -> Message {
    let mut message = Message::response(question.metadata.id, question.metadata.op_code);
    message.metadata.recursion_desired = question.metadata.recursion_desired;
    // Other names are asked of other servers.
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message.add_queries(question.queries.iter().cloned());
    if question.edns.is_some() {
        // A client that says how much it takes hears the same of us.
        let mut edns = Edns::new();
        edns.set_max_payload(u16::try_from(LONG).unwrap_or(u16::MAX));
        message.edns = Some(edns);
    }
    message
}

/// An answer without records, which only says why there are none. None for what is no question.
#[must_use]
pub fn refuse(question: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    response(&Message::from_vec(question).ok()?, code).to_vec().ok()
}

/// How long an answer may be, in bytes; `stream` when it does not come by a datagram.
#[must_use]
pub fn room(question: &Message, stream: bool) -> usize {
    match &question.edns {
        _ if stream => LONGEST,
        Some(edns) => usize::from(edns.max_payload()).clamp(SHORT, LONG),
        None => SHORT,
    }
}

/// The same for a question that is not read yet.
pub(crate) fn room_of(question: &[u8], stream: bool) -> usize {
    Message::from_vec(question).map_or(SHORT, |question| room(&question, stream))
}

/// The address whose name is asked for.
#[must_use]
pub fn address_of(query: &Query) -> Option<IpAddr> {
    let network = query.name.parse_arpa_name().ok();
    let network = network.filter(|network| network.prefix_len() == network.max_prefix_len());
    network.map(|network| network.addr())
}

/// The answer to a question for the name of an address that fits, and that nobody here has: no other server knows more.
#[must_use]
pub fn without_name(question: &[u8], fits: impl Fn(IpAddr) -> bool) -> Option<Vec<u8>> {
    let asked = Message::from_vec(question).ok()?;
    let [query] = asked.queries.as_slice() else {
        return None;
    };
    let is_pointer = query.query_type == RecordType::PTR && query.query_class == DNSClass::IN;
    address_of(query).filter(|address| is_pointer && fits(*address))?;
    refuse(question, ResponseCode::NXDomain)
}

/// Whether an answer from elsewhere belongs to a question.
pub(crate) fn belongs(question: &[u8], answer: &[u8]) -> bool {
    let (Ok(question), Ok(answer)) = (Message::from_vec(question), Message::from_vec(answer)) else {
        return false;
    };
    answer.metadata.message_type == MessageType::Response
        && answer.metadata.id == question.metadata.id
        && answer.queries == question.queries
}

/// An answer from another server, cut where the client has no room for all of it.
#[must_use]
pub fn fit_foreign(answer: Vec<u8>, question: &[u8], stream: bool) -> Option<Vec<u8>> {
    let room = room_of(question, stream);
    if answer.len() <= room {
        return Some(answer);
    }
    fit_answer(Message::from_vec(&answer).ok()?, room, false)
}

/// Whether more of an answer than a datagram has is worth asking for: there is more, and room for it.
pub(crate) fn has_more(answer: &[u8], room: usize) -> bool {
    room > SHORT && is_cut(answer)
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::OpCode;
    use hickory_resolver::proto::rr::Name;

    use super::*;

    fn ask(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
        message.to_vec().expect("bytes")
    }

    #[test]
    fn nobody_else_knows_addresses_of_containers() {
        let is_ours = |address: IpAddr| address.to_string().starts_with("10.");
        for (name, kind, wanted) in [
            ("9.0.0.10.in-addr.arpa.", RecordType::PTR, true),
            ("9.0.0.10.in-addr.arpa.", RecordType::A, false),
            ("0.0.10.in-addr.arpa.", RecordType::PTR, false),
            ("9.0.0.11.in-addr.arpa.", RecordType::PTR, false),
            ("web.", RecordType::PTR, false),
        ] {
            let answer = without_name(&ask(name, kind), is_ours);
            assert_eq!(answer.is_some(), wanted, "{name} {kind}");
            if let Some(answer) = answer {
                let message = Message::from_vec(&answer).expect("an answer");
                assert_eq!(message.metadata.response_code, ResponseCode::NXDomain);
            }
        }
    }

    #[test]
    fn a_refusal_belongs_to_its_question() {
        let question = ask("web.", RecordType::A);
        let refusal = refuse(&question, ResponseCode::Refused).expect("an answer");
        assert!(belongs(&question, &refusal));
        assert!(!belongs(&ask("db.", RecordType::A), &refusal));
        assert_eq!(refuse(b"noise", ResponseCode::Refused), None);
    }
}
