//! The database's host goes and returns, as in `docs/operate/hosts.md`.

use super::*;
use crate::rolling_upgrade::previous_release;

#[test]
fn no_row_is_lost_when_the_host_returns() {
    let mut site = Site::start();
    site.perform(leave_and_join);
    site.perform(start_a_lost_host);
    site.perform(super::security::rotate_the_ca_while_the_host_is_down);
}

#[test]
fn no_row_is_lost_when_the_host_returns_as_another() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(rejoin_a_host_that_was_removed_alive);
    site.perform(leave_behind_a_partition);
    site.perform(rejoin_the_host_of_a_bind);
    site.perform(change_the_address);
    site.perform(advertise_another_address);
    site.perform(join_before_the_removal);
}

#[test]
fn no_row_of_the_previous_release_is_lost() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let mut site = Site::deploy_on(Hosts::start(&previous_release(), 3));
    site.perform(upgrade_each_host);
    site.perform(leave_and_join);
}

/// Brings back a host that the cluster has removed.
pub(super) fn rejoin(site: &Site, index: u8) {
    site.ok(index, "berth leave --force");
    site.ok(index, "berth join");
}

fn leave_and_join(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.insist(home, "berth leave");
    site.follow(home, &site.expect_waiting("berth join", &[home]), "berth join");
}

fn start_a_lost_host(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.under_load(|site| {
        site.lose(home);
        assert_mentions(&site.fails(0, &format!("berth hosts rm host{home}")), VOLUME);
        site.expect_waiting(&format!("start host{home} again"), &[home]);
        site.boot(home);
    });
}

fn rejoin_a_host_that_was_removed_alive(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.ok(0, &format!("berth hosts rm --force host{home}"));
    let waits = site.expect_waiting("berth join", &[home]);
    site.follow(home, &site.fails(home, "berth leave"), "berth leave --force");
    site.follow(home, &waits, "berth join");
}

fn leave_behind_a_partition(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.hosts.lan.isolate(home);
    site.check_at(home);
    let left = site.follow(home, &site.fails(home, "berth leave"), "berth leave --force");
    crate::wait_until_host_is_lost(&site.hosts, 0, home);
    site.hosts.lan.heal();
    site.follow(0, &left, "berth hosts rm");
    site.ok(home, "berth join");
}

fn rejoin_the_host_of_a_bind(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.edit(&[(r#""data:/data""#, r#""data:/data", "./shop.yaml:/settings:ro""#)]);
    site.ok(home, UP);
    site.check();
    rejoin(site, home);
    site.expect_ready();
    site.ok(home, UP);
    site.check();
    site.edit(&[]);
    site.ok(0, UP);
}

/// The number of an address of the LAN that no host has.
const FREE_ADDRESS: u8 = 98;

fn change_the_address(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    for number in [FREE_ADDRESS, home] {
        let address = site.hosts.lan.address(number);
        site.shell(
            home,
            &format!("ip addr flush dev eth0; ip addr add {address}/24 dev eth0"),
        );
        site.expect_message(0, "berth hosts", &format!("{address} "));
        site.check_at(0);
        site.check_at(number);
    }
}

fn advertise_another_address(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    let address = site.hosts.lan.address(FREE_ADDRESS);
    site.shell(home, &format!("ip addr add {address}/24 dev eth0"));
    let message = site.fails(home, &format!("berth cluster init --advertise-addr {address}"));
    let [leave, join] = ["berth leave", "berth join"].map(|start| command_in(&message, start));
    site.insist(home, &leave);
    site.ok(home, &format!("{join} --advertise-addr {address}"));
    site.expect_message(0, "berth hosts", &format!("{address} "));
}

/// The host needs another address for that, and has another name afterwards.
fn join_before_the_removal(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.shell(home, "ip link set eth0 down");
    site.ok(home, "berth leave --force");
    crate::wait_until_host_is_lost(&site.hosts, 0, home);
    let address = site.hosts.lan.address(FREE_ADDRESS + 1);
    site.shell(home, &format!("ip addr add {address}/24 dev eth0; ip link set eth0 up"));
    site.ok(home, &format!("berth join --advertise-addr {address}"));
    site.follow(0, &site.expect_waiting("has joined again", &[home]), "berth hosts rm");
}

fn upgrade_each_host(site: &mut Site) {
    let server = site.server_start();
    site.hosts.set_binary(&berth());
    site.under_load(|site| {
        for index in 0..3 {
            site.stop(index);
            site.resume(index, &[]);
            site.expect_ready();
            site.check();
        }
        assert_eq!(site.server_start(), server);
        site.replace_task("berth -H cluster compose restart");
    });
}
