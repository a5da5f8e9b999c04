//! Mixes membership changes with other faults while clients record a history. Hosts are network namespaces.

use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_checker::prng::Prng;
use berth_harness::{Cluster, Lan, Response, Scratch, need_root, request_within, short_or_full, until};
use serde_json::Value;

use crate::nemesis::{MAX_FAULT_INTERVAL_MS, env_or, inject_random_fault, pick_random, sleep_ms};
use crate::recorder::{Recording, assert_history_consistent, record_history};
use crate::{FAST_ELECTION_FLAGS, berth};

/// Cluster size before and after each membership change.
const CLUSTER_SIZE: u8 = 3;
/// Number of simulated hosts: the cluster size, one for an added member, and one for a member that joins
/// while another is still leaving.
const HOST_COUNT: u8 = CLUSTER_SIZE + 2;
/// Timeout for a membership change, including faults injected during it.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for one members API request; a partitioned leader never responds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a fault injected during a membership change lasts, in milliseconds: (minimum, maximum random extra time).
const FAULT_DURATION_MS: (u64, u64) = (300, 900);

/// Fixture for repeated membership changes: the cluster, each member's host, and the recording of client operations.
struct ChurnFixture<'a> {
    cluster: Cluster,
    lan: &'a Lan,
    scratch: &'a Scratch,
    hosts: Vec<u8>,
    recording: Option<Arc<Recording>>,
}

impl ChurnFixture<'_> {
    fn recording(&self) -> &Arc<Recording> {
        self.recording.as_ref().unwrap()
    }

    fn other_members(&self, victim: usize) -> Vec<usize> {
        let present = self.cluster.current_members().into_iter();
        present.filter(|at| *at != victim).collect()
    }

    fn request(&self, at: usize, method: &str, target: &str, body: &str) -> Option<Response> {
        let json = [("Content-Type", "application/json")];
        let client = self.cluster.client(at);
        request_within(client, method, target, &json, body.as_bytes(), REQUEST_TIMEOUT).ok()
    }

    /// The member list as seen by one member, as (peer URL, ID) pairs.
    fn member_list(&self, at: usize) -> Option<Vec<(String, String)>> {
        let response = self.request(at, "GET", "/v2/members", "")?.json();
        let pair = |member: &Value| {
            let url = member["peerURLs"][0].as_str()?.to_owned();
            Some((url, member["id"].as_str()?.to_owned()))
        };
        response["members"].as_array()?.iter().map(pair).collect()
    }

    fn peer_url(&self, at: usize) -> String {
        format!("http://{}", self.cluster.members()[at].peer)
    }

    /// Removes member `victim` by sending the request to each member in `through` in turn until it succeeds.
    /// A request that got no response may still have been applied.
    fn remove_member(&self, through: &[usize], victim: usize) {
        let url = self.peer_url(victim);
        let id = until("a listed member", MEMBERSHIP_CHANGE_TIMEOUT, || {
            let known = self.member_list(through[through.len() - 1])?;
            known.into_iter().find(|(known, _)| *known == url).map(|(_, id)| id)
        });
        let mut candidates = through.iter().cycle();
        until("a removal", MEMBERSHIP_CHANGE_TIMEOUT, || {
            let at = *candidates.next()?;
            let response = self.request(at, "DELETE", &format!("/v2/members/{id}"), "")?;
            [204, 410].contains(&response.status).then_some(())
        });
    }

    /// Waits for a member that was removed while running to exit by itself.
    fn wait_for_removed_exit(&mut self, victim: usize, departure: u64) {
        let (code, log) = self.cluster.wait_removed(victim);
        assert_eq!(code, 1, "{log}");
        let expected = "this member was removed from the cluster permanently";
        assert!(log.contains(expected), "{log}");
        self.recording().remove_member(self.cluster.client(victim), departure);
    }

    /// Removes a member while it is partitioned, then restarts it with its old data.
    fn remove_isolated_and_restart(&mut self, victim: usize, time: u64) {
        let departure = self.recording().mark_departure(self.cluster.client(victim));
        self.lan.isolate(self.hosts[victim]);
        self.remove_member(&self.other_members(victim), victim);
        self.cluster.kill(victim);
        self.lan.heal();
        sleep_ms(time);
        self.cluster.restart(victim);
        self.wait_for_removed_exit(victim, departure);
    }

    /// Adds a new member on a free host and starts it. Calls `inject_fault` right after the start.
    fn join(&mut self, through: &[usize], inject_fault: impl FnOnce(&mut Self)) -> usize {
        let taken: Vec<u8> = self
            .cluster
            .current_members()
            .iter()
            .map(|at| self.hosts[*at])
            .collect();
        let host = (0..HOST_COUNT).find(|host| !taken.contains(host)).expect("a free host");
        let at = self
            .cluster
            .prepare_member_at(self.scratch, self.lan.member_endpoint(host));
        self.hosts.push(host);
        let (url, name) = (self.peer_url(at), self.cluster.members()[at].name.clone());
        let body = format!("{{\"peerURLs\":[\"{url}\"]}}");
        let mut candidates = through.iter().cycle();
        let known = until("an added member", MEMBERSHIP_CHANGE_TIMEOUT, || {
            let through = *candidates.next()?;
            let response = self.request(through, "POST", "/v2/members", &body)?;
            // Treat 409 (member exists) as success: only this loop adds the member, so an earlier attempt
            // succeeded and its response was lost.
            let added = [201, 409].contains(&response.status);
            let known = self.member_list(through).filter(|_| added)?;
            known.iter().any(|(known, _)| *known == url).then_some(known)
        });
        let pairs = known.iter().map(|(known, _)| {
            let present = self.cluster.current_members();
            let own = present.into_iter().find(|at| self.peer_url(*at) == *known);
            let name = own.map_or(&name, |own| &self.cluster.members()[own].name);
            format!("{name}={known}")
        });
        let list = pairs.collect::<Vec<_>>().join(",");
        self.cluster.start_joining(at, &list, &[]);
        inject_fault(self);
        self.cluster.wait_healthy(at);
        self.cluster.wait_voter(at);
        self.recording().add_member(self.cluster.client(at));
        at
    }
}

/// Performs one random membership change, with a fault injected during it.
fn change_membership(fixture: &mut ChurnFixture<'_>, prng: &mut Prng) -> &'static str {
    let leader = fixture.cluster.leader();
    let present = fixture.cluster.current_members();
    let victim = pick_random(prng, &present);
    let time = FAULT_DURATION_MS.0 + prng.below(FAULT_DURATION_MS.1);
    match prng.below(7) {
        0 => {
            let departure = fixture.recording().mark_departure(fixture.cluster.client(leader));
            // Send the removal request to the leader being removed. Retry on the other members, because the
            // leader may exit before responding.
            let through: Vec<usize> = [leader].into_iter().chain(fixture.other_members(leader)).collect();
            fixture.remove_member(&through, leader);
            fixture.wait_for_removed_exit(leader, departure);
            fixture.join(&fixture.other_members(leader), |_| ());
            "removal of the leader through itself"
        }
        1 => {
            let departure = fixture.recording().mark_departure(fixture.cluster.client(leader));
            fixture.remove_member(&fixture.other_members(leader), leader);
            fixture.wait_for_removed_exit(leader, departure);
            fixture.join(&fixture.other_members(leader), |_| ());
            "removal of the leader through another"
        }
        2 => {
            remove_dead_member(fixture, victim);
            fixture.join(&fixture.other_members(victim), |_| ());
            "replacement of a dead member"
        }
        3 => {
            let new = fixture.join(&present, |fixture| {
                fixture.cluster.kill(leader);
                sleep_ms(time);
                fixture.cluster.restart(leader);
            });
            let through: Vec<usize> = [new].into_iter().chain(fixture.other_members(victim)).collect();
            let departure = fixture.recording().mark_departure(fixture.cluster.client(victim));
            fixture.remove_member(&through, victim);
            fixture.wait_for_removed_exit(victim, departure);
            "addition while the leader dies, then a removal through the new one"
        }
        4 => {
            let departure = fixture.recording().mark_departure(fixture.cluster.client(leader));
            fixture.lan.isolate(fixture.hosts[leader]);
            fixture.remove_member(&fixture.other_members(leader), leader);
            sleep_ms(time);
            fixture.lan.heal();
            fixture.wait_for_removed_exit(leader, departure);
            fixture.join(&fixture.other_members(leader), |_| ());
            "removal of a leader that is cut off"
        }
        5 => {
            fixture.remove_isolated_and_restart(victim, time);
            fixture.join(&fixture.other_members(victim), |_| ());
            "return of a member that was removed while it was cut off"
        }
        _ => {
            let departure = fixture.recording().mark_departure(fixture.cluster.client(victim));
            let through = fixture.other_members(victim);
            fixture.remove_member(&through, victim);
            fixture.wait_for_removed_exit(victim, departure);
            fixture.join(&through, |fixture| {
                let paused = pick_random(prng, &through);
                fixture.cluster.pause(paused);
                sleep_ms(time);
                fixture.cluster.resume(paused);
            });
            "replacement while another member is paused"
        }
    }
}

fn remove_dead_member(fixture: &mut ChurnFixture<'_>, victim: usize) {
    let address = fixture.cluster.client(victim);
    let departure = fixture.recording().mark_departure(address);
    fixture.cluster.kill(victim);
    fixture.remove_member(&fixture.other_members(victim), victim);
    fixture.cluster.mark_removed(victim);
    fixture.recording().remove_member(address, departure);
}

#[test]
fn membership_changes_survive_other_faults() {
    need_root();
    let time = Duration::from_secs(env_or("BERTH_FAULT_SECONDS", short_or_full(4, 8)));
    let seed = env_or("BERTH_FAULT_SEED", 3);
    let scratch = Scratch::new();
    let lan = Lan::new(&scratch, HOST_COUNT);
    let flags = [&FAST_ELECTION_FLAGS[..], &["--snapshot-count", "500"]].concat();
    let locations = (0..CLUSTER_SIZE).map(|host| lan.member_endpoint(host)).collect();
    let mut fixture = ChurnFixture {
        cluster: Cluster::start_at(&berth(), &scratch, locations, &flags),
        lan: &lan,
        scratch: &scratch,
        hosts: (0..CLUSTER_SIZE).collect(),
        recording: None,
    };
    lan.run_in_bridge_netns(|| {
        fixture.cluster.wait_all_healthy();
        let mut prng = Prng::new(seed, "churn");
        let (mut changes, mut faults) = (Vec::new(), Vec::new());
        let history = record_history(&fixture.cluster.clients(), seed, |recording| {
            fixture.recording = Some(Arc::clone(recording));
            let started = Instant::now();
            while started.elapsed() < time {
                changes.push(change_membership(&mut fixture, &mut prng));
                faults.push(inject_random_fault(
                    &mut fixture.cluster,
                    &lan,
                    &fixture.hosts,
                    &mut prng,
                ));
                sleep_ms(prng.below(MAX_FAULT_INTERVAL_MS));
                fixture.cluster.wait_all_healthy();
            }
        });
        println!("seed {seed}: {changes:?}, {faults:?}");
        assert_history_consistent(&history, &fixture.cluster);
        assert_eq!(fixture.cluster.current_members().len(), usize::from(CLUSTER_SIZE));
    });
}
