//! The disk under the engine's data directory is full: operations that need space fail, the rest keep
//! working, and everything recovers once space is freed.
#![allow(clippy::print_stdout, reason = "diagnostics belong in the test log")]

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{
    Disk, DockerCli, Engine, ProxyRules, Registry, RegistryProxy, Scratch, installed_docker_clis, need_root, run,
    until, write_busybox_rootfs,
};

use crate::berth;

/// Timeout for reaching an expected state.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Disk size, large enough for a debug build of the engine's built-in image. The backing file is sparse.
const DISK_SIZE_MIB: u64 = 1024;

/// An engine whose data is on a small disk.
struct SmallDiskEngine {
    engine: Engine,
    docker: DockerCli,
    /// The engine's data disk; `None` once it has been removed.
    disk: Option<Disk>,
    scratch: Scratch,
}

impl Drop for SmallDiskEngine {
    fn drop(&mut self) {
        // Delete the file that fills the disk, because tearing down the engine after a failed test needs free space.
        drop(std::fs::remove_file(self.scratch.join("engine").join("fill")));
        if std::thread::panicking() {
            println!("the engine's log:\n{}", self.engine.log());
        }
    }
}

impl SmallDiskEngine {
    fn new(mebibytes: u64) -> Self {
        need_root();
        let scratch = Scratch::new();
        let disk = Disk::new(scratch.join("disk.img"), scratch.join("engine"), mebibytes);
        let engine = Engine::start(&berth(), &scratch, &[]);
        let docker = installed_docker_clis(&engine.socket(), &scratch.join("docker-config")).remove(0);
        let rootfs = write_busybox_rootfs(scratch.path());
        docker.ok(&["import", &rootfs.to_string_lossy(), "app"]);
        Self {
            engine,
            docker,
            disk: Some(disk),
            scratch,
        }
    }

    fn container_state(&self, name: &str) -> String {
        self.docker
            .ok(&["inspect", "--format", "{{.State.Status}} {{.State.ExitCode}}", name])
    }

    fn finish(mut self) {
        self.engine.teardown();
        drop(self.disk.take());
        self.engine.leftovers().expect_none();
    }
}

#[test]
fn full_disk_keeps_containers_running_and_is_recoverable() {
    let mut small = SmallDiskEngine::new(DISK_SIZE_MIB);
    let docker = small.docker.clone();
    docker.ok(&["run", "-d", "--name", "stays", "app", "sleep", "1000"]);
    let script = "trap 'exit 5' TERM; while true; do echo word; sleep 0.02; done";
    docker.ok(&["run", "-d", "--name", "talks", "app", "sh", "-c", script]);
    // It waits for the full disk. An earlier log would give way, and so make space for a start.
    let script = "until [ -e /dev/shm/go ]; do sleep 0.02; done; while true; do seq 200; sleep 0.02; done";
    docker.ok(&["run", "-d", "--name", "tells", "app", "sh", "-c", script]);
    docker.ok(&["create", "--name", "waits", "app", "sleep", "1000"]);
    let fill_file = small.disk.as_ref().unwrap().fill();
    docker.ok(&["exec", "tells", "touch", "/dev/shm/go"]);
    // Create and rename work on a full disk because container metadata is written to reserved space. Start
    // fails because it needs free space for the container's files.
    docker.ok(&["create", "--name", "new", "app", "true"]);
    docker.ok(&["rename", "new", "renamed"]);
    let refused = docker.run(&["start", "waits"]);
    assert_ne!(refused.code, 0, "there is no space for its files");
    assert!(refused.stderr.contains("No space left on device"), "{}", refused.stderr);
    assert_eq!(docker.ok(&["exec", "stays", "echo", "there"]), "there");
    assert_eq!(docker.ok(&["ps", "--format", "{{.Names}}"]), "tells\ntalks\nstays");
    assert!(docker.ok(&["logs", "talks"]).starts_with("word\nword\n"));
    docker.ok(&["stop", "talks"]);
    assert_eq!(small.container_state("talks"), "exited 5");
    // The engine can restart repeatedly on a full disk and adopts the running containers.
    for _ in 0..3 {
        small.engine.kill();
        small.engine.restart();
    }
    assert_eq!(small.container_state("renamed"), "created 0");
    assert_eq!(docker.ok(&["exec", "stays", "echo", "there"]), "there");
    assert_eq!(small.container_state("talks"), "exited 5");
    assert_eq!(small.container_state("waits"), "created 128");
    docker.ok(&["rm", "talks"]);
    std::fs::remove_file(fill_file).unwrap();
    // Once space is freed, everything works without an engine restart, and the container log reports the dropped lines.
    let missing = "lines are missing here: No space left on device";
    until("the log to report dropped lines", TIMEOUT, || {
        let stderr = docker.run(&["logs", "tells"]).stderr;
        stderr.contains(missing).then_some(())
    });
    until("a container to run", TIMEOUT, || {
        let ran = docker.run(&["run", "--rm", "app", "echo", "again"]);
        (ran.code == 0).then_some(())
    });
    docker.ok(&["start", "waits"]);
    assert_eq!(small.container_state("waits"), "running 0");
    small.engine.kill();
    small.engine.restart();
    assert_eq!(small.container_state("stays"), "running 0");
    assert_eq!(small.container_state("waits"), "running 0");
    let all = docker.ok(&["ps", "-aq"]);
    for id in all.lines() {
        docker.ok(&["rm", "-f", id]);
    }
    small.finish();
}

#[test]
fn named_images_are_removed_from_a_full_disk() {
    let mut small = SmallDiskEngine::new(DISK_SIZE_MIB);
    let docker = small.docker.clone();
    docker.ok(&["create", "--name", "user", "app", "true"]);
    docker.ok(&["commit", "user", "first"]);
    docker.ok(&["commit", "--message", "another", "user", "second"]);
    let has_image = |name: &str| docker.run(&["image", "inspect", name]).code == 0;
    docker.ok(&["tag", "app", "alias"]);

    for (name, removal) in [("first", &["rmi", "first"][..]), ("second", &["image", "prune", "-af"])] {
        drop(small.disk.as_ref().unwrap().fill());
        docker.run(&["tag", "app", "more"]).assert_fails("No space left");
        assert!(has_image(name));
        docker.ok(removal);
        assert!(!has_image(name));
    }

    // This frees no space, since the image has another name.
    drop(small.disk.as_ref().unwrap().fill());
    docker.ok(&["rmi", "alias"]);

    small.engine.kill();
    small.engine.restart();
    let names = ["app", "first", "second", "alias"];
    assert_eq!(names.map(has_image), [true, false, false, false]);

    std::fs::remove_file(small.scratch.join("engine").join("fill")).unwrap();
    docker.ok(&["tag", "app", "alias"]);
    small.engine.kill();
    small.engine.restart();
    assert!(has_image("alias"));
    docker.ok(&["rm", "user"]);
    small.finish();
}

/// Fills the disk until only `mebibytes` MiB are free.
fn fill_disk_leaving(disk: &Path, mebibytes: u64) -> std::path::PathBuf {
    let free = free_mebibytes(disk);
    let path = disk.join("fill");
    let mut command = Command::new("fallocate");
    command.arg("-l").arg(format!("{}M", free - mebibytes)).arg(&path);
    run(&mut command, TIMEOUT).ok();
    path
}

#[test]
fn downloaded_layer_is_kept_when_disk_is_too_full_to_unpack() {
    /// Disk space in MiB that the engine keeps free for containers when it unpacks images.
    const RESERVED_MIB: u64 = 1024;
    let small = SmallDiskEngine::new(RESERVED_MIB + 600);
    let registry = Registry::start(&small.scratch);
    let gate = RegistryProxy::open(registry.address(), ProxyRules::default());
    // A layer of zeros: small when compressed, large when unpacked.
    let dir = small.scratch.join("long");
    std::fs::create_dir(&dir).unwrap();
    let zeros = File::create(dir.join("zeros")).unwrap();
    zeros.set_len(200 << 20).unwrap();
    let archive = small.scratch.join("long.tar");
    let mut command = Command::new("tar");
    command.arg("-cf").arg(&archive).arg("-C").arg(&dir).arg("zeros");
    run(&mut command, TIMEOUT).ok();
    let name = format!("{}/long:1", gate.address());
    let docker = &small.docker;
    docker.ok(&["import", &archive.to_string_lossy(), &name]);
    docker.ok(&["push", &name]);
    docker.ok(&["rmi", &name]);
    drop(gate.take_request_log());
    // Counts blob downloads that start from the beginning (no `Range` header). Every pull fetches the image
    // config, but the layer should be fetched only once.
    let full_downloads = || {
        let requests = gate.take_request_log().into_iter();
        let blobs = requests.filter(|line| line.starts_with("GET ") && line.contains("/blobs/"));
        blobs.filter(|line| !line.contains(" bytes=")).count()
    };
    let fill_file = fill_disk_leaving(&small.scratch.join("engine"), RESERVED_MIB + 40);
    docker.run(&["pull", &name]).assert_fails("less than 1 GiB is free");
    assert_eq!(full_downloads(), 2);
    std::fs::remove_file(fill_file).unwrap();
    docker.ok(&["pull", &name]);
    assert_eq!(full_downloads(), 1);
    docker.ok(&["rmi", &name]);
    drop(registry);
    small.finish();
}

fn free_mebibytes(disk: &Path) -> u64 {
    let mut command = Command::new("df");
    let free = run(command.args(["--output=avail", "-B1M"]).arg(disk), TIMEOUT);
    free.ok().lines().last().unwrap().trim().parse().unwrap()
}

#[test]
fn logs_give_way_to_a_full_disk_and_keep_their_last_lines() {
    let mut small = SmallDiskEngine::new(DISK_SIZE_MIB);
    let (docker, disk) = (small.docker.clone(), small.scratch.join("engine"));
    let print = |mebibytes: u32| format!("yes {} | head -c {mebibytes}m; echo; echo last", "x".repeat(4000));
    let last_line = |name: &str| docker.ok(&["logs", "--tail", "1", name]);

    // Nothing goes while there is space.
    docker.ok(&["run", "-d", "--name", "stopped", "app", "sh", "-c", &print(20)]);
    docker.ok(&["wait", "stopped"]);
    docker.ok(&["run", "--name", "crashed", "app", "echo", "the reason"]);
    assert!(docker.ok(&["logs", "stopped"]).len() > 20 << 20);

    // Without the daemon, the keeper stops a log at half of the reserve, which is a quarter of this disk.
    let flags = small.scratch.join("flags");
    std::fs::create_dir(&flags).unwrap();
    let script = format!(
        "until [ -e /flags/go ]; do sleep 0.1; done; {}; touch /flags/done; sleep 1000",
        print(350)
    );
    let bind = format!("{}:/flags", flags.display());
    let options = ["run", "-d", "--name", "loud", "--log-opt", "max-size=-1", "-v", &bind];
    docker.ok(&[&options[..], &["app", "sh", "-c", &script]].concat());
    let fill_file = fill_disk_leaving(&disk, 300);
    small.engine.kill();
    File::create(flags.join("go")).unwrap();
    until("the output to end", TIMEOUT, || {
        flags.join("done").exists().then_some(())
    });
    assert!(free_mebibytes(&disk) > 100);

    // The daemon frees the whole reserve, from the largest log.
    small.engine.restart();
    until("the reserve", TIMEOUT, || (free_mebibytes(&disk) > 230).then_some(()));
    assert_eq!(last_line("loud"), "last");
    assert!(docker.ok(&["logs", "stopped"]).len() > 20 << 20);

    // Other data takes all lines but the last.
    std::fs::remove_file(&fill_file).unwrap();
    fill_disk_leaving(&disk, 50);
    let logs = until("the stopped container's log to give way", TIMEOUT, || {
        Some(docker.run(&["logs", "stopped"])).filter(|logs| logs.stdout.len() < 1 << 20)
    });
    assert!(logs.stderr.contains("the disk was nearly full"), "{}", logs.stderr);
    assert_eq!(
        ["stopped", "loud", "crashed"].map(last_line),
        ["last", "last", "the reason"]
    );

    std::fs::remove_file(fill_file).unwrap();
    docker.ok(&["rm", "-f", "stopped", "loud", "crashed"]);
    small.finish();
}
