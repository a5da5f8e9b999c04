//! Procedures for a disk that is damaged, full, copied or rolled back, from `docs/operate/troubleshoot.md` and
//! `docs/reference/recovery.md`.

use super::copies::discard_stale_copy;
use super::moves::{finish_moves, move_to_spare};
use super::*;

/// What a copy of a disk consists of here. The engine's other files name the bridge and cgroup of one simulated host.
pub(super) const DISK: &str = "cluster former-cluster store* engine/volumes";

#[test]
fn no_row_is_lost_by_repairs() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let mut site = Site::deploy_on(Hosts::start_with_disks(&berth(), 3));
    site.perform(replace_a_corrupt_store);
    site.perform(put_missing_stores_back);
    site.perform(put_a_missing_layer_back);
    site.perform(put_a_missing_volume_back);
    site.perform(fill_a_new_volume_from_a_backup);
    site.perform(reinstall_and_keep_the_volumes);
    site.perform(reinstall_and_keep_only_the_engine);
    site.perform(free_a_full_disk);
}

#[test]
fn no_row_is_lost_to_a_copy_of_the_disk() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(join_a_clone);
    site.perform(drain_and_roll_back_the_disk);
    site.perform(keep_the_clone);
}

fn save_disk(site: &mut Site, index: u8) {
    site.cut_power(index);
    site.shell(index, &format!("tar -cf {} {DISK}", site.file("disk.tar").display()));
    site.boot(index);
    site.expect_ready();
    site.check();
}

/// Leaves the host switched off.
fn load_saved_disk(site: &mut Site, index: u8) {
    site.cut_power(index);
    site.shell(
        index,
        &format!("rm -rf {DISK}; tar -xf {}", site.file("disk.tar").display()),
    );
}

fn replace_a_corrupt_store(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.stop(home);
    site.shell(home, "mv store corrupt");
    site.resume(home, &[]);
    site.check();
    let member = site.hosts.path(home, "data/store/member");
    berth_harness::eventually("a new member", 4 * crate::TIMEOUT, || member.exists().then_some(()));
}

/// Without two of the three stores there is no majority.
fn put_missing_stores_back(site: &mut Site) {
    for script in ["mv store unmounted", "rm -rf store; mv unmounted store"] {
        (1..3).for_each(|index| site.stop(index));
        for index in 1..3 {
            site.shell(index, script);
            site.resume(index, &[]);
            assert_mentions(&site.hosts.log(index), "put the directory back");
        }
        site.check();
    }
}

fn put_a_missing_layer_back(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.shell(home, "mkdir layers; mv engine/images/layers/* layers");
    site.ok(0, "docker kill shop-db-1");
    site.expect_message(0, "docker service ps --no-trunc shop_db", "layer");
    site.shell(home, "mv layers/* engine/images/layers");
}

/// The host boots without the file system that has its volumes.
fn put_a_missing_volume_back(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.cut_power(home);
    site.shell(home, &format!("mv engine/volumes/{VOLUME} unmounted"));
    site.boot(home);
    site.expect_waiting("berth volume abandon", &[]);
    site.stop(home);
    site.shell(home, &format!("mv -T unmounted engine/volumes/{VOLUME}"));
    site.resume(home, &[]);
}

fn fill_a_new_volume_from_a_backup(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.cut_power(home);
    site.shell(home, &format!("mv engine/volumes/{VOLUME} saved"));
    site.boot(home);
    site.expect_waiting("berth volume abandon", &[]);
    let create = format!("berth volume create {VOLUME}");
    assert_mentions(&site.fails(home, &create), "scale its services to 0");
    site.ok(0, "berth -H cluster compose scale db=0");
    site.repeat(home, &create);
    site.shell(home, &format!("cp -a saved/_data engine/volumes/{VOLUME}; rm -r saved"));
    site.ok(0, "berth -H cluster compose scale db=1");
}

fn reinstall(site: &mut Site, lost_files: &str) {
    let (home, _) = site.home_and_spare();
    site.lose(home);
    site.shell(home, &format!("rm -r {lost_files}"));
    site.boot(home);
    site.follow(0, &site.fails(home, "berth join"), "berth hosts rm");
    site.ok(home, "berth join");
}

fn reinstall_and_keep_the_volumes(site: &mut Site) {
    reinstall(site, "cluster store*");
}

/// Nothing on the disk identifies the host, so its volume is used only by an order.
fn reinstall_and_keep_only_the_engine(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    reinstall(site, "cluster former-cluster store*");
    let message = site.expect_waiting(&format!("the volume of that name on host{home}"), &[home]);
    site.follow(0, &message, "berth volume abandon");
}

fn free_a_full_disk(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.under_load(|site| {
        site.hosts.set_free_space(home, 0);
        let fill = "create table filler as select generate_series(1, 1000000)";
        berth_harness::query_postgres_at(&site.hosts.lan, home, fill).unwrap_err();
        site.hosts.set_free_space(home, 4_096);
    });
    site.expect_ready();
    move_to_spare(site);
    finish_moves(site);
}

/// Waits until a machine knows that it is a clone, and returns the error with which it rejects commands.
pub(super) fn expect_clone(site: &Site, index: u8) -> String {
    expect_eq(|| site.hosts.path(index, "data/cluster/duplicate").exists(), true);
    site.fails(index, "berth hosts label host0 key=value")
}

fn join_a_clone(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    save_disk(site, home);
    site.ok(spare, "berth leave");
    load_saved_disk(site, spare);
    site.boot(spare);
    let message = expect_clone(site, spare);
    site.check_at(0);
    site.follow(spare, &message, "berth leave");
    site.follow(spare, &message, "berth join");
    discard_stale_copy(site, home);
}

fn drain_and_roll_back_the_disk(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    save_disk(site, home);
    move_to_spare(site);
    site.check();
    load_saved_disk(site, home);
    // A member that has lost acknowledged entries rejects its leader.
    site.shell(home, "mv store outdated");
    site.boot(home);
    site.check_at(home);
    site.repeat(0, &format!("berth drain --undo host{home}"));
    discard_stale_copy(site, spare);
    finish_moves(site);
}

/// The clone has the rows of the time of the copy. The hosts have other names afterwards.
fn keep_the_clone(site: &mut Site) {
    let (copied_rows, (home, spare)) = (site.rows, site.home_and_spare());
    save_disk(site, home);
    site.ok(spare, "berth leave");
    load_saved_disk(site, spare);
    site.boot(spare);
    let message = expect_clone(site, spare);
    site.cut_power(home);
    site.follow(spare, &message, "berth cluster keep-copy");
    site.rows = copied_rows;
    site.check_at(0);
    site.boot(home);
    let message = expect_clone(site, home);
    site.follow(home, &message, "berth leave");
    site.follow(home, &message, "berth join");
    discard_stale_copy(site, spare);
}

#[test]
fn member_with_a_rolled_back_store_says_how_to_repair_it() {
    let mut hosts = crate::start_cluster(3);
    let restart_after = |hosts: &mut Hosts, script: &str| {
        assert!(hosts.process(2).stop().success());
        crate::run_shell_on_host(hosts, 2, &format!("cd {}; {script}", hosts.path(2, "data").display()));
        // The member catches up by itself unless the leader has noticed its absence and has written since.
        let request = |method, body| crate::store_request(hosts, 0, method, "/v2/keys/brief", body);
        crate::until("a write", crate::TIMEOUT, || request("PUT", "ttl=1"));
        crate::until("its expiry", crate::TIMEOUT, || {
            request("GET", "").is_none().then_some(())
        });
        hosts.start_host(2, "host2");
    };
    // After an election the member also catches up, so the rollback is repeated.
    let is_advised = (0..5).any(|_| {
        restart_after(&mut hosts, "cp -a store saved");
        crate::put_key(&hosts, 2, "later", "1");
        restart_after(&mut hosts, "rm -r store; mv saved store");
        berth_harness::eventually("advice or quorum", 4 * crate::TIMEOUT, || {
            let is_advised = hosts
                .run_berth(2, &["hosts"])
                .stderr
                .contains("move the store directory away");
            (is_advised || hosts.run_berth(2, &["ls", "--quorum", "/"]).code == 0).then_some(is_advised)
        })
    });
    assert!(is_advised);
    restart_after(&mut hosts, "mv store outdated");
    crate::put_key(&hosts, 2, "repaired", "1");
}
