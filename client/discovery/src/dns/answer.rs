//! A question in, an answer out. Pure, but for the turns that instances take.

use berth_dns::{AddressTranslator, encode_within_limit, max_response_size, response};
use hickory_resolver::proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::SOA;
use hickory_resolver::proto::rr::rdata::opt::EdnsOption;
use hickory_resolver::proto::rr::{Name, RData, Record};

use super::hosts::HostnameCache;
use super::records::{LookupResult, find};
use super::zone::Zone;
use crate::services::{LocalContainers, Services};

/// Seconds that an answer may be kept, that there is none, too: changes are to be seen at once.
pub(super) const TTL: u32 = 0;

/// No record is shorter: a pointer to its name, type, class, TTL and length. More than fit are not written.
const MIN_RECORD_BYTES: usize = 12;

/// Bytes before the first question.
pub(super) const HEADER_LEN: usize = 12;

/// The bit of the third byte that says that it is an answer, and the one that says that it was cut.
const QR_FLAG: u8 = 0x80;
pub(super) const TC_FLAG: u8 = 0x02;

/// The option of EDNS that says more about an answer (RFC 8914), and its code for what has none of its own.
const EXTENDED_ERROR: u16 = 15;
const OTHER_ERROR: u16 = 0;

/// How a question is to be answered.
#[derive(Clone, Copy)]
pub(super) struct QueryContext<'a> {
    pub(super) zone: &'a Zone,
    /// It came by TCP.
    pub(super) is_tcp: bool,
    /// Which instance comes first; the next one unless that is said.
    pub(super) rotation: Option<usize>,
    /// Where addresses lead from the asker; as they are unless that is said.
    pub(super) reach: Option<&'a AddressTranslator<'a>>,
    /// The asker is on this host, and gets only what is reached from here.
    pub(super) is_local: bool,
    /// The containers that are at home in this process.
    pub(super) local_containers: Option<&'a LocalContainers>,
    /// The addresses of hosts that services have the names of; without them nothing is answered that needs one.
    pub(super) hosts: Option<&'a HostnameCache>,
}

/// What a question comes to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum QueryOutcome {
    Answer(Vec<u8>),
    /// Somebody else may know.
    Forward,
    /// The addresses of these hosts have to be looked up first.
    ResolveHosts(Vec<Name>),
    /// It is no question.
    Ignore,
}

/// Answers from a copy of the services, or says that there is none yet.
pub(super) fn answer_query(
    services: Option<&Services>,
    question: &[u8],
    context: &QueryContext<'_>,
) -> QueryOutcome {
    let Ok(question) = Message::from_vec(question) else {
        return format_error_response(question).map_or(QueryOutcome::Ignore, QueryOutcome::Answer);
    };
    if question.metadata.message_type != MessageType::Query {
        return QueryOutcome::Ignore;
    }
    let mut message = response(&question, ResponseCode::NoError);
    let max_size = max_response_size(&question, context.is_tcp);
    match question.queries.as_slice() {
        _ if question.edns.as_ref().is_some_and(|edns| edns.version() != 0) => {
            message.metadata.response_code = ResponseCode::BADVERS;
        }
        _ if question.metadata.op_code != OpCode::Query => {
            message.metadata.response_code = ResponseCode::NotImp;
        }
        [query] => match find(services, query, context) {
            LookupResult::Forward => return QueryOutcome::Forward,
            LookupResult::ResolveHosts(names) => return QueryOutcome::ResolveHosts(names),
            found @ (LookupResult::Records { .. } | LookupResult::NxDomain) => {
                fill_response(&mut message, services, query, found, (context, max_size));
            }
        },
        _ => message.metadata.response_code = ResponseCode::FormErr,
    }
    encode_within_limit(message, max_size, context.is_tcp).map_or(QueryOutcome::Ignore, QueryOutcome::Answer)
}

/// What cannot be read is said to be so if it may have been a question.
fn format_error_response(question: &[u8]) -> Option<Vec<u8>> {
    let header = question
        .get(..HEADER_LEN)
        .filter(|header| header[2] & QR_FLAG == 0)?;
    let id = u16::from_be_bytes([header[0], header[1]]);
    Message::error_msg(id, OpCode::Query, ResponseCode::FormErr)
        .to_vec()
        .ok()
}

fn fill_response(
    message: &mut Message,
    services: Option<&Services>,
    query: &Query,
    found: LookupResult,
    (context, max_size): (&QueryContext<'_>, usize),
) {
    let code = match found {
        LookupResult::Forward | LookupResult::ResolveHosts(_) => ResponseCode::Refused,
        LookupResult::NxDomain if services.is_none() => ResponseCode::ServFail,
        LookupResult::NxDomain => {
            message.add_authority(start_of_authority(context.zone));
            ResponseCode::NXDomain
        }
        LookupResult::Records {
            mut answers,
            additionals,
            extended_error: remark,
        } => {
            if let Some((remark, edns)) = remark.zip(message.edns.as_mut()) {
                let text = [&OTHER_ERROR.to_be_bytes(), remark.as_bytes()].concat();
                edns.options_mut()
                    .insert(EdnsOption::Unknown(EXTENDED_ERROR, text));
            }
            // What an address is called is another domain's.
            if answers.is_empty() && context.zone.strip(&query.name).is_some() {
                message.add_authority(start_of_authority(context.zone));
            }
            answers.truncate(max_size / MIN_RECORD_BYTES);
            message.add_answers(answers).add_additionals(additionals);
            ResponseCode::NoError
        }
    };
    message.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    message.metadata.response_code = code;
}

/// Says how long it may be kept that there is nothing.
pub(super) fn start_of_authority(zone: &Zone) -> Record {
    /// Seconds between two looks of a second server, which there is none of.
    const SOA_INTERVAL_SECS: i32 = 3600;
    let mailbox = zone.name_of(&[b"hostmaster"]).unwrap_or_default();
    let data = SOA::new(
        zone.name().clone(),
        mailbox,
        1,
        SOA_INTERVAL_SECS,
        SOA_INTERVAL_SECS,
        SOA_INTERVAL_SECS,
        TTL,
    );
    Record::from_rdata(zone.name().clone(), TTL, RData::SOA(data))
}

#[cfg(test)]
mod tests;
