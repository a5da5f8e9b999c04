//! Store counters and the response formats of the v2 endpoints other than `/v2/keys`.

use std::time::Duration;

use berth_harness::{StreamingResponse, until};
use serde_json::Value;

use crate::{Member, run_against_berth, run_against_etcd_and_berth};

fn fetch_store_stats(member: &Member) -> Value {
    member.request("GET", "/v2/stats/store", "").json()
}

fn counter_value(stats: &Value, name: &str) -> u64 {
    stats[name]
        .as_u64()
        .unwrap_or_else(|| panic!("{name} is missing in {stats}"))
}

#[test]
fn each_write_increments_exactly_one_counter() {
    let steps = [
        ("setsSuccess", "PUT", "/v2/keys/k", "value=1"),
        ("setsFail", "PUT", "/v2/keys/k/below", "value=1"),
        ("createSuccess", "PUT", "/v2/keys/c?prevExist=false", "value=1"),
        ("createFail", "PUT", "/v2/keys/c?prevExist=false", "value=1"),
        ("createSuccess", "POST", "/v2/keys/q", "value=1"),
        ("updateSuccess", "PUT", "/v2/keys/k?prevExist=true", "value=2"),
        ("updateFail", "PUT", "/v2/keys/none?prevExist=true", "value=2"),
        ("compareAndSwapSuccess", "PUT", "/v2/keys/k?prevValue=2", "value=3"),
        ("compareAndSwapFail", "PUT", "/v2/keys/k?prevValue=2", "value=3"),
        ("compareAndDeleteSuccess", "DELETE", "/v2/keys/k?prevValue=3", ""),
        ("compareAndDeleteFail", "DELETE", "/v2/keys/k?prevValue=3", ""),
        ("deleteSuccess", "DELETE", "/v2/keys/q?recursive=true", ""),
        ("deleteFail", "DELETE", "/v2/keys/q", ""),
    ];
    run_against_etcd_and_berth(|member| {
        for (name, method, target, form) in steps {
            let before = fetch_store_stats(member);
            member.request(method, target, form);
            let after = fetch_store_stats(member);
            for (other, value) in after.as_object().unwrap() {
                // Skip the `gets*` counters, in which etcd also counts its internal reads.
                if other.starts_with("gets") {
                    continue;
                }
                let expected = counter_value(&before, other) + u64::from(other == name);
                assert_eq!(value, expected, "{other} after {method} {target} on {}", member.name());
            }
        }
        let before = fetch_store_stats(member);
        member.request("PUT", "/v2/keys/k?ttl=bad", "value=1");
        let after = fetch_store_stats(member);
        assert_eq!(
            counter_value(&after, "setsFail"),
            counter_value(&before, "setsFail"),
            "a parameter error counts nothing"
        );
    });
}

#[test]
fn reads_increment_get_counters() {
    run_against_berth(|member| {
        for _ in 0..3 {
            member.request("GET", "/v2/keys/", "");
        }
        member.request("GET", "/v2/keys/none", "");
        member.request("GET", "/v2/keys/?quorum=true", "");
        member.request("GET", "/v2/keys/?recursive=bad", "");
        let stats = fetch_store_stats(member);
        assert_eq!(
            (counter_value(&stats, "getsSuccess"), counter_value(&stats, "getsFail")),
            (4, 1)
        );
    });
}

#[test]
fn expiries_are_counted() {
    run_against_etcd_and_berth(|member| {
        let before = counter_value(&fetch_store_stats(member), "expireCount");
        member.request("PUT", "/v2/keys/d", "dir=true&ttl=1");
        member.request("PUT", "/v2/keys/d/k", "value=1&ttl=100");
        member.request("PUT", "/v2/keys/k", "value=1&ttl=1");
        until("two expiries", Duration::from_secs(6), || {
            (counter_value(&fetch_store_stats(member), "expireCount") == before + 2).then_some(())
        });
        assert_eq!(
            member.request("GET", "/v2/keys/", "").text().trim_end(),
            r#"{"action":"get","node":{"dir":true}}"#
        );
    });
}

#[test]
fn watcher_count_drops_when_client_disconnects() {
    run_against_etcd_and_berth(|member| {
        let watchers = || counter_value(&fetch_store_stats(member), "watchers");
        assert_eq!(watchers(), 0);
        let long_poll = StreamingResponse::open(member.address(), "/v2/keys/k?wait=true");
        let stream = StreamingResponse::open(member.address(), "/v2/keys/?wait=true&stream=true&recursive=true");
        assert_eq!(watchers(), 2);
        drop(long_poll);
        until("the long poll to be removed", Duration::from_secs(5), || {
            (watchers() == 1).then_some(())
        });
        drop(stream);
        until("the stream to be removed", Duration::from_secs(5), || {
            (watchers() == 0).then_some(())
        });
        member.request("PUT", "/v2/keys/k", "value=1");
        member.request("GET", "/v2/keys/k?wait=true&waitIndex=1", "");
        assert_eq!(watchers(), 0, "a watch served from history is not counted");
    });
}

#[test]
fn members_machines_and_leader_endpoints_report_the_same_member() {
    run_against_etcd_and_berth(|member| {
        let members = member.request("GET", "/v2/members", "").json();
        let [entry] = &members["members"].as_array().unwrap()[..] else {
            panic!("{members}");
        };
        let names: Vec<&String> = entry.as_object().unwrap().keys().collect();
        assert_eq!(names.len(), 4, "{entry}");
        let id = entry["id"].as_str().unwrap();
        assert!(u64::from_str_radix(id, 16).is_ok() && !id.starts_with('0'), "{id}");
        assert_eq!(entry["clientURLs"][0], format!("http://{}", member.address()));
        assert!(entry["peerURLs"][0].as_str().unwrap().starts_with("http://"));
        assert_eq!(member.request("GET", "/v2/members/leader", "").json(), *entry);
        assert_eq!(
            member.request("GET", "/v2/machines", "").text(),
            format!("http://{}", member.address())
        );
        let self_stats = member.request("GET", "/v2/stats/self", "").json();
        assert_eq!((&self_stats["id"], &self_stats["name"]), (&entry["id"], &entry["name"]));
        assert_eq!(
            (&self_stats["state"], &self_stats["leaderInfo"]["leader"]),
            (&Value::from("StateLeader"), &entry["id"])
        );
        let leader = member.request("GET", "/v2/stats/leader", "").json();
        assert_eq!(leader, serde_json::json!({ "leader": id, "followers": {} }));
    });
}

#[test]
fn cluster_id_is_the_same_in_all_responses() {
    run_against_etcd_and_berth(|member| {
        let ids: Vec<String> = [
            "/v2/keys",
            "/v2/keys/none",
            "/v2/keys/?sorted=bad",
            "/v2/members",
            "/v2/members/leader",
        ]
        .iter()
        .map(|target| {
            let response = member.request("GET", target, "");
            response.header("x-etcd-cluster-id").unwrap().to_owned()
        })
        .collect();
        assert!(u64::from_str_radix(&ids[0], 16).is_ok_and(|id| id != 0), "{ids:?}");
        assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    });
}

#[test]
fn raft_index_is_never_below_etcd_index() {
    run_against_etcd_and_berth(|member| {
        let mut last = 0;
        for number in 0..20 {
            let response = member.request("PUT", "/v2/keys/k", &format!("value={number}"));
            let header = |name: &str| response.header(name).unwrap().parse::<u64>().unwrap();
            assert!(header("x-raft-index") >= header("x-etcd-index"));
            assert!(header("x-raft-index") > last && header("x-raft-term") >= 1);
            last = header("x-raft-index");
        }
    });
}
