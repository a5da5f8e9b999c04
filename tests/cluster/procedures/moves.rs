//! Procedures that move the database, from `docs/guides/volumes.md`.

use berth_harness::{PausePoint, Process};

use super::*;
use crate::volumes::{expect_old_copy, volume_names};

#[test]
fn no_row_is_lost_by_drains() {
    let mut site = Site::start();
    site.perform(drain_and_move_back);
    site.perform(replace_the_host);
}

#[test]
fn no_row_is_lost_by_hindered_drains() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(undo_a_drain_midway);
    site.perform(repeat_a_drain_that_found_no_host);
    site.perform(move_a_service_with_binds);
}

/// The steps of `docs/operate/hosts.md`. The hosts share one file system, so the copy takes the original's place.
#[test]
fn no_row_of_a_bind_mount_is_lost_by_replacing_its_host() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    let ((home, spare), files) = (site.home_and_spare(), site.file("files"));
    let (bind, files) = (("data:/data", "./files:/data"), files.display());
    site.down();
    site.shell(home, &format!("cp -a engine/volumes/{VOLUME}/_data {files}"));
    site.repeat(0, &format!("docker volume rm --force {VOLUME}"));
    site.edit(&[bind]);
    site.ok(home, UP);
    site.check();

    site.ok(0, "berth -H cluster compose scale db=0");
    site.shell(
        spare,
        &format!("cp -a {files} copy && rm -r {files} && mv copy {files}"),
    );
    let constraint = format!("constraints: [node.hostname==host{spare}]");
    site.edit(&[bind, ("constraints: []", constraint.as_str())]);
    site.ok(0, UP);
    site.ok(0, &format!("berth drain --volumes host{home}"));
    site.check();
    site.ok(home, "berth leave");
    site.check_at(0);
    assert_eq!(site.list(spare, "/containers/json").len(), 1);
}

/// Moves the database to the spare host, and leaves its former host drained. Returns the name of the old copy.
pub(super) fn move_to_spare(site: &mut Site) -> String {
    let (home, spare) = site.home_and_spare();
    site.only_on(spare, |site| site.ok(0, &format!("berth drain --volumes host{home}")));
    expect_old_copy(&site.hosts, VOLUME, home, spare)
}

/// Starts a drain of the database's host, and returns once that host waits at `point`.
pub(super) fn drain_until(site: &Site, point: &str) -> (Process, PausePoint) {
    let (home, _) = site.home_and_spare();
    let (pause, name) = (site.hosts.pause_at(home, point), format!("host{home}"));
    let mut drain = site.hosts.command(0, "berth.sock", &["drain", "--volumes", &name]);
    let client = Process::start(&mut drain, &site.file("drain.out"));
    pause.wait_until_reached();
    (client, pause)
}

/// Checks the rows, and then removes the old copies and makes all hosts active.
pub(super) fn finish_moves(site: &mut Site) {
    site.check_at(0);
    for index in 0..3 {
        site.repeat(0, &format!("berth drain --undo host{index}"));
        for name in volume_names(&site.hosts, index).iter().filter(|name| *name != VOLUME) {
            site.repeat(0, &format!("docker volume rm {name}"));
        }
    }
}

fn drain_and_move_back(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    let stays = site.fails(0, &format!("berth drain host{home}"));
    site.under_load(|site| {
        let moved = site.only_on(spare, |site| site.follow(0, &stays, "berth drain --volumes"));
        let undone = site.follow(0, &moved, "berth drain --undo");
        site.follow(0, &undone, "berth rebalance");
    });
    assert_eq!(site.holders(), [spare]);
    site.check();
    move_to_spare(site);
    finish_moves(site);
}

fn replace_the_host(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    let message = site.fails(0, &format!("berth hosts rm host{home}"));
    let leave = command_in(&message, "berth leave");
    let message = site.fails(home, &leave);
    site.only_on(spare, |site| site.follow(0, &message, "berth drain --volumes"));
    site.check();
    site.ok(home, &leave);
    site.check_at(0);
    site.ok(home, "berth join");
    finish_moves(site);
    assert_eq!(site.holders(), [spare]);
}

/// The hosts share one file system, so the bind's files need no copying.
fn move_a_service_with_binds(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    fs::write(site.file("settings"), "bound").unwrap();
    let bind = (r#""data:/data""#, r#""data:/data", "./settings:/settings:ro""#);
    site.edit(&[bind]);
    site.ok(home, UP);
    site.check_at(0);
    for index in [home, spare] {
        site.ok(0, &format!("berth hosts label host{index} db=yes"));
    }
    site.edit(&[bind, ("constraints: []", "constraints: [node.labels.db==yes]")]);
    site.ok(0, UP);
    site.ok(0, &format!("berth drain --volumes host{home}"));
    assert_eq!(site.holders(), [spare]);
    assert_eq!(site.query(0, "select pg_read_file('/settings')"), ["bound"]);
    finish_moves(site);
    site.edit(&[]);
    site.ok(0, UP);
}

fn undo_a_drain_midway(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.under_load(|site| {
        let _drain = drain_until(site, "locked");
        site.ok(0, &format!("berth drain --undo host{home}"));
    });
    expect_eq(|| site.holders(), [home]);
}

fn repeat_a_drain_that_found_no_host(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.ok(0, "docker node update --availability pause host0");
    let message = site.only_on(home, |site| site.fails(0, &format!("berth drain --volumes host{home}")));
    assert_mentions(&message, "repeat the command");
    // The host is still drained, so the move may already have begun.
    site.ok(0, &format!("berth drain --volumes host{home}"));
    expect_old_copy(&site.hosts, VOLUME, home, spare);
    finish_moves(site);
}
