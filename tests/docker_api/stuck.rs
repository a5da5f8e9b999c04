//! The storage under a container hangs: whoever wants the container to end is told in time what it waits for.

use std::time::{Duration, Instant};

use berth_harness::{Disk, until};

use crate::{Bench, skipped};

const PATIENCE: Duration = Duration::from_secs(30);

/// In a second, the grace time, and what the engine gives a killed process.
const IN_TIME: Duration = Duration::from_secs(20);

#[test]
fn a_container_whose_storage_hangs_does_not_hang_its_clients() {
    if skipped("a message of Berth's") {
        return;
    }
    /// Room for a file system.
    const MEBIBYTES: u64 = 16;
    let mut bench = Bench::new();
    let disk = Disk::new(
        bench.scratch.join("disk.img"),
        bench.scratch.join("disk"),
        MEBIBYTES,
    );
    let docker = bench.docker.clone();
    let mount = format!("{}:/data", bench.scratch.join("disk").display());
    let write = "while true; do echo more >> /data/file; sleep 0.05; done";
    for name in ["stops", "returns"] {
        docker.ok(&[
            "run", "-d", "--name", name, "-v", &mount, "app", "sh", "-c", write,
        ]);
    }
    disk.stall();
    let begun = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            docker
                .run(&["stop", "-t", "1", "stops"])
                .refused("waits for /data/file")
        });
        scope.spawn(|| {
            docker
                .run(&["restart", "-t", "1", "returns"])
                .refused("waits for /data/file")
        });
    });
    assert!(begun.elapsed() < IN_TIME, "{:?}", begun.elapsed());
    let state = |name: &str| docker.ok(&["inspect", "--format", "{{.State.Status}}", name]);
    assert_eq!(state("stops"), "running");
    let before = docker.inspect("returns", "/State/Pid");
    disk.go_on();
    until("both wishes to come true", PATIENCE, || {
        let now = docker.inspect("returns", "/State/Pid");
        (state("stops") == "exited" && state("returns") == "running" && now != before).then_some(())
    });
    docker.ok(&["rm", "-f", "stops", "returns"]);
    drop(disk);
    bench.engine.finish();
}
