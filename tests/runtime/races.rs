//! Others change names under the runtime's hands, look into its processes, or stand in its way.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{rounds, until};

use crate::{Fixture, TIMEOUT, skip_on_reference};

/// How long a race is run for, each way: some dozens of tries on a slow machine.
const RACE_DURATION: Duration = Duration::from_secs(2);
const FULL_RACE_DURATION: Duration = Duration::from_secs(6);

/// Whether a race goes on: a short one ends early only when it has had enough tries.
fn should_continue(start_time: Instant, has_enough_attempts: bool) -> bool {
    let time = if has_enough_attempts {
        rounds(RACE_DURATION, FULL_RACE_DURATION)
    } else {
        FULL_RACE_DURATION
    };
    start_time.elapsed() < time
}

/// What a process has on its way into a container: streams, the report to the keeper, and the container's own root.
const VISIBLE_TO_TRACER: [&str; 8] = [
    "program /memfd:berth-keeper (deleted)\n",
    "directory /tmp\n",
    "is /tmp\n",
    "memory of",
    "is /dev/null",
    "is pipe:",
    "is socket:",
    "is /proc/",
];

/// A container that exchanges a directory of its own with a link to the host's, as fast as it can.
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
    while should_continue(start_time, tries >= 4 && copied >= 1) {
        for flags in [&["cp"][..], &["cp", "-L"]] {
            let copy = fixture.scratch.join("copy");
            let destination = copy.to_string_lossy();
            let args = [flags, &["box:/real/secret", &destination]].concat();
            let finished = fixture.docker.run(&args);
            tries += 1;
            if finished.code == 0 {
                let text = fs::read_to_string(&copy).unwrap_or_default();
                assert!(!text.contains("host"), "{flags:?}: {text}");
                copied += 1;
            }
            drop(fs::remove_file(&copy));
        }
    }
    assert!(tries >= 4 && copied >= 1, "{copied} of {tries} copies");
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
    let mut tries = 0;
    let start_time = Instant::now();
    while should_continue(start_time, tries >= 4) {
        fixture
            .docker
            .run(&["cp", &payload.to_string_lossy(), "box:/real/gift"]);
        tries += 1;
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "after {tries} tries");
    }
    assert!(tries >= 4, "{tries} tries");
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
    // One container exchanges the names in a directory that the other's mounts are to go through.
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
    while should_continue(start_time, started > 0) {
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
        // Refused, or made inside of the container.
        started += u32::from(finished.code == 0);
        assert_eq!(
            fs::read_dir(&outside).unwrap().count(),
            0,
            "after {started} starts"
        );
    }
    println!("{started} starts in the middle of the race");
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn processes_entering_a_container_leak_nothing() {
    let fixture = Fixture::new();
    for flags in [&[][..], &["-u", "app"], &["--cap-add", "SYS_PTRACE"]] {
        let can_ptrace = flags.contains(&"SYS_PTRACE");
        if can_ptrace && fixture.engine.differs("runc has more open on its way in") {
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
        for _ in 0..rounds(5, 15) {
            for exec in [&["exec"][..], &["exec", "-u", "0", "-w", "/tmp"]] {
                let line = [exec, &["box", "true"]].concat();
                assert_eq!(fixture.docker.run(&line).code, 0);
            }
        }
        fixture.docker.ok(&["exec", "box", "touch", "/tmp/enough"]);
        let log = until("what it saw", TIMEOUT, || {
            let log = fixture.docker.ok(&["logs", "box"]);
            log.contains("over").then_some(log)
        });
        let leaks: BTreeSet<&str> = log
            .lines()
            .filter(|line| !line.starts_with("rounds") && *line != "over")
            // Who may trace may look at whatever enters. It has no more rights than they, and nothing of the host in it.
            .filter(|line| {
                !can_ptrace
                    || !VISIBLE_TO_TRACER
                        .iter()
                        .any(|allowed| format!("{line}\n").contains(allowed))
            })
            .collect();
        assert!(leaks.is_empty(), "{flags:?}: {leaks:?}");
        fixture.docker.ok(&["rm", "-f", "box"]);
    }
    fixture.finish();
}

/// What another container keeps to itself.
const SECRET: &str = "word-that-only-another-container-knows";

/// What there is to be found in a process that was taken hold of on its way in: its streams and its report.
const ALLOWED_FDS: [&str; 4] = ["is /dev/null", "is pipe:", "is socket:", "is /dev/pts/"];

/// Takes hold of what comes into a container, and tells how often that came off: while it was the runtime's, and at all.
/// With more flags others share the container's processes.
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
    let exec_variants = [
        &["exec"][..],
        &["exec", "-u", "app"],
        &["exec", "-t", "-w", "/tmp"],
    ];
    for exec_args in exec_variants.into_iter().cycle().take(rounds(12, 30)) {
        let args = [exec_args, &["box", "true"]].concat();
        assert_eq!(fixture.docker.run(&args).code, 0, "{args:?}");
        fixture.docker.ok(&["exec", "-e", &secret, "other", "true"]);
    }
    // Others may share its processes: their first one is on its way in too.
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
    for _ in 0..rounds(3, 8) {
        let score = fixture
            .docker
            .ok(&[&line[..], sharing, &["app", "cat", "/proc/self/oom_score_adj"]].concat());
        assert_eq!(score, "5");
    }
    fixture.docker.ok(&["exec", "box", "touch", "/tmp/enough"]);
    let log = until("what it got", TIMEOUT, || {
        let log = fixture.docker.ok(&["logs", "box"]);
        log.contains("over").then_some(log)
    });
    let is_allowed = |line: &&str| {
        ALLOWED_FDS.iter().any(|allowed| line.contains(allowed))
            || ["directory /tmp", "directory /mark"].contains(line)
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

/// A container that has a secret.
fn start_container_with_secret(fixture: &Fixture) {
    let secret = format!("SECRET={SECRET}");
    let args = ["run", "-d", "--name", "other", "-e", &secret, "app"];
    let command = ["sh", "-c", "echo $SECRET; exec sleep 1000"];
    fixture.docker.ok(&[&args[..], &command].concat());
}

/// A container that may trace.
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
    if fixture.engine.differs("runc has more rights on its way in") {
        return fixture.finish();
    }
    start_container_with_secret(&fixture);
    let caught = [&[][..], &["--security-opt", "no-new-privileges"]]
        .map(|flags| trace_entering_processes(&fixture, flags, &[]));
    assert!(
        caught.iter().all(|(number, _)| *number > 0),
        "nothing was ever taken hold of"
    );
    println!("{caught:?} processes were taken hold of");
    fixture.docker.ok(&["rm", "-f", "other"]);
    fixture.finish();
}

#[test]
fn keeper_ignores_reports_sent_on_a_stolen_fd() {
    let fixture = Fixture::new();
    if fixture.engine.differs("runc has no keeper") {
        return fixture.finish();
    }
    // Somebody on the host, whom the keeper is to take for a process of the container.
    let mut victim = Command::new("sleep");
    let quiet = victim.arg("1000").stdout(Stdio::null()).stderr(Stdio::null());
    let mut victim = quiet.spawn().unwrap();
    let script = format!(
        "/probe steal /tmp/enough {}; echo over; exec sleep 1000",
        victim.id()
    );
    start_ptrace_container(&fixture, &["sh", "-c", &script]);
    for _ in 0..30 {
        assert_eq!(fixture.docker.run(&["exec", "box", "true"]).code, 0);
    }
    let log = until("what it told", TIMEOUT, || {
        fixture.docker.run(&["exec", "box", "touch", "/tmp/enough"]);
        let log = fixture.docker.ok(&["logs", "box"]);
        log.contains("over").then_some(log)
    });
    let alive = victim.try_wait().unwrap().is_none();
    victim.kill().unwrap();
    victim.wait().unwrap();
    assert!(alive, "a process of the host was killed");
    assert!(!log.contains("caught 0"), "nothing was ever stolen: {log}");
    fixture.docker.ok(&["exec", "box", "true"]);
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn ptrace_leaks_nothing_with_user_namespaces() {
    if skip_on_reference("the users of containers are a setting of the daemon") {
        return;
    }
    let fixture = Fixture::start(&["--userns-range", "1000000+65536"]);
    start_container_with_secret(&fixture);
    // To trace the runtime takes a right in the host's users, which no container has: only what it has become is left.
    for flags in [&[][..], &["--security-opt", "no-new-privileges"]] {
        let (before_exec, total) = trace_entering_processes(&fixture, flags, &["--network", "container:box"]);
        assert_eq!(before_exec, 0, "{flags:?}");
        assert!(total > 0, "{flags:?}: nothing was ever taken hold of");
    }
    fixture.docker.ok(&["rm", "-f", "other"]);
    fixture.finish();
}

#[test]
fn proc_self_exe_never_runs_the_runtime_binary() {
    let fixture = Fixture::new();
    let run = |line: &[&str]| fixture.docker.run(line);
    fixture.docker.ok(&[
        "run",
        "--name",
        "builder",
        "app",
        "sh",
        "-c",
        "/bin/busybox ln -s /proc/self/exe /entry; printf '#!/proc/self/exe\\n' > /script; chmod 755 /script",
    ]);
    fixture.docker.ok(&["commit", "builder", "self"]);
    // As an entry point, as a command of an exec, and as an interpreter: the program of the runtime must not come out of it.
    for line in [
        &["run", "--rm", "self", "/entry", "--version"][..],
        &["run", "--rm", "self", "/script"],
        &["run", "--rm", "self", "/proc/self/exe", "--help"],
        &["run", "--rm", "self", "/proc/1/exe", "--help"],
    ] {
        let finished = run(line);
        let output = format!("{}{}", finished.stdout, finished.stderr);
        assert!(
            !output.contains("__keeper") && !output.contains("Usage: berth"),
            "{line:?}: {output}"
        );
    }
    fixture
        .docker
        .ok(&["run", "-d", "--name", "box", "self", "sleep", "1000"]);
    for command in ["/entry", "/script", "/proc/self/exe"] {
        let finished = run(&["exec", "box", command, "--version"]);
        let output = format!("{}{}", finished.stdout, finished.stderr);
        assert!(!output.contains("Usage: berth"), "{command}: {output}");
    }
    fixture.docker.ok(&["rm", "-f", "box", "builder"]);
    fixture.docker.ok(&["rmi", "self"]);
    fixture.finish();
}

#[test]
fn the_runtime_runs_from_a_sealed_copy() {
    if skip_on_reference("what Berth's own processes are made of") {
        return;
    }
    let fixture = Fixture::new();
    fixture
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sleep", "1000"]);
    let pid = fixture.docker.ok(&["inspect", "-f", "{{.State.Pid}}", "box"]);
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let keeper = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:\t"))
        .unwrap();
    let program = fs::read_link(format!("/proc/{keeper}/exe")).unwrap();
    assert!(program.to_string_lossy().starts_with("/memfd:"), "{program:?}");
    // Nobody can write to it, root neither: it is sealed for good.
    let opened = fs::File::options()
        .write(true)
        .open(format!("/proc/{keeper}/exe"));
    assert!(opened.is_err(), "the keeper's program can be opened for writing");
    // The container cannot look at it at all: it is in another process namespace.
    let listing = fixture.docker.ok(&["exec", "box", "ls", "/proc"]);
    let processes = listing.lines().filter(|line| line.parse::<u32>().is_ok()).count();
    assert_eq!(processes, 2, "{listing}");
    fixture.docker.ok(&["rm", "-f", "box"]);
    fixture.finish();
}

#[test]
fn container_has_a_private_devpts() {
    let fixture = Fixture::new();
    let output = fixture.script(&["-t"], "ls -l /proc/self/fd/0; ls /dev/pts; cat /proc/self/stat");
    assert!(
        output.contains("/dev/pts/0") || output.contains("/dev/console"),
        "{output}"
    );
    // Its file system of terminals is its own: nothing of another container or of the host is in it.
    let mut other = fixture
        .docker
        .command(&["run", "--rm", "-t", "--name", "other", "app", "sleep", "1000"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    until("the other one", TIMEOUT, || {
        let state = fixture
            .docker
            .run(&["inspect", "-f", "{{.State.Running}}", "other"]);
        (state.stdout == "true\n").then_some(())
    });
    let listed = fixture.script(&["-t"], "ls /dev/pts").replace('\r', "");
    assert_eq!(listed.split_whitespace().collect::<Vec<_>>(), ["0", "ptmx"]);
    fixture.docker.ok(&["rm", "-f", "other"]);
    other.wait().unwrap();
    fixture.finish();
}

#[test]
fn libraries_of_a_container_are_never_loaded_outside() {
    let fixture = Fixture::new();
    // A copy looks up names of users: not with the container's code. Whoever loads one of these would die of it.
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
    until("its files", TIMEOUT, || {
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

/// Clock ticks, of which there are a hundred a second, that a process has taken of the processors.
fn cpu_ticks(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = text.rsplit(") ").next().unwrap().split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

#[test]
fn keeper_does_not_spin_on_a_zombie_held_by_a_tracer() {
    let fixture = Fixture::new();
    if fixture.engine.differs("runc has no keeper") {
        return fixture.finish();
    }
    start_ptrace_container(&fixture, &["/probe", "keep", "sleep"]);
    let mut exec = fixture.docker.command(&["exec", "box", "sleep", "1"]);
    let mut exec = exec.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until("its hold", TIMEOUT, || {
        fixture.docker.ok(&["logs", "box"]).contains("kept").then_some(())
    });
    let pid = fixture.docker.ok(&["inspect", "-f", "{{.State.Pid}}", "box"]);
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let keeper = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:\t"))
        .unwrap();
    let keeper: u32 = keeper.parse().unwrap();
    let (before, start_time) = (cpu_ticks(keeper), Instant::now());
    until("some seconds, one of them before the end", TIMEOUT, || {
        (start_time.elapsed() > Duration::from_secs(4)).then_some(())
    });
    let used = cpu_ticks(keeper) - before;
    assert!(used < 100, "the keeper took {used} hundredths of a second");
    assert!(exec.try_wait().unwrap().is_none(), "nothing was held");
    // Who holds it lets go by its own end.
    fixture.docker.ok(&["rm", "-f", "box"]);
    exec.wait().unwrap();
    fixture.finish();
}
