//! The recorded usage, and what damage to it costs. `https/usage.rs` has that of routes.

use std::fs;
use std::time::UNIX_EPOCH;

use berth_harness::{CommandOutput, Hosts, Project, Swarm, until};
use berth_usage::{Archive, Frame, MAX_BYTES, MINUTE_SECONDS};
use berth_wire::usage::{Row, Series, SeriesKind, Totals, UsageReport};
use nix::sys::signal::Signal;

use crate::network::{assert_prints, expect_that};
use crate::services::fixture::Fixture;
use crate::{TIMEOUT, berth, expect_key, put_key};

const PROJECT: &str = "
services:
  web:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    mem_limit: 64m
    deploy: {replicas: 2, update_config: {monitor: 200ms}}
";

fn start(count: u8) -> Fixture {
    let hosts = Hosts::start_with_disks(&berth().with_env("BERTH_TEST_USAGE_INTERVAL_MS", "250"), count);
    hosts.join_all();
    Fixture::new(Swarm::berth(hosts))
}

fn stats(hosts: &Hosts, line: &str) -> CommandOutput {
    hosts.run_berth(0, &Vec::from_iter(line.split_whitespace()))
}

fn report(hosts: &Hosts, name: &str) -> UsageReport {
    let output = stats(hosts, &format!("-o json stats --since 1h --rows 100 {name}"));
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

#[track_caller]
fn expect_total(hosts: &Hosts, name: &str, check: impl Fn(&Row) -> bool) -> Row {
    let is_expected = |report: &UsageReport| matches!(&report.series[..], [usage] if check(&usage.total));
    expect_that(|| report(hosts, name), is_expected).series[0].total.clone()
}

fn now() -> i64 {
    UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed()
}

#[test]
fn services_containers_and_hosts_are_recorded_and_a_silent_host_is_named() {
    let mut cluster = start(3);
    let project = Project::new(cluster.hosts(), "shop", PROJECT);
    project.compose("up -d").ok();
    // Each run ends long before a sample could see it.
    let burn = "i=0; while [ $i -lt 5000 ]; do i=$((i+1)); done; exit 1";
    let crash = format!("run -d --name crash --restart on-failure:3 app sh -c '{burn}'");
    cluster.docker_on(1, &crash).ok();

    let hosts = cluster.hosts();
    let web = expect_total(hosts, "shop_web", |total| total.memory > 0);
    assert_eq!((web.peak.limit, web.restarts), (Some(64 << 20), 0));
    let crash = expect_total(hosts, "crash", |total| total.restarts == 3);
    assert!(crash.cpu_percent > 0.0, "{crash:?}");
    let host = expect_total(hosts, "host2", |total| total.cpu_percent > 0.0);
    assert!(
        host.cpus > 0 && host.disk.used > 0 && host.memory > web.memory,
        "{host:?}"
    );

    assert_prints(
        &stats(hosts, "stats --since 1h"),
        0,
        &["host0", "host2", "DISK", "shop_web", "RESTARTS"],
    );
    assert_prints(
        &project.compose("stats --since 1h"),
        0,
        &["shop_web", "the whole project", "shop release 1"],
    );
    project
        .compose("stats --since 1h wbe")
        .assert_fails("nothing is recorded of wbe");
    stats(hosts, "stats --since 1h --until 2h").assert_fails("since is later than until");

    // A deploy replaces the tasks, but adds no series.
    project.compose("up -d --force-recreate").ok();
    assert_eq!(report(hosts, "").series.len(), 5);

    let hosts = cluster.swarm.hosts();
    hosts.process(2).signal(Signal::SIGSTOP);
    let (of_service, of_other_host) = (stats(hosts, "stats --since 1h crash"), report(hosts, "host0"));
    hosts.process(2).signal(Signal::SIGCONT);
    assert_prints(
        &of_service,
        0,
        &["missing: the usage of host host2: it does not respond"],
    );
    assert_eq!((of_other_host.series.len(), of_other_host.missing_hosts.len()), (1, 0));
}

#[test]
fn a_restart_loses_nothing_and_a_host_that_leaves_takes_its_usage_along() {
    let mut cluster = start(2);
    cluster
        .docker_on(1, "run -d --name crash --restart on-failure:2 app false")
        .ok();
    expect_total(cluster.hosts(), "crash", |total| total.restarts == 2);

    let hosts = cluster.swarm.hosts();
    hosts.process(1).stop();
    hosts.start_host(1, "host1");
    expect_total(hosts, "crash", |total| total.restarts == 2);

    hosts.run_berth(1, &["leave", "--force"]).ok();
    expect_that(
        || stats(hosts, "stats --since 1h"),
        |all| all.stdout.contains("it has left the cluster"),
    );
    hosts.join_command(1).ok();
    hosts
        .run_berth(1, &["stats", "--since", "1h", "crash"])
        .assert_fails("nothing is recorded");
}

#[test]
fn damage_and_a_full_disk_cost_nothing_but_usage() {
    let cluster = start(1);
    let hosts = cluster.hosts();
    let directory = hosts.path(0, "data/usage");
    let archive = Archive::new(&directory, MAX_BYTES);
    let record = |minutes_ago: i64| {
        let mut frame = Frame::around(now() - minutes_ago * MINUTE_SECONDS, MINUTE_SECONDS);
        let totals = Totals {
            restarts: 1,
            ..Totals::default()
        };
        frame.add(60_000, [(Series::new(SeriesKind::Container, "old"), totals)]);
        archive.append(&frame).unwrap();
    };
    let files = || Vec::from_iter(fs::read_dir(&directory).unwrap().map(|file| file.unwrap().path()));

    (20..30).rev().for_each(record);
    expect_total(hosts, "old", |total| total.restarts == 10);
    files()
        .iter()
        .for_each(|file| fs::write(file, [0xa5; 100_000]).unwrap());
    record(10);
    expect_total(hosts, "old", |total| total.restarts == 1);
    assert_prints(&stats(hosts, "stats --since 1h old"), 0, &["its file is damaged"]);

    hosts.set_free_space(0, 100);
    until("a minute that is not saved", 3 * TIMEOUT, || {
        hosts.log(0).contains("cannot save this host's usage").then_some(())
    });
    put_key(hosts, 0, "kept", "yes");
    expect_key(hosts, 0, "kept", "yes");
    expect_total(hosts, "old", |total| total.restarts == 1);
}
