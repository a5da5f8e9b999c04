//! The procedures of `docs/operate/quorum.md` and `docs/reference/recovery.md`.

use berth_harness::import_small_postgres_image;

use super::membership::rejoin;
use super::moves::{drain_until, finish_moves, move_to_spare};
use super::replacements::refill_the_volume;
use super::*;

#[test]
fn no_row_is_lost_by_recoveries() {
    let mut site = Site::start();
    site.perform(restore_a_backup_from_before_a_move);
    site.perform(restore_the_quorum);
    site.perform(recover_from_a_lost_majority);
}

#[test]
fn no_row_is_lost_by_restores() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(restore_a_backup_from_before_the_deploy);
    site.perform(restore_without_the_old_copy);
    site.perform(restore_with_a_saved_cluster_directory);
    site.perform(restore_without_a_host_that_joined_since);
    site.perform(restore_during_a_move);
    site.perform(restore_a_stale_backup);
}

#[test]
fn no_saved_row_is_lost_with_all_disks() {
    if skips_slow_procedures() {
        return;
    }
    Site::start().perform(restore_on_new_hosts);
}

/// Only the backup, one member's `cluster` directory and the volume's files are left.
fn restore_on_new_hosts(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    back_up(site);
    (0..3).for_each(|index| site.cut_power(index));
    for index in 0..3 {
        site.shell(
            index,
            "mkdir ../lost && mv cluster engine *store* ../lost && rm -rf former-cluster",
        );
        // Unlike a real power cut, this one leaves the containers' cgroups, which the new engine does not know.
        let script = format!(
            "for path in /sys/fs/cgroup/{0} /sys/fs/cgroup/*/{0}; do
                 while test -d $path; do find $path -depth -type d -delete || sleep 0.1; done
             done",
            site.hosts.cgroup(index)
        );
        site.shell(index, &script);
        site.boot(index);
    }
    site.stop(0);
    site.shell(0, "rm -rf cluster ../lost/cluster/containers; mv ../lost/cluster .");
    restore(site, &[0]);
    site.repeat(0, "berth hosts rm --force host1 host2");
    for index in 1..3 {
        site.repeat(index, "berth join");
    }
    site.expect_ready();
    site.expect_message(0, "docker secret ls", "shop_password");
    import_small_postgres_image(&site.hosts);
    let saved = site.hosts.path(home, &format!("lost/engine/volumes/{VOLUME}/_data"));
    refill_the_volume(site, &site.expect_waiting("berth volume abandon", &[]), &saved, spare);
    site.ok(0, UP);
}

pub(super) fn back_up(site: &Site) {
    // A backup never overwrites the one of an earlier procedure.
    let _ = fs::remove_file(site.file("backup"));
    site.ok(0, "berth backup backup");
}

/// Restores the backup on stopped hosts, and starts them.
pub(super) fn restore(site: &mut Site, members: &[u8]) {
    let entry = |index: &u8| format!("host{index}=https://{}:2380", site.hosts.lan.address(*index));
    let list = members.iter().map(entry).collect::<Vec<_>>().join(",");
    for &index in members {
        site.shell(index, "rm -rf store.old; mv store store.old");
        let store = site.hosts.path(index, "data/store");
        let flags = format!(
            "--data-dir {} --name host{index} --initial-cluster {list}",
            store.display()
        );
        site.ok(index, &format!("berth restore backup {flags}"));
    }
    for &index in members {
        site.resume(index, &[]);
    }
}

pub(super) fn stop_all(site: &mut Site) {
    (0..3).for_each(|index| site.stop(index));
}

fn restore_a_backup_from_before_a_move(site: &mut Site) {
    let (_, spare) = site.home_and_spare();
    back_up(site);
    move_to_spare(site);
    site.check();
    stop_all(site);
    restore(site, &[0, 1, 2]);
    site.expect_ready();
    finish_moves(site);
    assert_eq!(site.holders(), [spare]);
}

/// Only the stopped container on the new host shows that the volume has moved.
fn restore_without_the_old_copy(site: &mut Site) {
    let (_, spare) = site.home_and_spare();
    back_up(site);
    move_to_spare(site);
    finish_moves(site);
    (0..3).for_each(|index| site.cut_power(index));
    restore(site, &[0, 1, 2]);
    site.expect_ready();
    site.check();
    assert_eq!(site.holders(), [spare]);
}

fn restore_a_backup_from_before_the_deploy(site: &mut Site) {
    site.down();
    back_up(site);
    site.ok(0, UP);
    site.check();
    let server = site.server_start();
    stop_all(site);
    restore(site, &[0, 1, 2]);
    site.expect_message(0, "docker service ls", "1/1");
    assert_eq!(site.server_start(), server);
}

fn restore_with_a_saved_cluster_directory(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    back_up(site);
    site.shell(home, "cp -a cluster ../saved");
    site.replace_task("berth -H cluster compose restart");
    site.under_load(|site| {
        stop_all(site);
        site.shell(home, "rm -rf cluster ../saved/containers; mv ../saved cluster");
        restore(site, &[0, 1, 2]);
        site.expect_ready();
        site.repeat(0, "berth -H cluster compose restart");
    });
    assert_eq!(site.list(home, "/containers/json").len(), 1);
}

fn restore_without_a_host_that_joined_since(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    back_up(site);
    rejoin(site, home);
    site.expect_ready();
    site.check();
    stop_all(site);
    restore(site, &[0, spare]);
    site.repeat(0, &format!("berth hosts rm --force host{home}"));
    site.expect_waiting("berth join", &[home]);
    site.resume(home, &[]);
    rejoin(site, home);
}

/// The old host has set its copy aside, and the new one does not use its own yet.
fn restore_during_a_move(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.ok(0, "docker node update --availability pause host0");
    back_up(site);
    let drain = drain_until(site, "set-aside");
    stop_all(site);
    drop(drain);
    restore(site, &[0, 1, 2]);
    site.expect_ready();
    let message = site.expect_waiting("berth volume promote", &[]);
    site.follow(home, &message, "berth volume promote");
    finish_moves(site);
}

/// The database waits for its host, which needs no command when it returns.
fn restore_the_quorum(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.cut_power(home);
    site.cut_power(spare);
    let advice = site.expect_message(0, "berth hosts", "no quorum");
    let message = site.ok(
        0,
        &format!("{} --yes", command_in(&advice, "berth cluster restore-quorum")),
    );
    assert_mentions(&message, VOLUME);
    site.ok(0, "berth access ls");
    crate::wait_until_host_is_lost(&site.hosts, 0, home);
    site.expect_waiting(VOLUME, &[home]);
    site.boot(spare);
    site.boot(home);
}

/// The database's host is among the lost ones, and returns with its disk.
fn recover_from_a_lost_majority(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.cut_power(home);
    site.cut_power(spare);
    for flags in [&["--force-new-cluster"][..], &[]] {
        site.stop(0);
        site.resume(0, flags);
    }
    // Older hosts go together only once their leases have expired.
    (1..3).for_each(|index| crate::wait_until_host_is_lost(&site.hosts, 0, index));
    site.ok(0, "berth hosts rm --force host1 host2");
    site.ok(0, "berth access ls");
    site.expect_waiting("berth join", &[home]);
    for index in [spare, home] {
        site.boot(index);
        rejoin(site, index);
    }
}

fn restore_a_stale_backup(site: &mut Site) {
    (1..3).for_each(|index| site.stop(index));
    let message = site.fails(0, "berth backup stale");
    site.ok(
        0,
        &command_in(&message, "berth backup --stale").replace("FILE", "stale"),
    );
    fs::rename(site.file("stale"), site.file("backup")).unwrap();
    site.check();
    site.stop(0);
    restore(site, &[0, 1, 2]);
}
