//! A question in, an answer out, or the word that somebody else has to be asked. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use berth_dns::{address_of, fit_answer, response, room};
use hickory_resolver::proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_resolver::proto::rr::rdata::{A, AAAA, PTR};
use hickory_resolver::proto::rr::{DNSClass, Name, RData, Record, RecordType};

use super::table::NameTable;
use super::turns::Turns;

/// Seconds that an answer may be kept: Docker's number. Addresses change.
const TTL: u32 = 600;

/// What becomes of a question.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// This is the answer.
    Answer(Vec<u8>),
    /// Nobody here knows.
    Ask,
    /// It is no question.
    Ignore,
}

/// Answers a question of a container. `stream` when the answer may be of any length.
pub(super) fn answer(
    (table, turns): (&NameTable, &Turns),
    container: &str,
    question: &[u8],
    stream: bool,
) -> Outcome {
    let Ok(question) = Message::from_vec(question) else {
        return Outcome::Ignore;
    };
    if question.metadata.message_type != MessageType::Query {
        return Outcome::Ignore;
    }
    if question.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
        return reply(&question, ResponseCode::BADVERS, Vec::new(), stream);
    }
    let [query] = question.queries.as_slice() else {
        return reply(&question, ResponseCode::FormErr, Vec::new(), stream);
    };
    if question.metadata.op_code != OpCode::Query || query.query_class != DNSClass::IN {
        return Outcome::Ask;
    }
    if query.query_type == RecordType::PTR {
        return pointer(table, container, &question, query, stream);
    }
    match table.find(container, &query.name.to_utf8()) {
        Some(found) => {
            let mut records = records(query, &found);
            turns.turn(query, &mut records);
            reply(&question, ResponseCode::NoError, records, stream)
        }
        None => Outcome::Ask,
    }
}

/// What an address is called.
fn pointer(table: &NameTable, container: &str, question: &Message, query: &Query, stream: bool) -> Outcome {
    let name = address_of(query).and_then(|address| table.name_of(container, address));
    match name.and_then(|name| Name::from_ascii(name).ok()) {
        Some(name) => {
            let record = Record::from_rdata(query.name.clone(), TTL, RData::PTR(PTR(name)));
            reply(question, ResponseCode::NoError, vec![record], stream)
        }
        None => Outcome::Ask,
    }
}

/// The records of the kind that was asked for: a name that has none of it is known all the same.
fn records(query: &Query, addresses: &BTreeSet<IpAddr>) -> Vec<Record> {
    let record = |address: &IpAddr| {
        let data = match (address, query.query_type) {
            (IpAddr::V4(address), RecordType::A) => RData::A(A(*address)),
            (IpAddr::V6(address), RecordType::AAAA) => RData::AAAA(AAAA(*address)),
            _ => return None,
        };
        Some(Record::from_rdata(query.name.clone(), TTL, data))
    };
    addresses.iter().filter_map(record).collect()
}

fn reply(question: &Message, code: ResponseCode, records: Vec<Record>, stream: bool) -> Outcome {
    let mut message = response(question, code);
    message.add_answers(records);
    fit_answer(message, room(question, stream), stream).map_or(Outcome::Ignore, Outcome::Answer)
}

#[cfg(test)]
mod tests {
    use super::super::table::View;
    use hickory_resolver::proto::op::Edns;

    use super::*;

    fn table() -> NameTable {
        let mut table = NameTable::default();
        for last in 1..=60 {
            table.add("n", "many", IpAddr::from([10, 0, 0, last]));
        }
        table.add("n", "web", IpAddr::from([10, 0, 0, 2]));
        let view = View {
            networks: vec![("n".to_owned(), "net".to_owned())],
            ..View::default()
        };
        table.views.insert("c".to_owned(), view);
        let names = [(IpAddr::from([10, 0, 0, 2]), "web".to_owned())];
        table.addresses.insert("n".to_owned(), names.into());
        table
    }

    fn ask(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
        message.to_vec().expect("bytes")
    }

    fn check(name: &str, kind: RecordType, stream: bool) -> String {
        match answer((&table(), &Turns::default()), "c", &ask(name, kind), stream) {
            Outcome::Answer(bytes) => {
                let message = Message::from_vec(&bytes).expect("an answer");
                let data = message.answers.iter().map(|record| record.data.to_string());
                let data: Vec<String> = data.collect();
                format!(
                    "{} {} {}",
                    message.metadata.truncation,
                    data.len(),
                    data.first().map_or("", |first| first.as_str())
                )
            }
            other @ (Outcome::Ask | Outcome::Ignore) => format!("{other:?}"),
        }
    }

    #[test]
    fn questions_and_answers() {
        assert_eq!(check("WEB.", RecordType::A, false), "false 1 10.0.0.2");
        assert_eq!(check("web.", RecordType::AAAA, false), "false 0 ");
        assert_eq!(check("example.org.", RecordType::A, false), "Ask");
        assert_eq!(
            check("2.0.0.10.in-addr.arpa.", RecordType::PTR, false),
            "false 1 web.net."
        );
        assert_eq!(check("3.0.0.10.in-addr.arpa.", RecordType::PTR, false), "Ask");
        assert_eq!(check("many.", RecordType::A, true), "false 60 10.0.0.1");
        assert_eq!(check("many.", RecordType::A, false), "true 30 10.0.0.1");
    }

    #[test]
    fn what_a_client_understands_is_what_it_gets() {
        let mut cases = Vec::new();
        for payload in [None, Some(100), Some(800), Some(4096), Some(65_535)] {
            let mut question = Message::from_vec(&ask("many.", RecordType::A)).expect("a question");
            question.edns = payload.map(|payload| {
                let mut edns = Edns::new();
                edns.set_max_payload(payload);
                edns
            });
            let bytes = question.to_vec().expect("bytes");
            let Outcome::Answer(bytes) = answer((&table(), &Turns::default()), "c", &bytes, false) else {
                panic!("no answer")
            };
            assert!(bytes.len() <= room(&question, false));
            let message = Message::from_vec(&bytes).expect("an answer");
            assert_eq!(message.edns.is_some(), payload.is_some());
            cases.push((message.metadata.truncation, message.answers.len()));
        }
        let whole = (false, 60);
        assert_eq!(cases, [(true, 30), (true, 29), (true, 47), whole, whole]);
        let mut future = Message::from_vec(&ask("web.", RecordType::A)).expect("a question");
        let mut edns = Edns::new();
        edns.set_version(1);
        future.edns = Some(edns);
        let future = future.to_vec().expect("bytes");
        let Outcome::Answer(bytes) = answer((&table(), &Turns::default()), "c", &future, false) else {
            panic!("no answer")
        };
        let message = Message::from_vec(&bytes).expect("an answer");
        // The number has two names.
        let code = u16::from(message.metadata.response_code);
        assert_eq!(code, u16::from(ResponseCode::BADVERS));
    }

    #[test]
    fn containers_with_one_name_take_turns() {
        let (table, turns) = (table(), Turns::default());
        let first = |name: &str, kind| match answer((&table, &turns), "c", &ask(name, kind), false) {
            Outcome::Answer(bytes) => {
                let message = Message::from_vec(&bytes).expect("an answer");
                message.answers.first().map(|record| record.data.to_string())
            }
            Outcome::Ask | Outcome::Ignore => None,
        };
        for last in 1..=3 {
            assert_eq!(first("Many.", RecordType::A), Some(format!("10.0.0.{last}")));
            // Clients ask for both kinds, and for other names.
            assert_eq!(first("many.", RecordType::AAAA), None);
            assert_eq!(first("web.", RecordType::A).as_deref(), Some("10.0.0.2"));
        }
    }

    /// Whatever a container sends, nothing panics, and what is answered is an answer.
    #[test]
    fn noise_does_no_harm() {
        let (table, turns) = (table(), Turns::default());
        let seeds = [
            ask("web.", RecordType::A),
            ask("2.0.0.10.in-addr.arpa.", RecordType::PTR),
            ask("many.", RecordType::ANY),
            Vec::new(),
            vec![0xff; 64],
            vec![0xc0; 40],
        ];
        let mut random = fastrand::Rng::with_seed(1);
        for round in 0..20_000 {
            let mut bytes = seeds[round % seeds.len()].clone();
            for _ in 0..round % 5 {
                if let Some(found) = bytes.get_mut(random.usize(..256)) {
                    *found = random.u8(..);
                }
                if random.u8(..16) == 0 {
                    bytes.truncate(random.usize(..16));
                }
            }
            if let Outcome::Answer(answer) = answer((&table, &turns), "c", &bytes, false) {
                Message::from_vec(&answer).expect("an answer");
            }
        }
    }
}
