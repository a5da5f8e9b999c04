//! Procedures that choose between the copies of a volume, or give up its data.

use super::membership::rejoin;
use super::moves::{finish_moves, move_to_spare};
use super::*;
use crate::volumes::expect_old_copy;

#[test]
fn data_is_given_up_only_by_an_order() {
    let mut site = Site::start();
    site.perform(promote_the_old_copy);
    site.perform(abandon_the_volume);
}

#[test]
fn stale_copies_are_never_used() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(remove_a_stale_copy);
    site.perform(replace_the_volume_with_its_old_copy);
    site.perform(remove_the_service_and_its_volume);
    site.perform(remove_the_host_with_its_volume);
}

#[test]
fn no_row_is_lost_with_an_unreachable_host() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(repair_the_links);
    site.perform(try_any_of_two_old_copies);
}

/// The isolated server takes rows meanwhile.
fn repair_the_links(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.hosts.lan.isolate(home);
    crate::wait_until_host_is_lost(&site.hosts, 0, home);
    site.expect_waiting("repair its links", &[home]);
    site.check_at(home);
    site.hosts.lan.heal();
}

/// The volume moves to `host0`, back, and to the spare host, which leaves.
fn try_any_of_two_old_copies(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    for (from, to) in [(home, 0), (0, home)] {
        site.only_on(to, |site| site.ok(0, &format!("berth drain --volumes host{from}")));
        site.ok(0, &format!("berth drain --undo host{from}"));
        site.check_at(0);
    }
    let (rows, older) = (site.rows, expect_old_copy(&site.hosts, VOLUME, 0, home));
    site.only_on(spare, |site| site.ok(0, &format!("berth drain --volumes host{home}")));
    site.check_at(0);
    site.lose(spare);
    site.ok(0, &format!("berth hosts rm --force host{spare}"));
    site.ok(0, &format!("berth drain --undo host{home}"));
    let promote = format!("berth volume promote {older}");
    assert_mentions(&site.expect_waiting("Try any of these", &[spare]), &promote);
    let message = site.fails(0, &promote);
    let (before, _) = message.split_once(&format!(" on host{home} is a newer")).unwrap();
    site.ok(
        0,
        &format!("berth volume promote {}", before.rsplit(' ').next().unwrap()),
    );
    site.rows = rows;
    site.check_at(0);
    site.boot(spare);
    rejoin(site, spare);
    expect_superseded_copy(site, spare, home);
}

/// A host that returns after a promotion keeps its copy only as an old one.
fn expect_superseded_copy(site: &mut Site, returned: u8, current: u8) {
    expect_eq(|| site.holders(), vec![current]);
    let names = site.ok(returned, "berth volume ls -q");
    assert_mentions(&names, &format!("{VOLUME}."));
    site.check();
}

/// Checks that the database starts on `current` although another host has a volume of that name, and removes that one.
pub(super) fn discard_stale_copy(site: &mut Site, current: u8) {
    site.expect_ready();
    site.check();
    assert_eq!(site.holders(), [1, 2]);
    site.down();
    site.ok(3 - current, UP);
    site.check();
    let (remove, stale) = (format!("berth volume rm {VOLUME}"), 3 - current);
    site.expect_message(stale, "berth why shop_db", "which no replica uses");
    assert_mentions(&site.fails(current, &remove), "this copy on");
    assert_mentions(&site.fails(stale, &remove), "no replica uses the copy on");
    site.insist(stale, &remove);
    assert_eq!(site.holders(), [current]);
}

/// The new host is lost after a move. The old copy has exactly the rows from before that.
fn promote_the_old_copy(site: &mut Site) {
    let (rows_before, (old, new)) = (site.rows, site.home_and_spare());
    move_to_spare(site);
    site.check();
    site.lose(new);
    site.follow(0, &site.expect_waiting("berth hosts rm", &[new]), "berth hosts rm");
    let message = site.expect_waiting(&format!("berth volume promote {VOLUME}"), &[new]);
    site.follow(old, &message, "berth volume promote");
    site.rows = rows_before;
    site.check_at(0);
    site.ok(0, &format!("berth drain --undo host{old}"));
    site.boot(new);
    rejoin(site, new);
    expect_superseded_copy(site, new, old);
    finish_moves(site);
}

fn abandon_the_volume(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.ok(home, "berth leave --force");
    let message = site.expect_waiting("berth volume abandon", &[home]);
    site.only_on(spare, |site| {
        site.follow(0, &message, "berth volume abandon");
        site.rows = 0;
        site.check_at(0);
    });
    site.ok(home, "berth join");
    discard_stale_copy(site, spare);
}

fn remove_the_host_with_its_volume(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.lose(home);
    let message = site.fails(0, &format!("berth volume abandon {VOLUME}"));
    site.only_on(spare, |site| {
        site.follow(0, &message, "berth hosts rm --force --abandon-volume");
        site.rows = 0;
        site.check_at(0);
    });
    site.boot(home);
    rejoin(site, home);
    discard_stale_copy(site, spare);
}

fn remove_a_stale_copy(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.ok(spare, &format!("berth volume create {VOLUME}"));
    discard_stale_copy(site, home);
}

/// Returns to the rows from before a move, and then to the later ones.
fn replace_the_volume_with_its_old_copy(site: &mut Site) {
    let (rows_before, (old, new)) = (site.rows, site.home_and_spare());
    move_to_spare(site);
    site.check();
    for (holder, other, rows) in [(old, new, rows_before), (new, old, site.rows)] {
        let promote = format!(
            "berth volume promote {}",
            expect_old_copy(&site.hosts, VOLUME, holder, other)
        );
        assert_mentions(&site.fails(0, &promote), "once its users are stopped, --replace");
        site.ok(0, "berth -H cluster compose scale db=0");
        let message = site.ok(0, &format!("{promote} --replace"));
        if holder == old {
            site.follow(0, &message, "berth drain --undo");
        }
        site.follow(0, &message, "docker service scale");
        site.rows = rows;
        site.check();
    }
    finish_moves(site);
}

fn remove_the_service_and_its_volume(site: &mut Site) {
    let (remove, (_, spare)) = (format!("docker volume rm {VOLUME}"), site.home_and_spare());
    site.ok(0, "berth -H cluster compose scale db=0");
    assert_mentions(&site.fails(0, &remove), "remove the service first");
    site.down();
    site.ok(0, &remove);
    site.rows = 0;
    site.only_on(spare, |site| site.ok(0, UP));
}
