//! Procedures in which a single host, or its cluster, ends and starts again.

use std::process::Command;

use nix::sched::{CloneFlags, unshare};

use super::*;

const SHUTDOWN_MARKER: &str = "/run/berth-shutdown";

/// Hides this thread's [`SHUTDOWN_MARKER`] from other tests. `/run/lock` stays, since it may hold temporary files.
pub(super) fn use_private_run_directory() {
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let script = "mount --make-rprivate /; cd /run; mount -t tmpfs run /run
                  mkdir /run/lock; mount --no-canonicalize --rbind lock /run/lock";
    berth_harness::run(Command::new("sh").args(["-ec", script]), crate::TIMEOUT).ok();
}

/// Needs [`use_private_run_directory`]. After a crash, PostgreSQL would empty the unlogged table.
pub(super) fn shut_down_cleanly(site: &mut Site) {
    let server = site.server_start();
    site.query(0, "create unlogged table if not exists carts as select 7 as id");
    fs::write(SHUTDOWN_MARKER, "").unwrap();
    site.stop(0);
    site.hosts.kill_tunnel(0);
    fs::remove_file(SHUTDOWN_MARKER).unwrap();
    site.boot(0);
    assert_ne!(site.server_start(), server);
    assert_eq!(site.query(0, "select id from carts"), ["7"]);
}

pub(super) fn refill_the_volume_of_a_global_service(site: &mut Site) {
    site.down();
    site.edit(&[("replicated", "global")]);
    site.ok(0, UP);
    site.check();
    site.cut_power(0);
    site.shell(0, &format!("mv engine/volumes/{VOLUME} saved"));
    site.boot(0);
    site.expect_waiting("has vanished", &[]);
    let create = format!("berth volume create {VOLUME}");
    assert_mentions(&site.fails(0, &create), "remove a global one");
    site.down();
    site.repeat(0, &create);
    site.shell(0, &format!("cp -a saved/_data engine/volumes/{VOLUME}; rm -r saved"));
    site.ok(0, UP);
    site.check();
    site.down();
    site.edit(&[]);
    site.ok(0, UP);
}

pub(super) fn remove_a_writer_before_the_services_return(site: &mut Site) {
    site.ok(0, "berth leave");
    site.ok(0, "berth compose up -d");
    assert_mentions(&site.fails(0, "berth cluster init"), "remove that container first");
    site.check();
    site.ok(0, "berth compose down");
    site.ok(0, "berth cluster init");
}

/// The cluster's keys are deleted, but the host still has its identity.
pub(super) fn finish_an_interrupted_leave(site: &mut Site) {
    site.shell(0, "cp -a cluster saved");
    site.ok(0, "berth leave");
    site.stop(0);
    site.shell(0, "rm -rf cluster; mv saved cluster");
    site.resume(0, &[]);
    let message = site.expect_message(0, "berth hosts", "has not finished");
    site.follow(0, &message, "berth leave");
    site.follow(0, &message, "berth cluster init");
}

pub(super) fn move_the_kept_services_away(site: &mut Site) {
    let up = "berth cluster init --range 10.200.0.0/16";
    site.ok(0, "berth leave");
    assert_mentions(&site.fails(0, up), "former-cluster/services.json away");
    site.shell(0, "mv former-cluster/services.json .");
    site.ok(0, up);
    assert_eq!(site.ok(0, "docker service ls -q"), "");
    site.ok(0, UP);
}
