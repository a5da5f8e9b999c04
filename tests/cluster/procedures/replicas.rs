//! Procedures for two replicas, each a database with its own copy of the volume and the port of its own host.

use super::edits::{PORTS, STACK_DEPLOY};
use super::moves::finish_moves;
use super::*;
use crate::volumes::volume_names;

/// Gives the database a second replica on the host `second`, and returns the number of its rows. It takes Docker's
/// client, since Compose's replicas share one copy.
pub(super) fn add_replica(site: &mut Site, second: u8) -> usize {
    let (home, _) = site.home_and_spare();
    let third = 3 - home - second;
    site.down();
    site.ok(0, &format!("docker node update --availability pause host{third}"));
    site.edit(&[
        ("mode: replicated", "replicas: 2"),
        (PORTS, "[{target: 5432, published: 5432, mode: host}]"),
    ]);
    site.ok(0, STACK_DEPLOY);
    site.check_at(home);
    let rows = check_second(site, second, 0);
    site.expect_message(0, "docker service ls", "2/2");
    site.ok(0, &format!("berth drain --undo host{third}"));
    rows
}

/// [`Site::check_at`] for the second replica. Returns its new number of rows.
#[track_caller]
pub(super) fn check_second(site: &mut Site, index: u8, rows: usize) -> usize {
    let first = std::mem::replace(&mut site.rows, rows);
    site.check_at(index);
    std::mem::replace(&mut site.rows, first)
}

/// Lets `spare` join again, and returns to the project with only the first replica's volume.
pub(super) fn remove_replica(site: &mut Site, spare: u8) {
    site.ok(spare, "berth join");
    site.expect_ready();
    site.ok(0, "docker stack rm shop");
    for index in [0, spare] {
        site.repeat(index, &format!("berth volume rm --force {VOLUME}"));
    }
    site.edit(&[]);
    site.ok(0, UP);
    finish_moves(site);
}

pub(super) fn abandon_one_of_two_lost_copies(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    add_replica(site, spare);
    for index in [home, spare] {
        site.ok(index, "berth leave --force");
    }
    site.expect_waiting("--on", &[1, 2]);
    let abandon = format!("berth volume abandon {VOLUME}");
    site.follow(0, &site.fails(0, &abandon), &format!("{abandon} --on host{spare}"));
    let rows = check_second(site, 0, 0);
    let message = site.expect_waiting(&format!("is on host{home}, which has left"), &[0, 1, 2]);
    site.follow(home, &message, "berth join");
    site.check_at(home);
    check_second(site, 0, rows);
    remove_replica(site, spare);
}

/// The second replica has moved to the host of the first one's old copy. Its own old copies are newer than that.
pub(super) fn move_a_sibling_away_and_promote(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    let (rows, rows_before) = (add_replica(site, 0), site.rows);
    for index in [home, 0] {
        site.ok(0, &format!("berth drain --volumes host{index}"));
        site.ok(0, &format!("berth drain --undo host{index}"));
    }
    site.check_at(spare);
    let rows = check_second(site, home, rows);
    let old_copy = volume_names(&site.hosts, home).into_iter().find(|name| name != VOLUME);
    let promote = format!("berth volume promote {}", old_copy.unwrap());
    site.ok(spare, "berth leave --force");
    site.expect_waiting("has left", &[1, 2]);
    site.follow(0, &site.fails(0, &promote), "berth drain --volumes");
    site.follow(0, &site.insist(0, &promote), "berth drain --undo");
    site.rows = rows_before;
    site.check_at(home);
    check_second(site, 0, rows);
    remove_replica(site, spare);
}
