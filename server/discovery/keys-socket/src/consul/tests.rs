//! Tests Consul's routes and requests without a socket.

mod agreement;

use std::sync::Arc;

use berth_access::CallingContainer;
use berth_services::registrations::{SharedServiceCache, listing_of};
use berth_wire::etcd::Node;
use serde_json::json;

use super::query::Selection;
use super::*;

fn node(key: String, value: String) -> Node {
    Node {
        key,
        value: Some(value),
        ..Node::default()
    }
}

#[test]
fn the_manual_lists_the_routes() {
    let manual = include_str!("../../../../../docs/reference/consul.md");
    let rows = manual
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split_once(" | `"));
    let mut count = 0;
    for (method, rest) in rows.filter(|(method, _)| ["GET", "PUT"].contains(method)) {
        let path = rest.split('`').next().unwrap();
        assert_eq!(
            Route::parse(path).map(|route| route.method()).unwrap(),
            method,
            "{path}"
        );
        count += 1;
    }
    assert_eq!(count, 18);
    for path in [
        "",
        "kv/a",
        "catalog/register",
        "health/state/passing",
        "agent/check/register",
        "agent/service/a",
    ] {
        assert_eq!(Route::parse(path), None, "{path}");
    }
}

#[test]
fn parameters_that_would_be_ignored_wrongly_are_refused() {
    for (text, expected) in [
        (
            "passing&stale=True&tag=a&tag=b&token=x&dc=dc1&wait=5000ms&index=7&filter=&ns=default",
            200,
        ),
        ("passing=false&consistent=1", 200),
        ("passing=maybe", 400),
        ("index=-1", 400),
        ("wait=soon", 400),
        ("consistent&stale", 400),
        ("filter=a", 400),
        ("node-meta=a:b", 400),
        ("peer=a", 400),
        ("dc=dc2", 500),
    ] {
        assert_eq!(
            Query::parse(Some(text)).map_or_else(|refusal| refusal.0.as_u16(), |_| 200),
            expected,
            "{text}"
        );
    }
}

#[test]
fn a_definition_names_only_the_container() {
    let container = CallingContainer {
        addresses: vec![[10, 0, 0, 2].into()],
        hostname: "box".to_owned(),
        ..CallingContainer::default()
    };
    let check = |check: &str| format!(r#""Check": {{"Interval": "1s", {check}}}"#);
    for (fields, expected) in [
        (
            r#""address": "BOX.example", "Checks": null, "Check": {}, "enable_tag_override": false"#.to_owned(),
            200,
        ),
        (
            r#""Address": "127.0.0.1", "Meta": {"a_B": ""}, "Check": {"ttl": 5000000000}"#.to_owned(),
            200,
        ),
        (
            r#""TaggedAddresses": {"grpc": {"Address": "grpc://10.0.0.2:9?a=b", "Port": 9}}"#.to_owned(),
            200,
        ),
        (
            check(r#""HTTP": "https://localhost?a", "Method": "GET", "Header": {}"#),
            200,
        ),
        (check(r#""GRPC": ":9/a""#), 200),
        (check(r#""TCP": "[::1]:9""#), 200),
        (r#""Address": "10.0.0.3""#.to_owned(), 403),
        (r#""Address": "other""#.to_owned(), 403),
        (
            r#""TaggedAddresses": {"a": {"Address": "http://192.0.2.1:9"}}"#.to_owned(),
            403,
        ),
        (r#""TaggedAddresses": {"a": {"Address": "192.0.2.1"}}"#.to_owned(), 403),
        (check(r#""HTTP": "http://192.0.2.1/""#), 403),
        (check(r#""TCP": "192.0.2.1:9""#), 403),
        (check(r#""GRPC": "192.0.2.1:9/a""#), 403),
        (check(r#""HTTP": "http://box@192.0.2.1/""#), 400),
        (check(r#""HTTP": "http://box/a\r\nHost: b""#), 400),
        (check(r#""HTTP": "ftp://box:9/""#), 400),
        (check(r#""HTTP": "http://box/", "Method": "POST""#), 400),
        (check(r#""HTTP": "http://box/", "Header": {"a": ["b"]}"#), 400),
        (check(r#""Args": ["true"]"#), 400),
        (check(r#""TCP": "box""#), 400),
        (check(r#""TTL": "1s""#), 400),
        (r#""Check": {"TTL": "1s", "Status": "fine"}"#.to_owned(), 400),
        (
            r#""Check": {"TTL": "1s", "CheckID": "_node_maintenance"}"#.to_owned(),
            400,
        ),
        (r#""Meta": {"a=b": "c"}"#.to_owned(), 400),
        (r#""Weights": {"Warning": 1}"#.to_owned(), 400),
        (r#""Kind": "connect-proxy""#.to_owned(), 400),
        (r#""Tags": "a""#.to_owned(), 400),
    ] {
        let body = format!(r#"{{"Name": "api", "Port": 80, {fields}}}"#);
        match definition::parse(&container, body.as_bytes()) {
            Ok(record) => assert_eq!(
                (200, &*record.port.address.to_string()),
                (expected, "10.0.0.2:80"),
                "{body}"
            ),
            Err(refusal) => assert_eq!(refusal.0, expected, "{body}: {refusal:?}"),
        }
    }
}

#[test]
fn only_a_changed_answer_has_a_new_index() {
    let (cache, answers) = (SharedServiceCache::new("/s"), Answers::default());
    let container = Some(Arc::new(CallingContainer::default()));
    let stamps = |services: &[(&str, &str)]| {
        let mut lists = [Vec::new(), Vec::new()];
        for (name, tag) in services {
            let ports = json!([{"port": 80, "protocol": "tcp", "address": "192.0.2.1:80"}]);
            let document =
                json!({"service": name, "name": name, "id": name, "state": "healthy", "tags": [tag], "ports": ports});
            lists[0].push(node(format!("/s/{name}/80-tcp"), "192.0.2.1:80".to_owned()));
            lists[1].push(node(format!("/s/_instances/{name}/a"), document.to_string()));
        }
        let [keys, documents] = lists.map(listing_of);
        cache.replace_from_listing(Some(&keys));
        cache.replace_instances(Some(&documents));
        [List::Health("db".to_owned()), List::AllChecks].map(|list| {
            let answer = answers.current(&cache, container.clone(), &(list, Selection::default()));
            answer.unwrap().stamp
        })
    };
    let first = stamps(&[("db", "a")]);
    assert_eq!(stamps(&[("db", "a")]), first);
    let second = stamps(&[("db", "a"), ("web", "a")]);
    assert!(second[0] == first[0] && second[1] > first[1]);
    let third = stamps(&[("db", "b"), ("web", "a")]);
    assert!(third[0] > second[0] && third[1] > second[1]);
}
