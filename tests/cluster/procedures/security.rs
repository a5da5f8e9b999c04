//! Procedures for certificates and access, from `docs/operate/secure.md` and `docs/operate/access.md`.

use super::*;
use crate::cert_renewal::FakeClock;

#[test]
fn no_row_is_lost_by_securing_the_cluster() {
    if skips_slow_procedures() {
        return;
    }
    let mut site = Site::start();
    site.perform(distrust_a_removed_host);
    site.perform(repeat_an_interrupted_rotation);
    site.perform(follow_the_advice_on_a_locked_out_host);
    site.perform(restart_with_other_flags);
    site.perform(switch_user_namespaces_on_and_off);
    site.perform(drain_before_switching_user_namespaces);
    site.perform(enable_authentication);
}

#[test]
fn no_row_is_lost_when_all_certificates_have_expired() {
    if skips_slow_procedures() {
        return;
    }
    need_root();
    let clock = FakeClock::new();
    let mut site = Site::deploy_on(Hosts::start(&clock.wrap_berth_binary(), 3));
    site.perform(|site| {
        (0..3).for_each(|index| site.cut_power(index));
        clock.go_to_day(60);
        (0..3).for_each(|index| site.boot(index));
    });
}

/// Runs the commands for a locked-out host in the order of the message.
fn readmit(site: &Site, index: u8, message: &str) {
    let commands = commands_in(message);
    let order = commands.iter().skip_while(|command| !command.contains(" hosts rm "));
    for command in order.take(3) {
        site.ok(if command.contains(" hosts rm ") { 0 } else { index }, command);
        assert_eq!(site.holders(), [index]);
    }
}

pub(super) fn rotate_the_ca_while_the_host_is_down(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.lose(home);
    let message = site.ok(0, "berth cluster rotate-ca");
    assert_mentions(&message, &format!("host{home} stays in the cluster network"));
    site.boot(home);
    readmit(site, home, &message);
}

/// Only `berth` is down, so the database takes rows while its host is locked out.
fn follow_the_advice_on_a_locked_out_host(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.hosts.process(home).kill();
    crate::wait_until_host_is_lost(&site.hosts, 0, home);
    site.ok(0, "berth cluster rotate-ca");
    site.resume(home, &[]);
    site.check_at(home);
    readmit(
        site,
        home,
        &site.expect_message(home, "berth hosts", "another authority"),
    );
}

fn distrust_a_removed_host(site: &mut Site) {
    let (server, (_, spare)) = (site.server_start(), site.home_and_spare());
    site.lose(spare);
    let removed = site.ok(0, &format!("berth hosts rm host{spare}"));
    let rotated = site.follow(0, &removed, "berth cluster rotate-ca");
    site.repeat(
        0,
        &command_in(&rotated, "berth access grant").replace("NAME --role ROLE", "ops --role admin"),
    );
    site.ok(0, "berth access revoke ops");
    assert_eq!(site.server_start(), server);
    fs::write(site.file("password"), "unknown to the removed host").unwrap();
    site.replace_task(UP);
    site.boot(spare);
    super::membership::rejoin(site, spare);
}

/// A directory keeps the database's host from writing its new certificate.
fn repeat_an_interrupted_rotation(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.shell(home, "mkdir cluster/host.new");
    site.fails(0, "berth cluster rotate-ca");
    site.replace_task("berth -H cluster compose restart");
    site.shell(home, "rmdir cluster/host.new");
    site.ok(0, "berth cluster rotate-ca");
}

fn restart_with_other_flags(site: &mut Site) {
    let (server, (home, _)) = (site.server_start(), site.home_and_spare());
    site.stop(home);
    site.check();
    site.resume(home, &["--privilege-split", "--metrics-addr", "127.0.0.1:9323"]);
    site.expect_ready();
    assert_eq!(site.server_start(), server);
}

/// Each range has its own volumes, so the host seems to have lost the database's.
fn switch_user_namespaces_on_and_off(site: &mut Site) {
    let (home, _) = site.home_and_spare();
    site.cut_power(home);
    site.resume(home, &["--userns-range", "200000+65536"]);
    site.expect_waiting("berth volume abandon", &[home]);
    site.stop(home);
    site.resume(home, &[]);
}

fn drain_before_switching_user_namespaces(site: &mut Site) {
    let (home, spare) = site.home_and_spare();
    site.only_on(spare, |site| {
        site.repeat(0, &format!("berth drain --volumes host{home}"))
    });
    site.stop(home);
    site.resume(home, &["--userns-range", "200000+65536"]);
    site.repeat(0, &format!("berth drain --undo host{home}"));
}

fn enable_authentication(site: &mut Site) {
    site.ok(0, "berth user add root:secret");
    site.ok(0, "berth auth enable");
    site.fails(0, "berth set key value");
    site.replace_task("berth -H cluster compose restart");
    site.ok(0, "berth --username root:secret auth disable");
}
