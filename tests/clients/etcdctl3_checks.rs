//! The loads that etcdctl brings along, on Berth and on etcd at the same time, so that both meet the same machine.

use std::time::Duration;

use berth_harness::{Etcd, Scratch, run};

use crate::etcdctl3::{Etcdctl, newer};
use crate::network::in_own_network;
use crate::programs::is_full_run;
use crate::server::Server;

/// `check perf` writes for a minute.
const LONGEST: Duration = Duration::from_secs(240);

/// The lines in which a check gives its verdicts.
fn verdicts(etcdctl: &Etcdctl, line: &str) -> String {
    let finished = run(&mut etcdctl.command(line), LONGEST);
    let said = finished.stdout + &finished.stderr;
    // A progress bar may stand in front of one.
    let verdicts = said
        .lines()
        .filter_map(|line| line.get(line.find("FAIL").or(line.find("PASS"))?..));
    verdicts.collect::<Vec<_>>().join("; ")
}

#[test]
fn etcdctl_3_checks_performance_and_memory_beside_etcd() {
    if !is_full_run("etcdctl's checks") {
        return;
    }
    let program = newer();
    in_own_network(|| {
        let (server, scratch) = (Server::start(), Scratch::new());
        let etcd = Etcd::start(&scratch);
        let ours = Etcdctl::new(&program, &server.url(), server.folder());
        let theirs = Etcdctl::new(&program, &format!("http://{}", etcd.address()), scratch.path());
        for (line, passed) in [
            (
                "check perf --load s --auto-compact --auto-defrag",
                "PASS: Throughput",
            ),
            (
                "check datascale --load s --auto-compact",
                "PASS: Approximate system memory",
            ),
        ] {
            let (of_berth, of_etcd) = std::thread::scope(|scope| {
                let beside = scope.spawn(|| verdicts(&theirs, line));
                (verdicts(&ours, line), beside.join().unwrap())
            });
            println!("{line}\n  berth: {of_berth}\n  etcd:  {of_etcd}");
            // The slowest request tells of the machine, so it is only printed. A machine too busy for etcd proves no pace either.
            assert!(
                of_berth.contains("PASS") && !of_berth.contains("errors"),
                "{of_berth}"
            );
            assert!(
                of_berth.contains(passed) || !of_etcd.contains(passed),
                "{of_berth}"
            );
            assert_eq!(ours.ok("get / --prefix --keys-only --limit 1"), "");
        }
    });
}
