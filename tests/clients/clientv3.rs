//! Runs Go's clientv3 and its `concurrency`, `mirror` and `leasing` packages against three members. The Go
//! tests are in `go/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{Process, run, until};

use crate::etcdctl3::{Etcdctl, etcdctl_3_4_path};
use crate::members::Members;
use crate::network::run_in_new_netns;
use crate::programs::{
    ETCD_SOURCES, LONG_TIMEOUT, build_go_tests, command_with_clean_env, is_full_run_or_skip, require_package,
    source_path,
};

/// Name of the Go test during which this Rust harness must kill and restart cluster members.
const MEMBER_KILL_TEST: &str = "TestWhileMembersAreKilled";
const KILL_COUNT: usize = 6;
/// Number of mutex handoffs to wait for before each kill and each restart.
const MUTEX_HANDOFFS: usize = 10;

fn go_test_command(suite: &Path, members: &Members, name: &str) -> Command {
    let mut command = command_with_clean_env(suite, members.dir());
    command
        .env("ENDPOINTS", members.urls())
        .args(["-test.v", "-test.run", &format!("^{name}$")]);
    command
}

fn build_go_test_binary() -> PathBuf {
    require_package(ETCD_SOURCES, "golang-etcd-server-dev");
    build_go_tests("clientv3", &source_path("go"), &[])
}

#[test]
fn go_clientv3_recipes_work_and_survive_member_kills() {
    if !is_full_run_or_skip("Go's clientv3") {
        return;
    }
    let suite = build_go_test_binary();
    run_in_new_netns(|| {
        let mut members = Members::start();
        let listed = run(
            command_with_clean_env(&suite, members.dir()).arg("-test.list=."),
            LONG_TIMEOUT,
        );
        for name in listed.ok().lines().filter(|name| *name != MEMBER_KILL_TEST) {
            let finished = run(&mut go_test_command(&suite, &members, name), LONG_TIMEOUT);
            assert!(finished.ok().contains(&format!("--- PASS: {name} ")), "{finished:?}");
            println!("{name} passed");
        }

        let log = members.dir().join("bank.log");
        let mut bank = Process::start(&mut go_test_command(&suite, &members, MEMBER_KILL_TEST), &log);
        let mut wait_for_progress = || {
            let before = bank.output().matches("unlocked").count();
            until("mutex handoffs", LONG_TIMEOUT, || {
                assert_eq!(bank.exit_status(), None);
                (bank.output().matches("unlocked").count() >= before + MUTEX_HANDOFFS).then_some(())
            });
        };
        for round in 0..KILL_COUNT {
            wait_for_progress();
            let victim = (members.leader() + round % 2) % 3;
            members.kill(victim);
            wait_for_progress();
            members.restart(&[victim]);
        }
        Etcdctl::new(&etcdctl_3_4_path(), &members.urls(), members.dir()).run_ok("put /stop now");
        assert!(bank.wait(LONG_TIMEOUT).success());
        let output = bank.output();
        assert!(output.contains(&format!("--- PASS: {MEMBER_KILL_TEST} ")), "{output}");
        let transfers = output.lines().find(|line| line.ends_with("transfers")).unwrap();
        println!(
            "{KILL_COUNT} kills, {transfers}, {} mutex handoffs",
            output.matches("unlocked").count()
        );
    });
}
