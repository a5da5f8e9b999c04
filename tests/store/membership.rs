//! Tests membership changes under write load: no acknowledged write is lost, and a removed member logs its removal.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Cluster, Response, Scratch, free_port, until};

use crate::workload::{put_key, run_under_load};
use crate::{FAST_ELECTION_FLAGS, berth};

fn remove_member(cluster: &Cluster, through: usize, at: usize) -> Response {
    let id = cluster.member_id(through, at);
    cluster.request_json(through, "DELETE", &format!("/v2/members/{id}"), "")
}

fn member_count(cluster: &Cluster, at: usize) -> usize {
    let listed = cluster.request_json(at, "GET", "/v2/members", "").json();
    listed["members"].as_array().unwrap().len()
}

/// Checks that a removed member logs why it exits and refuses to restart.
fn check_removed(cluster: &mut Cluster, at: usize) {
    let (code, log) = cluster.wait_removed(at);
    assert_eq!(code, 1, "{log}");
    let expected = "this member was removed from the cluster permanently";
    assert!(berth_harness::mentions(&log, expected), "{log}");
    cluster.restart(at);
    let (code, log) = cluster.wait_exit(at);
    assert_eq!(code, 1, "{log}");
    let expected = "was removed from its cluster permanently; to rejoin, add it again";
    assert!(log.contains(expected), "{log}");
}

#[test]
fn a_lone_member_grows_to_five_and_shrinks_to_three_under_load() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    // Send load only to members that will not be removed.
    let clients = cluster.clients();
    let report = run_under_load(&clients, || {
        for size in 2..=5 {
            let through = size % cluster.members().len();
            let at = cluster.join(&scratch, through);
            cluster.wait_healthy(at);
            cluster.wait_voter(at);
            assert_eq!(member_count(&cluster, at), size);
        }
        for at in [4, 3] {
            let removed = remove_member(&cluster, (at + 2) % 3, at);
            assert_eq!(removed.status, 204, "{}", removed.text());
            assert_eq!(removed.text(), "");
            check_removed(&mut cluster, at);
        }
    });
    println!("{} writes acknowledged", report.acknowledged.len());
    report.assert_no_lost_writes(&cluster);
    // Both the founding member and those that joined restart with the current membership.
    for at in 0..3 {
        cluster.stop(at);
        cluster.restart(at);
        cluster.wait_healthy(at);
        assert_eq!(member_count(&cluster, at), 3);
    }
    // Kill one member. The other two can only accept a write if both are voters.
    cluster.kill(0);
    until("a write", Duration::from_secs(30), || {
        put_key(cluster.client(1), "/after", "v")
    });
}

#[test]
fn a_dead_member_is_replaced() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let clients = vec![cluster.client(leader), cluster.client(other)];
    let report = run_under_load(&clients, || {
        cluster.kill(dead);
        let removed = remove_member(&cluster, other, dead);
        assert_eq!(removed.status, 204, "{}", removed.text());
        cluster.mark_removed(dead);
        let new = cluster.join(&scratch, other);
        cluster.wait_healthy(new);
        cluster.wait_voter(new);
        // The dead member restarts and learns that it was removed.
        cluster.restart(dead);
        check_removed(&mut cluster, dead);
    });
    report.assert_no_lost_writes(&cluster);
    cluster.kill(other);
    until("a write", Duration::from_secs(30), || {
        put_key(cluster.client(leader), "/after", "v")
    });
}

#[test]
fn the_leader_is_removed_through_itself_and_through_another() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 4, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    // Writers fail over to the next member when one exits.
    let clients = cluster.clients();
    let report = run_under_load(&clients, || {
        for through_itself in [true, false] {
            let leader = cluster.leader();
            let present = cluster.current_members();
            let other = present.into_iter().find(|at| *at != leader).unwrap();
            let through = if through_itself { leader } else { other };
            let removed = remove_member(&cluster, through, leader);
            assert_eq!(removed.status, 204, "{}", removed.text());
            check_removed(&mut cluster, leader);
            // The remaining members accept writes.
            for number in 0..20 {
                until("a write", Duration::from_secs(30), || {
                    put_key(cluster.client(other), &format!("/left/{number}"), "v")
                });
            }
        }
    });
    report.assert_no_lost_writes(&cluster);
    assert_eq!(cluster.current_members().len(), 2);
}

#[test]
fn member_joins_by_snapshot_after_log_compaction() {
    let scratch = Scratch::new();
    let mut flags = FAST_ELECTION_FLAGS.to_vec();
    flags.extend(["--snapshot-count", "100"]);
    let mut cluster = Cluster::start(&berth(), &scratch, 1, &flags);
    cluster.wait_all_healthy();
    for number in 0..500 {
        put_key(cluster.client(0), &format!("/k/{number}"), "v").unwrap();
    }
    // Wait for a snapshot. A single-member cluster then discards all earlier log entries, so a new member can
    // only catch up from the snapshot.
    until("a snapshot", Duration::from_secs(30), || {
        (crate::snapshot_large::snapshots_saved(&cluster, 0) > 0).then_some(())
    });
    let at = cluster.join(&scratch, 0);
    cluster.wait_healthy(at);
    cluster.wait_voter(at);
    assert!(cluster.log(at).contains("snapshot received"), "{}", cluster.log(at));
    let listed = cluster.request(at, "GET", "/v2/keys/k", "").unwrap().json();
    assert_eq!(listed["node"]["nodes"].as_array().unwrap().len(), 500);
    // The membership received in the snapshot survives a restart.
    cluster.kill(at);
    cluster.restart(at);
    cluster.wait_healthy(at);
    assert_eq!(member_count(&cluster, at), 2);
}

#[test]
fn a_member_moves_to_another_address() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    let (at, through) = ((leader + 1) % 3, (leader + 2) % 3);
    let peer = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let id = cluster.member_id(through, at);
    let body = format!("{{\"peerURLs\":[\"http://{peer}\"]}}");
    let target = format!("/v2/members/{id}");
    // Send the peer URL update twice, to check that it is idempotent.
    for _ in 0..2 {
        let updated = cluster.request_json(through, "PUT", &target, &body);
        assert_eq!((updated.status, updated.text().as_str()), (204, ""));
    }
    cluster.stop(at);
    cluster.set_peer_address(at, peer);
    cluster.restart(at);
    cluster.wait_healthy(at);
    let listed = cluster.request_json(at, "GET", "/v2/members", "").json();
    let shown = listed["members"].as_array().unwrap();
    let shown = shown.iter().find(|member| member["id"] == id.as_str()).unwrap();
    assert_eq!(shown["peerURLs"][0], format!("http://{peer}"));
    assert_eq!(shown["name"], cluster.members()[at].name.as_str());
    // Check that the member is reachable at its new peer address: with another member killed, writes need it
    // for quorum.
    cluster.kill(through);
    until("a write", Duration::from_secs(30), || {
        put_key(cluster.client(at), "/moved", "v")
    });
}

#[test]
fn member_removed_during_startup_learns_of_its_removal() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let at = cluster.prepare_member(&scratch);
    let body = format!("{{\"peerURLs\":[\"http://{}\"]}}", cluster.members()[at].peer);
    let added = cluster.request_json(0, "POST", "/v2/members", &body).json();
    let list = cluster.initial_cluster(0, at);
    cluster.start_joining(at, &list, &[]);
    // Remove the new member as soon as it has a data directory, possibly before it has applied the log entry
    // that added it.
    until("a data directory", Duration::from_secs(30), || {
        cluster.members()[at].data.join("member").exists().then_some(())
    });
    let id = added["id"].as_str().unwrap();
    let removed = cluster.request_json(1, "DELETE", &format!("/v2/members/{id}"), "");
    assert_eq!(removed.status, 204, "{}", removed.text());
    check_removed(&mut cluster, at);
}

#[test]
fn learner_status_appears_only_in_berth_specific_output() {
    let scratch = Scratch::new();
    let mut cluster = Cluster::start(&berth(), &scratch, 2, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let leader = cluster.leader();
    // Add a member but never start it, so that it stays a learner.
    let at = cluster.prepare_member(&scratch);
    let peer = cluster.members()[at].peer;
    let body = format!("{{\"peerURLs\":[\"http://{peer}\"]}}");
    let added = cluster.request_json(leader, "POST", "/v2/members", &body).json();
    let id = added["id"].as_str().unwrap();
    let listed = cluster.request_json(leader, "GET", "/v2/members", "").text();
    assert!(listed.contains(id) && !listed.contains("earner"), "{listed}");
    let page = cluster.request_json(leader, "GET", "/metrics", "").text();
    let votes = |id: &str, votes: u8| page.contains(&format!("berth_raft_member_votes{{member=\"{id}\"}} {votes}\n"));
    let leading = cluster.member_id(leader, leader);
    assert!(votes(id, 0) && votes(&leading, 1), "{page}");
    let url = format!("http://{}", cluster.client(leader));
    let list = |output_format: &str| {
        let finished = berth().run(&["--endpoints", &url, "-o", output_format, "member", "list"]);
        finished.ok().to_owned()
    };
    let extended = list("extended");
    assert!(
        extended.contains(&format!("{id}[unstarted]: peerURLs=http://{peer} isLearner=true")),
        "{extended}"
    );
    assert_eq!(
        extended.matches("isLeader=true isLearner=false").count(),
        1,
        "{extended}"
    );
    let parsed: serde_json::Value = serde_json::from_str(&list("json")).unwrap();
    let members = parsed["members"].as_array().unwrap();
    let learners: Vec<&str> = members
        .iter()
        .filter(|member| member["isLearner"] == true)
        .map(|member| member["id"].as_str().unwrap())
        .collect();
    assert_eq!(learners, [id]);
    let leaders = members.iter().filter(|member| member["isLeader"] == true);
    assert_eq!(
        leaders.map(|member| member["id"].as_str().unwrap()).collect::<Vec<_>>(),
        [leading]
    );
    assert!(!list("simple").contains("isLearner"));
}
