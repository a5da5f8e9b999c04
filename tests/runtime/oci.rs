//! The Open Container Initiative's own `runtimetest`, run inside: does the container look as its configuration says?
//! No package of Debian's and no registry has the program, so it runs where `BERTH_RUNTIMETEST` says.

use serde_json::{Value, json};

use crate::{Bench, PATIENCE};

/// What a process may do by default, of the bounding set.
const DEFAULT: [&str; 14] = [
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

/// The place of program and configuration in the container.
const PLACE: &str = "/oci";
const PROGRAM: &str = "/oci/runtimetest";

/// Fewer lines than this are no look at a container: each capability of each set is one.
const FEWEST: usize = 150;

fn mount(destination: &str, kind: &str) -> Value {
    json!({"destination": destination, "type": kind})
}

/// The configuration that the kernel's part of a container must match, with what is the same for all.
fn configuration(hidden: &Value, process: &Value, root: &Value, linux: &Value) -> Value {
    let mut config = json!({
        "ociVersion": "1.0.2",
        "hostname": "tested",
        "root": root,
        "process": process,
        "linux": {"maskedPaths": hidden[0], "readonlyPaths": hidden[1]},
        "mounts": [
            mount("/proc", "proc"),
            mount("/dev", "tmpfs"),
            mount("/dev/pts", "devpts"),
            mount("/sys", "sysfs"),
            mount("/dev/mqueue", "mqueue"),
            mount("/dev/shm", "tmpfs"),
        ],
    });
    config["process"]["args"] = json!([PROGRAM, "--path", PLACE]);
    for (name, value) in linux.as_object().unwrap() {
        config["linux"][name] = value.clone();
    }
    config
}

/// Runs the program in a container with these flags; all that it looks at must be as the configuration says.
fn check(bench: &Bench, program: &str, flags: &[&str], process: &Value, root: &Value, linux: &Value) {
    let folder = bench.scratch.join("oci");
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::copy(program, folder.join("runtimetest")).unwrap();
    let volume = format!("{}:{PLACE}:ro", folder.display());
    let line = [
        &[
            "create",
            "--name",
            "tested",
            "--hostname",
            "tested",
            "-v",
            &volume,
        ],
        flags,
        &["app", PROGRAM, "--path", PLACE],
    ]
    .concat();
    bench.docker.ok(&line);
    let format = "[{{json .HostConfig.MaskedPaths}},{{json .HostConfig.ReadonlyPaths}}]";
    let hidden = bench.docker.ok(&["inspect", "--format", format, "tested"]);
    let mut hidden: Value = serde_json::from_str(&hidden).unwrap();
    // The program gives up at a path that this kernel does not have.
    let exists = |path: &Value| std::path::Path::new(path.as_str().unwrap()).exists();
    hidden[1].as_array_mut().unwrap().retain(exists);
    let config = configuration(&hidden, process, root, linux);
    std::fs::write(folder.join("config.json"), config.to_string()).unwrap();
    let ended = berth_harness::run(&mut bench.docker.command(&["start", "-a", "tested"]), PATIENCE);
    let lines: Vec<&str> = ended.stdout.lines().collect();
    let begins = |word: &str| lines.iter().filter(|line| line.starts_with(word)).count();
    assert!(
        ended.code == 0 && begins("not ok") == 0 && begins("ok") >= FEWEST,
        "{flags:?}: {}\n{}",
        ended.stdout,
        ended.stderr
    );
    let plan = format!("1..{}", begins("ok"));
    assert!(
        lines.contains(&plan.as_str()),
        "the look came to no end: {}",
        ended.stdout
    );
    bench.docker.ok(&["rm", "tested"]);
}

#[test]
fn what_the_initiatives_own_program_sees_is_what_was_asked_for() {
    let Some(program) = std::env::var("BERTH_RUNTIMETEST").ok() else {
        berth_harness::skip("BERTH_RUNTIMETEST does not say where runtimetest is");
        return;
    };
    let bench = Bench::new();
    let rights = |held: &[&str], bounding: &[&str]| json!({"bounding": bounding, "effective": held, "permitted": held, "inheritable": [], "ambient": []});
    let writable = json!({"path": "rootfs"});
    let process = json!({
        "cwd": "/",
        "user": {"uid": 0, "gid": 0},
        "env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOSTNAME=tested"],
        "capabilities": rights(&DEFAULT, &DEFAULT),
        "oomScoreAdj": 0,
    });
    check(&bench, &program, &[], &process, &writable, &json!({}));
    // A program of Go's raises its own soft limit of files to the hard one, so that they are the same here.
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
        "capabilities": rights(&[], &["CAP_CHOWN"]),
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
    check(&bench, &program, &flags, &process, &root, &linux);
    bench.finish();
}
