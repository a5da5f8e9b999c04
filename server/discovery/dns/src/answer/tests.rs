//! Tests DNS responses against a service cache with sample services.

mod network;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use berth_wire::access::{CallingContainer, LocalEngine};
use berth_wire::etcd::Node;
use hickory_resolver::proto::op::Edns;
use hickory_resolver::proto::rr::{DNSClass, Name, RecordType};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::*;
use berth_services::catalog::{Reader, Who};
use berth_services::registrations::{LocalContainers, SharedServiceCache};

/// An engine whose containers reach what a function says, given their ID.
#[derive(Debug)]
struct Engine(fn(&str, SocketAddr) -> Option<SocketAddr>);

impl LocalEngine for Engine {
    fn container_at(&self, _: IpAddr) -> Option<String> {
        None
    }

    fn describe(&self, _: &str) -> Option<Arc<CallingContainer>> {
        None
    }

    fn is_on_default_network(&self, container: &str) -> bool {
        container.starts_with("default")
    }

    fn reachable_address(&self, container: &str, target: SocketAddr, _: &str) -> Option<SocketAddr> {
        self.0(container, target)
    }

    fn defines(&self, _: &str, _: &str) -> bool {
        false
    }
}

impl Engine {
    fn attach_to(self, cache: &SharedServiceCache) {
        cache.set_local_containers(LocalContainers {
            engine: Arc::new(self),
            is_store_external: false,
            changes: watch::channel(()).1,
            registrations: watch::channel(Arc::default()).1,
        });
    }
}

/// A service cache with sample registrations.
fn sample_service_cache() -> SharedServiceCache {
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
        .map(|(name, port_key, value)| {
            let node = json!({"key": format!("/services/{name}/{port_key}"), "value": value});
            json!({"key": format!("/services/{name}"), "dir": true, "nodes": [node]})
        })
        .collect();
    let directory: Node = serde_json::from_value(json!({"nodes": nodes})).expect("a directory");
    let cache = SharedServiceCache::new("/services");
    cache.replace_from_listing(Some(&directory));
    cache
}

fn build_query(name: &str, kind: RecordType, payload: Option<u16>) -> Vec<u8> {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
    message.edns = payload.map(|payload| {
        let mut edns = Edns::new();
        edns.set_max_payload(payload);
        edns
    });
    message.to_vec().expect("bytes")
}

/// A hostname cache in which `a.example` resolves and `b.example` does not.
fn sample_hostname_cache() -> HostnameCache {
    let hosts = HostnameCache::default();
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

fn query_as(who: Who<'_>, cache: &SharedServiceCache, question: &[u8], is_tcp: bool) -> QueryOutcome {
    let zone = Zone::parse("berth").expect("a domain").expect("a domain");
    let hosts = sample_hostname_cache();
    let context = QueryContext {
        zone: &zone,
        is_tcp,
        rotation: None,
        caller: &cache.caller(who, Reader::Dns),
        hosts: Some(&hosts),
    };
    cache.with_cached_services(|services| answer_query(services, question, &context))
}

fn query_and_parse_response(cache: &SharedServiceCache, question: &[u8], is_tcp: bool) -> Message {
    let bytes = match query_as(Who::Host, cache, question, is_tcp) {
        QueryOutcome::Answer(bytes) => bytes,
        QueryOutcome::Forward => {
            berth_dns_protocol::error_response(question, ResponseCode::Refused).expect("a REFUSED response")
        }
        QueryOutcome::ResolveHosts(_) | QueryOutcome::Ignore => panic!("no answer"),
    };
    Message::from_vec(&bytes).expect("a message")
}

fn format_record_data(records: &[Record]) -> Vec<String> {
    records.iter().map(|record| record.data.to_string()).collect()
}

/// Runs a query and formats the response code and answer records as one line.
fn query_summary(cache: &SharedServiceCache, name: &str, kind: RecordType) -> String {
    let message = query_and_parse_response(cache, &build_query(name, kind, None), false);
    let code = message.metadata.response_code;
    let is_empty = message.answers.is_empty();
    let is_authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
    assert_eq!(message.metadata.authoritative, is_authoritative);
    assert_eq!(
        message.authorities.len(),
        usize::from(is_authoritative && is_empty),
        "{name}"
    );
    for record in message.answers.iter().chain(&message.authorities) {
        assert_eq!(record.ttl, 0);
    }
    format!("{code:?} {}", format_record_data(&message.answers).join(", "))
}

#[test]
fn queries_return_expected_records() {
    let cache = sample_service_cache();
    for (name, kind, wanted) in [
        ("wEb.berth.", RecordType::A, "NoError 10.0.0.2, 10.0.0.3"),
        ("web.BERTH.", RecordType::A, "NoError 10.0.0.3, 10.0.0.2"),
        ("web.berth.", RecordType::AAAA, "NoError fd00::1"),
        ("web.berth.", RecordType::A, "NoError 10.0.0.2, 10.0.0.3"),
        ("web.berth.", RecordType::MX, "NoError "),
        ("10-0-0-3.web.berth.", RecordType::A, "NoError 10.0.0.3"),
        ("10-0-0-3.web.berth.", RecordType::AAAA, "NoError "),
        ("10-0-0-4.web.berth.", RecordType::A, "NXDomain "),
        ("fd00-0-0-0-0-0-0-1.web.berth.", RecordType::AAAA, "NoError fd00::1"),
        ("_53._UDP.web.berth.", RecordType::A, "NoError "),
        ("_udp.web.berth.", RecordType::A, "NoError "),
        ("_sctp.web.berth.", RecordType::A, "NXDomain "),
        ("_53._tcp.web.berth.", RecordType::SRV, "NXDomain "),
        ("_http._tcp.web.berth.", RecordType::SRV, "NXDomain "),
        ("_80._tcp.far.berth.", RecordType::SRV, "NoError 0 1 8000 a.example."),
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
        assert_eq!(query_summary(&cache, name, kind), wanted, "{name} {kind}");
    }
    assert!(query_summary(&cache, "berth.", RecordType::SOA).ends_with(" 3600 3600 3600 0"));
    let unread = SharedServiceCache::new("/services");
    assert_eq!(query_summary(&unread, "web.berth.", RecordType::A), "ServFail ");
    assert_eq!(query_summary(&unread, "web.example.", RecordType::A), "Refused ");
}

#[test]
fn srv_targets_resolve() {
    let cache = sample_service_cache();
    let message = query_and_parse_response(&cache, &build_query("Web.berth.", RecordType::SRV, None), false);
    let wanted = [
        "0 1 80 10-0-0-2.Web.berth.",
        "0 1 80 10-0-0-3.Web.berth.",
        "0 1 5353 fd00-0-0-0-0-0-0-1.Web.berth.",
    ];
    assert_eq!(format_record_data(&message.answers), wanted);
    assert_eq!(
        format_record_data(&message.additionals),
        ["10.0.0.2", "10.0.0.3", "fd00::1"]
    );
    for record in &message.additionals {
        let alone = query_and_parse_response(
            &cache,
            &build_query(&record.name.to_ascii(), record.record_type(), None),
            false,
        );
        assert_eq!(format_record_data(&alone.answers), [record.data.to_string()]);
    }
    let question = build_query("_80._tcp.web.berth.", RecordType::SRV, None);
    let first = |message: Message| format_record_data(&message.answers)[0].clone();
    let firsts = [(); 3].map(|()| first(query_and_parse_response(&cache, &question, false)));
    assert!(firsts[0] != firsts[1] && firsts[0] == firsts[2], "{firsts:?}");
}

#[test]
fn responses_fit_the_client_size_limit() {
    let cache = sample_service_cache();
    let mut cases = Vec::new();
    for payload in [None, Some(100), Some(1232), Some(4096), Some(65_535)] {
        let message = query_and_parse_response(&cache, &build_query("many.berth.", RecordType::A, payload), false);
        assert_eq!(message.edns.is_some(), payload.is_some());
        cases.push((message.metadata.truncation, message.answers.len()));
    }
    // A truncated response still carries as many records as fit, for clients that do not retry over TCP.
    let whole = (false, 200);
    assert_eq!(cases, [(true, 30), (true, 29), (true, 74), whole, whole]);
    let ports = query_and_parse_response(
        &cache,
        &build_query("_80._tcp.many.berth.", RecordType::SRV, None),
        false,
    );
    assert!(ports.metadata.truncation && ports.answers.len() >= 10);
    let over_tcp = |name, kind| {
        let message = query_and_parse_response(&cache, &build_query(name, kind, None), true);
        assert!(!message.metadata.truncation);
        (message.answers.len(), message.additionals.len())
    };
    assert_eq!(over_tcp("many.berth.", RecordType::A), (200, 0));
    assert_eq!(over_tcp("many.berth.", RecordType::SRV), (200, 200));
    // A service with more records than fit in one DNS message gets a partial answer, even over TCP.
    let (answers, _) = over_tcp("huge.berth.", RecordType::A);
    assert!((2000..6000).contains(&answers), "{answers}");
    let (answers, _) = over_tcp("huge.berth.", RecordType::SRV);
    assert!((500..6000).contains(&answers), "{answers}");
}

#[test]
fn hostnames_are_resolved_before_responding() {
    let cache = sample_service_cache();
    let zone = Zone::parse("berth").expect("a domain").expect("a domain");
    let query = |name, kind, hosts: &HostnameCache| {
        let context = QueryContext {
            zone: &zone,
            is_tcp: false,
            rotation: None,
            caller: &cache.caller(Who::Host, Reader::Dns),
            hosts: Some(hosts),
        };
        cache.with_cached_services(|services| answer_query(services, &build_query(name, kind, None), &context))
    };
    let names = ["a.example.", "b.example."].map(|name| Name::from_ascii(name).expect("a name"));
    let empty_cache = HostnameCache::default();
    for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
        assert_eq!(
            query("far.berth.", kind, &empty_cache),
            QueryOutcome::ResolveHosts(names.to_vec())
        );
    }
    for (name, kind) in [("far.berth.", RecordType::MX), ("web.berth.", RecordType::A)] {
        assert!(matches!(query(name, kind, &empty_cache), QueryOutcome::Answer(_)));
    }
    let QueryOutcome::Answer(ports) = query("_80._tcp.far.berth.", RecordType::SRV, &sample_hostname_cache()) else {
        panic!("no answer")
    };
    let ports = Message::from_vec(&ports).expect("a message");
    assert_eq!(format_record_data(&ports.additionals), ["10.3.0.1", "::1"]);
}

#[test]
fn unsupported_queries_are_rejected() {
    let cache = sample_service_cache();
    let question = || Message::from_vec(&build_query("web.berth.", RecordType::A, Some(1232))).expect("a question");
    let code = |message: &Message| {
        let bytes = message.to_vec().expect("bytes");
        u16::from(query_and_parse_response(&cache, &bytes, false).metadata.response_code)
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
    let mut response = question();
    response.metadata.message_type = MessageType::Response;
    let response = response.to_vec().expect("bytes");
    assert_eq!(query_as(Who::Host, &cache, &response, false), QueryOutcome::Ignore);
}

#[test]
fn instances_are_found_by_name_and_tag() {
    let cache = sample_service_cache();
    let document = |name: &str, last: u8, tags: &[&str]| {
        let ports = json!([{"port": 80, "protocol": "tcp", "address": format!("10.0.0.{last}:80")}]);
        let id = format!("012345678{last:03}");
        let document = json!({"name": name, "id": id, "tags": tags, "state": "healthy", "ports": ports,
            "attributes": {"region": "eu", "long": "a".repeat(300)}});
        json!({"key": format!("/services/_instances/Web/{id}"), "value": document.to_string()})
    };
    let documents = [document("web1", 2, &["blue", "all"]), document("web2", 3, &["all"])];
    let directory: Node = serde_json::from_value(json!({"nodes": [{"nodes": documents}]})).expect("a directory");
    cache.replace_instances(Some(&directory));
    for (name, kind, wanted) in [
        ("Web1.web.berth.", RecordType::A, "NoError 10.0.0.2"),
        ("012345678003.web.berth.", RecordType::A, "NoError 10.0.0.3"),
        ("blue.web.berth.", RecordType::A, "NoError 10.0.0.2"),
        ("all.web.berth.", RecordType::A, "NoError 10.0.0.2, 10.0.0.3"),
        ("web1.web.berth.", RecordType::AAAA, "NoError "),
        ("web3.web.berth.", RecordType::A, "NXDomain "),
        ("web1.far.berth.", RecordType::A, "NXDomain "),
        ("blue.web.berth.", RecordType::SRV, "NoError 0 1 80 10-0-0-2.web.berth."),
        ("3.0.0.10.in-addr.arpa.", RecordType::PTR, "NoError web2.web.berth."),
        ("9.0.0.10.in-addr.arpa.", RecordType::PTR, "Refused "),
    ] {
        assert_eq!(query_summary(&cache, name, kind), wanted, "{name} {kind}");
    }
    let texts = query_summary(&cache, "web1.web.berth.", RecordType::TXT);
    for part in ["name=web1", "id=012345678002", "tag=blue", "tag=all", "region=eu"] {
        assert!(texts.contains(part), "{part} in {texts}");
    }
    assert!(!texts.contains("long=") && texts.contains("left-out=1"), "{texts}");
}

#[test]
fn status_record_reports_cache_staleness() {
    let cache = SharedServiceCache::new("/services");
    let state = |cache: &SharedServiceCache| query_summary(cache, "_status.berth.", RecordType::TXT);
    assert!(state(&cache).contains("state=unread"));
    cache.replace_from_listing(None);
    assert!(state(&cache).contains("state=current"));
    let since = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000_000);
    assert!(cache.set_stale(Some(since)));
    assert!(!cache.set_stale(Some(std::time::SystemTime::now())));
    let old = state(&cache);
    assert!(
        old.contains("state=old") && old.contains("since=2001-09-09T01:46:40Z"),
        "{old}"
    );
    assert!(cache.set_stale(None));
    assert!(state(&cache).contains("state=current"));
}

#[tokio::test]
async fn only_addresses_reachable_by_the_client_are_returned() {
    let cache = sample_service_cache();
    // Simulate a client that reaches the first endpoint at a different IP, the second at a different IP and
    // port, and no others.
    let engine = Engine(|_, address| match address.to_string().as_str() {
        "10.0.0.2:80" => Some(SocketAddr::from(([10, 9, 0, 2], 80))),
        "10.0.0.3:80" => Some(SocketAddr::from(([10, 9, 0, 1], 8000))),
        _ => None,
    });
    engine.attach_to(&cache);
    let client = CallingContainer::default();
    let ask = |name: &str, kind| match query_as(Who::Container(&client), &cache, &build_query(name, kind, None), false)
    {
        QueryOutcome::Answer(bytes) => {
            format_record_data(&Message::from_vec(&bytes).expect("a message").answers).join(", ")
        }
        other @ (QueryOutcome::Forward | QueryOutcome::ResolveHosts(_) | QueryOutcome::Ignore) => {
            format!("{other:?}")
        }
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
fn remote_bridge_address_is_hidden_from_local_clients() {
    let document = |host: &str, network: &str, address: &str| {
        let ports = json!([{"port": 80, "protocol": "tcp", "address": address, "bridge": true}]);
        let document = json!({"name": "db", "id": "0123456789ab", "host": host, "network": network, "image": "app",
            "state": "healthy", "ports": ports});
        json!({"key": format!("/services/_instances/db/{host}"), "value": document.to_string()})
    };
    // Register a loopback address, so that the remote instance's address is sure to collide with one on this host.
    let key = json!({"key": "/services/db/80-tcp", "value": "127.0.0.9:80", "ttl": 30});
    let listed =
        |nodes: Value| -> Node { serde_json::from_value(json!({"nodes": [{"nodes": nodes}]})).expect("a directory") };
    let cache = SharedServiceCache::new("/services");
    cache.replace_from_listing(Some(&listed(json!([key]))));
    let own = berth_services::reachability::own_network_namespace_id();
    for (network, is_local, wanted) in [
        ("far:1", true, ""),
        ("far:1", false, "127.0.0.9"),
        (own, true, "127.0.0.9"),
        ("", true, "127.0.0.9"),
    ] {
        cache.replace_instances(Some(&listed(json!([document("h2", network, "127.0.0.9:80")]))));
        let question = build_query("db.berth.", RecordType::A, Some(1232));
        let who = if is_local { Who::Host } else { Who::OtherMachine };
        let QueryOutcome::Answer(bytes) = query_as(who, &cache, &question, false) else {
            panic!("no answer")
        };
        let message = Message::from_vec(&bytes).expect("a message");
        assert_eq!(message.metadata.response_code, ResponseCode::NoError);
        assert_eq!(
            format_record_data(&message.answers).join(" "),
            wanted,
            "{network} {is_local}"
        );
        let remark = message
            .edns
            .expect("EDNS")
            .option(EDNS_EXTENDED_ERROR_OPTION.into())
            .cloned();
        let says = |text: &[u8]| String::from_utf8_lossy(text).contains("only h2 reaches 127.0.0.9:80");
        let is_explained = matches!(remark, Some(EdnsOption::Unknown(_, text)) if says(&text));
        assert_eq!(is_explained, wanted.is_empty());
    }
}

/// Fuzz test: random input never panics, and every response is a valid DNS message.
#[test]
fn random_input_never_panics() {
    let cache = sample_service_cache();
    let seeds = [
        build_query("web.berth.", RecordType::A, None),
        build_query("_80._tcp.web.berth.", RecordType::SRV, Some(1232)),
        build_query("10-0-0-2.web.berth.", RecordType::ANY, None),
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
        if let QueryOutcome::Answer(answer) = query_as(Who::Host, &cache, &bytes, round % 2 == 0) {
            Message::from_vec(&answer).expect("an answer");
        }
    }
}
