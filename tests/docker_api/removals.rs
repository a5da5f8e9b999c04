//! Removing containers, volumes and networks: no blocking of other requests, crash recovery, and what is kept.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_harness::{run, until};

use crate::kills::RawApiClient;
use crate::{TestBench, skip_on_reference};

/// Timeout for waits, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Number of files to create: enough that deleting them takes much longer than creating a container.
const FILE_COUNT: u32 = 60_000;

fn run_ip(args: &[&str]) -> String {
    run(Command::new("ip").args(args), TIMEOUT).ok().to_owned()
}

/// Mounts a tmpfs on a directory, creating it if needed, so that it cannot be removed.
fn mount_over(directory: &Path) {
    std::fs::create_dir_all(directory).unwrap();
    let mut mount = Command::new("mount");
    run(mount.args(["-t", "tmpfs", "none"]).arg(directory), TIMEOUT).ok();
}

#[test]
fn pruning_large_volume_does_not_block_container_creation() {
    if skip_on_reference("writes to Berth's data directory") {
        return;
    }
    let bench = TestBench::new();
    let api = RawApiClient::new(&bench);
    let names = || bench.docker.ok(&["volume", "ls", "-q"]);
    bench.docker.ok(&["volume", "create", "full"]);
    let data = bench.data_dir().join("volumes/full/_data");
    for number in 0..FILE_COUNT {
        std::fs::write(data.join(number.to_string()), "").unwrap();
    }
    let prune_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let prune = scope.spawn(|| {
            let response = api.expect_status("POST", "/volumes/prune?filters={%22all%22:[%22true%22]}", "", 200);
            prune_done.store(true, Ordering::SeqCst);
            response.json()["VolumesDeleted"].to_string()
        });
        until("the volume to disappear from the list", TIMEOUT, || {
            names().is_empty().then_some(())
        });
        let config = r#"{"Image":"app","Cmd":["true"]}"#;
        api.expect_status("POST", "/containers/create?name=quick", config, 201);
        assert!(
            !prune_done.load(Ordering::SeqCst),
            "the container was created only after the prune"
        );
        assert_eq!(prune.join().unwrap(), r#"["full"]"#);
    });
    let left = std::fs::read_dir(bench.data_dir().join("volumes")).unwrap();
    assert_eq!(left.count(), 0);
    bench.docker.ok(&["rm", "quick"]);
    bench.finish();
}

#[test]
fn interrupted_removal_deletes_anonymous_volumes_after_restart() {
    if skip_on_reference("kills Berth's own process") {
        return;
    }
    let mut bench = TestBench::new();
    for name in ["box", "kept"] {
        bench
            .docker
            .ok(&["create", "--name", name, "-v", "/data", "app", "true"]);
    }
    let id = bench.docker.ok(&["inspect", "-f", "{{.Id}}", "box"]);
    // Mount over the container's directory so that it cannot be deleted, and the removal stays in progress.
    let busy = bench.data_dir().join("containers").join(id);
    mount_over(&busy);
    let api = RawApiClient::new(&bench);
    let target = "/containers/box?v=1".to_owned();
    let removal = std::thread::spawn(move || api.request("DELETE", &target, ""));
    let state = || bench.docker.run(&["inspect", "-f", "{{.State.Status}}", "box"]).stdout;
    until("the removal to start", TIMEOUT, || {
        (state().trim() == "removing").then_some(())
    });
    bench.engine.kill();
    drop(removal.join().unwrap());
    run(Command::new("umount").arg(&busy), TIMEOUT).ok();
    bench.engine.restart();
    let names = || bench.docker.ok(&["ps", "-a", "--format", "{{.Names}}"]);
    until("the removal to finish", TIMEOUT, || (names() == "kept").then_some(()));
    // The container that was not removed keeps its anonymous volume.
    let volumes = bench.docker.ok(&["volume", "ls", "-q"]);
    assert_eq!(volumes.lines().count(), 1, "{volumes}");
    // A rejected `rm -v` deletes no volumes, neither now nor in a later removal.
    bench
        .docker
        .ok(&["run", "-d", "--name", "runs", "-v", "/data", "app", "sleep", "1000"]);
    assert_ne!(bench.docker.run(&["rm", "-v", "runs"]).code, 0);
    bench.docker.ok(&["rm", "-f", "runs"]);
    assert_eq!(bench.docker.ok(&["volume", "ls", "-q"]).lines().count(), 2);
    bench.docker.ok(&["rm", "-v", "kept"]);
    bench.finish();
}

#[test]
fn file_deletion_is_asynchronous_and_resumes_after_restart() {
    if skip_on_reference("modifies Berth's data directory") {
        return;
    }
    let mut bench = TestBench::new();
    let containers = bench.data_dir().join("containers");
    let left = || std::fs::read_dir(&containers).unwrap().count();
    let ids = ["full", "half"].map(|name| {
        bench.docker.ok(&["run", "--name", name, "app", "true"]);
        bench.docker.ok(&["inspect", "-f", "{{.Id}}", name])
    });
    // Stall the background deletion of the container's files by placing a mount point, which cannot be
    // deleted, among them.
    let busy = containers.join(&ids[0]).join("upper/busy");
    mount_over(&busy);
    bench.docker.ok(&["rm", "full"]);
    assert_eq!(left(), 2, "rm returns before the files are deleted");
    bench.engine.kill();
    let busy = containers.join(format!(".{}/upper/busy", ids[0]));
    run(Command::new("umount").arg(&busy), TIMEOUT).ok();
    // Simulate a crash halfway through a removal: the directory has been renamed, but the record still exists.
    let half = &ids[1];
    std::fs::rename(containers.join(half), containers.join(format!(".{half}"))).unwrap();
    bench.engine.restart();
    until("both to be gone", TIMEOUT, || {
        let names = bench.docker.ok(&["ps", "-a", "--format", "{{.Names}}"]);
        (names.is_empty() && left() == 0).then_some(())
    });
    bench.finish();
}

/// A bridge created by the test and deleted on drop.
pub(crate) struct Bridge(pub(crate) String);

impl Drop for Bridge {
    fn drop(&mut self) {
        drop(Command::new("ip").args(["link", "delete", &self.0]).output());
    }
}

#[test]
fn preexisting_bridge_survives_network_removal() {
    if skip_on_reference("checks the host for leaked Berth resources") {
        return;
    }
    let mut bench = TestBench::new();
    let bridge = Bridge(format!("op{}", bench.scratch.name().trim_start_matches('b')));
    let name = &bridge.0;
    run_ip(&["link", "add", name, "type", "bridge"]);
    let option = format!("com.docker.network.bridge.name={name}");
    let subnet = crate::networks::unique_subnet(&bench, 1);
    let create = ["network", "create", "--subnet", &subnet, "-o", &option, "lent"];
    bench.docker.ok(&create);
    let echo = ["run", "--rm", "--network", "lent", "app", "echo", "there"];
    assert_eq!(bench.docker.ok(&echo), "there");
    // Even after a restart, the engine must remember that it did not create this bridge and must not delete it.
    bench.engine.kill();
    bench.engine.restart();
    bench.docker.ok(&["network", "rm", "lent"]);
    let left = run_ip(&["-4", "-o", "addr", "show", "dev", name]);
    assert_eq!(left, "", "the bridge remains, without the network's address");
    // The bridge also survives engine teardown.
    bench.docker.ok(&create);
    bench.engine.teardown();
    run_ip(&["link", "show", "dev", name]);
    drop(bridge);
    bench.engine.leftovers().expect_none();
}
