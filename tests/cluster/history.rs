//! The timeline, and what damage to a history costs.

use std::fs;
use std::path::PathBuf;

use berth_harness::{FileSystem, Hosts, Project, Swarm, need_root, request_unix, until};
use berth_wire::history::{Entry, EntryKind, Timeline};
use berth_wire::problems::ProblemKind;
use nix::sys::signal::Signal;

use crate::network::expect_that;
use crate::power::{boot, cut_power};
use crate::services::fixture::Fixture;
use crate::{TIMEOUT, berth, expect_key, put_key, store_request};

const PROJECT: &str = "
name: shop
services:
  web: {image: app, command: sleep 10000, stop_signal: SIGKILL, deploy: {update_config: {monitor: 200ms}}}
";

fn fetch(hosts: &Hosts, index: u8, target: &str) -> Timeline {
    let response = request_unix(&hosts.path(index, "berth.sock"), "GET", target, &[], b"").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    serde_json::from_value(response.json()).unwrap()
}

fn find<'a>(timeline: &'a Timeline, kind: EntryKind, name: &str) -> Option<&'a Entry> {
    let mut entries = timeline.entries.iter();
    entries.find(|entry| entry.kind == kind && entry.subject.name == name)
}

#[track_caller]
fn expect_entry(hosts: &Hosts, index: u8, kind: EntryKind, name: &str) -> Entry {
    let timeline = expect_that(
        || fetch(hosts, index, "/berth/history"),
        |timeline| find(timeline, kind, name).is_some(),
    );
    find(&timeline, kind, name).unwrap().clone()
}

fn days(hosts: &Hosts, index: u8) -> Vec<PathBuf> {
    let days = fs::read_dir(hosts.path(index, "data/history/v1")).into_iter().flatten();
    days.map(|day| day.unwrap().path()).collect()
}

/// The number of entries that have been synced.
fn stored_count(hosts: &Hosts, index: u8) -> usize {
    let count = |day: PathBuf| fs::read_to_string(day.join("count")).ok()?.parse::<usize>().ok();
    days(hosts, index).into_iter().filter_map(count).sum()
}

fn wait_until_stored(hosts: &Hosts, index: u8) {
    until("the history on disk", TIMEOUT, || {
        let entries = fetch(hosts, index, "/berth/history/local").entries;
        (stored_count(hosts, index) >= entries.len()).then_some(())
    });
}

#[test]
fn every_host_shows_what_has_happened_and_names_a_host_that_does_not_respond() {
    let mut cluster = Fixture::start_berth();
    Project::new(cluster.hosts(), "shop", PROJECT).compose("up -d").ok();
    let job = "--mode replicated-job --restart-condition none --constraint node.hostname==host1";
    let create = "service create -d -q --no-resolve-image --name report";
    cluster.docker(&format!("{create} {job} app sh -c 'exit 7'")).ok();

    let hosts = cluster.hosts();
    expect_entry(hosts, 2, EntryKind::HostJoined, "host1");
    let deploy = expect_entry(hosts, 2, EntryKind::Deploy, "shop");
    assert!(deploy.text.starts_with("deploy of release 1 succeeded"), "{deploy:?}");
    assert!(deploy.details[0].starts_with("by "), "{deploy:?}");
    let run = expect_entry(hosts, 2, EntryKind::JobRun, "report");
    assert_eq!(run.text, "run failed: exited with 7");
    let began = expect_entry(hosts, 2, EntryKind::ProblemBegan, "report");
    assert_eq!(began.problem, Some(ProblemKind::JobFailed));
    cluster.docker("service rm report").ok();
    let ended = expect_entry(hosts, 2, EntryKind::ProblemEnded, "report");

    // A visitor of the web UI gets the same, without the person.
    let public = store_request(hosts, 0, "GET", "/berth/history?since=0", "").unwrap();
    let public: Timeline = serde_json::from_value(public).unwrap();
    assert!(public.entries.iter().any(|entry| entry.id == deploy.id), "{public:?}");
    assert!(
        public.entries.iter().all(|entry| entry.details.is_empty()),
        "{public:?}"
    );
    let later = format!("/berth/history?since={}", ended.time + 3_600);
    assert_eq!(fetch(hosts, 0, &later), Timeline::default());
    let socket = hosts.path(0, "cluster.sock");
    let invalid = request_unix(&socket, "GET", "/berth/history?since=yesterday", &[], b"");
    assert_eq!(invalid.unwrap().status, 400);

    let hosts = cluster.swarm.hosts();
    hosts.process(1).signal(Signal::SIGSTOP);
    let timeline = expect_that(
        || fetch(hosts, 2, "/berth/history"),
        |timeline| timeline.entries.contains(&ended),
    );
    hosts.process(1).signal(Signal::SIGCONT);
    assert!(timeline.missing_hosts.contains(&"host1".to_owned()), "{timeline:?}");
    for expected in [deploy, run, began, ended] {
        let same = timeline.entries.iter().filter(|entry| entry.id == expected.id);
        assert_eq!(Vec::from_iter(same), [&expected]);
    }
    assert_eq!(find(&timeline, EntryKind::Deploy, "shop_web"), None);
    assert_eq!(timeline.gaps, []);
}

fn start_one(hosts: Hosts) -> Fixture {
    hosts.join_all();
    Fixture::new(Swarm::berth(hosts))
}

/// Deploys and removes a service, so that only the history knows of it.
#[track_caller]
fn deploy_and_remove(cluster: &Fixture, name: &str) -> Entry {
    cluster.run_service(name, 1, "--stop-signal KILL app sleep 10000");
    let entry = expect_entry(cluster.hosts(), 0, EntryKind::Deploy, name);
    cluster.docker(&format!("service rm {name}")).ok();
    cluster.expect_lines("ps -aq", &[]);
    entry
}

#[test]
fn a_power_loss_and_damage_cost_nothing_but_history() {
    need_root();
    let mut cluster = start_one(Hosts::start_on(&berth(), 1, FileSystem::Ext4, 1_024));
    let first = deploy_and_remove(&cluster, "first");
    wait_until_stored(cluster.hosts(), 0);
    put_key(cluster.hosts(), 0, "kept", "yes");

    // Its entry is being written, or waits.
    cluster.create("cut", "--replicas 0 app").ok();
    cut_power(cluster.swarm.hosts(), 0);
    boot(cluster.swarm.hosts(), 0);
    expect_key(cluster.hosts(), 0, "kept", "yes");
    expect_entry(cluster.hosts(), 0, EntryKind::Deploy, "cut");
    let timeline = fetch(cluster.hosts(), 0, "/berth/history");
    assert!(
        timeline.entries.contains(&first) || !timeline.gaps.is_empty(),
        "{timeline:?}"
    );

    wait_until_stored(cluster.hosts(), 0);
    for day in days(cluster.hosts(), 0) {
        drop(fs::write(day.join("sled/db"), [0xa5; 100_000]));
    }
    let second = deploy_and_remove(&cluster, "second");
    let is_damaged = |timeline: &Timeline| timeline.gaps.iter().any(|gap| gap.cause == "its history is damaged");
    let timeline = expect_that(|| fetch(cluster.hosts(), 0, "/berth/history"), is_damaged);
    assert!(!timeline.entries.contains(&first), "{timeline:?}");
    assert!(timeline.gaps.iter().all(|gap| gap.host == "host0"), "{timeline:?}");
    expect_that(
        || fetch(cluster.hosts(), 0, "/berth/history"),
        |timeline| timeline.entries.contains(&second),
    );
    wait_until_stored(cluster.hosts(), 0);
}

#[test]
fn entries_wait_while_the_disk_is_full() {
    need_root();
    let cluster = start_one(Hosts::start_with_disks(&berth(), 1));
    let hosts = cluster.hosts();
    expect_entry(hosts, 0, EntryKind::HostJoined, "host0");
    wait_until_stored(hosts, 0);

    hosts.set_free_space(0, 200);
    let count = stored_count(hosts, 0);
    let waiting = deploy_and_remove(&cluster, "web");
    until("a write that waits", TIMEOUT, || {
        hosts.log(0).contains("cannot write the history").then_some(())
    });
    hosts.set_free_space(0, 0);
    expect_entry(hosts, 0, EntryKind::HostJoined, "host0");
    assert_eq!(stored_count(hosts, 0), count);

    hosts.set_free_space(0, 2_000);
    wait_until_stored(hosts, 0);
    let timeline = expect_that(
        || fetch(hosts, 0, "/berth/history"),
        |timeline| timeline.gaps.is_empty(),
    );
    assert!(timeline.entries.contains(&waiting), "{timeline:?}");
}
