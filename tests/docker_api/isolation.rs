//! Container isolation: capabilities, namespaces, mounts, seccomp, resource limits and network modes.

use berth_harness::{Hosts, need_root};

use crate::{TestBench, berth, skip_on_reference};

fn run_shell_script(bench: &TestBench, flags: &[&str], script: &str) -> String {
    let line = [&["run", "--rm"], flags, &["app", "sh", "-c", script]].concat();
    bench.docker.ok(&line)
}

#[test]
fn default_capabilities_match_docker() {
    let bench = TestBench::new();
    let status = run_shell_script(&bench, &[], "cat /proc/self/status");
    for expected in [
        "CapInh:\t0000000000000000",
        "CapPrm:\t00000000a80425fb",
        "CapEff:\t00000000a80425fb",
        "CapBnd:\t00000000a80425fb",
        "CapAmb:\t0000000000000000",
        "NoNewPrivs:\t0",
        "Seccomp:\t2",
    ] {
        assert!(status.contains(expected), "{expected} is missing in\n{status}");
    }
    let user = run_shell_script(&bench, &["--user", "app"], "id; cat /proc/self/status");
    assert!(
        user.starts_with("uid=1000(app) gid=1000(app) groups=") && user.contains("2000(extra)"),
        "{user}"
    );
    assert!(user.contains("CapEff:\t0000000000000000"), "{user}");
    let none = run_shell_script(
        &bench,
        &["--security-opt", "no-new-privileges"],
        "cat /proc/self/status",
    );
    assert!(none.contains("NoNewPrivs:\t1"), "{none}");
    let dropped = run_shell_script(
        &bench,
        &["--cap-drop", "ALL", "--cap-add", "CHOWN"],
        "cat /proc/self/status",
    );
    assert!(dropped.contains("CapEff:\t0000000000000001"), "{dropped}");
    bench.finish();
}

#[test]
fn container_has_its_own_namespaces() {
    let bench = TestBench::new();
    for kind in ["pid", "mnt", "net", "uts", "ipc", "cgroup"] {
        let inside = run_shell_script(
            &bench,
            &[],
            &format!("readlink /proc/self/ns/{kind} || ls -l /proc/self/ns/{kind}"),
        );
        let outside = std::fs::read_link(format!("/proc/thread-self/ns/{kind}")).unwrap();
        let outside = outside.to_string_lossy();
        assert!(inside.contains(&format!("{kind}:[")), "{inside}");
        let shared = kind == "cgroup"
            && bench
                .engine
                .skip_if_reference_differs("dockerd shares the cgroup namespace on cgroup v1 hosts");
        assert!(shared || !inside.contains(&*outside), "{kind} is the host's: {inside}");
    }
    // Without `--userns-remap` the container shares the host's user namespace.
    let users = std::fs::read_link("/proc/thread-self/ns/user").unwrap();
    assert_eq!(
        run_shell_script(&bench, &[], "echo $$; busybox readlink /proc/self/ns/user"),
        format!("1\n{}", users.display())
    );
    assert_eq!(
        run_shell_script(&bench, &["--hostname", "box"], "hostname; cat /etc/hostname"),
        "box\nbox"
    );
    bench.finish();
}

#[test]
fn container_has_standard_mounts_and_devices() {
    let bench = TestBench::new();
    let mounts = run_shell_script(&bench, &[], "cat /proc/self/mountinfo");
    for (target, expected) in [
        ("/", "overlay"),
        ("/proc", "nosuid,nodev,noexec"),
        ("/sys", "ro,nosuid,nodev,noexec"),
        ("/dev", "tmpfs"),
        ("/dev/pts", "devpts"),
        ("/dev/shm", "nosuid,nodev,noexec"),
        ("/dev/mqueue", "mqueue"),
        ("/proc/sys", "ro"),
        ("/proc/keys", ""),
        ("/sys/firmware", "ro"),
        ("/etc/resolv.conf", ""),
        ("/etc/hosts", ""),
        ("/etc/hostname", ""),
    ] {
        // Match only the fifth `mountinfo` field, the mount point. The fourth field (the mount's root) is
        // also a path and could match by accident.
        let line = mounts.lines().rfind(|line| line.split(' ').nth(4) == Some(target));
        let line = line.unwrap_or_else(|| panic!("no mount at {target} in\n{mounts}"));
        assert!(line.contains(expected), "{expected} is missing in {line}");
    }
    let devices = run_shell_script(&bench, &[], "ls /dev");
    // Ignore `/dev/core`: it links to `/proc/kcore`, which not every kernel has.
    let devices: Vec<&str> = devices.split_whitespace().filter(|name| *name != "core").collect();
    assert_eq!(
        devices,
        [
            "fd", "full", "mqueue", "null", "ptmx", "pts", "random", "shm", "stderr", "stdin", "stdout", "tty",
            "urandom", "zero"
        ]
    );
    let denied = run_shell_script(
        &bench,
        &[],
        "mknod /tmp/disk b 254 0; head -c 1 /tmp/disk; echo 1 > /proc/sys/kernel/hostname; true",
    );
    assert_eq!(denied, "");
    assert_eq!(
        run_shell_script(&bench, &["--read-only"], "touch /x 2>/dev/null || echo refused"),
        "refused"
    );
    bench.finish();
}

#[test]
fn forbidden_syscalls_are_denied() {
    let bench = TestBench::new();
    let refused = bench
        .docker
        .run(&["run", "--rm", "app", "mount", "-t", "tmpfs", "none", "/tmp"]);
    assert_ne!(refused.code, 0);
    let unconfined = bench.docker.run(&[
        "run",
        "--rm",
        "--security-opt",
        "seccomp=unconfined",
        "app",
        "grep",
        "Seccomp:",
        "/proc/self/status",
    ]);
    assert_eq!(unconfined.stdout, "Seccomp:\t0\n", "{}", unconfined.stderr);
    let descriptors = run_shell_script(&bench, &[], "ls /proc/self/fd | wc -l 2>/dev/null || ls /proc/self/fd");
    assert!(!descriptors.contains('9'), "{descriptors}");
    bench.finish();
}

#[test]
fn memory_and_pids_limits_are_enforced() {
    let bench = TestBench::new();
    let killed = bench.docker.run(&[
        "run",
        "--name",
        "hog",
        "-m",
        "16m",
        "app",
        "sh",
        "-c",
        "tail /dev/zero; exit 9",
    ]);
    let oom = bench
        .docker
        .ok(&["inspect", "--format", "{{.State.OOMKilled}} {{.State.ExitCode}}", "hog"]);
    assert!(oom.starts_with("true "), "{oom} {}", killed.stderr);
    let pids_limited = bench.docker.run(&[
        "run",
        "--rm",
        "--pids-limit",
        "5",
        "app",
        "sh",
        "-c",
        "for i in 1 2 3 4 5 6 7 8; do sleep 1 & done; wait",
    ]);
    assert!(
        pids_limited.stderr.contains("fork"),
        "{} {}",
        pids_limited.stdout,
        pids_limited.stderr
    );
    let small = bench.docker.run(&["run", "--rm", "-m", "1m", "app", "true"]);
    assert_eq!(small.code, 125);
    assert!(small.stderr.contains("Minimum memory limit"), "{}", small.stderr);
    bench.finish();
}

#[test]
fn none_host_and_bridge_network_modes_work() {
    let bench = TestBench::new();
    let none = run_shell_script(&bench, &["--network", "none"], "ls /sys/class/net; cat /proc/net/dev");
    assert!(none.contains("lo") && !none.contains("eth0"), "{none}");
    let host = run_shell_script(
        &bench,
        &["--network", "host"],
        "readlink /proc/self/ns/net || ls -l /proc/self/ns/net",
    );
    let outside = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
    assert!(host.contains(&*outside.to_string_lossy()), "{host}");
    let bridge = run_shell_script(&bench, &[], "ip route; ip addr show eth0");
    assert!(bridge.contains("default via"), "{bridge}");
    bench.finish();
}

#[test]
fn store_is_reachable_only_via_host_network_or_public_address() {
    if skip_on_reference("the store of Berth") {
        return;
    }
    need_root();
    let listen = ["--listen-client", "127.0.0.1:2379,192.0.2.1:4001"];
    let hosts = Hosts::start_with(&berth(), &[&listen[..]]);
    let docker = hosts.docker(0).remove(0);
    let script = "for at in 127.0.0.1:2379 192.0.2.1:2379 192.0.2.1:4001; do \
                  wget -q -O /dev/null http://$at/v2/keys/ && echo $at; done; true";
    for (network, expected) in [("bridge", "192.0.2.1:4001"), ("host", "127.0.0.1:2379\n192.0.2.1:4001")] {
        let reached = docker.ok(&["run", "--rm", "--network", network, "app", "sh", "-c", script]);
        assert_eq!(reached, expected, "{network}");
    }
}
