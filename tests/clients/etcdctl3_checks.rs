//! Runs etcdctl's built-in load tests against Berth and etcd concurrently, so that both see the same machine load.

use std::time::Duration;

use berth_harness::{Etcd, Scratch, run};

use crate::etcdctl3::{Etcdctl, etcdctl_3_5_path};
use crate::network::run_in_new_netns;
use crate::programs::is_full_run_or_skip;
use crate::server::Server;

/// Timeout for an `etcdctl check` command; `check perf` alone writes for a minute.
const CHECK_TIMEOUT: Duration = Duration::from_secs(240);

/// Runs an `etcdctl check` command and returns its PASS and FAIL lines.
fn run_etcdctl_check(etcdctl: &Etcdctl, line: &str) -> String {
    let finished = run(&mut etcdctl.command(line), CHECK_TIMEOUT);
    let output = finished.stdout + &finished.stderr;
    // A progress bar may precede the result on the same line.
    let verdicts = output
        .lines()
        .filter_map(|line| line.get(line.find("FAIL").or(line.find("PASS"))?..));
    verdicts.collect::<Vec<_>>().join("; ")
}

#[test]
fn etcdctl_3_perf_and_datascale_checks_compare_with_etcd() {
    if !is_full_run_or_skip("etcdctl's checks") {
        return;
    }
    let program = etcdctl_3_5_path();
    run_in_new_netns(|| {
        let (server, scratch) = (Server::start(), Scratch::new());
        let etcd = Etcd::start(&scratch);
        let ours = Etcdctl::new(&program, &server.url(), server.dir());
        let theirs = Etcdctl::new(&program, &format!("http://{}", etcd.address()), scratch.path());
        for (line, passed) in [
            ("check perf --load s --auto-compact --auto-defrag", "PASS: Throughput"),
            (
                "check datascale --load s --auto-compact",
                "PASS: Approximate system memory",
            ),
        ] {
            let (berth_result, etcd_result) = std::thread::scope(|scope| {
                let etcd_thread = scope.spawn(|| run_etcdctl_check(&theirs, line));
                (run_etcdctl_check(&ours, line), etcd_thread.join().unwrap())
            });
            println!("{line}\n  berth: {berth_result}\n  etcd:  {etcd_result}");
            // Maximum latency depends on the machine, so it is only printed. Throughput is not asserted if
            // the machine is too busy for etcd to pass.
            assert!(
                berth_result.contains("PASS") && !berth_result.contains("errors"),
                "{berth_result}"
            );
            assert!(
                berth_result.contains(passed) || !etcd_result.contains(passed),
                "{berth_result}"
            );
            assert_eq!(ours.run_ok("get / --prefix --keys-only --limit 1"), "");
        }
    });
}
