//! Namespaces that are shared with the host or with another container.

use std::fs;
use std::time::Duration;

use berth_harness::until;

use crate::{TestBench, skip_on_reference, with_each_client};

fn sh(bench: &TestBench, flags: &[&str], script: &str) -> String {
    bench
        .docker
        .ok(&[&["run", "--rm"], flags, &["app", "sh", "-c", script]].concat())
}

fn assert_run_fails(bench: &TestBench, flags: &[&str], expected: &str) {
    let finished = bench
        .docker
        .run(&[&["run", "--rm"], flags, &["app", "true"]].concat());
    assert_ne!(finished.code, 0, "{flags:?}");
    assert!(
        finished.stderr.contains(expected),
        "{expected} is missing in {}",
        finished.stderr
    );
}

/// A namespace of the container, as the link in its procfs.
fn namespace(bench: &TestBench, flags: &[&str], kind: &str) -> String {
    let line = sh(bench, flags, &format!("ls -l /proc/self/ns/{kind}"));
    line.rsplit(' ').next().unwrap().to_owned()
}

/// The command of the container `one`, as its procfs has it.
const SLEEP_CMDLINE: &str = "sleep\x001234\0";

fn host_namespace(kind: &str) -> String {
    fs::read_link(format!("/proc/self/ns/{kind}"))
        .unwrap()
        .to_string_lossy()
        .into_owned()
}

#[test]
fn host_namespaces_can_be_shared() {
    let bench = TestBench::new();
    assert_eq!(
        namespace(&bench, &["--pid", "host"], "pid"),
        host_namespace("pid")
    );
    assert_eq!(
        namespace(&bench, &["--ipc", "host"], "ipc"),
        host_namespace("ipc")
    );
    assert_eq!(
        namespace(&bench, &["--uts", "host"], "uts"),
        host_namespace("uts")
    );
    assert_eq!(
        namespace(&bench, &["--userns", "host"], "user"),
        host_namespace("user")
    );
    for (flags, kind) in [
        (["--pid", "host"], "ipc"),
        (["--ipc", "host"], "pid"),
        (["--uts", "host"], "pid"),
    ] {
        assert_ne!(namespace(&bench, &flags, kind), host_namespace(kind), "{flags:?}");
    }
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(sh(&bench, &["--uts", "host"], "hostname"), name.trim());
    assert_eq!(fs::read_to_string("/proc/sys/kernel/hostname").unwrap(), name);
    // The score is that of the container, not of the host's first process.
    let before = fs::read_to_string("/proc/1/oom_score_adj").unwrap();
    assert_eq!(
        sh(
            &bench,
            &["--pid", "host", "--oom-score-adj", "400"],
            "cat /proc/self/oom_score_adj"
        ),
        "400"
    );
    assert_eq!(fs::read_to_string("/proc/1/oom_score_adj").unwrap(), before);
    // Everything of a container ends with it, although the kernel does not see to it.
    let script = "sleep 4242 & exit 0";
    sh(&bench, &["--pid", "host"], script);
    let left = sh(&bench, &["--pid", "host"], "ps");
    assert!(!left.contains("sleep 4242"), "{left}");
    bench.finish();
}

#[test]
fn another_containers_namespaces_can_be_joined() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "one",
            "--hostname",
            "first",
            "--ipc",
            "shareable",
            "app",
            "sh",
            "-c",
            "echo shared > /dev/shm/note; exec sleep 1234",
        ]);
        let inside = |kind: &str| {
            let line = docker.ok(&["exec", "one", "ls", "-l", &format!("/proc/self/ns/{kind}")]);
            line.rsplit(' ').next().unwrap().to_owned()
        };
        assert_eq!(
            namespace(bench, &["--network", "container:one"], "net"),
            inside("net")
        );
        assert_eq!(
            namespace(bench, &["--pid", "container:one"], "pid"),
            inside("pid")
        );
        assert_eq!(
            namespace(bench, &["--ipc", "container:one"], "ipc"),
            inside("ipc")
        );
        assert!(sh(bench, &["--pid", "container:one"], "ps").contains("sleep 1234"));
        // Those of the container, and nobody else's.
        assert_eq!(
            sh(bench, &["--pid", "container:one"], "cat /proc/1/cmdline"),
            SLEEP_CMDLINE
        );
        assert_eq!(
            sh(bench, &["--ipc", "container:one"], "cat /dev/shm/note"),
            "shared"
        );
        let network = sh(
            bench,
            &["--network", "container:one"],
            "hostname; cat /etc/hostname; ip addr show eth0",
        );
        let address = bench.address("one");
        assert!(
            network.starts_with("first\nfirst\n") && network.contains(&address),
            "{network}"
        );
        // A second process in such a container sees the same.
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "two",
            "--pid",
            "container:one",
            "--network",
            "container:one",
            "app",
            "sleep",
            "77",
        ]);
        let output = docker.ok(&["exec", "two", "ps"]);
        assert!(
            output.contains("sleep 1234") && output.contains("sleep 77"),
            "{output}"
        );
        docker.ok(&["rm", "-f", "two", "one"]);
    });
}

/// Joins the processes of the container `one`, and with them its users.
const JOIN_FLAGS: [&str; 4] = ["--network", "container:one", "--pid", "container:one"];

/// An engine whose containers have users of their own, and the container `one`.
fn start_with_userns() -> TestBench {
    let bench = TestBench::start(&["--userns-range", "1000000+65536"], |clients| {
        clients.into_iter().next().unwrap()
    });
    let line = ["run", "-d", "--name", "one", "--ipc", "shareable"];
    bench.docker.ok(&[&line[..], &["app", "sleep", "1234"]].concat());
    bench
}

#[test]
fn pid_namespace_can_be_joined_with_userns() {
    if skip_on_reference("the users of containers are a setting of the daemon") {
        return;
    }
    let bench = start_with_userns();
    let docker = &bench.docker;
    let inside = |kind: &str| {
        let line = docker.ok(&["exec", "one", "ls", "-l", &format!("/proc/1/ns/{kind}")]);
        line.rsplit(' ').next().unwrap().to_owned()
    };
    for kind in ["user", "pid", "net"] {
        assert_eq!(namespace(&bench, &JOIN_FLAGS, kind), inside(kind), "{kind}");
    }
    for kind in ["mnt", "uts", "ipc", "cgroup"] {
        assert_ne!(namespace(&bench, &JOIN_FLAGS, kind), inside(kind), "{kind}");
        assert_ne!(
            namespace(&bench, &JOIN_FLAGS, kind),
            host_namespace(kind),
            "{kind}"
        );
    }
    assert_eq!(sh(&bench, &JOIN_FLAGS, "cat /proc/1/cmdline"), SLEEP_CMDLINE);
    let shown = sh(
        &bench,
        &[&JOIN_FLAGS[..], &["-t", "-u", "app"]].concat(),
        "id -u; busybox tty; ls -ln /dev/pts/0 | busybox awk '{print $3}'; echo x > /dev/tty",
    );
    assert_eq!(shown.replace('\r', ""), "1000\n/dev/pts/0\n1000\nx");
    let line = ["run", "-d", "--name", "two"];
    docker.ok(&[&line[..], &JOIN_FLAGS, &["app", "sleep", "77"]].concat());
    let output = docker.ok(&["exec", "two", "ps"]);
    assert!(
        output.contains("sleep 1234") && output.contains("sleep 77"),
        "{output}"
    );
    let pid = docker.inspect("two", "/State/Pid");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(
        status.contains("Uid:\t1000000\t1000000\t1000000\t1000000"),
        "{status}"
    );
    // Without the first of them there are no others.
    docker.ok(&["kill", "one"]);
    assert_eq!(docker.ok(&["wait", "two"]), "137");
    docker.ok(&["rm", "-f", "two", "one"]);
    bench.finish();
}

#[test]
fn limits_apply_in_new_and_joined_user_namespaces() {
    if skip_on_reference("the users of containers are a setting of the daemon") {
        return;
    }
    let bench = start_with_userns();
    let limits = [
        "--ulimit",
        "nofile=1234:2345",
        "--ulimit",
        "nproc=1:1",
        "--oom-score-adj",
        "321",
        "--sysctl",
        "kernel.shmmax=10000",
        "-w",
        "/made",
    ];
    let command = "pwd; exec cat /proc/self/limits /proc/self/oom_score_adj /proc/sys/kernel/shmmax";
    // Also those that allow one process, where the way in takes two.
    for join_flags in [&[][..], &JOIN_FLAGS] {
        let output = sh(&bench, &[join_flags, &limits].concat(), command);
        assert!(
            output.starts_with("/made\n") && output.ends_with("\n321\n10000"),
            "{output}"
        );
        for expected in ["Max open files 1234 2345", "Max processes 1 1"] {
            let normalize = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
            let mut lines = output.lines().map(normalize);
            assert!(
                lines.any(|line| line.starts_with(expected)),
                "{expected}: {output}"
            );
        }
    }
    bench.docker.ok(&["rm", "-f", "one"]);
    bench.finish();
}

#[test]
fn pid_join_is_rejected_when_target_has_mounted_over_proc() {
    if skip_on_reference("dockerd mounts a procfs among the processes that are shared") {
        return;
    }
    let bench = TestBench::new();
    for (number, script) in [
        "busybox mount -t tmpfs none /proc",
        "busybox mount --bind /host /proc",
        "busybox mount --bind /proc/1 /proc",
    ]
    .into_iter()
    .enumerate()
    {
        let name = format!("box{number}");
        let line = ["run", "-d", "--name", &name, "--cap-add", "SYS_ADMIN"];
        let more = ["--security-opt", "seccomp=unconfined", "-v", "/proc:/host", "app"];
        let script = format!("{script} && echo done; exec sleep 1000");
        bench
            .docker
            .ok(&[&line[..], &more, &["sh", "-c", &script]].concat());
        until("its mount", Duration::from_secs(30), || {
            (bench.docker.ok(&["logs", &name]) == "done").then_some(())
        });
        let pid_mode = format!("container:{name}");
        assert_run_fails(&bench, &["--pid", &pid_mode], "join the process namespace");
        bench.docker.ok(&["rm", "-f", &name]);
    }
    bench.finish();
}

#[test]
fn invalid_namespace_joins_are_reported() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    assert_run_fails(
        &bench,
        &["--network", "container:nobody"],
        "No such container: nobody",
    );
    assert_run_fails(
        &bench,
        &["--pid", "container:nobody"],
        "No such container: nobody",
    );
    docker.ok(&["create", "--name", "still", "app", "sleep", "1000"]);
    assert_run_fails(
        &bench,
        &["--network", "container:still"],
        "cannot join network of a non running container",
    );
    assert_run_fails(&bench, &["--pid", "container:still"], "is not running");
    assert_run_fails(&bench, &["--ipc", "container:still"], "is not running");
    docker.ok(&["start", "still"]);
    assert_run_fails(&bench, &["--ipc", "container:still"], "non-shareable IPC");
    assert_run_fails(&bench, &["--pid", "sideways"], "PID");
    // Its own shared memory, or none at all.
    assert_eq!(
        sh(&bench, &["--ipc", "none"], "grep -c /dev/shm /proc/mounts; true"),
        "0"
    );
    assert_eq!(
        sh(
            &bench,
            &["--ipc", "private"],
            "grep -c /dev/shm /proc/mounts; true"
        ),
        "1"
    );
    docker.ok(&["rm", "-f", "still"]);
    bench.finish();
}
