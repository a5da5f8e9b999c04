//! Questions to a copy with some services.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use berth_wire::etcd::Node;
use hickory_resolver::proto::op::Edns;
use hickory_resolver::proto::rr::{DNSClass, Name, RecordType};
use serde_json::{Value, json};

use super::*;
use crate::services::SharedServices;

/// The keys of some services.
fn copy() -> SharedServices {
    let mut services = vec![
        ("Web", "80-tcp".to_owned(), "10.0.0.2:80".to_owned()),
        ("Web", "80-tcp.0123".to_owned(), "10.0.0.3:80".to_owned()),
        ("Web", "53-udp".to_owned(), "[fd00::1]:5353".to_owned()),
        ("far", "80-tcp".to_owned(), "a.example:8000".to_owned()),
        ("far", "81-tcp".to_owned(), "b.example:8001".to_owned()),
        ("both", "80-tcp".to_owned(), "a.example:80".to_owned()),
        ("both", "80-tcp.1".to_owned(), "10.0.0.8:80".to_owned()),
        ("lost", "80-tcp".to_owned(), "b.example:80".to_owned()),
        ("circle", "80-tcp".to_owned(), "web.berth:80".to_owned()),
    ];
    for at in 0..200 {
        services.push(("many", format!("80-tcp.{at}"), format!("10.1.0.{at}:80")));
    }
    for at in 0..6000 {
        let address = Ipv4Addr::from_bits(0x0a02_0000 + at);
        services.push(("huge", format!("80-tcp.{at}"), format!("{address}:80")));
    }
    let nodes: Vec<Value> = services
        .iter()
        .map(|(name, place, value)| {
            let node = json!({"key": format!("/services/{name}/{place}"), "value": value});
            json!({"key": format!("/services/{name}"), "dir": true, "nodes": [node]})
        })
        .collect();
    let directory: Node = serde_json::from_value(json!({"nodes": nodes})).expect("a directory");
    let copy = SharedServices::new("/services");
    copy.replace(Some(&directory));
    copy
}

fn ask(name: &str, kind: RecordType, payload: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
    message.edns = payload.map(|payload| {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        edns
    });
    message.to_vec().expect("bytes")
}

/// The names of hosts that are looked up: one of them has addresses.
fn hosts() -> Hosts {
    let hosts = Hosts::default();
    for (name, addresses) in [
        (
            "a.example.",
            &[IpAddr::from([10, 3, 0, 1]), Ipv6Addr::LOCALHOST.into()][..],
        ),
        ("b.example.", &[]),
    ] {
        hosts.put(Name::from_ascii(name).expect("a name"), addresses);
    }
    hosts
}

fn answered(copy: &SharedServices, question: &[u8], stream: bool, reach: Option<&Reach<'_>>) -> Reply {
    answered_to((true, reach), copy, question, stream)
}

/// The answer to somebody who is on this host or not.
fn answered_to(
    (is_here, reach): (bool, Option<&Reach<'_>>),
    copy: &SharedServices,
    question: &[u8],
    stream: bool,
) -> Reply {
    let zone = Zone::read("berth").expect("a domain").expect("a domain");
    let hosts = hosts();
    let manner = QuestionContext {
        zone: &zone,
        stream,
        turn: None,
        reach,
        is_here,
        home: None,
        hosts: Some(&hosts),
    };
    copy.look(|services| answer(services, question, &manner))
}

fn reply(copy: &SharedServices, question: &[u8], stream: bool) -> Message {
    let bytes = match answered(copy, question, stream, None) {
        Reply::Answer(bytes) => bytes,
        Reply::Elsewhere => berth_dns::refuse(question, ResponseCode::Refused).expect("a refusal"),
        Reply::Hosts(_) | Reply::Ignore => panic!("no answer"),
    };
    Message::from_vec(&bytes).expect("a message")
}

fn data(records: &[Record]) -> Vec<String> {
    records.iter().map(|record| record.data.to_string()).collect()
}

/// The code and the answers in a line.
fn check(copy: &SharedServices, name: &str, kind: RecordType) -> String {
    let message = reply(copy, &ask(name, kind, None), false);
    let code = message.metadata.response_code;
    let is_empty = message.answers.is_empty();
    let from_here = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    assert_eq!(message.metadata.authoritative, from_here);
    assert_eq!(
        message.authorities.len(),
        usize::from(from_here && is_empty),
        "{name}"
    );
    for record in message.answers.iter().chain(&message.authorities) {
        assert_eq!(record.ttl, 0);
    }
    format!("{code:?} {}", data(&message.answers).join(", "))
}

#[test]
fn questions_and_answers() {
    let copy = copy();
    for (name, kind, wanted) in [
        ("wEb.berth.", RecordType::A, "NoError 10.0.0.2, 10.0.0.3"),
        ("web.BERTH.", RecordType::A, "NoError 10.0.0.3, 10.0.0.2"),
        ("web.berth.", RecordType::AAAA, "NoError fd00::1"),
        ("web.berth.", RecordType::A, "NoError 10.0.0.2, 10.0.0.3"),
        ("web.berth.", RecordType::MX, "NoError "),
        ("10-0-0-3.web.berth.", RecordType::A, "NoError 10.0.0.3"),
        ("10-0-0-3.web.berth.", RecordType::AAAA, "NoError "),
        ("10-0-0-4.web.berth.", RecordType::A, "NXDomain "),
        (
            "fd00-0-0-0-0-0-0-1.web.berth.",
            RecordType::AAAA,
            "NoError fd00::1",
        ),
        ("_53._UDP.web.berth.", RecordType::A, "NoError "),
        ("_udp.web.berth.", RecordType::A, "NoError "),
        ("_sctp.web.berth.", RecordType::A, "NXDomain "),
        ("_53._tcp.web.berth.", RecordType::SRV, "NXDomain "),
        ("_http._tcp.web.berth.", RecordType::SRV, "NXDomain "),
        (
            "_80._tcp.far.berth.",
            RecordType::SRV,
            "NoError 0 1 8000 a.example.",
        ),
        ("far.berth.", RecordType::A, "NoError a.example., 10.3.0.1"),
        ("far.berth.", RecordType::AAAA, "NoError a.example., ::1"),
        ("far.berth.", RecordType::CNAME, "NoError a.example."),
        ("both.berth.", RecordType::A, "NoError 10.0.0.8, 10.3.0.1"),
        ("lost.berth.", RecordType::A, "NoError b.example."),
        ("circle.berth.", RecordType::A, "NoError web.berth."),
        ("far.berth.", RecordType::MX, "NoError "),
        ("other.berth.", RecordType::A, "NXDomain "),
        ("a.web.berth.", RecordType::A, "NXDomain "),
        ("a._80._tcp.web.berth.", RecordType::SRV, "NXDomain "),
        ("berth.", RecordType::A, "NoError "),
        ("web.example.", RecordType::A, "Refused "),
        ("web.", RecordType::A, "Refused "),
        (".", RecordType::NS, "Refused "),
    ] {
        assert_eq!(check(&copy, name, kind), wanted, "{name} {kind}");
    }
    assert!(check(&copy, "berth.", RecordType::SOA).ends_with(" 3600 3600 3600 0"));
    let unread = SharedServices::new("/services");
    assert_eq!(check(&unread, "web.berth.", RecordType::A), "ServFail ");
    assert_eq!(check(&unread, "web.example.", RecordType::A), "Refused ");
}

#[test]
fn targets_of_ports_are_answered() {
    let copy = copy();
    let message = reply(&copy, &ask("Web.berth.", RecordType::SRV, None), false);
    let wanted = [
        "0 1 80 10-0-0-2.Web.berth.",
        "0 1 80 10-0-0-3.Web.berth.",
        "0 1 5353 fd00-0-0-0-0-0-0-1.Web.berth.",
    ];
    assert_eq!(data(&message.answers), wanted);
    assert_eq!(data(&message.additionals), ["10.0.0.2", "10.0.0.3", "fd00::1"]);
    for record in &message.additionals {
        let alone = reply(
            &copy,
            &ask(&record.name.to_ascii(), record.record_type(), None),
            false,
        );
        assert_eq!(data(&alone.answers), [record.data.to_string()]);
    }
    let question = ask("_80._tcp.web.berth.", RecordType::SRV, None);
    let first = |message: Message| data(&message.answers)[0].clone();
    let firsts = [(); 3].map(|()| first(reply(&copy, &question, false)));
    assert!(firsts[0] != firsts[1] && firsts[0] == firsts[2], "{firsts:?}");
}

#[test]
fn what_a_client_understands_is_what_it_gets() {
    let copy = copy();
    let mut cases = Vec::new();
    for payload in [None, Some(100), Some(1232), Some(4096), Some(65_535)] {
        let message = reply(&copy, &ask("many.berth.", RecordType::A, payload), false);
        assert_eq!(message.edns.is_some(), payload.is_some());
        cases.push((message.metadata.truncation, message.answers.len()));
    }
    // As many as fit, for those who ask no other way.
    let whole = (false, 200);
    assert_eq!(cases, [(true, 30), (true, 29), (true, 74), whole, whole]);
    let ports = reply(&copy, &ask("_80._tcp.many.berth.", RecordType::SRV, None), false);
    assert!(ports.metadata.truncation && ports.answers.len() >= 10);
    let by_stream = |name, kind| {
        let message = reply(&copy, &ask(name, kind, None), true);
        assert!(!message.metadata.truncation);
        (message.answers.len(), message.additionals.len())
    };
    assert_eq!(by_stream("many.berth.", RecordType::A), (200, 0));
    assert_eq!(by_stream("many.berth.", RecordType::SRV), (200, 200));
    // More than a message can hold.
    let (answers, _) = by_stream("huge.berth.", RecordType::A);
    assert!((2000..6000).contains(&answers), "{answers}");
    let (answers, _) = by_stream("huge.berth.", RecordType::SRV);
    assert!((500..6000).contains(&answers), "{answers}");
}

#[test]
fn hosts_are_looked_up_before_they_are_answered() {
    let copy = copy();
    let zone = Zone::read("berth").expect("a domain").expect("a domain");
    let ask = |name, kind, hosts: &Hosts| {
        let manner = QuestionContext {
            zone: &zone,
            stream: false,
            turn: None,
            reach: None,
            is_here: true,
            home: None,
            hosts: Some(hosts),
        };
        copy.look(|services| answer(services, &ask(name, kind, None), &manner))
    };
    let names = ["a.example.", "b.example."].map(|name| Name::from_ascii(name).expect("a name"));
    let nobody = Hosts::default();
    for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
        assert_eq!(ask("far.berth.", kind, &nobody), Reply::Hosts(names.to_vec()));
    }
    for (name, kind) in [("far.berth.", RecordType::MX), ("web.berth.", RecordType::A)] {
        assert!(matches!(ask(name, kind, &nobody), Reply::Answer(_)));
    }
    let Reply::Answer(ports) = ask("_80._tcp.far.berth.", RecordType::SRV, &hosts()) else {
        panic!("no answer")
    };
    let ports = Message::from_vec(&ports).expect("a message");
    assert_eq!(data(&ports.additionals), ["10.3.0.1", "::1"]);
}

#[test]
fn what_is_no_plain_question_is_refused() {
    let copy = copy();
    let question = || Message::from_vec(&ask("web.berth.", RecordType::A, Some(1232))).expect("a question");
    let code = |message: &Message| {
        let bytes = message.to_vec().expect("bytes");
        u16::from(reply(&copy, &bytes, false).metadata.response_code)
    };
    let mut future = question();
    future.edns.as_mut().expect("EDNS").set_version(1);
    assert_eq!(code(&future), u16::from(ResponseCode::BADVERS));
    let mut notice = question();
    notice.metadata.op_code = OpCode::Notify;
    assert_eq!(code(&notice), u16::from(ResponseCode::NotImp));
    let mut none = question();
    none.queries.clear();
    assert_eq!(code(&none), u16::from(ResponseCode::FormErr));
    let mut chaos = question();
    chaos.queries[0].query_class = DNSClass::CH;
    assert_eq!(code(&chaos), u16::from(ResponseCode::Refused));
    let mut answered = question();
    answered.metadata.message_type = MessageType::Response;
    let answered = answered.to_vec().expect("bytes");
    assert_eq!(self::answered(&copy, &answered, false, None), Reply::Ignore);
}

#[test]
fn instances_are_found_by_name_and_tag() {
    let copy = copy();
    let document = |name: &str, last: u8, tags: &[&str]| {
        let ports = json!([{"port": 80, "protocol": "tcp", "address": format!("10.0.0.{last}:80")}]);
        let id = format!("012345678{last:03}");
        let document = json!({"name": name, "id": id, "tags": tags, "state": "healthy", "ports": ports,
            "attributes": {"region": "eu", "long": "a".repeat(300)}});
        json!({"key": format!("/services/_instances/Web/{id}"), "value": document.to_string()})
    };
    let documents = [
        document("web1", 2, &["blue", "all"]),
        document("web2", 3, &["all"]),
    ];
    let directory: Node =
        serde_json::from_value(json!({"nodes": [{"nodes": documents}]})).expect("a directory");
    copy.replace_instances(Some(&directory));
    for (name, kind, wanted) in [
        ("Web1.web.berth.", RecordType::A, "NoError 10.0.0.2"),
        ("012345678003.web.berth.", RecordType::A, "NoError 10.0.0.3"),
        ("blue.web.berth.", RecordType::A, "NoError 10.0.0.2"),
        ("all.web.berth.", RecordType::A, "NoError 10.0.0.2, 10.0.0.3"),
        ("web1.web.berth.", RecordType::AAAA, "NoError "),
        ("web3.web.berth.", RecordType::A, "NXDomain "),
        ("web1.far.berth.", RecordType::A, "NXDomain "),
        (
            "blue.web.berth.",
            RecordType::SRV,
            "NoError 0 1 80 10-0-0-2.web.berth.",
        ),
        (
            "3.0.0.10.in-addr.arpa.",
            RecordType::PTR,
            "NoError web2.web.berth.",
        ),
        ("9.0.0.10.in-addr.arpa.", RecordType::PTR, "Refused "),
    ] {
        assert_eq!(check(&copy, name, kind), wanted, "{name} {kind}");
    }
    let texts = check(&copy, "web1.web.berth.", RecordType::TXT);
    for part in ["name=web1", "id=012345678002", "tag=blue", "tag=all", "region=eu"] {
        assert!(texts.contains(part), "{part} in {texts}");
    }
    assert!(
        !texts.contains("long=") && texts.contains("left-out=1"),
        "{texts}"
    );
}

#[test]
fn the_copy_says_how_old_it_is() {
    let copy = SharedServices::new("/services");
    let state = |copy: &SharedServices| check(copy, "_status.berth.", RecordType::TXT);
    assert!(state(&copy).contains("state=unread"));
    copy.replace(None);
    assert!(state(&copy).contains("state=current"));
    let since = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000_000);
    assert!(copy.set_old(Some(since)));
    assert!(!copy.set_old(Some(std::time::SystemTime::now())));
    let old = state(&copy);
    assert!(
        old.contains("state=old") && old.contains("since=2001-09-09T01:46:40Z"),
        "{old}"
    );
    assert!(copy.set_old(None));
    assert!(state(&copy).contains("state=current"));
}

#[test]
fn only_what_the_asker_reaches_is_answered() {
    let copy = copy();
    // The first is elsewhere for the asker, the second at another port, the others are nowhere.
    let reach = |place: SocketAddr| match place.to_string().as_str() {
        "10.0.0.2:80" => Some(SocketAddr::from(([10, 9, 0, 2], 80))),
        "10.0.0.3:80" => Some(SocketAddr::from(([10, 9, 0, 1], 8000))),
        _ => None,
    };
    let ask = |name: &str, kind| match answered(&copy, &ask(name, kind, None), false, Some(&reach)) {
        Reply::Answer(bytes) => data(&Message::from_vec(&bytes).expect("a message").answers).join(", "),
        other @ (Reply::Elsewhere | Reply::Hosts(_) | Reply::Ignore) => format!("{other:?}"),
    };
    assert_eq!(ask("web.berth.", RecordType::A), "10.9.0.2");
    assert_eq!(ask("web.berth.", RecordType::AAAA), "");
    assert_eq!(
        ask("web.berth.", RecordType::SRV),
        "0 1 8000 10-9-0-1.web.berth., 0 1 80 10-9-0-2.web.berth."
    );
    assert_eq!(ask("10-9-0-1.web.berth.", RecordType::A), "10.9.0.1");
    assert_eq!(ask("2.0.9.10.in-addr.arpa.", RecordType::PTR), "web.berth.");
}

#[test]
fn an_address_on_a_bridge_of_another_host_is_none_here() {
    let document = |host: &str, network: &str, address: &str| {
        let ports = json!([{"port": 80, "protocol": "tcp", "address": address, "bridge": true}]);
        let document = json!({"name": "db", "id": "0123456789ab", "host": host, "network": network, "image": "app",
            "state": "healthy", "ports": ports});
        json!({"key": format!("/services/_instances/db/{host}"), "value": document.to_string()})
    };
    // One of the addresses that this host has itself.
    let key = json!({"key": "/services/db/80-tcp", "value": "127.0.0.9:80", "ttl": 30});
    let listed = |nodes: Value| -> Node {
        serde_json::from_value(json!({"nodes": [{"nodes": nodes}]})).expect("a directory")
    };
    let copy = SharedServices::new("/services");
    copy.replace(Some(&listed(json!([key]))));
    let own = crate::reach::own_network();
    for (network, is_here, wanted) in [
        ("far:1", true, ""),
        ("far:1", false, "127.0.0.9"),
        (own, true, "127.0.0.9"),
        ("", true, "127.0.0.9"),
    ] {
        copy.replace_instances(Some(&listed(json!([document("h2", network, "127.0.0.9:80")]))));
        let question = ask("db.berth.", RecordType::A, Some(1232));
        let Reply::Answer(bytes) = answered_to((is_here, None), &copy, &question, false) else {
            panic!("no answer")
        };
        let message = Message::from_vec(&bytes).expect("a message");
        assert_eq!(message.metadata.response_code, ResponseCode::NoError);
        assert_eq!(data(&message.answers).join(" "), wanted, "{network} {is_here}");
        let remark = message.edns.expect("EDNS").option(EXTENDED_ERROR.into()).cloned();
        let says = |text: &[u8]| String::from_utf8_lossy(text).contains("only h2 reaches 127.0.0.9:80");
        let is_explained = matches!(remark, Some(EdnsOption::Unknown(_, text)) if says(&text));
        assert_eq!(is_explained, wanted.is_empty());
    }
}

/// Whatever is sent, nothing panics, and what is answered is an answer.
#[test]
fn noise_does_no_harm() {
    let copy = copy();
    let seeds = [
        ask("web.berth.", RecordType::A, None),
        ask("_80._tcp.web.berth.", RecordType::SRV, Some(1232)),
        ask("10-0-0-2.web.berth.", RecordType::ANY, None),
        Vec::new(),
        vec![0xff; 64],
        vec![0; 12],
        vec![0xc0; 40],
    ];
    let mut random = fastrand::Rng::with_seed(1);
    for round in 0..20_000 {
        let mut bytes = seeds[round % seeds.len()].clone();
        for _ in 0..round % 5 {
            if let Some(found) = bytes.get_mut(random.usize(..64)) {
                *found = random.u8(..);
            }
            if random.u8(..16) == 0 {
                bytes.truncate(random.usize(..16));
            }
        }
        if let Reply::Answer(answer) = answered(&copy, &bytes, round % 2 == 0, None) {
            Message::from_vec(&answer).expect("an answer");
        }
    }
}
