//! A question in, an answer out. Pure, but for the turns that instances take.

use berth_dns::{Reach, fit_answer, response, room};
use hickory_resolver::proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::SOA;
use hickory_resolver::proto::rr::rdata::opt::EdnsOption;
use hickory_resolver::proto::rr::{Name, RData, Record};

use super::hosts::Hosts;
use super::records::{Found, find};
use super::zone::Zone;
use crate::services::{Home, Services};

/// Seconds that an answer may be kept, that there is none, too: changes are to be seen at once.
pub(super) const TTL: u32 = 0;

/// No record is shorter: a pointer to its name, type, class, TTL and length. More than fit are not written.
const SHORTEST_RECORD: usize = 12;

/// Bytes before the first question.
pub(super) const HEAD: usize = 12;

/// The bit of the third byte that says that it is an answer, and the one that says that it was cut.
const ANSWER: u8 = 0x80;
pub(super) const CUT: u8 = 0x02;

/// The option of EDNS that says more about an answer (RFC 8914), and its code for what has none of its own.
const EXTENDED_ERROR: u16 = 15;
const OTHER_ERROR: u16 = 0;

/// How a question is to be answered.
#[derive(Clone, Copy)]
pub(super) struct QuestionContext<'a> {
    pub(super) zone: &'a Zone,
    /// It came by TCP.
    pub(super) stream: bool,
    /// Which instance comes first; the next one unless that is said.
    pub(super) turn: Option<usize>,
    /// Where addresses lead from the asker; as they are unless that is said.
    pub(super) reach: Option<&'a Reach<'a>>,
    /// The asker is on this host, and gets only what is reached from here.
    pub(super) is_here: bool,
    /// The containers that are at home in this process.
    pub(super) home: Option<&'a Home>,
    /// The addresses of hosts that services have the names of; without them nothing is answered that needs one.
    pub(super) hosts: Option<&'a Hosts>,
}

/// What a question comes to.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Answer(Vec<u8>),
    /// Somebody else may know.
    Elsewhere,
    /// The addresses of these hosts have to be looked up first.
    Hosts(Vec<Name>),
    /// It is no question.
    Ignore,
}

/// Answers from a copy of the services, or says that there is none yet.
pub(super) fn answer(services: Option<&Services>, question: &[u8], manner: &QuestionContext<'_>) -> Reply {
    let Ok(question) = Message::from_vec(question) else {
        return unreadable(question).map_or(Reply::Ignore, Reply::Answer);
    };
    if question.metadata.message_type != MessageType::Query {
        return Reply::Ignore;
    }
    let mut message = response(&question, ResponseCode::NoError);
    let room = room(&question, manner.stream);
    match question.queries.as_slice() {
        _ if question.edns.as_ref().is_some_and(|edns| edns.version() != 0) => {
            message.metadata.response_code = ResponseCode::BADVERS;
        }
        _ if question.metadata.op_code != OpCode::Query => {
            message.metadata.response_code = ResponseCode::NotImp;
        }
        [query] => match find(services, query, manner) {
            Found::Elsewhere => return Reply::Elsewhere,
            Found::Hosts(names) => return Reply::Hosts(names),
            found @ (Found::Records { .. } | Found::Nothing) => {
                fill(&mut message, services, query, found, (manner, room));
            }
        },
        _ => message.metadata.response_code = ResponseCode::FormErr,
    }
    fit_answer(message, room, manner.stream).map_or(Reply::Ignore, Reply::Answer)
}

/// What cannot be read is said to be so if it may have been a question.
fn unreadable(question: &[u8]) -> Option<Vec<u8>> {
    let head = question.get(..HEAD).filter(|head| head[2] & ANSWER == 0)?;
    let id = u16::from_be_bytes([head[0], head[1]]);
    Message::error_msg(id, OpCode::Query, ResponseCode::FormErr)
        .to_vec()
        .ok()
}

fn fill(
    message: &mut Message,
    services: Option<&Services>,
    query: &Query,
    found: Found,
    (manner, room): (&QuestionContext<'_>, usize),
) {
    let code = match found {
        Found::Elsewhere | Found::Hosts(_) => ResponseCode::Refused,
        Found::Nothing if services.is_none() => ResponseCode::ServFail,
        Found::Nothing => {
            message.add_authority(start_of_authority(manner.zone));
            ResponseCode::NXDomain
        }
        Found::Records {
            mut answers,
            additionals,
            remark,
        } => {
            if let Some((remark, edns)) = remark.zip(message.edns.as_mut()) {
                let text = [&OTHER_ERROR.to_be_bytes(), remark.as_bytes()].concat();
                edns.options_mut()
                    .insert(EdnsOption::Unknown(EXTENDED_ERROR, text));
            }
            // What an address is called is another domain's.
            if answers.is_empty() && manner.zone.strip(&query.name).is_some() {
                message.add_authority(start_of_authority(manner.zone));
            }
            answers.truncate(room / SHORTEST_RECORD);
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
    const SELDOM: i32 = 3600;
    let keeper = zone.name_of(&[b"hostmaster"]).unwrap_or_default();
    let data = SOA::new(zone.name().clone(), keeper, 1, SELDOM, SELDOM, SELDOM, TTL);
    Record::from_rdata(zone.name().clone(), TTL, RData::SOA(data))
}

#[cfg(test)]
mod tests;
