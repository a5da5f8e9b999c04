//! Volumes with `local` driver options, as used in Compose files: a bind-mounted host directory or a tmpfs.

use std::fs;

use crate::TestBench;

pub(crate) fn mounts_below(path: &std::path::Path) -> usize {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let below = path.display().to_string();
    table
        .lines()
        .filter(|line| line.split(' ').nth(4).is_some_and(|at| at.starts_with(&below)))
        .count()
}

fn create_volume(bench: &TestBench, name: &str, options: &[&str]) -> berth_harness::CommandOutput {
    let flags = options.iter().flat_map(|option| ["--opt", option]);
    let args: Vec<&str> = ["volume", "create"].into_iter().chain(flags).chain([name]).collect();
    bench.docker.run(&args)
}

fn run_in(directory: &std::path::Path, script: &str) {
    let mut shell = std::process::Command::new("sh");
    shell.args(["-ec", script]).current_dir(directory);
    berth_harness::run(&mut shell, std::time::Duration::from_secs(30)).ok();
}

#[test]
fn volumes_leave_the_mounts_of_the_host_and_their_files() {
    let bench = TestBench::new();
    let (docker, disks) = (&bench.docker, bench.scratch.join("disks"));
    run_in(
        bench.scratch.path(),
        "for name in disks a b; do mkdir $name; mount --make-shared -t tmpfs disk $name; cd $name; done; echo 1 > file",
    );
    let device = format!("device={}", disks.display());
    create_volume(&bench, "disks", &["type=none", "o=rbind", &device]).ok();
    assert_eq!(docker.ok(&["run", "--rm", "-v", "disks:/d", "app", "ls", "/d"]), "a");
    assert_eq!(mounts_below(&disks), 3);

    let volumes = bench.data_dir().join("volumes");
    let binds = "mount --rbind $device _data; mkdir old; mount --bind $device/a/b old";
    run_in(&volumes.join("disks"), &format!("{device}; {binds}"));
    let refused = docker.run(&["volume", "rm", "disks"]);
    refused.assert_fails("volumes/disks/old: unmount it first");
    assert_eq!(docker.ok(&["volume", "ls", "-q"]), "disks");

    run_in(&volumes, "umount disks/old");
    docker.ok(&["volume", "rm", "disks"]);
    assert_eq!(fs::read_to_string(disks.join("a/b/file")).unwrap(), "1\n");
    assert_eq!(mounts_below(&volumes), 0);
    run_in(&volumes, &format!("{device}; umount -R $device"));
    bench.finish();
}

#[test]
fn empty_options_make_an_ordinary_volume() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    create_volume(&bench, "created", &["type=", "o=", "device="]).ok();
    create_volume(&bench, "half", &["type=nfs", "o=", "device="]).assert_fails("device");

    for name in ["created", "implied"] {
        let mount = format!("src={name},dst=/d,volume-opt=type=,volume-opt=o=,volume-opt=device=");
        docker.ok(&["run", "--rm", "--mount", &mount, "app", "touch", "/d/kept"]);
        assert_eq!(
            docker.ok(&["run", "--rm", "--mount", &mount, "app", "ls", "/d"]),
            "kept"
        );
        assert_eq!(docker.ok(&["volume", "inspect", "-f", "{{len .Options}}", name]), "0");
    }
    bench.finish();
}

#[test]
fn volume_can_bind_a_host_directory() {
    let mut bench = TestBench::new();
    let host_dir = bench.scratch.join("place");
    fs::create_dir(&host_dir).unwrap();
    let device = format!("device={}", host_dir.display());
    create_volume(&bench, "host", &["type=none", "o=bind", &device]).ok();
    create_volume(&bench, "still", &["type=none", "o=bind,ro", &device]).ok();
    let docker = &bench.docker;
    let volumes = bench.data_dir().join("volumes");
    let shown = docker.ok(&["volume", "inspect", "-f", "{{.Options.o}} {{.Options.type}}", "host"]);
    assert_eq!(shown, "bind none");
    docker.ok(&[
        "run",
        "--rm",
        "-v",
        "host:/d",
        "app",
        "sh",
        "-c",
        "echo inside > /d/file",
    ]);
    assert_eq!(fs::read_to_string(host_dir.join("file")).unwrap(), "inside\n");
    assert_eq!(mounts_below(&volumes), 0, "an unused volume is unmounted");
    docker
        .run(&["run", "--rm", "-v", "still:/d", "app", "touch", "/d/new"])
        .assert_fails("Read-only");
    // `docker cp` works while the container is stopped, and a restarted engine still knows which containers
    // use the volume.
    docker.ok(&["create", "--name", "box", "-v", "host:/d", "app", "sleep", "1000"]);
    fs::write(bench.scratch.join("copied"), "by cp\n").unwrap();
    docker.ok(&["cp", &bench.scratch.join("copied").to_string_lossy(), "box:/d/copied"]);
    assert_eq!(fs::read_to_string(host_dir.join("copied")).unwrap(), "by cp\n");
    docker.ok(&["start", "box"]);
    assert_eq!(mounts_below(&volumes), 1);
    bench.engine.restart();
    let docker = &bench.docker;
    assert_eq!(docker.ok(&["exec", "box", "cat", "/d/file"]), "inside");
    docker.ok(&["rm", "-f", "box"]);
    assert_eq!(mounts_below(&volumes), 0);
    docker.ok(&["volume", "rm", "host", "still"]);
    assert!(
        host_dir.join("file").exists(),
        "removing the volume keeps the host directory's files"
    );
    bench.finish();
}

#[test]
fn tmpfs_volume_is_shared_while_in_use() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    create_volume(&bench, "mem", &["type=tmpfs", "device=tmpfs", "o=size=1m,uid=7"]).ok();
    docker.ok(&["run", "-d", "--name", "one", "-v", "mem:/m", "app", "sleep", "1000"]);
    docker.ok(&["exec", "one", "sh", "-c", "echo a > /m/a"]);
    let other = [
        "run",
        "--rm",
        "-v",
        "mem:/m",
        "app",
        "sh",
        "-c",
        "cat /m/a && stat -c %u /m",
    ];
    assert_eq!(docker.ok(&other), "a\n7");
    docker.ok(&["rm", "-f", "one"]);
    docker.run(&other).assert_fails("/m/a");
    // Compose passes the driver options as part of the mount.
    let mount = "type=volume,source=made,target=/m,volume-opt=type=tmpfs,volume-opt=device=tmpfs,volume-opt=o=size=2m";
    let size = docker.ok(&[
        "run",
        "--rm",
        "--mount",
        mount,
        "app",
        "sh",
        "-c",
        "df -k /m | tail -n1",
    ]);
    assert!(size.contains("2048"), "{size}");
    docker.ok(&["volume", "rm", "mem", "made"]);
    bench.finish();
}

#[test]
fn invalid_volume_options_are_reported() {
    let bench = TestBench::new();
    create_volume(&bench, "half", &["type=none"]).assert_fails("missing required option: \"device\"");
    create_volume(&bench, "size", &["size=1g"]).assert_fails("a quota for a volume");
    create_volume(&bench, "gone", &["type=none", "o=bind", "device=/nothing/here"]).ok();
    let docker = &bench.docker;
    docker
        .run(&["run", "--rm", "-v", "gone:/d", "app", "true"])
        .assert_fails("volume gone: mounting it: No such file or directory");
    docker.ok(&["volume", "rm", "gone"]);
    bench.finish();
}
