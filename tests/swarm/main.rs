//! Hosts that belong together, driven by docker's clients: one view of all containers, one store, and what happens when a host is cut
//! off, lost, copied or turned away. The names of some tests say which public report they come from.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod coming;
mod losing;
mod view;

use std::time::{Duration, Instant};

use berth_harness::{Berth, Hosts, request, until};
use serde_json::Value;

/// Longest wait for something that takes a moment.
const PATIENCE: Duration = Duration::from_secs(30);

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// A request to the keys API of a host, at the address that its apps use.
fn keys(hosts: &Hosts, at: u8, method: &str, target: &str, body: &str) -> Option<Value> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let address = "127.0.0.1:2379".parse().unwrap();
    let answer = hosts
        .lan
        .on(at, || request(address, method, target, &form, body.as_bytes()));
    answer
        .ok()
        .filter(|answer| answer.status < 300)
        .map(|answer| answer.json())
}

/// Waits until a value that was written on one host is read on another.
fn expect_key(hosts: &Hosts, at: u8, key: &str, value: &str) {
    until(&format!("{key} on host {at}"), PATIENCE, || {
        let found = keys(hosts, at, "GET", &format!("/v2/keys/{key}"), "")?;
        (found["node"]["value"] == value).then_some(())
    });
}

fn put(hosts: &Hosts, at: u8, key: &str, value: &str) {
    until(&format!("a write on host {at}"), PATIENCE, || {
        keys(
            hosts,
            at,
            "PUT",
            &format!("/v2/keys/{key}"),
            &format!("value={value}"),
        )
    });
}

/// The hosts as `berth hosts` tells a program.
fn listed(hosts: &Hosts, at: u8) -> Vec<Value> {
    let listed = hosts.berth(at, &["--output", "json", "hosts"]);
    serde_json::from_str(listed.ok()).unwrap()
}

/// Waits until so many members have a vote.
fn expect_voters(hosts: &Hosts, count: usize) {
    until(&format!("{count} voters"), PATIENCE, || {
        let members = keys(hosts, 0, "GET", "/berth/members", "")?;
        let members = members["members"].as_array()?.clone();
        let voters = members
            .iter()
            .filter(|member| member["isLearner"] == false)
            .count();
        (voters == count).then_some(())
    });
}

fn took<T>(work: impl FnOnce() -> T) -> (Duration, T) {
    let begun = Instant::now();
    let done = work();
    (begun.elapsed(), done)
}
