//! Messages that servers of every kind answer with.

use std::net::IpAddr;

use hickory_resolver::proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, RecordType};

use crate::truncate::{encode_within_limit, is_truncated};

/// The longest datagram to a client that does not say that it takes more, in bytes.
const DEFAULT_UDP_BYTES: usize = 512;

/// The longest datagram at all: a longer answer comes by a stream.
const MAX_UDP_BYTES: usize = 4096;

/// The longest message of a stream.
const MAX_MESSAGE_BYTES: usize = 65_535;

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
        edns.set_max_payload(u16::try_from(MAX_UDP_BYTES).unwrap_or(u16::MAX));
        message.edns = Some(edns);
    }
    message
}

/// An answer without records, which only says why there are none. None for what is no question.
#[must_use]
pub fn error_response(question: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    response(&Message::from_vec(question).ok()?, code).to_vec().ok()
}

/// How long an answer may be, in bytes; `stream` when it does not come by a datagram.
#[must_use]
pub fn max_response_size(question: &Message, is_tcp: bool) -> usize {
    match &question.edns {
        _ if is_tcp => MAX_MESSAGE_BYTES,
        Some(edns) => usize::from(edns.max_payload()).clamp(DEFAULT_UDP_BYTES, MAX_UDP_BYTES),
        None => DEFAULT_UDP_BYTES,
    }
}

/// The same for a question that is not read yet.
pub(crate) fn max_response_size_raw(question: &[u8], is_tcp: bool) -> usize {
    Message::from_vec(question).map_or(DEFAULT_UDP_BYTES, |question| max_response_size(&question, is_tcp))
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
pub fn local_ptr_nxdomain(question: &[u8], is_local: impl Fn(IpAddr) -> bool) -> Option<Vec<u8>> {
    let message = Message::from_vec(question).ok()?;
    let [query] = message.queries.as_slice() else {
        return None;
    };
    let is_pointer = query.query_type == RecordType::PTR && query.query_class == DNSClass::IN;
    address_of(query).filter(|address| is_pointer && is_local(*address))?;
    error_response(question, ResponseCode::NXDomain)
}

/// Whether an answer from elsewhere belongs to a question.
pub(crate) fn matches_query(question: &[u8], reply: &[u8]) -> bool {
    let (Ok(question), Ok(reply)) = (Message::from_vec(question), Message::from_vec(reply)) else {
        return false;
    };
    reply.metadata.message_type == MessageType::Response
        && reply.metadata.id == question.metadata.id
        && reply.queries == question.queries
}

/// An answer from another server, cut where the client has no room for all of it.
#[must_use]
pub fn truncate_forwarded(reply: Vec<u8>, question: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
    let max_size = max_response_size_raw(question, is_tcp);
    if reply.len() <= max_size {
        return Some(reply);
    }
    encode_within_limit(Message::from_vec(&reply).ok()?, max_size, false)
}

/// Whether more of an answer than a datagram has is worth asking for: there is more, and room for it.
pub(crate) fn should_retry_over_tcp(reply: &[u8], max_size: usize) -> bool {
    max_size > DEFAULT_UDP_BYTES && is_truncated(reply)
}

#[cfg(test)]
mod tests {
    use hickory_resolver::proto::op::OpCode;
    use hickory_resolver::proto::rr::Name;

    use super::*;

    fn build_query(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
        message.to_vec().expect("bytes")
    }

    #[test]
    fn ptr_queries_for_container_addresses_are_not_forwarded() {
        let is_ours = |address: IpAddr| address.to_string().starts_with("10.");
        for (name, kind, wanted) in [
            ("9.0.0.10.in-addr.arpa.", RecordType::PTR, true),
            ("9.0.0.10.in-addr.arpa.", RecordType::A, false),
            ("0.0.10.in-addr.arpa.", RecordType::PTR, false),
            ("9.0.0.11.in-addr.arpa.", RecordType::PTR, false),
            ("web.", RecordType::PTR, false),
        ] {
            let reply = local_ptr_nxdomain(&build_query(name, kind), is_ours);
            assert_eq!(reply.is_some(), wanted, "{name} {kind}");
            if let Some(reply) = reply {
                let message = Message::from_vec(&reply).expect("an answer");
                assert_eq!(message.metadata.response_code, ResponseCode::NXDomain);
            }
        }
    }

    #[test]
    fn error_response_matches_its_query() {
        let question = build_query("web.", RecordType::A);
        let reply = error_response(&question, ResponseCode::Refused).expect("an answer");
        assert!(matches_query(&question, &reply));
        assert!(!matches_query(&build_query("db.", RecordType::A), &reply));
        assert_eq!(error_response(b"noise", ResponseCode::Refused), None);
    }
}
