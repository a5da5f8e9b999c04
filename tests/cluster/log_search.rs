//! `berth logs --all`.

use berth_harness::{CommandOutput, Hosts, Project, Swarm};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::berth;
use crate::network::{assert_prints, expect_eq, expect_that};
use crate::services::fixture::Fixture;

const VERSIONS: &str = "
services:
  web:
    image: app
    command: sh -c 'echo Timeout in version $V >&2; echo fine; exec sleep 10000'
    stop_signal: SIGKILL
    deploy: {update_config: {monitor: 200ms}}
";

/// The match lies across two records of the log, and a terminal would obey the escape.
const LONG_LINE: &str = r#"printf "%16380sTimeout\033[2J\n" x"#;

fn search(hosts: &Hosts, line: &str) -> CommandOutput {
    hosts.run_berth(0, &Vec::from_iter(line.split_whitespace()))
}

/// The last word of each line.
fn endings(output: &CommandOutput) -> String {
    Vec::from_iter(output.ok().lines().filter_map(|line| line.rsplit(' ').next())).join(",")
}

#[test]
fn all_hosts_are_searched_with_their_ended_tasks_and_what_is_missing_is_named() {
    let hosts = Hosts::start_with_disks(&berth(), 3);
    hosts.join_all();
    let mut cluster = Fixture::new(Swarm::berth(hosts));
    let project = Project::new(cluster.hosts(), "shop", VERSIONS);
    for version in 1..=7 {
        project.write(".env", &format!("V={version}"));
        project.compose("up -d").ok();
        expect_that(
            || project.compose("logs").stdout,
            |text| text.contains(&format!("version {version}")),
        );
    }
    cluster
        .docker_on(2, &format!("run --name long app sh -c '{LONG_LINE}'"))
        .ok();
    cluster
        .docker_on(1, "run --name mute --log-driver none app echo Timeout")
        .ok();

    let hosts = cluster.hosts();
    let all = || endings(&search(hosts, "logs --all --since 1h --grep Timeout"));
    expect_eq(all, r"1,2,3,4,5,6,7,xTimeout\u{1b}[2J");
    assert_eq!(endings(&search(hosts, "logs --all -i --grep VERSION --tail 2")), "6,7");
    assert_eq!(endings(&search(hosts, "logs --all --grep Timeout --until 1h")), "");
    let none = search(hosts, "logs --all --grep time.ut");
    assert_prints(&none, 0, &["no line matches", "mute: its log driver keeps no lines"]);

    search(hosts, "logs --grep Timeout").assert_fails("--all");

    let json = search(hosts, "-o json logs --all --grep version");
    let first: Value = serde_json::from_str(json.ok().lines().next().unwrap()).unwrap();
    assert_eq!(
        (&first["stream"], &first["log"]),
        (&"stderr".into(), &"Timeout in version 1".into())
    );
    assert!(
        first["container"].as_str().unwrap().starts_with("shop_web.1."),
        "{first}"
    );

    a_run_begins_a_new_line(&cluster);
    the_advised_until_skips_no_line(&cluster);

    cluster.swarm.hosts().process(2).signal(Signal::SIGKILL);
    let partial = search(cluster.hosts(), "logs --all --grep Timeout");
    assert_prints(&partial, 0, &["host host2: it does not respond"]);
}

fn a_run_begins_a_new_line(cluster: &Fixture) {
    cluster.docker_on(1, "run --name again app sh -c 'printf unended'").ok();
    cluster.docker_on(1, "start -a again").ok();
    assert_eq!(
        endings(&search(cluster.hosts(), "logs --all --grep unended")),
        "unended,unended"
    );
}

fn the_advised_until_skips_no_line(cluster: &Fixture) {
    cluster
        .docker_on(
            1,
            "run --name many app sh -c 'i=0; while [ $i -lt 45000 ]; do i=$((i+1)); echo row$i; done'",
        )
        .ok();
    let newest = search(cluster.hosts(), "logs --all --grep row");
    let until = newest.stderr.split_once("add --until ").unwrap().1.trim();
    let earlier = search(cluster.hosts(), &format!("logs --all --grep row --until {until}"));

    let both = [earlier, newest].map(|page| endings(&page));
    let rows = std::collections::BTreeSet::from_iter(both.iter().flat_map(|page| page.split(',')));
    assert_eq!(rows.len(), 45_000);
}
