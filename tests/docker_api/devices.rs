//! Devices, privileged mode, capabilities and security options.

use std::fs;

use crate::{TestBench, skip_on_reference};

fn run_shell_script(bench: &TestBench, flags: &[&str], script: &str) -> String {
    bench
        .docker
        .ok(&[&["run", "--rm"], flags, &["app", "sh", "-c", script]].concat())
}

fn assert_run_fails(bench: &TestBench, flags: &[&str], message: &str) {
    let finished = bench.docker.run(&[&["run", "--rm"], flags, &["app", "true"]].concat());
    assert_ne!(finished.code, 0, "{flags:?}");
    assert!(
        finished.stderr.contains(message),
        "{message} is missing in {}",
        finished.stderr
    );
}

/// Reads a field of `/proc/self/status` inside a container.
fn read_proc_status_field(bench: &TestBench, flags: &[&str], field: &str) -> String {
    let line = run_shell_script(bench, flags, &format!("grep {field}: /proc/self/status"));
    line.split_whitespace().nth(1).unwrap_or_default().to_owned()
}

/// The daemon's capability bounding set.
fn own_bounding_set() -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("CapBnd:")).unwrap();
    line.split_whitespace().nth(1).unwrap().to_owned()
}

#[test]
fn device_flags_grant_access_to_host_devices() {
    let bench = TestBench::new();
    // Map `/dev/zero` to a different path in the container.
    let read = "head -c 3 /dev/nought > /dev/null && echo read";
    assert_eq!(
        run_shell_script(&bench, &["--device", "/dev/zero:/dev/nought"], read),
        "read"
    );
    assert!(run_shell_script(&bench, &["--device", "/dev/zero:/dev/deep/er"], "ls -l /dev/deep/er").starts_with("crw"));
    // A device that containers lack by default: without `--device`, a node with the same major and minor
    // cannot be opened.
    let (path, node) = (
        "/dev/loop-control",
        "mknod /tmp/n c 10 237; head -c 0 < /tmp/n && echo opened; true",
    );
    assert!(fs::exists(path).unwrap(), "the test needs {path}");
    assert_eq!(
        run_shell_script(&bench, &[], &format!("({node}) 2>/dev/null; true")),
        ""
    );
    assert_eq!(
        run_shell_script(
            &bench,
            &["--device", path],
            &format!("head -c 0 < {path} && echo opened")
        ),
        "opened"
    );
    let mknod_only = run_shell_script(
        &bench,
        &["--device", &format!("{path}:{path}:m")],
        &format!("(head -c 0 < {path} && echo opened) 2>/dev/null; true"),
    );
    assert_eq!(mknod_only, "");
    assert_eq!(
        run_shell_script(&bench, &["--device-cgroup-rule", "c 10:237 rwm"], node),
        "opened"
    );
    assert_run_fails(
        &bench,
        &["--device", "/dev/there-is-none"],
        "error gathering device information",
    );
    assert_run_fails(&bench, &["--device", "/etc/passwd"], "not a device node");
    bench.finish();
}

#[test]
fn privileged_mode_grants_all_daemon_privileges() {
    if skip_on_reference("runc cannot grant capabilities that the host lacks") {
        return;
    }
    let bench = TestBench::new();
    let privileged = ["--privileged"];
    assert_eq!(
        read_proc_status_field(&bench, &privileged, "CapEff"),
        own_bounding_set()
    );
    assert_eq!(read_proc_status_field(&bench, &privileged, "Seccomp"), "0");
    let mounts = run_shell_script(&bench, &privileged, "cat /proc/self/mountinfo");
    let of = |target: &str| {
        mounts
            .lines()
            .filter(|line| line.split(' ').nth(4) == Some(target))
            .count()
    };
    for target in ["/proc/sys", "/proc/kcore", "/sys/firmware", "/proc/keys"] {
        assert_eq!(of(target), 0, "{target} is masked in\n{mounts}");
    }
    let sys = mounts
        .lines()
        .find(|line| line.split(' ').nth(4) == Some("/sys"))
        .unwrap();
    assert!(sys.contains(" rw,"), "{sys}");
    let devices = run_shell_script(&bench, &privileged, "ls /dev");
    for name in ["kmsg", "loop-control", "null", "pts"] {
        assert!(
            devices.lines().any(|line| line == name),
            "{name} is missing in\n{devices}"
        );
    }
    assert_eq!(
        run_shell_script(&bench, &privileged, "mount -t tmpfs none /tmp && echo mounted"),
        "mounted"
    );
    assert_eq!(run_shell_script(&bench, &privileged, "echo $$"), "1", "namespaces stay");
    let masked = bench
        .docker
        .ok(&["create", "--name", "priv", "--privileged", "app", "true"]);
    let format = "{{.HostConfig.Privileged}} {{json .HostConfig.MaskedPaths}}";
    assert_eq!(bench.docker.ok(&["inspect", "--format", format, &masked]), "true null");
    // `exec --privileged` gets more capabilities than its container.
    bench
        .docker
        .ok(&["run", "-d", "--name", "plain", "app", "sleep", "1000"]);
    let line = bench
        .docker
        .ok(&["exec", "--privileged", "plain", "grep", "CapEff:", "/proc/self/status"]);
    assert!(line.ends_with(&own_bounding_set()), "{line}");
    let line = bench
        .docker
        .ok(&["exec", "plain", "grep", "CapEff:", "/proc/self/status"]);
    assert!(line.ends_with("00000000a80425fb"), "{line}");
    bench.docker.ok(&["rm", "-f", "priv", "plain"]);
    bench.finish();
}

#[test]
fn capabilities_are_added_and_dropped_in_every_spelling() {
    let bench = TestBench::new();
    for (flags, expected) in [
        (vec!["--cap-add", "NET_ADMIN"], "00000000a80435fb"),
        (vec!["--cap-add", "cap_net_admin"], "00000000a80435fb"),
        (
            vec!["--cap-drop", "CAP_CHOWN", "--cap-drop", "kill"],
            "00000000a80425da",
        ),
        (vec!["--cap-drop", "all"], "0000000000000000"),
        (vec!["--cap-drop", "ALL", "--cap-add", "NET_RAW"], "0000000000002000"),
    ] {
        assert_eq!(read_proc_status_field(&bench, &flags, "CapEff"), expected, "{flags:?}");
    }
    if !bench
        .engine
        .skip_if_reference_differs("runc cannot grant capabilities that the host lacks")
    {
        assert_eq!(
            read_proc_status_field(&bench, &["--cap-add", "ALL"], "CapEff"),
            own_bounding_set()
        );
    }
    assert_run_fails(&bench, &["--cap-add", "NONSENSE"], "unknown capability");
    bench.finish();
}

#[test]
fn all_security_opt_forms_are_handled() {
    let bench = TestBench::new();
    for option in ["no-new-privileges", "no-new-privileges=true", "no-new-privileges:true"] {
        assert_eq!(
            read_proc_status_field(&bench, &["--security-opt", option], "NoNewPrivs"),
            "1",
            "{option}"
        );
    }
    assert_eq!(
        read_proc_status_field(&bench, &["--security-opt", "no-new-privileges=false"], "NoNewPrivs"),
        "0"
    );
    for option in ["label=disable", "label=type:svirt_apache", "apparmor=unconfined"] {
        run_shell_script(&bench, &["--security-opt", option], "true");
    }
    if !fs::exists("/sys/kernel/security/apparmor").unwrap_or(false)
        && !bench
            .engine
            .skip_if_reference_differs("dockerd ignores a profile that the host cannot apply")
    {
        assert_run_fails(&bench, &["--security-opt", "apparmor=docker-default"], "AppArmor");
    }
    assert_run_fails(&bench, &["--security-opt", "foo=bar"], "invalid --security-opt");
    let open = run_shell_script(
        &bench,
        &["--security-opt", "systempaths=unconfined"],
        "cat /proc/self/mountinfo",
    );
    assert!(!open.contains(" /proc/kcore "), "{open}");
    let profile = bench.scratch.join("profile.json");
    let text = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["mkdir","mkdirat"],"action":"SCMP_ACT_ERRNO","errnoRet":28}]}"#;
    fs::write(&profile, text).unwrap();
    let option = format!("seccomp={}", profile.display());
    let own = bench
        .docker
        .run(&["run", "--rm", "--security-opt", &option, "app", "mkdir", "/x"]);
    assert!(own.code != 0 && own.stderr.contains("No space left"), "{}", own.stderr);
    assert_eq!(
        read_proc_status_field(&bench, &["--security-opt", &option], "Seccomp"),
        "2"
    );
    if !bench
        .engine
        .skip_if_reference_differs("dockerd does not warn about unknown syscalls")
    {
        fs::write(&profile, text.replace("mkdirat", "mkdri")).unwrap();
        let created = bench.docker.run(&["create", "--security-opt", &option, "app", "true"]);
        assert!(created.stderr.contains("no effect on them: mkdri"), "{created:?}");
    }
    fs::write(&profile, r#"{"defaultAction":"SCMP_ACT_NONSENSE"}"#).unwrap();
    assert_run_fails(&bench, &["--security-opt", &option], "seccomp");
    bench.finish();
}

#[test]
fn ulimits_groups_and_sysctls_are_applied() {
    let bench = TestBench::new();
    let flags = [
        "--group-add",
        "extra",
        "--group-add",
        "4711",
        "--ulimit",
        "nofile=100:200",
    ];
    let shown = run_shell_script(&bench, &flags, "id; ulimit -n; ulimit -Hn");
    assert!(shown.contains("2000(extra)") && shown.contains("4711"), "{shown}");
    assert!(shown.ends_with("100\n200"), "{shown}");
    let flags = [
        "--sysctl",
        "net.ipv4.ip_forward=1",
        "--shm-size",
        "32m",
        "--oom-score-adj",
        "500",
    ];
    let script = "cat /proc/sys/net/ipv4/ip_forward /proc/self/oom_score_adj; grep /dev/shm /proc/mounts";
    let shown = run_shell_script(&bench, &flags, script);
    assert!(
        shown.starts_with("1\n500\n") && shown.contains("size=32768k"),
        "{shown}"
    );
    bench.finish();
}

#[test]
fn init_reaps_orphans_and_forwards_signals() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    // Wait for the orphan to be reaped; a zombie would keep its `/proc` entry forever.
    let script = "orphan=$(sh -c 'sleep 0 > /dev/null & echo $!'); while test -d /proc/$orphan; do true; done; \
                  echo $$ reaped";
    let seen = run_shell_script(&bench, &["--init"], script);
    assert!(seen.ends_with(" reaped") && !seen.starts_with("1 "), "{seen}");
    assert_eq!(
        docker.run(&["run", "--rm", "--init", "app", "sh", "-c", "exit 7"]).code,
        7
    );
    assert_eq!(
        docker.run(&["run", "--rm", "--init", "app", "nothing-like-it"]).code,
        127
    );
    docker.ok(&[
        "run",
        "-d",
        "--init",
        "--name",
        "traps",
        "app",
        "sh",
        "-c",
        "trap 'exit 9' TERM; echo ready; while true; do sleep 1; done",
    ]);
    berth_harness::until("the trap", std::time::Duration::from_secs(30), || {
        docker.ok(&["logs", "traps"]).contains("ready").then_some(())
    });
    docker.ok(&["stop", "-t", "60", "traps"]);
    assert_eq!(docker.ok(&["inspect", "--format", "{{.State.ExitCode}}", "traps"]), "9");
    // Under `--init`, SIGTERM kills even a command that has no signal handler.
    docker.ok(&["run", "-d", "--init", "--name", "plain", "app", "sleep", "1000"]);
    docker.ok(&["stop", "-t", "60", "plain"]);
    assert_eq!(
        docker.ok(&["inspect", "--format", "{{.State.ExitCode}}", "plain"]),
        "143"
    );
    docker.ok(&["rm", "traps", "plain"]);
    bench.finish();
}
