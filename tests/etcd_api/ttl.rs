//! Key expiry: after the TTL, never before it, and as an event.

use std::time::{Duration, Instant};

use berth_harness::until;

use crate::run_against_etcd_and_berth;

#[test]
fn key_expires_after_its_ttl_and_not_before() {
    run_against_etcd_and_berth(|member| {
        let started = Instant::now();
        let response = member.request("PUT", "/v2/keys/short", "value=x&ttl=2").json();
        assert_eq!(response["node"]["ttl"], 2);
        assert!(
            response["node"]["expiration"].as_str().unwrap().ends_with('Z'),
            "{response}"
        );
        until("the key to expire", Duration::from_secs(20), || {
            (member.request("GET", "/v2/keys/short", "").status == 404).then_some(())
        });
        let lifetime = started.elapsed();
        assert!(lifetime >= Duration::from_secs(2), "gone after {lifetime:?}");
    });
}

#[test]
fn expiry_is_an_event_with_an_index_of_its_own() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/d", "dir=true&ttl=1");
        member.request("PUT", "/v2/keys/d/child", "value=1");
        let response = member
            .request("GET", "/v2/keys/d/child?wait=true&waitIndex=6", "")
            .json();
        assert_eq!(response["action"], "expire");
        assert_eq!(response["node"]["key"], "/d");
        assert_eq!(response["node"]["modifiedIndex"], 6);
        assert_eq!(response["prevNode"]["dir"], true);
        assert_eq!(member.request("GET", "/v2/keys/d/child", "").json()["cause"], "/d");
    });
}

#[test]
fn an_update_without_ttl_makes_the_key_permanent() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/k", "value=x&ttl=1");
        let response = member.request("PUT", "/v2/keys/k", "value=y&prevExist=true").json();
        assert_eq!(response["prevNode"]["ttl"], 1);
        assert!(response["node"].get("ttl").is_none());
        member.request("PUT", "/v2/keys/mark", "value=x&ttl=2");
        until("a later key to expire", Duration::from_secs(20), || {
            (member.request("GET", "/v2/keys/mark", "").status == 404).then_some(())
        });
        assert_eq!(member.request("GET", "/v2/keys/k", "").json()["node"]["value"], "y");
    });
}

#[test]
fn refresh_keeps_the_value_and_wakes_no_watcher() {
    run_against_etcd_and_berth(|member| {
        member.request("PUT", "/v2/keys/k", "value=kept&ttl=100");
        let response = member
            .request("PUT", "/v2/keys/k", "refresh=true&ttl=50&prevExist=true")
            .json();
        assert_eq!(response["action"], "update");
        assert_eq!(response["node"]["value"], "kept");
        assert_eq!(response["node"]["ttl"], 50);
        member.request("PUT", "/v2/keys/k", "value=next");
        let response = member.request("GET", "/v2/keys/k?wait=true&waitIndex=5", "").json();
        assert_eq!(
            response["node"]["value"], "next",
            "the refresh had index 5 and must not be seen"
        );
    });
}
