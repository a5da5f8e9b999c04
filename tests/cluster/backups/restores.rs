//! `berth volume restore` with each kind of user, in place and on another host.

use std::fs;

use berth_harness::{Hosts, Repository, until};

use super::{BACKUP_TIMEOUT, Site};
use crate::network::{expect_eq, expect_that};
use crate::services::fixture::run_line;
use crate::volumes::{expect_old_copy, volume_names};
use crate::{
    cluster_docker_cli, expect_berth_why_contains, expect_recorded_as_running, expect_voters, schedule_only_on,
};

const IDLE: &str = "--stop-signal KILL app sleep 10000";

/// The containers on a host that have not exited, as `NAME:STATE`, with only the service's name for a task.
#[track_caller]
fn expect_states(site: &Site, index: u8, expected: &str) {
    let states = || {
        let listed = site.docker_on(index, "ps -a --format {{.Names}}.{{.State}}").stdout;
        let lines = listed.lines().filter(|line| !line.ends_with(".exited"));
        let mut states = Vec::from_iter(lines.map(|line| {
            format!(
                "{}:{}",
                line.split('.').next().unwrap(),
                line.rsplit('.').next().unwrap()
            )
        }));
        states.sort();
        states.join(" ")
    };
    expect_eq(states, expected);
}

#[track_caller]
fn restore(site: &Site, arguments: &str) -> String {
    site.berth(&format!("volume restore --yes {arguments}")).ok().to_owned()
}

fn check_users_by_path(site: &Site, order: &str) {
    let path = site.docker("volume inspect -f {{.Mountpoint}} data").ok().to_owned();
    site.docker(&format!("volume create -o o=bind -o type=none -o device={path} alias"))
        .ok();
    for source in [path.as_str(), "alias"] {
        site.docker_on(0, &format!("run -d --name direct -v {source}:/data {IDLE}"))
            .ok();
        site.berth(&format!("volume restore --yes {order}"))
            .assert_fails("direct reaches volume data by its path");
        site.docker_on(0, "rm -f direct").ok();
    }
}

fn check_anonymous_volume_pins(site: &Site) {
    site.docker(&format!("create --name mixed -v data:/data -v /more {IDLE}"))
        .ok();
    let plan = || site.berth("volume restore data --to host2").stderr;
    expect_that(plan, |error| {
        error.contains("/more of container mixed is an anonymous volume")
    });
    site.docker("rm -v mixed").ok();
    expect_that(plan, |plan| !plan.contains("mixed"));
}

/// <https://github.com/Dokploy/dokploy/issues/3995>, <https://github.com/infiniflow/ragflow/issues/18354>
#[test]
fn a_set_is_replaced_whole_and_each_user_returns_to_its_state() {
    let site = Site::start(1);
    site.berth("volume policy --force data logs --max-pause 10m").ok();
    site.docker("volume create --label team=shop data").ok();
    site.docker(&format!(
        "service create -d --no-resolve-image --name db --mount src=data,dst=/data {IDLE}"
    ))
    .ok();
    site.docker(&format!("run -d --name placed -v data:/data -v logs:/logs {IDLE}"))
        .ok();
    for (name, command) in [("held", "pause"), ("ended", "stop")] {
        site.docker_on(0, &format!("run -d --name {name} -v data:/data {IDLE}"))
            .ok();
        site.docker_on(0, &format!("{command} {name}")).ok();
    }
    let states = "db:running held:paused placed:running";
    expect_states(&site, 0, states);
    site.write(0, "data", "file", "saved");
    let order = format!("data --snapshot {}", site.back_up("data"));
    site.write(0, "data", "file", "later");
    site.write(0, "logs", "new", "later");

    site.berth(&format!("volume restore {order}")).assert_fails("--yes");
    site.berth("volume restore --yes data --snapshot none")
        .assert_fails("has no snapshot");
    let pause = site.hosts.pause_at(0, "restore-verified");
    let mut client = site.spawn(0, &format!("volume restore --yes {order}"));
    pause.wait_until_reached();
    expect_states(&site, 0, states);
    site.berth("volume restore --yes logs")
        .assert_fails("is being restored");
    site.berth("volume restore --cancel data").ok();
    assert_eq!(client.wait(BACKUP_TIMEOUT).code(), Some(1), "{}", client.output());
    drop(pause);
    expect_eq(
        || {
            fs::read_dir(site.hosts.path(0, "data/engine/volumes/._restores"))
                .unwrap()
                .count()
        },
        0,
    );
    restore(&site, &format!("{order} --as trial"));
    assert_eq!(
        [site.read(0, "trial", "file"), site.read(0, "data", "file")],
        ["saved", "later"]
    );

    check_users_by_path(&site, &order);
    let output = restore(&site, &order);
    expect_states(&site, 0, states);
    assert_eq!(
        site.docker("exec placed sh -c 'cat /data/file; ls /logs'").ok(),
        "saved"
    );
    assert_eq!(site.docker("volume inspect -f {{.Labels.team}} data").ok(), "shop");

    site.docker("service rm db").ok();
    site.docker("rm -f placed held ended").ok();
    expect_eq(|| site.docker("ps -aq").stdout, String::new());
    let (_, way_back) = output
        .lines()
        .find_map(|line| line.split_once(" volume promote "))
        .unwrap();
    site.berth(&format!("volume promote {way_back}")).ok();
    assert_eq!(site.read(0, "data", "file"), "later");
    site.docker("volume rm trial").ok();
    expect_that(
        || site.berth("volume restore trial").stderr,
        |plan| !plan.contains("stays there"),
    );
    restore(&site, "trial");
    assert_eq!(site.read(0, "trial", "file"), "saved");
}

#[test]
fn users_follow_from_a_ready_a_lost_and_a_removed_host() {
    let mut site = Site::start(3);
    site.berth("volume policy --force data --max-pause 10m").ok();
    let states = "db:running idle:created placed:running";
    schedule_only_on(&site.hosts, 1, || {
        let placed = site.docker(&format!("run -d --name placed -v data:/data {IDLE}"));
        expect_recorded_as_running(&site.hosts, placed.ok());
        site.docker(&format!("create --name idle -v data:/data {IDLE}")).ok();
        site.docker(&format!(
            "service create -d --no-resolve-image --name db --mount src=data,dst=/data {IDLE}"
        ))
        .ok();
        expect_states(&site, 1, states);
    });
    site.write(1, "data", "file", "saved");
    site.back_up("data");
    check_anonymous_volume_pins(&site);
    restore(&site, "data --to host2");
    expect_states(&site, 2, states);
    expect_states(&site, 1, "");
    expect_old_copy(&site.hosts, "data", 1, 2);

    site.docker_on(2, &format!("run -d --name local --restart always -v data:/data {IDLE}"))
        .ok();
    expect_berth_why_contains(&site.hosts, 0, "placed", "container local of its own socket");
    site.hosts.power_off(2);
    site.write(2, "data", "file", "later");
    for user in ["db", "placed"] {
        expect_berth_why_contains(&site.hosts, 0, user, "berth volume restore data");
    }
    site.docker_on(0, "volume create data")
        .assert_fails("berth volume restore data");
    restore(&site, "data --to host1");
    expect_states(&site, 1, states);
    site.hosts.start_host(2, "host2");
    site.hosts.lan.heal();
    let old = expect_old_copy(&site.hosts, "data", 2, 1);
    expect_states(&site, 2, "");
    assert_eq!(
        [site.read(1, "data", "file"), site.read(2, &old, "file")],
        ["saved", "later"]
    );

    site.berth("volume restore data --as spare --to host1").ok();
    site.docker_on(1, "commit -m unique idle only-here").ok();
    let own = run_line(
        &cluster_docker_cli(&site.hosts, 1),
        "run -d --name own -v data:/data only-here sleep 10000",
    );
    expect_recorded_as_running(&site.hosts, own.ok());
    expect_voters(&site.hosts, 3);
    site.berth("volume backup (cluster)").ok();
    for index in [0, 2] {
        site.docker_on(index, "image inspect only-here")
            .assert_fails("No such image");
    }
    site.hosts.power_off(1);
    expect_berth_why_contains(&site.hosts, 0, "db", "berth volume restore data");
    site.berth("hosts rm --force host1").ok();
    site.docker("create -v spare:/data app true")
        .assert_fails("berth volume restore spare");
    site.docker_on(0, "create -v spare:/data app true")
        .assert_fails("berth volume restore spare");
    site.docker("volume rm spare").ok();
    restore(&site, "--lost --to host0");
    let runs = || !site.docker_on(0, "ps -q -f name=own").stdout.is_empty();
    until("the image from the repository", BACKUP_TIMEOUT, || runs().then_some(()));
    expect_states(&site, 0, "db:running idle:created own:running placed:running");
    assert_eq!(
        (site.read(0, "data", "file"), volume_names(&site.hosts, 0).len()),
        ("saved".to_owned(), 1)
    );
    site.docker("volume create spare").ok();
}

#[test]
fn a_vanished_volume_is_not_replaced_by_an_empty_one() {
    let mut site = Site::start(1);
    site.berth("volume policy --force data idle removed --max-pause 10m")
        .ok();
    site.docker_on(0, &format!("run -d --name db --restart always -v data:/data {IDLE}"))
        .ok();
    site.docker("create --name old -v data:/a -v idle:/b -v removed:/c app true")
        .ok();
    site.write(0, "data", "file", "saved");
    site.back_up("data");
    for line in ["rm old", "volume rm removed", "volume create removed"] {
        site.docker(line).ok();
    }
    site.hosts.power_off(0);
    for name in ["data", "idle"] {
        fs::remove_dir_all(site.hosts.path(0, &format!("data/engine/volumes/{name}"))).unwrap();
    }
    site.hosts.start_host(0, "host0");
    site.hosts.lan.heal();
    site.docker_on(0, "volume create idle")
        .assert_fails("berth volume restore idle");
    expect_that(
        || site.docker_on(0, "start db").stderr,
        |error| error.contains("berth volume restore data"),
    );
    expect_that(
        || format!("{:?}", site.berth("volume snapshots")),
        |report| report.contains("has failed: it has vanished from host0"),
    );
    site.berth("volume abandon idle").ok();
    site.docker("volume create idle").ok();
    let damaged = site.repository.directory().join("snapshots").join("a".repeat(64));
    fs::write(&damaged, [0_u8; 100]).unwrap();
    site.berth("volume restore --yes --lost")
        .assert_fails("a snapshot is unreadable");
    fs::remove_file(damaged).unwrap();
    restore(&site, "--lost");
    site.docker_on(0, "start db").ok();
    assert_eq!(site.docker_on(0, "exec db cat /data/file").ok(), "saved");
}

#[test]
fn a_restore_takes_the_space_of_the_mirror() {
    let hosts = Hosts::start_with_disks(&crate::berth(), 1);
    hosts.join_all();
    hosts.set_free_space(0, 512);
    let site = Site::new(hosts, Repository::empty());
    site.switch_on().ok();
    site.docker("volume create data").ok();
    site.berth("volume policy data --max-pause 10m").ok();
    site.write(0, "data", "file", &"x".repeat(32 << 20));
    site.back_up("data");
    // A restore keeps 64 MiB free.
    site.hosts.set_free_space(0, 88);
    restore(&site, "data");
    assert_eq!(site.read(0, "data", "file").len(), 32 << 20);
}
