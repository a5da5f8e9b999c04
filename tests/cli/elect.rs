//! Tests `berth elect` against a store, whose leader election API (`/mod/v2/leader`) keeps the queue of candidates.

use std::time::Duration;

use berth_harness::{Cluster, Process, Scratch, Store, request, until};

use crate::{berth, output_without_diagnostics};

const TIMEOUT: Duration = Duration::from_secs(60);

fn start_candidate(scratch: &Scratch, endpoints: &str, name: &str) -> Process {
    let args = ["--endpoints", endpoints, "elect", "--ttl", "6", "/who/leads", name];
    let output = scratch.join(name.trim_matches('-'));
    Process::start(&mut berth().command(&args), &output)
}

/// The current leader according to the store's `/mod/v2/leader` API.
fn fetch_current_leader(store: &Store) -> String {
    let response = request(store.address(), "GET", "/mod/v2/leader/who/leads", &[], b"");
    response.unwrap().text()
}

fn candidate_count(store: &Store) -> usize {
    let target = "/v2/keys/_etcd/mod/lock/who/leads";
    let listed = request(store.address(), "GET", target, &[], b"").unwrap();
    listed.text().matches("\"value\"").count()
}

fn wait_leader(store: &Store, name: &str) {
    until(name, TIMEOUT, || (fetch_current_leader(store) == name).then_some(()));
}

#[test]
fn next_candidate_leads_when_the_leader_is_killed() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let mut watching = start_candidate(&scratch, &url, "--listen");
    let mut one = start_candidate(&scratch, &url, "one");
    wait_leader(&store, "one");
    let mut two = start_candidate(&scratch, &url, "two");
    until("two to join the queue", TIMEOUT, || {
        (candidate_count(&store) == 2).then_some(())
    });
    let mut three = start_candidate(&scratch, &url, "three");
    until("three to join the queue", TIMEOUT, || {
        (candidate_count(&store) == 3).then_some(())
    });
    for contender in [&one, &two, &three, &watching] {
        until("the leader to be printed", TIMEOUT, || {
            (contender.output() == "one\n").then_some(())
        });
    }
    one.kill();
    wait_leader(&store, "two");
    for contender in [&three, &watching] {
        until("the next leader to be printed", TIMEOUT, || {
            (contender.output() == "one\ntwo\n").then_some(())
        });
    }
    assert!(two.stop().success(), "{}", two.output());
    // A clean stop hands over leadership without waiting for the TTL.
    wait_leader(&store, "three");
    until("all leaders to be printed", TIMEOUT, || {
        (watching.output() == "one\ntwo\nthree\n").then_some(())
    });
    until("the leader to see its election", TIMEOUT, || {
        (three.output() == "one\ntwo\nthree\n").then_some(())
    });
    assert!(three.stop().success());
    wait_leader(&store, "");
    assert!(watching.stop().success());
    let key = request(store.address(), "GET", "/v2/keys/who", &[], b"").unwrap();
    assert_eq!(key.status, 404, "the election has no key of its own: {}", key.text());
}

#[test]
fn removed_leader_campaigns_again() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let mut one = start_candidate(&scratch, &url, "one");
    wait_leader(&store, "one");
    let mut two = start_candidate(&scratch, &url, "two");
    until("two to join the queue", TIMEOUT, || {
        (candidate_count(&store) == 2).then_some(())
    });
    let target = "/mod/v2/leader/who/leads?name=one";
    let removed = request(store.address(), "DELETE", target, &[], b"").unwrap();
    assert_eq!(removed.status, 200);
    wait_leader(&store, "two");
    until("one to notice", TIMEOUT, || {
        one.output().contains("one is no longer the leader").then_some(())
    });
    until("one to campaign again", TIMEOUT, || {
        (candidate_count(&store) == 2).then_some(())
    });
    two.kill();
    until("one to lead again", TIMEOUT, || {
        one.output().ends_with("two\none\n").then_some(())
    });
    assert_eq!(fetch_current_leader(&store), "one");
    assert!(one.stop().success());
}

/// A candidate must give up leadership even if it is stopped after the store elected it but before it learned of that.
#[test]
fn candidate_stopped_while_being_elected_leaves_no_leader() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    for round in 0..5 {
        let name = format!("brief{round}");
        let mut brief = start_candidate(&scratch, &store.url(), &name);
        wait_leader(&store, &name);
        assert!(brief.stop().success(), "{}", brief.output());
        assert_eq!(fetch_current_leader(&store), "");
    }
}

#[test]
fn election_survives_member_failure() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &[]);
    assert!(cluster.leader() < 3);
    let urls: Vec<String> = cluster
        .clients()
        .iter()
        .map(|address| format!("http://{address}"))
        .collect();
    let urls = urls.join(",");
    let mut one = start_candidate(&scratch, &urls, "one");
    until("one to lead", TIMEOUT, || {
        assert!(one.exit_status().is_none(), "{}", one.output());
        (output_without_diagnostics(&one) == "one\n").then_some(())
    });
    let mut two = start_candidate(&scratch, &urls, "two");
    until("two to campaign", TIMEOUT, || {
        (output_without_diagnostics(&two) == "one\n").then_some(())
    });
    // Kill the store member that both election candidates are connected to: the first endpoint.
    cluster.kill(0);
    one.kill();
    until("two to lead", TIMEOUT, || {
        (output_without_diagnostics(&two) == "one\ntwo\n").then_some(())
    });
    assert!(two.stop().success(), "{}", two.output());
}
