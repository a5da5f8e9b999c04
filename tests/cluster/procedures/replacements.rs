//! Procedures that replace a lost member or volume. Their cluster begins with a fourth host, a gateway.

use std::path::Path;

use super::replicas::{add_replica, check_second, remove_replica};
use super::*;
use crate::network::stored_documents;
use crate::volumes::volume_names;

const GATEWAY: u8 = 3;

#[test]
fn no_row_is_lost_by_replacing_members_and_volumes() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let mut site = Site::deploy_at(Hosts::start(&berth(), 4), 4, 1);
    site.perform(replace_a_lost_member_with_the_gateway);
    site.repeat(GATEWAY, "berth leave");
    site.count = 3;
    site.expect_ready();
    site.perform(refill_the_volume_on_another_host);
    site.perform(assign_a_promoted_copy);
}

/// The database's host loses its vote and keeps its replica.
fn replace_a_lost_member_with_the_gateway(site: &mut Site) {
    site.expect_store_role(GATEWAY, "gateway");
    site.lose(1);
    site.stop(GATEWAY);
    site.resume(GATEWAY, &["--replace-member-after", "1"]);
    let votes = || Vec::from_iter(site.list(0, "/berth/hosts").iter().map(|row| row["has_vote"] == true));
    expect_eq(votes, [true, false, true, true]);
    site.expect_waiting("start host1 again", &[1]);
    site.boot(1);
    site.expect_store_role(1, "gateway");
}

/// Leaves the service scaled to 0. That precedes the message's `abandon`, after which a replica would start empty.
pub(super) fn refill_the_volume(site: &Site, message: &str, backup: &Path, index: u8) {
    site.ok(0, "berth -H cluster compose scale db=0");
    site.follow(0, message, "berth volume abandon");
    site.repeat(index, &format!("berth volume create {VOLUME}"));
    site.shell(
        index,
        &format!("cp -aT {} engine/volumes/{VOLUME}/_data", backup.display()),
    );
    expect_that(
        || stored_documents(&site.hosts, "parts/status"),
        |all| all.iter().any(|status| status.to_string().contains(VOLUME)),
    );
}

fn refill_the_volume_on_another_host(site: &mut Site) {
    let ((home, spare), backup) = (site.home_and_spare(), site.file("backup"));
    site.lose(home);
    site.shell(
        home,
        &format!("cp -a engine/volumes/{VOLUME}/_data {}", backup.display()),
    );
    site.follow(0, &site.expect_waiting("berth hosts rm", &[home]), "berth hosts rm");
    let message = site.expect_waiting("berth volume abandon", &[home]);
    refill_the_volume(site, &message, &backup, spare);
    site.ok(0, "berth -H cluster compose scale db=1");
    site.check_at(0);
    site.boot(home);
    site.ok(home, "berth leave --force");
    site.repeat(home, &format!("berth volume rm --force {VOLUME}"));
    site.ok(home, "berth join");
    assert_eq!(site.holders(), [spare]);
}

/// Both replicas lose their hosts. The second gets its old copy, and the first keeps waiting for its own volume.
fn assign_a_promoted_copy(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    let rows_before = add_replica(site, 0);
    site.ok(0, "berth drain --volumes host0");
    site.ok(0, "berth drain --undo host0");
    check_second(site, spare, rows_before);
    for index in [home, spare] {
        site.ok(index, "berth leave --force");
    }
    site.expect_waiting("--on", &[1, 2]);
    let promote = format!("berth volume promote {}", volume_names(&site.hosts, 0)[0]);
    assert_mentions(&site.ok(0, &promote), "--on HOST");
    site.expect_waiting("switch to the volume of that name on host0", &[0, 1, 2]);
    site.ok(0, &format!("berth volume abandon {VOLUME} --on host{spare}"));
    let rows = check_second(site, 0, rows_before);
    let message = site.expect_waiting(&format!("is on host{home}, which has left"), &[0, 1, 2]);
    site.follow(home, &message, "berth join");
    site.check_at(home);
    check_second(site, 0, rows);
    remove_replica(site, spare);
}
