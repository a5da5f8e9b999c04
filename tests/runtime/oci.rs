//! Runs the OCI `runtimetest` tool inside a container to check that the container matches its configuration.
//! Neither Debian nor a registry packages the tool, so `BERTH_RUNTIMETEST` must give its path.

use serde_json::{Value, json};

use crate::{Fixture, TIMEOUT};

/// The default capability bounding set.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];

/// The directory in the container that holds `runtimetest`, the OCI runtime validation tool, and its configuration.
const RUNTIMETEST_DIR: &str = "/oci";
const RUNTIMETEST_PATH: &str = "/oci/runtimetest";

/// Minimum number of OCI `runtimetest` checks that must pass, so that a run that checks little fails. Each
/// capability in each capability set is one check.
const MIN_CHECKS: usize = 150;

fn oci_mount_entry(destination: &str, kind: &str) -> Value {
    json!({"destination": destination, "type": kind})
}

/// Builds the OCI configuration that the container must match, adding the settings common to all cases.
fn expected_oci_config(protected_paths: &Value, process: &Value, root: &Value, linux: &Value) -> Value {
    let mut config = json!({
        "ociVersion": "1.0.2",
        "hostname": "tested",
        "root": root,
        "process": process,
        "linux": {"maskedPaths": protected_paths[0], "readonlyPaths": protected_paths[1]},
        "mounts": [
            oci_mount_entry("/proc", "proc"),
            oci_mount_entry("/dev", "tmpfs"),
            oci_mount_entry("/dev/pts", "devpts"),
            oci_mount_entry("/sys", "sysfs"),
            oci_mount_entry("/dev/mqueue", "mqueue"),
            oci_mount_entry("/dev/shm", "tmpfs"),
        ],
    });
    config["process"]["args"] = json!([RUNTIMETEST_PATH, "--path", RUNTIMETEST_DIR]);
    for (name, value) in linux.as_object().unwrap() {
        config["linux"][name] = value.clone();
    }
    config
}

/// Runs `runtimetest` in a container with these flags and asserts that all its checks pass.
fn assert_runtimetest_passes(
    fixture: &Fixture,
    program: &str,
    flags: &[&str],
    process: &Value,
    root: &Value,
    linux: &Value,
) {
    let dir = fixture.scratch.join("oci");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::copy(program, dir.join("runtimetest")).unwrap();
    let volume = format!("{}:{RUNTIMETEST_DIR}:ro", dir.display());
    let args = [
        &["create", "--name", "tested", "--hostname", "tested", "-v", &volume],
        flags,
        &["app", RUNTIMETEST_PATH, "--path", RUNTIMETEST_DIR],
    ]
    .concat();
    fixture.docker.ok(&args);
    let format = "[{{json .HostConfig.MaskedPaths}},{{json .HostConfig.ReadonlyPaths}}]";
    let protected_paths = fixture.docker.ok(&["inspect", "--format", format, "tested"]);
    let mut protected_paths: Value = serde_json::from_str(&protected_paths).unwrap();
    // Omit protected paths that do not exist on this kernel, because the OCI `runtimetest` tool aborts on them.
    let exists = |path: &Value| std::path::Path::new(path.as_str().unwrap()).exists();
    protected_paths[1].as_array_mut().unwrap().retain(exists);
    let config = expected_oci_config(&protected_paths, process, root, linux);
    std::fs::write(dir.join("config.json"), config.to_string()).unwrap();
    let output = berth_harness::run(&mut fixture.docker.command(&["start", "-a", "tested"]), TIMEOUT);
    let lines: Vec<&str> = output.stdout.lines().collect();
    let count_prefixed = |prefix: &str| lines.iter().filter(|line| line.starts_with(prefix)).count();
    assert!(
        output.code == 0 && count_prefixed("not ok") == 0 && count_prefixed("ok") >= MIN_CHECKS,
        "{flags:?}: {}\n{}",
        output.stdout,
        output.stderr
    );
    let plan = format!("1..{}", count_prefixed("ok"));
    assert!(
        lines.contains(&plan.as_str()),
        "runtimetest did not finish: {}",
        output.stdout
    );
    fixture.docker.ok(&["rm", "tested"]);
}

#[test]
fn containers_pass_oci_runtimetest() {
    let Some(program) = std::env::var("BERTH_RUNTIMETEST").ok() else {
        berth_harness::report_skip("BERTH_RUNTIMETEST is not set to the path of runtimetest");
        return;
    };
    let fixture = Fixture::new();
    let capabilities = |effective: &[&str], bounding: &[&str]| json!({"bounding": bounding, "effective": effective, "permitted": effective, "inheritable": [], "ambient": []});
    let writable = json!({"path": "rootfs"});
    let process = json!({
        "cwd": "/",
        "user": {"uid": 0, "gid": 0},
        "env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOSTNAME=tested"],
        "capabilities": capabilities(&DEFAULT_CAPABILITIES, &DEFAULT_CAPABILITIES),
        "oomScoreAdj": 0,
    });
    assert_runtimetest_passes(&fixture, &program, &[], &process, &writable, &json!({}));
    // Go programs raise their soft `nofile` limit to the hard limit, so use the same value for both.
    let flags = [
        "--read-only",
        "--user",
        "1000:1001",
        "--group-add",
        "1002",
        "--cap-drop",
        "ALL",
        "--cap-add",
        "CHOWN",
        "--security-opt",
        "no-new-privileges",
        "--ulimit",
        "nofile=200:200",
        "--ulimit",
        "core=5:5",
        "--oom-score-adj",
        "300",
        "--sysctl",
        "net.ipv4.ip_forward=0",
        "--sysctl",
        "kernel.shmmni=77",
        "-w",
        "/www",
        "-e",
        "COLOUR=green",
        "--device",
        "/dev/null:/dev/other:r",
    ];
    let process = json!({
        "cwd": "/www",
        "user": {"uid": 1000, "gid": 1001, "additionalGids": [1002]},
        "env": ["COLOUR=green"],
        "capabilities": capabilities(&[], &["CAP_CHOWN"]),
        "noNewPrivileges": true,
        "oomScoreAdj": 300,
        "rlimits": [
            {"type": "RLIMIT_NOFILE", "soft": 200, "hard": 200},
            {"type": "RLIMIT_CORE", "soft": 5, "hard": 5},
        ],
    });
    let linux = json!({
        "sysctl": {"net.ipv4.ip_forward": "0", "kernel.shmmni": "77"},
        "devices": [{"path": "/dev/other", "type": "c", "major": 1, "minor": 3}],
    });
    let root = json!({"path": "rootfs", "readonly": true});
    assert_runtimetest_passes(&fixture, &program, &flags, &process, &root, &linux);
    fixture.finish();
}
