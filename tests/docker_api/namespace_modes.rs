//! Namespaces that are shared with the host or with another container.

use std::fs;
use std::time::Duration;

use berth_harness::until;

use crate::{TestBench, skip_on_reference, with_each_client};

fn run_shell_script(bench: &TestBench, flags: &[&str], script: &str) -> String {
    bench
        .docker
        .ok(&[&["run", "--rm"], flags, &["app", "sh", "-c", script]].concat())
}

fn assert_run_fails(bench: &TestBench, flags: &[&str], expected: &str) {
    let finished = bench.docker.run(&[&["run", "--rm"], flags, &["app", "true"]].concat());
    assert_ne!(finished.code, 0, "{flags:?}");
    assert!(
        finished.stderr.contains(expected),
        "{expected} is missing in {}",
        finished.stderr
    );
}

/// Returns the target of `/proc/self/ns/<kind>` in a new container.
fn container_namespace_id(bench: &TestBench, flags: &[&str], kind: &str) -> String {
    let line = run_shell_script(bench, flags, &format!("ls -l /proc/self/ns/{kind}"));
    line.rsplit(' ').next().unwrap().to_owned()
}

/// The `/proc/1/cmdline` of the container `one`.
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
        container_namespace_id(&bench, &["--pid", "host"], "pid"),
        host_namespace("pid")
    );
    assert_eq!(
        container_namespace_id(&bench, &["--ipc", "host"], "ipc"),
        host_namespace("ipc")
    );
    assert_eq!(
        container_namespace_id(&bench, &["--uts", "host"], "uts"),
        host_namespace("uts")
    );
    assert_eq!(
        container_namespace_id(&bench, &["--userns", "host"], "user"),
        host_namespace("user")
    );
    for (flags, kind) in [
        (["--pid", "host"], "ipc"),
        (["--ipc", "host"], "pid"),
        (["--uts", "host"], "pid"),
    ] {
        assert_ne!(
            container_namespace_id(&bench, &flags, kind),
            host_namespace(kind),
            "{flags:?}"
        );
    }
    let name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(run_shell_script(&bench, &["--uts", "host"], "hostname"), name.trim());
    assert_eq!(fs::read_to_string("/proc/sys/kernel/hostname").unwrap(), name);
    // `--oom-score-adj` applies to the container's process, not to the host's PID 1.
    let before = fs::read_to_string("/proc/1/oom_score_adj").unwrap();
    assert_eq!(
        run_shell_script(
            &bench,
            &["--pid", "host", "--oom-score-adj", "400"],
            "cat /proc/self/oom_score_adj"
        ),
        "400"
    );
    assert_eq!(fs::read_to_string("/proc/1/oom_score_adj").unwrap(), before);
    // With `--pid host`, background processes must still be killed when the container exits, although no PID
    // namespace teardown does that.
    let script = "sleep 4242 & exit 0";
    run_shell_script(&bench, &["--pid", "host"], script);
    let left = run_shell_script(&bench, &["--pid", "host"], "ps");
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
            container_namespace_id(bench, &["--network", "container:one"], "net"),
            inside("net")
        );
        assert_eq!(
            container_namespace_id(bench, &["--pid", "container:one"], "pid"),
            inside("pid")
        );
        assert_eq!(
            container_namespace_id(bench, &["--ipc", "container:one"], "ipc"),
            inside("ipc")
        );
        assert!(run_shell_script(bench, &["--pid", "container:one"], "ps").contains("sleep 1234"));
        // `/proc` shows only the joined container's processes.
        assert_eq!(
            run_shell_script(bench, &["--pid", "container:one"], "cat /proc/1/cmdline"),
            SLEEP_CMDLINE
        );
        assert_eq!(
            run_shell_script(bench, &["--ipc", "container:one"], "cat /dev/shm/note"),
            "shared"
        );
        let network = run_shell_script(
            bench,
            &["--network", "container:one"],
            "hostname; cat /etc/hostname; ip addr show eth0",
        );
        let address = bench.container_address("one");
        assert!(
            network.starts_with("first\nfirst\n") && network.contains(&address),
            "{network}"
        );
        // `docker exec` in a container that joined another's PID namespace sees the processes of both containers.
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
        assert!(output.contains("sleep 1234") && output.contains("sleep 77"), "{output}");
        docker.ok(&["rm", "-f", "two", "one"]);
    });
}

/// Flags that join the network and PID namespaces of the container `one`, and with them its user namespace.
const JOIN_NAMESPACES_FLAGS: [&str; 4] = ["--network", "container:one", "--pid", "container:one"];

/// Starts an engine with user namespaces enabled, and runs the container `one`.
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
    if skip_on_reference("user namespaces are a daemon setting") {
        return;
    }
    let bench = start_with_userns();
    let docker = &bench.docker;
    let inside = |kind: &str| {
        let line = docker.ok(&["exec", "one", "ls", "-l", &format!("/proc/1/ns/{kind}")]);
        line.rsplit(' ').next().unwrap().to_owned()
    };
    for kind in ["user", "pid", "net"] {
        assert_eq!(
            container_namespace_id(&bench, &JOIN_NAMESPACES_FLAGS, kind),
            inside(kind),
            "{kind}"
        );
    }
    for kind in ["mnt", "uts", "ipc", "cgroup"] {
        assert_ne!(
            container_namespace_id(&bench, &JOIN_NAMESPACES_FLAGS, kind),
            inside(kind),
            "{kind}"
        );
        assert_ne!(
            container_namespace_id(&bench, &JOIN_NAMESPACES_FLAGS, kind),
            host_namespace(kind),
            "{kind}"
        );
    }
    assert_eq!(
        run_shell_script(&bench, &JOIN_NAMESPACES_FLAGS, "cat /proc/1/cmdline"),
        SLEEP_CMDLINE
    );
    let shown = run_shell_script(
        &bench,
        &[&JOIN_NAMESPACES_FLAGS[..], &["-t", "-u", "app"]].concat(),
        "id -u; busybox tty; ls -ln /dev/pts/0 | busybox awk '{print $3}'; echo x > /dev/tty",
    );
    assert_eq!(shown.replace('\r', ""), "1000\n/dev/pts/0\n1000\nx");
    let line = ["run", "-d", "--name", "two"];
    docker.ok(&[&line[..], &JOIN_NAMESPACES_FLAGS, &["app", "sleep", "77"]].concat());
    let output = docker.ok(&["exec", "two", "ps"]);
    assert!(output.contains("sleep 1234") && output.contains("sleep 77"), "{output}");
    let pid = docker.inspect("two", "/State/Pid");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    assert!(status.contains("Uid:\t1000000\t1000000\t1000000\t1000000"), "{status}");
    // Killing PID 1 kills every other process in the PID namespace.
    docker.ok(&["kill", "one"]);
    assert_eq!(docker.ok(&["wait", "two"]), "137");
    docker.ok(&["rm", "-f", "two", "one"]);
    bench.finish();
}

#[test]
fn limits_apply_in_new_and_joined_user_namespaces() {
    if skip_on_reference("user namespaces are a daemon setting") {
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
    // The container must start even with `--ulimit nproc=1`, although the runtime uses two processes to enter
    // its namespaces.
    for join_flags in [&[][..], &JOIN_NAMESPACES_FLAGS] {
        let output = run_shell_script(&bench, &[join_flags, &limits].concat(), command);
        assert!(
            output.starts_with("/made\n") && output.ends_with("\n321\n10000"),
            "{output}"
        );
        for expected in ["Max open files 1234 2345", "Max processes 1 1"] {
            let normalize = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
            let mut lines = output.lines().map(normalize);
            assert!(lines.any(|line| line.starts_with(expected)), "{expected}: {output}");
        }
    }
    bench.docker.ok(&["rm", "-f", "one"]);
    bench.finish();
}

#[test]
fn pid_join_is_rejected_when_target_has_mounted_over_proc() {
    if skip_on_reference("dockerd mounts a new procfs in the shared PID namespace") {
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
        bench.docker.ok(&[&line[..], &more, &["sh", "-c", &script]].concat());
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
    assert_run_fails(&bench, &["--network", "container:nobody"], "No such container: nobody");
    assert_run_fails(&bench, &["--pid", "container:nobody"], "No such container: nobody");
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
    // `--ipc none` has no `/dev/shm`; `--ipc private` has its own.
    assert_eq!(
        run_shell_script(&bench, &["--ipc", "none"], "grep -c /dev/shm /proc/mounts; true"),
        "0"
    );
    assert_eq!(
        run_shell_script(&bench, &["--ipc", "private"], "grep -c /dev/shm /proc/mounts; true"),
        "1"
    );
    docker.ok(&["rm", "-f", "still"]);
    bench.finish();
}
