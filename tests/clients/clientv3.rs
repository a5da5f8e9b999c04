//! Go's clientv3 with its packages `concurrency`, `mirror` and `leasing`, on three members. The programs stand in `go/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{Process, run, until};

use crate::etcdctl3::{Etcdctl, older};
use crate::members::Members;
use crate::network::in_own_network;
use crate::programs::{ETCD_SOURCES, LONG, clean, go_tests, is_full_run, need, source};

/// The one that needs the caller's kills.
const WITH_KILLS: &str = "TestWhileMembersAreKilled";
const KILLS: usize = 6;
/// So often the mutex changes hands before each kill and before each restart.
const TURNS: usize = 10;

fn command(suite: &Path, members: &Members, name: &str) -> Command {
    let mut command = clean(suite, members.folder());
    command
        .env("ENDPOINTS", members.urls())
        .args(["-test.v", "-test.run", &format!("^{name}$")]);
    command
}

fn suite() -> PathBuf {
    need(ETCD_SOURCES, "golang-etcd-server-dev");
    go_tests("clientv3", &source("go"), &[])
}

#[test]
fn gos_client_and_its_recipes_work_and_outlive_members() {
    if !is_full_run("Go's clientv3") {
        return;
    }
    let suite = suite();
    in_own_network(|| {
        let mut members = Members::start();
        let listed = run(clean(&suite, members.folder()).arg("-test.list=."), LONG);
        for name in listed.ok().lines().filter(|name| *name != WITH_KILLS) {
            let finished = run(&mut command(&suite, &members, name), LONG);
            assert!(
                finished.ok().contains(&format!("--- PASS: {name} ")),
                "{finished:?}"
            );
            println!("{name} passed");
        }

        let log = members.folder().join("bank.log");
        let mut bank = Process::start(&mut command(&suite, &members, WITH_KILLS), &log);
        let mut go_on = || {
            let before = bank.output().matches("unlocked").count();
            until("a mutex that changes hands", LONG, || {
                assert_eq!(bank.ended(), None);
                (bank.output().matches("unlocked").count() >= before + TURNS).then_some(())
            });
        };
        for round in 0..KILLS {
            go_on();
            let victim = (members.leader() + round % 2) % 3;
            members.kill(victim);
            go_on();
            members.restart(&[victim]);
        }
        Etcdctl::new(&older(), &members.urls(), members.folder()).ok("put /stop now");
        assert!(bank.wait(LONG).success());
        let said = bank.output();
        assert!(said.contains(&format!("--- PASS: {WITH_KILLS} ")), "{said}");
        let transfers = said.lines().find(|line| line.ends_with("transfers")).unwrap();
        println!(
            "{KILLS} kills, {transfers}, {} turns of the mutex",
            said.matches("unlocked").count()
        );
    });
}
