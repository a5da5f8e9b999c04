//! Procedures for a drain or a promotion that is refused. Their cluster begins with a fourth host, a gateway.

use super::copies::discard_stale_copy;
use super::membership::rejoin;
use super::moves::{finish_moves, move_to_spare};
use super::recovery::{back_up, restore, stop_all};
use super::*;

const GATEWAY: u8 = 3;
const PAUSE_HOST0: &str = "docker node update --availability pause host0";

#[test]
fn no_row_is_lost_on_a_gateway_or_by_refused_orders() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let mut site = Site::deploy_at(Hosts::start_with_disks(&berth(), 4), 4, GATEWAY);
    site.perform(restore_the_members_of_a_gateway);
    retire_the_gateway(&mut site);
    site.perform(remove_a_namesake_and_repeat_the_drain);
    site.perform(promote_by_force);
    site.perform(create_a_volume_beside_its_old_copy);
    site.perform(replicas::abandon_one_of_two_lost_copies);
    site.perform(replicas::move_a_sibling_away_and_promote);
    site.perform(free_a_full_member_and_repeat_its_drain);
}

/// Only the gateway knows the spec and the secret that are newer than the backup.
fn restore_the_members_of_a_gateway(site: &mut Site) {
    site.expect_store_role(GATEWAY, "gateway");
    back_up(site);
    fs::write(site.file("password"), "later password").unwrap();
    site.edit(&[("RELEASE: first", "RELEASE: later")]);
    site.replace_task(UP);
    let server = site.server_start();
    stop_all(site);
    site.check_at(GATEWAY);
    restore(site, &[0, 1, 2]);
    site.expect_ready();
    site.expect_message(0, "docker service inspect shop_db", "RELEASE=later");
    assert_eq!(site.server_start(), server);
}

fn retire_the_gateway(site: &mut Site) {
    site.only_on(1, |site| site.ok(0, &format!("berth drain --volumes host{GATEWAY}")));
    site.ok(GATEWAY, "berth leave");
    site.count = 3;
    site.expect_ready();
    site.check();
}

/// A new constraint needs a move, to a host that has an empty volume of the same name.
fn remove_a_namesake_and_repeat_the_drain(site: &mut Site) {
    let (_, spare) = site.home_and_spare();
    let constraint = format!("constraints: [node.hostname==host{spare}]");
    site.edit(&[("constraints: []", constraint.as_str())]);
    let drain = command_in(&site.fails(0, UP), "berth drain --volumes");
    site.ok(0, PAUSE_HOST0);
    site.ok(spare, &format!("berth volume create {VOLUME}"));
    site.expect_message(0, "berth why shop_db", "which no replica uses");
    let remove = command_in(&site.fails(0, &drain), "berth volume rm");
    site.check_at(0);
    site.insist(spare, &remove);
    site.repeat(0, &drain);
    site.ok(0, UP);
    assert_eq!(site.holders(), [spare]);
    finish_moves(site);
    site.edit(&[]);
    site.ok(0, UP);
}

/// The replica takes the promoted copy once the silent host, which has newer rows, is removed.
fn promote_by_force(site: &mut Site) {
    let (rows_before, (old, new)) = (site.rows, site.home_and_spare());
    let old_copy = move_to_spare(site);
    site.check();
    site.lose(new);
    site.expect_waiting("berth hosts rm", &[new]);
    let message = site.insist(0, &format!("berth volume promote {old_copy}"));
    site.follow(0, &message, "berth drain --undo");
    site.expect_waiting("berth hosts rm", &[1, 2]);
    site.follow(0, &message, "berth hosts rm");
    site.rows = rows_before;
    site.check_at(0);
    site.boot(new);
    rejoin(site, new);
    discard_stale_copy(site, old);
}

fn create_a_volume_beside_its_old_copy(site: &mut Site) {
    let (old, new) = site.home_and_spare();
    let old_copy = move_to_spare(site);
    site.ok(0, PAUSE_HOST0);
    site.ok(0, &format!("berth drain --undo host{old}"));
    site.ok(new, "berth leave --force");
    for order in ["berth volume abandon", "berth volume create"] {
        site.repeat(old, &command_in(&site.expect_waiting(order, &[new]), order));
    }
    site.rows = 0;
    site.check_at(0);
    site.shell(old, &format!("test -e engine/volumes/{old_copy}/_data/PG_VERSION"));
    site.ok(new, &format!("berth volume rm --force {VOLUME}"));
    site.ok(new, "berth join");
    finish_moves(site);
}

fn free_a_full_member_and_repeat_its_drain(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.ok(0, PAUSE_HOST0);
    site.hosts.set_free_space(home, 0);
    let (name, filler) = (format!("host{home}"), format!("value={}", "x".repeat(200_000)));
    // The store's log has up to 24 MiB in reserve, which these writes use up.
    let write = || crate::store_request(&site.hosts, home, "PUT", "/v2/keys/filler", &filler);
    berth_harness::eventually("the full member to be lost", 4 * crate::TIMEOUT, || {
        (0..20).map_while(|_| write()).for_each(drop);
        let rows = site.list(0, "/berth/hosts");
        rows.iter().find(|row| row["host"]["name"] == name)?["silent"].as_u64()
    });
    let drain = format!("berth drain --volumes {name}");
    assert_mentions(&site.fails(0, &drain), "free some space");
    assert_eq!(site.holders(), [home]);
    site.hosts.set_free_space(home, 4_096);
    site.expect_ready();
    site.ok(0, &drain);
    assert_eq!(site.holders(), [spare]);
    finish_moves(site);
}
