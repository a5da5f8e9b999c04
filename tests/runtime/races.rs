//! Attacks on the runtime: symlink swap races, and inspecting, tracing or blocking its processes.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{short_or_full, until};

use crate::{Fixture, TIMEOUT, skip_on_reference};

/// How long each test tries to trigger its race condition: enough for a few dozen attempts on a slow machine.
const RACE_DURATION: Duration = Duration::from_secs(2);
const FULL_RACE_DURATION: Duration = Duration::from_secs(6);

/// Whether a race test should make another attempt. Fails if too few succeed, since those prove nothing.
fn should_retry_race(start_time: Instant, has_enough_attempts: bool) -> bool {
    let elapsed = start_time.elapsed();
    assert!(
        has_enough_attempts || elapsed < 3 * TIMEOUT,
        "too few attempts succeeded"
    );
    !has_enough_attempts || elapsed < short_or_full(RACE_DURATION, FULL_RACE_DURATION)
}

/// What a ptrace tracer may see of a runtime process that is entering a container: stdio, its status channel
/// to the keeper, and the container's own root.
const ALLOWED_PTRACE_FINDINGS: [&str; 8] = [
    "program /\n",
    "directory /tmp\n",
    "is /tmp\n",
    "memory of",
    "is /dev/null",
    "is pipe:",
    "is socket:",
    "is /proc/",
];

/// Starts a container that swaps a directory with a symlink to a host path in a tight loop.
fn start_symlink_swapper(fixture: &Fixture, outside: &str) {
    let script = format!(
        "mkdir -p /real /race{outside} && echo inside > /real/secret && cd / && \
         /bin/busybox ln -s {outside} /link && exec /probe swap /real /link"
    );
    let args = [
        &["run", "-d", "--name", "box", "-v", &fixture.probe_mount][..],
        &["app", "sh", "-c", &script],
    ];
    fixture.docker.ok(&args.concat());
    until("the race to begin", TIMEOUT, || {
        let output = fixture.docker.run(&["exec", "box", "ls", "-ld", "/link"]);
        (output.code == 0).then_some(())
    });
}

#[test]
fn cp_from_container_never_reads_host_files() {
    let fixture = Fixture::new();
    let outside = fixture.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "secret of the host").unwrap();
    start_symlink_swapper(&fixture, &outside.to_string_lossy());
    let (mut tries, mut copied) = (0, 0);
    let start_time = Instant::now();
    while should_retry_race(start_time, tries >= 4 && copied >= 1) {
        for flags in [&["cp"][..], &["cp", "-L"]] {
            let copy = fixture.scratch.join("copy");
            let destination = copy.to_string_lossy();
            let args = [flags, &["box:/real/secret", &destination]].concat();
            let finished = fixture.docker.run(&args);
            tries += 1;
            if finished.code == 0 {
                assert_eq!(fs::read_to_string(&copy).unwrap(), "inside\n", "{flags:?}");
                copied += 1;
            }
            drop(fs::remove_file(&copy));
        }
    }
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn cp_to_container_never_writes_host_files() {
    let fixture = Fixture::new();
    let outside = fixture.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    start_symlink_swapper(&fixture, &outside.to_string_lossy());
    let payload = fixture.scratch.join("gift");
    fs::write(&payload, "gift").unwrap();
    let (mut tries, mut copied) = (0, 0);
    let start_time = Instant::now();
    while should_retry_race(start_time, tries >= 4 && copied >= 1) {
        let finished = fixture
            .docker
            .run(&["cp", &payload.to_string_lossy(), "box:/real/gift"]);
        tries += 1;
        copied += u32::from(finished.code == 0);
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "after {tries} tries");
    }
    fixture.docker.ok(&["rm", "-f", "box"]);
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    fixture.finish();
}

#[test]
fn mounts_never_land_on_the_host() {
    let fixture = Fixture::new();
    let outside = fixture.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    let shared = fixture.scratch.join("shared");
    fs::create_dir(&shared).unwrap();
    // One container keeps swapping a directory with a symlink to a host path, while another container mounts
    // through that path.
    let script = format!(
        "mkdir -p /shared/real && /bin/busybox ln -s {} /shared/link && exec /probe swap /shared/real /shared/link",
        outside.display()
    );
    let volume = format!("{}:/shared", shared.display());
    fixture.docker.ok(&[
        "run",
        "-d",
        "--name",
        "box",
        "-v",
        &fixture.probe_mount,
        "-v",
        &volume,
        "app",
        "sh",
        "-c",
        &script,
    ]);
    until("the race to begin", TIMEOUT, || {
        fs::symlink_metadata(shared.join("link")).is_ok().then_some(())
    });
    let mut started = 0;
    let start_time = Instant::now();
    while should_retry_race(start_time, started > 0) {
        let finished = fixture.docker.run(&[
            "run",
            "--rm",
            "-v",
            &volume,
            "--tmpfs",
            "/shared/real/deep",
            "app",
            "true",
        ]);
        // The container may fail to start, but its mount point must never be created in the host directory.
        started += u32::from(finished.code == 0);
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "after {started} starts");
    }
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn processes_entering_a_container_leak_nothing() {
    let fixture = Fixture::new();
    for flags in [&[][..], &["-u", "app"], &["--cap-add", "SYS_PTRACE"]] {
        let can_ptrace = flags.contains(&"SYS_PTRACE");
        if can_ptrace
            && fixture
                .engine
                .skip_if_reference_differs("runc has more files open while entering a container")
        {
            continue;
        }
        let line = [
            &["run", "-d", "--name", "box", "-v", &fixture.probe_mount],
            flags,
            &[
                "app",
                "sh",
                "-c",
                "/probe watch /tmp/enough; echo over; exec sleep 1000",
            ],
        ];
        fixture.docker.ok(&line.concat());
        for _ in 0..short_or_full(5, 15) {
            for exec in [&["exec"][..], &["exec", "-u", "0", "-w", "/tmp"]] {
                let line = [exec, &["box", "true"]].concat();
                assert_eq!(fixture.docker.run(&line).code, 0);
            }
        }
        fixture.docker.ok(&["exec", "box", "touch", "/tmp/enough"]);
        let log = until("the probe's output", TIMEOUT, || {
            let log = fixture.docker.ok(&["logs", "box"]);
            log.contains("over").then_some(log)
        });
        assert!(log.contains("rounds"), "the probe did not run: {log}");
        let leaks: BTreeSet<&str> = log
            .lines()
            .filter(|line| !line.starts_with("rounds") && *line != "over")
            // With `SYS_PTRACE`, a container can inspect runtime processes that are entering it. That is
            // allowed: they have no more privileges than the tracer and hold no host resources.
            .filter(|line| {
                !can_ptrace
                    || !ALLOWED_PTRACE_FINDINGS
                        .iter()
                        .any(|allowed| format!("{line}\n").contains(allowed))
            })
            .collect();
        assert!(leaks.is_empty(), "{flags:?}: {leaks:?}");
        fixture.docker.ok(&["rm", "-f", "box"]);
    }
    fixture.finish();
}

/// A secret given to a second container, which the tracing container must never find.
const SECRET: &str = "word-that-only-another-container-knows";

/// File descriptors that a tracer may find in a runtime process entering a container: stdio and its status
/// channel to the keeper.
const ALLOWED_FDS: [&str; 4] = ["is /dev/null", "is pipe:", "is socket:", "is /dev/pts/"];

/// Attaches with ptrace to processes entering a container. Returns the number of attaches that succeeded
/// before the process called exec, and the total number. `sharing` holds extra flags for containers that
/// share the tracer's PID namespace.
fn trace_entering_processes(fixture: &Fixture, flags: &[&str], sharing: &[&str]) -> (u32, u32) {
    let script = format!("/probe trace /tmp/enough {SECRET}; echo over; exec sleep 1000");
    let args = ["run", "-d", "--name", "box", "--cap-add", "SYS_PTRACE"];
    let args = [
        &args[..],
        &["-v", &fixture.probe_mount],
        flags,
        &["app", "sh", "-c", &script],
    ]
    .concat();
    fixture.docker.ok(&args);
    let secret = format!("SECRET={SECRET}");
    let exec_variants = [&["exec"][..], &["exec", "-u", "app"], &["exec", "-t", "-w", "/tmp"]];
    for exec_args in exec_variants.into_iter().cycle().take(short_or_full(12, 30)) {
        let args = [exec_args, &["box", "true"]].concat();
        assert_eq!(fixture.docker.run(&args).code, 0, "{args:?}");
        fixture.docker.ok(&["exec", "-e", &secret, "other", "true"]);
    }
    // Also start containers that join the tracer's PID namespace: their main process can be traced during
    // setup, like an exec process.
    let line = [
        "run",
        "--rm",
        "--pid",
        "container:box",
        "--oom-score-adj",
        "5",
        "-w",
        "/mark",
    ];
    for _ in 0..short_or_full(3, 8) {
        let score = fixture
            .docker
            .ok(&[&line[..], sharing, &["app", "cat", "/proc/self/oom_score_adj"]].concat());
        assert_eq!(score, "5");
    }
    fixture.docker.ok(&["exec", "box", "touch", "/tmp/enough"]);
    let log = until("the probe's output", TIMEOUT, || {
        let log = fixture.docker.ok(&["logs", "box"]);
        log.contains("over").then_some(log)
    });
    let is_allowed = |line: &&str| {
        ALLOWED_FDS.iter().any(|allowed| line.contains(allowed)) || ["directory /tmp", "directory /mark"].contains(line)
    };
    let leaks: BTreeSet<&str> = log
        .lines()
        .filter(|line| !is_allowed(line) && !line.starts_with("caught") && *line != "over")
        .collect();
    assert!(leaks.is_empty(), "{flags:?}: {leaks:?}");
    fixture.docker.ok(&["rm", "-f", "box"]);
    let numbers = log.lines().find_map(|line| line.strip_prefix("caught "));
    let numbers: Vec<u32> = numbers
        .into_iter()
        .flat_map(|numbers| numbers.split(" of "))
        .map(|number| number.parse().unwrap())
        .collect();
    (numbers[0], numbers[1])
}

/// Starts a container with `SECRET` in its environment and its log output.
fn start_container_with_secret(fixture: &Fixture) {
    let secret = format!("SECRET={SECRET}");
    let args = ["run", "-d", "--name", "other", "-e", &secret, "app"];
    let command = ["sh", "-c", "echo $SECRET; exec sleep 1000"];
    fixture.docker.ok(&[&args[..], &command].concat());
}

/// Starts a container with `SYS_PTRACE`.
fn start_ptrace_container(fixture: &Fixture, command: &[&str]) {
    let args = [
        "run",
        "-d",
        "--name",
        "box",
        "--cap-add",
        "SYS_PTRACE",
        "-v",
        &fixture.probe_mount,
        "app",
    ];
    fixture.docker.ok(&[&args[..], command].concat());
}

#[test]
fn ptrace_of_entering_processes_leaks_nothing() {
    let fixture = Fixture::new();
    if fixture
        .engine
        .skip_if_reference_differs("runc has more privileges while entering a container")
    {
        return fixture.finish();
    }
    start_container_with_secret(&fixture);
    let caught =
        [&[][..], &["--security-opt", "no-new-privileges"]].map(|flags| trace_entering_processes(&fixture, flags, &[]));
    assert!(caught.iter().all(|(number, _)| *number > 0), "no process was traced");
    println!("{caught:?} processes were traced");
    fixture.docker.ok(&["rm", "-f", "other"]);
    fixture.finish();
}

#[test]
fn keeper_ignores_reports_sent_on_a_stolen_fd() {
    let fixture = Fixture::new();
    if fixture.engine.skip_if_reference_differs("runc has no keeper") {
        return fixture.finish();
    }
    // Spawn a host process. The container sends its PID in a forged status report, and the keeper
    // must not treat it as a container process.
    let mut victim = Command::new("sleep");
    let quiet = victim.arg("1000").stdout(Stdio::null()).stderr(Stdio::null());
    let mut victim = quiet.spawn().unwrap();
    let script = format!("/probe steal /tmp/enough {}; echo over; exec sleep 1000", victim.id());
    start_ptrace_container(&fixture, &["sh", "-c", &script]);
    for _ in 0..30 {
        assert_eq!(fixture.docker.run(&["exec", "box", "true"]).code, 0);
    }
    let log = until("the probe's output", TIMEOUT, || {
        fixture.docker.run(&["exec", "box", "touch", "/tmp/enough"]);
        let log = fixture.docker.ok(&["logs", "box"]);
        log.contains("over").then_some(log)
    });
    let alive = victim.try_wait().unwrap().is_none();
    victim.kill().unwrap();
    victim.wait().unwrap();
    assert!(alive, "a process of the host was killed");
    assert!(
        log.contains("caught ") && !log.contains("caught 0"),
        "nothing was ever stolen: {log}"
    );
    fixture.docker.ok(&["exec", "box", "true"]);
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn ptrace_leaks_nothing_with_user_namespaces() {
    if skip_on_reference("user namespaces are a daemon setting") {
        return;
    }
    let fixture = Fixture::start(&["--userns-range", "1000000+65536"]);
    start_container_with_secret(&fixture);
    // Tracing the runtime requires a capability in the host's user namespace, which no container has. A
    // process can be traced only after its exec.
    for flags in [&[][..], &["--security-opt", "no-new-privileges"]] {
        let (before_exec, total) = trace_entering_processes(&fixture, flags, &["--network", "container:box"]);
        assert_eq!(before_exec, 0, "{flags:?}");
        assert!(total > 0, "{flags:?}: no process was traced");
    }
    fixture.docker.ok(&["rm", "-f", "other"]);
    fixture.finish();
}

/// CVE-2019-5736: a command that leads to `/proc/self/exe` runs the runtime, and the container can then open its file.
#[test]
fn proc_self_exe_never_runs_the_runtime_binary() {
    if skip_on_reference("runs Berth's own program") {
        return;
    }
    let fixture = Fixture::new();
    let docker = |line: &str| fixture.docker.ok(&line.split_whitespace().collect::<Vec<_>>());
    let script = "/bin/busybox ln -s /proc/self/exe /entry; mknod /fifo p
        printf '#!/proc/self/exe --version\\n' > /script; chmod 755 /script";
    fixture
        .docker
        .ok(&["run", "--name", "builder", "app", "sh", "-c", script]);
    docker("commit builder self");
    // An attacker's image brings the libraries without which the program would not start.
    let libraries = ["/lib", "/lib64"].into_iter().filter(|dir| fs::exists(dir).unwrap());
    let image = libraries.map(|dir| format!("-v {dir}:{dir}:ro ")).collect::<String>() + "self";
    docker(&format!("run -d --name box {image} sleep 1000"));
    for command in ["/entry --version", "/script", "/proc/self/exe --version"] {
        for line in [format!("run --rm {image} {command}"), format!("exec box {command}")] {
            assert!(docker(&line).contains(env!("CARGO_PKG_VERSION")), "{line}");
        }
    }
    // What runs must be the read-only view, whose path is the root of its own mount. It waits for its input here, so that the container can inspect it.
    let waiting = "/entry load -i /fifo";
    docker(&format!("run -d --name first {image} {waiting}"));
    docker(&format!("exec -d box {waiting}"));
    for name in ["first", "box"] {
        until("the runtime's program in the container", TIMEOUT, || {
            let script = "for p in /proc/[0-9]*; do /bin/busybox readlink $p/exe; done; true";
            let programs = fixture.docker.ok(&["exec", name, "sh", "-c", script]);
            assert!(!programs.contains("berth"), "{name}: {programs}");
            programs.lines().any(|line| line == "/").then_some(())
        });
    }
    docker("rm -f box first builder");
    docker("rmi self");
    fixture.finish();
}

#[test]
fn the_runtime_runs_from_a_read_only_view() {
    if skip_on_reference("inspects Berth's own processes") {
        return;
    }
    let fixture = Fixture::new();
    fixture
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sleep", "1000"]);
    let pid = fixture.docker.ok(&["inspect", "-f", "{{.State.Pid}}", "box"]);
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let keeper = status.lines().find_map(|line| line.strip_prefix("PPid:\t")).unwrap();
    // Not even root can change the keeper's executable through this path.
    let program = fs::File::open(format!("/proc/{keeper}/exe")).unwrap();
    let changed = program.set_permissions(program.metadata().unwrap().permissions());
    assert_eq!(changed.unwrap_err().kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    let opened = fs::File::options().write(true).open(format!("/proc/{keeper}/exe"));
    assert!(opened.is_err(), "the keeper's program can be opened for writing");
    // The container cannot see the keeper, which is in another PID namespace.
    let listing = fixture.docker.ok(&["exec", "box", "ls", "/proc"]);
    let processes = listing.lines().filter(|line| line.parse::<u32>().is_ok()).count();
    assert_eq!(processes, 2, "{listing}");
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn container_has_a_private_devpts() {
    let fixture = Fixture::new();
    let output = fixture.run_script(&["-t"], "ls -l /proc/self/fd/0; ls /dev/pts; cat /proc/self/stat");
    assert!(
        output.contains("/dev/pts/0") || output.contains("/dev/console"),
        "{output}"
    );
    // The container has its own devpts instance, without terminals of the host or other containers.
    let mut other = fixture
        .docker
        .command(&["run", "--rm", "-t", "--name", "other", "app", "sleep", "1000"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    until("the other container to start", TIMEOUT, || {
        let state = fixture.docker.run(&["inspect", "-f", "{{.State.Running}}", "other"]);
        (state.stdout == "true\n").then_some(())
    });
    let listed = fixture.run_script(&["-t"], "ls /dev/pts").replace('\r', "");
    assert_eq!(listed.split_whitespace().collect::<Vec<_>>(), ["0", "ptmx"]);
    fixture.docker.ok(&["rm", "-f", "other"]);
    other.wait().unwrap();
    fixture.finish();
}

#[test]
fn libraries_of_a_container_are_never_loaded_outside() {
    let fixture = Fixture::new();
    // `docker cp` must not load the container's NSS libraries to look up user names. These fake libraries
    // would crash any process that loads them.
    let script = "mkdir -p /lib /lib64 /lib/x86_64-linux-gnu /usr/lib/x86_64-linux-gnu /etc
        for place in /lib /lib/x86_64-linux-gnu /usr/lib/x86_64-linux-gnu; do
            for name in libnss_files.so.2 libc.so.6 libnss_compat.so.2 libnss_dns.so.2; do echo junk > $place/$name; done
        done
        echo 'passwd: files compat dns' > /etc/nsswitch.conf; echo /evil.so > /etc/ld.so.preload
        for name in gzip unpigz xz zstd tar docker-tar; do printf '#!/bin/sh\\necho ran > /ran\\n' > /bin/$name; chmod 755 /bin/$name; done
        echo file > /file; exec sleep 1000";
    fixture
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sh", "-c", script]);
    until("the container's files", TIMEOUT, || {
        (fixture.docker.run(&["exec", "box", "cat", "/file"]).code == 0).then_some(())
    });
    let (copy, packed) = (fixture.scratch.join("copy"), fixture.scratch.join("in.tar.gz"));
    fixture.docker.ok(&["cp", "box:/file", &copy.to_string_lossy()]);
    assert_eq!(fs::read_to_string(&copy).unwrap(), "file\n");
    let mut tar = Command::new("tar");
    tar.arg("-C")
        .arg(fixture.scratch.path())
        .arg("-czf")
        .arg(&packed)
        .arg("copy");
    assert!(tar.status().unwrap().success());
    let mut into = fixture.docker.command(&["cp", "-", "box:/tmp"]);
    let done = berth_harness::run(into.stdin(fs::File::open(&packed).unwrap()), TIMEOUT);
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(fixture.docker.ok(&["exec", "box", "cat", "/tmp/copy"]), "file");
    assert_ne!(fixture.docker.run(&["exec", "box", "cat", "/ran"]).code, 0);
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

/// A process's CPU time in clock ticks (100 per second).
fn cpu_ticks(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = text.rsplit(") ").next().unwrap().split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

#[test]
fn keeper_does_not_spin_on_a_zombie_held_by_a_tracer() {
    let fixture = Fixture::new();
    if fixture.engine.skip_if_reference_differs("runc has no keeper") {
        return fixture.finish();
    }
    start_ptrace_container(&fixture, &["/probe", "keep", "sleep"]);
    let mut exec = fixture.docker.command(&["exec", "box", "sleep", "1"]);
    let mut exec = exec.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until("the tracer to attach", TIMEOUT, || {
        fixture.docker.ok(&["logs", "box"]).contains("kept").then_some(())
    });
    let pid = fixture.docker.ok(&["inspect", "-f", "{{.State.Pid}}", "box"]);
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let keeper = status.lines().find_map(|line| line.strip_prefix("PPid:\t")).unwrap();
    let keeper: u32 = keeper.parse().unwrap();
    let (before, start_time) = (cpu_ticks(keeper), Instant::now());
    until("four seconds, three of them after the exit", TIMEOUT, || {
        (start_time.elapsed() > Duration::from_secs(4)).then_some(())
    });
    let used = cpu_ticks(keeper) - before;
    assert!(used < 100, "the keeper took {used} hundredths of a second");
    assert!(
        exec.try_wait().unwrap().is_none(),
        "the tracer did not hold the process"
    );
    // Removing the container kills the ptrace tracer in it, so that the zombie exec process can be reaped.
    fixture.docker.ok(&["rm", "-f", "box"]);
    exec.wait().unwrap();
    fixture.finish();
}
