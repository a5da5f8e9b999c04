//! Others change names under the runtime's hands, look into its processes, or stand in its way.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{rounds, until};

use crate::{Bench, PATIENCE, skipped};

/// How long a race is run for, each way: some dozens of tries on a slow machine.
const RACE: Duration = Duration::from_secs(2);
const RACE_IN_FULL: Duration = Duration::from_secs(6);

/// Whether a race goes on: a short one ends early only when it has had enough tries.
fn goes_on(begun: Instant, has_enough: bool) -> bool {
    let time = if has_enough {
        rounds(RACE, RACE_IN_FULL)
    } else {
        RACE_IN_FULL
    };
    begun.elapsed() < time
}

/// What a process has on its way into a container: streams, the report to the keeper, and the container's own root.
const IN_SIGHT: [&str; 8] = [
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
fn swapping(bench: &Bench, outside: &str) {
    let script = format!(
        "mkdir -p /real /race{outside} && echo inside > /real/secret && cd / && \
         /bin/busybox ln -s {outside} /link && exec /probe swap /real /link"
    );
    let line = [
        &["run", "-d", "--name", "box", "-v", &bench.probe][..],
        &["app", "sh", "-c", &script],
    ];
    bench.docker.ok(&line.concat());
    until("the race to begin", PATIENCE, || {
        let seen = bench.docker.run(&["exec", "box", "ls", "-ld", "/link"]);
        (seen.code == 0).then_some(())
    });
}

#[test]
fn copies_out_never_read_the_host() {
    let bench = Bench::new();
    let outside = bench.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("secret"), "secret of the host").unwrap();
    swapping(&bench, &outside.to_string_lossy());
    let (mut tries, mut copied) = (0, 0);
    let begun = Instant::now();
    while goes_on(begun, tries >= 4 && copied >= 1) {
        for flags in [&["cp"][..], &["cp", "-L"]] {
            let copy = bench.scratch.join("copy");
            let place = copy.to_string_lossy();
            let line = [flags, &["box:/real/secret", &place]].concat();
            let finished = bench.docker.run(&line);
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
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn copies_in_never_write_to_the_host() {
    let bench = Bench::new();
    let outside = bench.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    swapping(&bench, &outside.to_string_lossy());
    let gift = bench.scratch.join("gift");
    fs::write(&gift, "gift").unwrap();
    let mut tries = 0;
    let begun = Instant::now();
    while goes_on(begun, tries >= 4) {
        bench
            .docker
            .run(&["cp", &gift.to_string_lossy(), "box:/real/gift"]);
        tries += 1;
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "after {tries} tries");
    }
    assert!(tries >= 4, "{tries} tries");
    bench.docker.ok(&["rm", "-f", "box"]);
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    bench.finish();
}

#[test]
fn mounts_never_land_on_the_host() {
    let bench = Bench::new();
    let outside = bench.scratch.join("outside");
    fs::create_dir(&outside).unwrap();
    let shared = bench.scratch.join("shared");
    fs::create_dir(&shared).unwrap();
    // One container exchanges the names in a directory that the other's mounts are to go through.
    let script = format!(
        "mkdir -p /shared/real && /bin/busybox ln -s {} /shared/link && exec /probe swap /shared/real /shared/link",
        outside.display()
    );
    let volume = format!("{}:/shared", shared.display());
    bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "box",
        "-v",
        &bench.probe,
        "-v",
        &volume,
        "app",
        "sh",
        "-c",
        &script,
    ]);
    until("the race to begin", PATIENCE, || {
        fs::symlink_metadata(shared.join("link")).is_ok().then_some(())
    });
    let mut started = 0;
    let begun = Instant::now();
    while goes_on(begun, started > 0) {
        let finished = bench.docker.run(&[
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
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn processes_on_their_way_in_show_nothing() {
    let bench = Bench::new();
    for flags in [&[][..], &["-u", "app"], &["--cap-add", "SYS_PTRACE"]] {
        let traces = flags.contains(&"SYS_PTRACE");
        if traces && bench.engine.differs("runc has more open on its way in") {
            continue;
        }
        let line = [
            &["run", "-d", "--name", "box", "-v", &bench.probe],
            flags,
            &[
                "app",
                "sh",
                "-c",
                "/probe watch /tmp/enough; echo over; exec sleep 1000",
            ],
        ];
        bench.docker.ok(&line.concat());
        for _ in 0..rounds(5, 15) {
            for exec in [&["exec"][..], &["exec", "-u", "0", "-w", "/tmp"]] {
                let line = [exec, &["box", "true"]].concat();
                assert_eq!(bench.docker.run(&line).code, 0);
            }
        }
        bench.docker.ok(&["exec", "box", "touch", "/tmp/enough"]);
        let log = until("what it saw", PATIENCE, || {
            let log = bench.docker.ok(&["logs", "box"]);
            log.contains("over").then_some(log)
        });
        let seen: BTreeSet<&str> = log
            .lines()
            .filter(|line| !line.starts_with("rounds") && *line != "over")
            // Who may trace may look at whatever enters. It has no more rights than they, and nothing of the host in it.
            .filter(|line| !traces || !IN_SIGHT.iter().any(|known| format!("{line}\n").contains(known)))
            .collect();
        assert!(seen.is_empty(), "{flags:?}: {seen:?}");
        bench.docker.ok(&["rm", "-f", "box"]);
    }
    bench.finish();
}

/// What another container keeps to itself.
const SECRET: &str = "word-that-only-another-container-knows";

/// What there is to be found in a process that was taken hold of on its way in: its streams and its report.
const HELD: [&str; 4] = ["is /dev/null", "is pipe:", "is socket:", "is /dev/pts/"];

/// Takes hold of what comes into a container, and tells how often that came off: while it was the runtime's, and at all.
/// With more flags others share the container's processes.
fn traced(bench: &Bench, flags: &[&str], sharing: &[&str]) -> (u32, u32) {
    let script = format!("/probe trace /tmp/enough {SECRET}; echo over; exec sleep 1000");
    let line = ["run", "-d", "--name", "box", "--cap-add", "SYS_PTRACE"];
    let line = [
        &line[..],
        &["-v", &bench.probe],
        flags,
        &["app", "sh", "-c", &script],
    ]
    .concat();
    bench.docker.ok(&line);
    let secret = format!("SECRET={SECRET}");
    let ways = [
        &["exec"][..],
        &["exec", "-u", "app"],
        &["exec", "-t", "-w", "/tmp"],
    ];
    for way in ways.into_iter().cycle().take(rounds(12, 30)) {
        let line = [way, &["box", "true"]].concat();
        assert_eq!(bench.docker.run(&line).code, 0, "{line:?}");
        bench.docker.ok(&["exec", "-e", &secret, "other", "true"]);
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
        let score = bench
            .docker
            .ok(&[&line[..], sharing, &["app", "cat", "/proc/self/oom_score_adj"]].concat());
        assert_eq!(score, "5");
    }
    bench.docker.ok(&["exec", "box", "touch", "/tmp/enough"]);
    let log = until("what it got", PATIENCE, || {
        let log = bench.docker.ok(&["logs", "box"]);
        log.contains("over").then_some(log)
    });
    let held = |line: &&str| {
        HELD.iter().any(|known| line.contains(known)) || ["directory /tmp", "directory /mark"].contains(line)
    };
    let got: BTreeSet<&str> = log
        .lines()
        .filter(|line| !held(line) && !line.starts_with("caught") && *line != "over")
        .collect();
    assert!(got.is_empty(), "{flags:?}: {got:?}");
    bench.docker.ok(&["rm", "-f", "box"]);
    let numbers = log.lines().find_map(|line| line.strip_prefix("caught "));
    let numbers: Vec<u32> = numbers
        .into_iter()
        .flat_map(|numbers| numbers.split(" of "))
        .map(|number| number.parse().unwrap())
        .collect();
    (numbers[0], numbers[1])
}

/// A container that has a secret.
fn secretive(bench: &Bench) {
    let secret = format!("SECRET={SECRET}");
    let line = ["run", "-d", "--name", "other", "-e", &secret, "app"];
    let command = ["sh", "-c", "echo $SECRET; exec sleep 1000"];
    bench.docker.ok(&[&line[..], &command].concat());
}

/// A container that may trace.
fn tracing(bench: &Bench, command: &[&str]) {
    let line = [
        "run",
        "-d",
        "--name",
        "box",
        "--cap-add",
        "SYS_PTRACE",
        "-v",
        &bench.probe,
        "app",
    ];
    bench.docker.ok(&[&line[..], command].concat());
}

#[test]
fn who_may_trace_gets_nothing_by_it() {
    let bench = Bench::new();
    if bench.engine.differs("runc has more rights on its way in") {
        return bench.finish();
    }
    secretive(&bench);
    let caught = [&[][..], &["--security-opt", "no-new-privileges"]].map(|flags| traced(&bench, flags, &[]));
    assert!(
        caught.iter().all(|(number, _)| *number > 0),
        "nothing was ever taken hold of"
    );
    println!("{caught:?} processes were taken hold of");
    bench.docker.ok(&["rm", "-f", "other"]);
    bench.finish();
}

#[test]
fn a_stolen_report_counts_for_nothing() {
    let bench = Bench::new();
    if bench.engine.differs("runc has no keeper") {
        return bench.finish();
    }
    // Somebody on the host, whom the keeper is to take for a process of the container.
    let mut victim = Command::new("sleep");
    let quiet = victim.arg("1000").stdout(Stdio::null()).stderr(Stdio::null());
    let mut victim = quiet.spawn().unwrap();
    let script = format!(
        "/probe steal /tmp/enough {}; echo over; exec sleep 1000",
        victim.id()
    );
    tracing(&bench, &["sh", "-c", &script]);
    for _ in 0..30 {
        assert_eq!(bench.docker.run(&["exec", "box", "true"]).code, 0);
    }
    let log = until("what it told", PATIENCE, || {
        bench.docker.run(&["exec", "box", "touch", "/tmp/enough"]);
        let log = bench.docker.ok(&["logs", "box"]);
        log.contains("over").then_some(log)
    });
    let alive = victim.try_wait().unwrap().is_none();
    victim.kill().unwrap();
    victim.wait().unwrap();
    assert!(alive, "a process of the host was killed");
    assert!(!log.contains("caught 0"), "nothing was ever stolen: {log}");
    bench.docker.ok(&["exec", "box", "true"]);
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn who_may_trace_gets_nothing_by_it_with_users_of_its_own() {
    if skipped("the users of containers are a setting of the daemon") {
        return;
    }
    let bench = Bench::start(&["--userns-range", "1000000+65536"]);
    secretive(&bench);
    // To trace the runtime takes a right in the host's users, which no container has: only what it has become is left.
    for flags in [&[][..], &["--security-opt", "no-new-privileges"]] {
        let (of_the_runtime, at_all) = traced(&bench, flags, &["--network", "container:box"]);
        assert_eq!(of_the_runtime, 0, "{flags:?}");
        assert!(at_all > 0, "{flags:?}: nothing was ever taken hold of");
    }
    bench.docker.ok(&["rm", "-f", "other"]);
    bench.finish();
}

#[test]
fn the_program_behind_proc_self_exe_is_the_containers() {
    let bench = Bench::new();
    let run = |line: &[&str]| bench.docker.run(line);
    bench.docker.ok(&[
        "run",
        "--name",
        "builder",
        "app",
        "sh",
        "-c",
        "/bin/busybox ln -s /proc/self/exe /entry; printf '#!/proc/self/exe\\n' > /script; chmod 755 /script",
    ]);
    bench.docker.ok(&["commit", "builder", "self"]);
    // As an entry point, as a command of an exec, and as an interpreter: the program of the runtime must not come out of it.
    for line in [
        &["run", "--rm", "self", "/entry", "--version"][..],
        &["run", "--rm", "self", "/script"],
        &["run", "--rm", "self", "/proc/self/exe", "--help"],
        &["run", "--rm", "self", "/proc/1/exe", "--help"],
    ] {
        let finished = run(line);
        let said = format!("{}{}", finished.stdout, finished.stderr);
        assert!(
            !said.contains("__keeper") && !said.contains("Usage: berth"),
            "{line:?}: {said}"
        );
    }
    bench
        .docker
        .ok(&["run", "-d", "--name", "box", "self", "sleep", "1000"]);
    for command in ["/entry", "/script", "/proc/self/exe"] {
        let finished = run(&["exec", "box", command, "--version"]);
        let said = format!("{}{}", finished.stdout, finished.stderr);
        assert!(!said.contains("Usage: berth"), "{command}: {said}");
    }
    bench.docker.ok(&["rm", "-f", "box", "builder"]);
    bench.docker.ok(&["rmi", "self"]);
    bench.finish();
}

#[test]
fn the_runtime_runs_from_a_sealed_copy() {
    if skipped("what Berth's own processes are made of") {
        return;
    }
    let bench = Bench::new();
    bench
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sleep", "1000"]);
    let pid = bench.docker.ok(&["inspect", "-f", "{{.State.Pid}}", "box"]);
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
    let seen = bench.docker.ok(&["exec", "box", "ls", "/proc"]);
    let processes = seen.lines().filter(|line| line.parse::<u32>().is_ok()).count();
    assert_eq!(processes, 2, "{seen}");
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

#[test]
fn a_terminal_is_not_the_hosts() {
    let bench = Bench::new();
    let shown = bench.script(&["-t"], "ls -l /proc/self/fd/0; ls /dev/pts; cat /proc/self/stat");
    assert!(
        shown.contains("/dev/pts/0") || shown.contains("/dev/console"),
        "{shown}"
    );
    // Its file system of terminals is its own: nothing of another container or of the host is in it.
    let mut other = bench
        .docker
        .command(&["run", "--rm", "-t", "--name", "other", "app", "sleep", "1000"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    until("the other one", PATIENCE, || {
        let state = bench
            .docker
            .run(&["inspect", "-f", "{{.State.Running}}", "other"]);
        (state.stdout == "true\n").then_some(())
    });
    let listed = bench.script(&["-t"], "ls /dev/pts").replace('\r', "");
    assert_eq!(listed.split_whitespace().collect::<Vec<_>>(), ["0", "ptmx"]);
    bench.docker.ok(&["rm", "-f", "other"]);
    other.wait().unwrap();
    bench.finish();
}

#[test]
fn libraries_of_a_container_are_never_loaded_outside() {
    let bench = Bench::new();
    // A copy looks up names of users: not with the container's code. Whoever loads one of these would die of it.
    let script = "mkdir -p /lib /lib64 /lib/x86_64-linux-gnu /usr/lib/x86_64-linux-gnu /etc
        for place in /lib /lib/x86_64-linux-gnu /usr/lib/x86_64-linux-gnu; do
            for name in libnss_files.so.2 libc.so.6 libnss_compat.so.2 libnss_dns.so.2; do echo junk > $place/$name; done
        done
        echo 'passwd: files compat dns' > /etc/nsswitch.conf; echo /evil.so > /etc/ld.so.preload
        for name in gzip unpigz xz zstd tar docker-tar; do printf '#!/bin/sh\\necho ran > /ran\\n' > /bin/$name; chmod 755 /bin/$name; done
        echo file > /file; exec sleep 1000";
    bench
        .docker
        .ok(&["run", "-d", "--name", "box", "app", "sh", "-c", script]);
    until("its files", PATIENCE, || {
        (bench.docker.run(&["exec", "box", "cat", "/file"]).code == 0).then_some(())
    });
    let (copy, packed) = (bench.scratch.join("copy"), bench.scratch.join("in.tar.gz"));
    bench.docker.ok(&["cp", "box:/file", &copy.to_string_lossy()]);
    assert_eq!(fs::read_to_string(&copy).unwrap(), "file\n");
    let mut tar = Command::new("tar");
    tar.arg("-C")
        .arg(bench.scratch.path())
        .arg("-czf")
        .arg(&packed)
        .arg("copy");
    assert!(tar.status().unwrap().success());
    let mut into = bench.docker.command(&["cp", "-", "box:/tmp"]);
    let done = berth_harness::run(into.stdin(fs::File::open(&packed).unwrap()), PATIENCE);
    assert_eq!(done.code, 0, "{}", done.stderr);
    assert_eq!(bench.docker.ok(&["exec", "box", "cat", "/tmp/copy"]), "file");
    assert_ne!(bench.docker.run(&["exec", "box", "cat", "/ran"]).code, 0);
    bench.docker.ok(&["rm", "-f", "box"]);
    bench.finish();
}

/// Clock ticks, of which there are a hundred a second, that a process has taken of the processors.
fn ticks(process: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{process}/stat")).unwrap();
    let fields: Vec<&str> = text.rsplit(") ").next().unwrap().split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

#[test]
fn an_ended_process_that_is_held_keeps_nobody_busy() {
    let bench = Bench::new();
    if bench.engine.differs("runc has no keeper") {
        return bench.finish();
    }
    tracing(&bench, &["/probe", "keep", "sleep"]);
    let mut held = bench.docker.command(&["exec", "box", "sleep", "1"]);
    let mut held = held.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    until("its hold", PATIENCE, || {
        bench.docker.ok(&["logs", "box"]).contains("kept").then_some(())
    });
    let pid = bench.docker.ok(&["inspect", "-f", "{{.State.Pid}}", "box"]);
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let keeper = status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:\t"))
        .unwrap();
    let keeper: u32 = keeper.parse().unwrap();
    let (before, begun) = (ticks(keeper), Instant::now());
    until("some seconds, one of them before the end", PATIENCE, || {
        (begun.elapsed() > Duration::from_secs(4)).then_some(())
    });
    let taken = ticks(keeper) - before;
    assert!(taken < 100, "the keeper took {taken} hundredths of a second");
    assert!(held.try_wait().unwrap().is_none(), "nothing was held");
    // Who holds it lets go by its own end.
    bench.docker.ok(&["rm", "-f", "box"]);
    held.wait().unwrap();
    bench.finish();
}
