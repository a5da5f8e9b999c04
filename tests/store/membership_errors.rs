//! Invalid membership changes are rejected with etcd's error messages, and members whose flags do not match
//! the cluster fail to start.

use std::time::Duration;

use berth_harness::{Cluster, Etcd, Scratch, request, until};

use crate::{FAST_ELECTION_FLAGS, berth};

#[test]
fn invalid_member_requests_return_etcd_errors() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let follower = (cluster.leader() + 1) % 3;
    let taken = format!("{{\"peerURLs\":[\"http://{}\"]}}", cluster.members()[0].peer);
    let own = cluster.member_id(follower, 1);
    let own = own.as_str();
    let exists = "membership: peerURL exists";
    let free = r#"{"peerURLs":["http://127.0.0.1:1"]}"#;
    for (method, path, body, status, message) in [
        ("POST", "", "", 400, "unexpected end of JSON input"),
        ("POST", "", "{}", 400, "no valid URLs given"),
        (
            "POST",
            "",
            r#"{"peerURLs":["foo"]}"#,
            400,
            "URL scheme must be http, https, unix, or unixs: foo",
        ),
        (
            "POST",
            "",
            r#"{"peerURLs":["http://a"]}"#,
            400,
            "URL address does not have the form \"host:port\": http://a",
        ),
        ("POST", "", &taken, 409, exists),
        ("POST", "/leader", &taken, 409, exists),
        ("PUT", &format!("/{own}"), &taken, 409, exists),
        ("PUT", &format!("/{own}"), "{", 400, "unexpected end of JSON input"),
        ("PUT", "/beef", free, 404, "No such member: beef"),
        ("PUT", "/bad_id", "{", 404, "No such member: bad_id"),
        ("DELETE", "/beef", "", 404, "No such member: beef"),
        ("DELETE", "/bad_id", "", 404, "No such member: bad_id"),
        ("DELETE", "/beef/x", "", 404, "No such member: beef/x"),
        ("DELETE", "/leader", "", 404, "No such member: leader"),
        ("GET", "/beef", "", 404, "Not found"),
        ("PUT", "/leader", r#"{"id":"beef"}"#, 404, "No such member: beef"),
    ] {
        let response = cluster.request_json(follower, method, &format!("/v2/members{path}"), body);
        let text = response.text();
        let expected = serde_json::json!({ "message": message }).to_string();
        assert_eq!((response.status, text), (status, expected), "{method} {path} {body}");
        assert!(response.header("x-etcd-cluster-id").is_some(), "{method} {path} {body}");
    }
    for method in ["DELETE", "PUT"] {
        let response = cluster.request_json(follower, method, "/v2/members/", free);
        assert_eq!(
            (response.status, response.text().as_str()),
            (405, "Method Not Allowed\n")
        );
    }
    let form = cluster.request(follower, "POST", "/v2/members", "{}").unwrap();
    let text = "Bad Content-Type application/x-www-form-urlencoded, accept application/json";
    assert_eq!((form.status, form.json()["message"].as_str()), (415, Some(text)));
    let listed = cluster.request_json(follower, "GET", "/v2/members", "").json();
    assert_eq!(listed["members"].as_array().unwrap().len(), 3, "{listed}");
}

#[test]
fn removal_that_breaks_quorum_is_rejected_and_removed_id_returns_410() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (dead_id, other_id) = (cluster.member_id(leader, dead), cluster.member_id(leader, other));
    let unreachable_warnings = |cluster: &Cluster| cluster.log(leader).matches("cannot reach a member").count();
    let before = unreachable_warnings(&cluster);
    cluster.kill(dead);
    until("the unreachable-member warning", Duration::from_secs(20), || {
        (unreachable_warnings(&cluster) > before).then_some(())
    });
    // Removing a live member would leave one live member out of two, which is not a quorum.
    let target = format!("/v2/members/{other_id}");
    let refused = cluster.request_json(leader, "DELETE", &target, "");
    let internal = r#"{"message":"Internal Server Error"}"#;
    assert_eq!((refused.status, refused.text().as_str()), (500, internal));
    let target = format!("/v2/members/{dead_id}");
    assert_eq!(cluster.request_json(other, "DELETE", &target, "").status, 204);
    cluster.mark_removed(dead);
    let gone = cluster.request_json(other, "DELETE", &target, "");
    let text = format!(r#"{{"message":"Member permanently removed: {dead_id}"}}"#);
    assert_eq!((gone.status, gone.text()), (410, text));
    let moved = cluster.request_json(other, "PUT", &target, r#"{"peerURLs":["http://127.0.0.1:1"]}"#);
    assert_eq!((moved.status, moved.text().as_str()), (500, internal));
}

#[test]
fn the_only_member_is_not_removed() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let target = format!("/v2/members/{}", cluster.member_id(0, 0));
    assert_eq!(cluster.request_json(0, "DELETE", &target, "").status, 500);
    assert_eq!(cluster.request(0, "PUT", "/v2/keys/k", "value=1").unwrap().status, 201);
}

#[test]
fn join_flags_that_mismatch_the_cluster_are_rejected() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let at = cluster.prepare_member(&scratch);
    let listed = cluster.initial_cluster(0, at);
    let own = format!("m3=http://{}", cluster.members()[at].peer);
    let assert_rejected = |cluster: &mut Cluster, list: &str, more: &[&str], expected: &str| {
        cluster.start_joining(at, list, more);
        let (code, log) = cluster.wait_exit(at);
        assert_eq!(code, 1, "{log}");
        assert!(berth_harness::mentions(&log, expected), "{expected}\n{log}");
        assert!(!cluster.members()[at].data.exists());
    };
    assert_rejected(
        &mut cluster,
        &format!("{listed},{own}"),
        &[],
        &format!("berth member add {}", own.replace('=', " ")),
    );
    let body = format!("{{\"peerURLs\":[\"http://{}\"]}}", cluster.members()[at].peer);
    assert_eq!(cluster.request_json(0, "POST", "/v2/members", &body).status, 201);
    let (first, _) = listed.split_once(',').unwrap();
    assert_rejected(
        &mut cluster,
        &format!("{first},{own}"),
        &[],
        "it names 2 members, but the cluster has 4: ",
    );
    let (_, rest) = listed.split_once(',').unwrap();
    assert_rejected(
        &mut cluster,
        &format!("x=http://127.0.0.1:1,{rest},{own}"),
        &[],
        "the cluster has no member at http://127.0.0.1:1",
    );
    assert_rejected(&mut cluster, &own, &[], "names no other member");
    assert_rejected(
        &mut cluster,
        &format!("{listed},{own}"),
        &["--initial-cluster-token", "t2"],
        "--initial-cluster-token: the cluster was bootstrapped with a token other than",
    );
    // With correct flags the member joins. After its data directory is wiped, it cannot join again.
    let list = format!("{listed},{own}");
    cluster.start_joining(at, &list, &[]);
    cluster.wait_voter(at);
    assert_eq!(cluster.member_id(0, at), cluster.member_id(at, at));
    cluster.kill(at);
    std::fs::remove_dir_all(&cluster.members()[at].data).unwrap();
    assert_rejected(
        &mut cluster,
        &list,
        &[],
        "has started before, with another data directory",
    );
}

/// Invalid requests sent to both Debian's etcd and Berth: method, path, content type and body.
const INVALID_REQUESTS: [(&str, &str, &str, &str); 34] = [
    ("POST", "", "application/json", ""),
    ("POST", "", "application/json", "{"),
    ("POST", "", "application/json", "{}"),
    ("POST", "", "application/json", "null"),
    ("POST", "", "application/json", "[]"),
    ("POST", "", "application/json", "1"),
    ("POST", "", "application/json", "\"x\""),
    ("POST", "", "application/json", "tru"),
    ("POST", "", "application/json", "{}x"),
    ("POST", "", "application/json", "{\"a\":01}"),
    ("POST", "", "application/json", "{\"a\":\"\u{1}\"}"),
    ("POST", "", "application/json", "{\"a\":\"\\q'\"}"),
    ("POST", "", "application/json", "{'a':1}"),
    ("POST", "", "application/json", r#"{"PEERurls":null}"#),
    ("POST", "", "application/json", r#"{"peerURLs":"x"}"#),
    ("POST", "", "application/json", r#"{"peerURLs":{}}"#),
    ("POST", "", "application/json", r#"{"peerURLs":[1]}"#),
    ("POST", "", "application/json", r#"{"peerURLs":[null]}"#),
    ("POST", "", "application/json", r#"{"peerURLs":["foo://h:1"]}"#),
    ("POST", "", "application/json", r#"{"peerURLs":["http://a"]}"#),
    ("POST", "", "application/json", r#"{"peerURLs":["http://a:b"]}"#),
    ("POST", "", "application/json", r#"{"peerURLs":["http://a b:1"]}"#),
    ("POST", "/x/y", "application/json", r#"{"peerURLs":["http://a:1/"]}"#),
    ("POST", "", "text/plain", "{}"),
    ("POST", "", "", "{}"),
    ("POST", "", "application/json; charset=utf-8", "{}"),
    ("PUT", "", "application/json", "{}"),
    ("PUT", "/bad_id", "application/json", "{"),
    ("PUT", "/beef", "application/json", "{"),
    ("PUT", "/beef", "text/plain", "{}"),
    ("DELETE", "/", "", ""),
    ("DELETE", "/bad_id", "", ""),
    ("DELETE", "/12/x", "", ""),
    ("PATCH", "", "", ""),
];

#[test]
fn member_api_errors_match_debian_etcd_exactly() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    for (method, path, content_type, body) in INVALID_REQUESTS {
        let send = |address| {
            let target = format!("/v2/members{path}");
            let types = [("Content-Type", content_type)];
            let response = request(address, method, &target, &types, body.as_bytes()).unwrap();
            let allow = response.header("allow").map(str::to_owned);
            (response.status, response.text(), allow)
        };
        let (expected, actual) = (send(etcd.address()), send(cluster.client(0)));
        assert_eq!(expected, actual, "{method} {path} {content_type} {body}");
    }
}
