//! A container's storage hangs: `stop` and `restart` fail and name the file that the container is blocked on.

use std::time::Duration;

use berth_harness::{Disk, until};

use crate::{TestBench, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn a_container_whose_storage_hangs_does_not_hang_its_clients() {
    if skip_on_reference("a Berth-specific error message") {
        return;
    }
    /// Size of the test disk in MiB, just large enough to hold a filesystem.
    const DISK_SIZE_MIB: u64 = 16;
    let mut bench = TestBench::new();
    let disk = Disk::new(
        bench.scratch.join("disk.img"),
        bench.scratch.join("disk"),
        DISK_SIZE_MIB,
    );
    let docker = bench.docker.clone();
    let mount = format!("{}:/data", bench.scratch.join("disk").display());
    let write = "while true; do echo more >> /data/file; sleep 0.05; done";
    for name in ["stops", "returns"] {
        docker.ok(&["run", "-d", "--name", name, "-v", &mount, "app", "sh", "-c", write]);
    }
    disk.freeze();
    // The disk stays frozen until both commands have returned, so neither can wait for it.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            docker
                .run(&["stop", "-t", "1", "stops"])
                .assert_fails("waits for /data/file")
        });
        scope.spawn(|| {
            docker
                .run(&["restart", "-t", "1", "returns"])
                .assert_fails("waits for /data/file")
        });
    });
    let state = |name: &str| docker.ok(&["inspect", "--format", "{{.State.Status}}", name]);
    assert_eq!(state("stops"), "running");
    let before = docker.inspect("returns", "/State/Pid");
    disk.unfreeze();
    until("the stop and the restart to complete", TIMEOUT, || {
        let now = docker.inspect("returns", "/State/Pid");
        (state("stops") == "exited" && state("returns") == "running" && now != before).then_some(())
    });
    docker.ok(&["rm", "-f", "stops", "returns"]);
    drop(disk);
    bench.engine.finish();
}
