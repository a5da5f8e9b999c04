//! Functions for building and validating DNS responses.

use std::net::IpAddr;

use hickory_resolver::proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_resolver::proto::rr::{DNSClass, RecordType};

use crate::truncate::{encode_within_limit, is_truncated};

/// Maximum UDP response size for clients without EDNS, in bytes.
const DEFAULT_UDP_BYTES: usize = 512;

/// Maximum UDP response size with EDNS. Larger responses need TCP.
const MAX_UDP_BYTES: usize = 4096;

/// Maximum DNS message size over TCP.
const MAX_MESSAGE_BYTES: usize = 65_535;

/// Creates an empty response to a query.
#[must_use]
pub fn empty_response(question: &Message, code: ResponseCode) -> Message {
    let mut message = Message::response(question.metadata.id, question.metadata.op_code);
    message.metadata.recursion_desired = question.metadata.recursion_desired;
    // Set the RA (recursion available) flag, because names outside our zones are forwarded upstream.
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message.add_queries(question.queries.iter().cloned());
    if question.edns.is_some() {
        // If the query uses EDNS, advertise our own UDP payload size.
        let mut edns = Edns::new();
        edns.set_max_payload(u16::try_from(MAX_UDP_BYTES).unwrap_or(u16::MAX));
        message.edns = Some(edns);
    }
    message
}

/// Encodes a response with an error code and no records. Returns `None` if the query cannot be parsed.
#[must_use]
pub fn error_response(question: &[u8], code: ResponseCode) -> Option<Vec<u8>> {
    empty_response(&Message::from_vec(question).ok()?, code).to_vec().ok()
}

/// Maximum response size in bytes for this query and transport.
#[must_use]
pub fn max_response_size(question: &Message, is_tcp: bool) -> usize {
    match &question.edns {
        _ if is_tcp => MAX_MESSAGE_BYTES,
        Some(edns) => usize::from(edns.max_payload()).clamp(DEFAULT_UDP_BYTES, MAX_UDP_BYTES),
        None => DEFAULT_UDP_BYTES,
    }
}

/// Like `max_response_size`, for an unparsed query.
pub(crate) fn response_limit_for_raw_query(question: &[u8], is_tcp: bool) -> usize {
    Message::from_vec(question).map_or(DEFAULT_UDP_BYTES, |question| max_response_size(&question, is_tcp))
}

/// The IP address in a reverse lookup query.
#[must_use]
pub fn reverse_lookup_address(query: &Query) -> Option<IpAddr> {
    let network = query.name.parse_arpa_name().ok();
    let network = network.filter(|network| network.prefix_len() == network.max_prefix_len());
    network.map(|network| network.addr())
}

/// Returns NXDOMAIN for a PTR query of an address matching `is_local`, since upstream servers cannot know it.
#[must_use]
pub fn nxdomain_for_local_ptr_query(question: &[u8], is_local: impl Fn(IpAddr) -> bool) -> Option<Vec<u8>> {
    let message = Message::from_vec(question).ok()?;
    let [query] = message.queries.as_slice() else {
        return None;
    };
    let is_pointer = query.query_type == RecordType::PTR && query.query_class == DNSClass::IN;
    reverse_lookup_address(query).filter(|address| is_pointer && is_local(*address))?;
    error_response(question, ResponseCode::NXDomain)
}

/// Whether an upstream response matches the query's ID and question.
pub(crate) fn matches_query(question: &[u8], reply: &[u8]) -> bool {
    let (Ok(question), Ok(reply)) = (Message::from_vec(question), Message::from_vec(reply)) else {
        return false;
    };
    reply.metadata.message_type == MessageType::Response
        && reply.metadata.id == question.metadata.id
        && reply.queries == question.queries
}

/// Truncates an upstream response if it exceeds the client's size limit.
#[must_use]
pub fn truncate_forwarded(reply: Vec<u8>, question: &[u8], is_tcp: bool) -> Option<Vec<u8>> {
    let max_size = response_limit_for_raw_query(question, is_tcp);
    if reply.len() <= max_size {
        return Some(reply);
    }
    encode_within_limit(Message::from_vec(&reply).ok()?, max_size, false)
}

/// Whether to retry over TCP: the response is truncated and the client accepts more than 512 bytes.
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
            let reply = nxdomain_for_local_ptr_query(&build_query(name, kind), is_ours);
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
