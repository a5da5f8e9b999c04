//! Privilege separation: the client-facing front process runs unprivileged and sandboxed, and the whole API
//! works through it.

use std::fs;
use std::io::{Read, Write};
use std::process::Stdio;
use std::time::Duration;

use berth_harness::until;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::{TestBench, skip_on_reference, with_each_client};

pub(crate) const PRIVILEGE_SPLIT_FLAG: &str = "--privilege-split";

/// Timeout for the engine or the front process to notice that the other has exited.
const EXIT_DETECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the PIDs of the engine's front processes (`__front`), the unprivileged children that serve API clients.
fn front_pids(engine: u32) -> Vec<u32> {
    let all = fs::read_dir("/proc").unwrap().filter_map(Result::ok);
    all.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|id: &u32| {
            let cmdline = fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
            cmdline.split(|byte| *byte == 0).nth(1) == Some(b"__front")
                && status_field(&status, "PPid") == [engine.to_string()]
        })
        .collect()
}

pub(crate) fn front_pid(bench: &TestBench) -> u32 {
    let found = front_pids(bench.engine.id());
    assert_eq!(found.len(), 1, "one front: {found:?}");
    found[0]
}

fn status_field(status: &str, name: &str) -> Vec<String> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

pub(crate) fn start_with_first_client(extra: &[&str]) -> TestBench {
    TestBench::start(extra, |clients| clients.into_iter().next().unwrap())
}

/// Asserts that every thread of the process is unprivileged, not only the main thread.
fn assert_unprivileged(process: u32, user: &str, group: &str) {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap();
    let mut count = 0;
    for thread in threads.filter_map(Result::ok) {
        let Ok(status) = fs::read_to_string(thread.path().join("status")) else {
            continue;
        };
        count += 1;
        assert_eq!(status_field(&status, "Uid"), [user; 4], "{status}");
        assert_eq!(status_field(&status, "Gid"), [group; 4], "{status}");
        assert_eq!(status_field(&status, "Groups"), [""; 0], "{status}");
        for set in ["CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb"] {
            assert_eq!(status_field(&status, set), ["0000000000000000"], "{set}: {status}");
        }
        assert_eq!(status_field(&status, "NoNewPrivs"), ["1"], "{status}");
        assert_eq!(status_field(&status, "Seccomp"), ["2"], "{status}");
    }
    assert!(count > 1, "the async runtime should have several threads");
}

/// Asserts that the process is isolated from the host: namespaces, mounts, routes, rlimits, environment and
/// file descriptors.
fn assert_sandboxed(process: u32, engine: u32) {
    let proc_path = |id: u32, name: &str| format!("/proc/{id}/{name}");
    let namespace = |id: u32, kind: &str| fs::read_link(proc_path(id, &format!("ns/{kind}"))).unwrap();
    for kind in ["mnt", "net", "ipc", "uts", "cgroup"] {
        assert_ne!(namespace(process, kind), namespace(engine, kind), "{kind}");
    }
    let mounts = fs::read_to_string(proc_path(process, "mountinfo")).unwrap();
    assert_eq!(mounts.lines().count(), 1, "{mounts}");
    let root: Vec<_> = fs::read_dir(proc_path(process, "root")).unwrap().collect();
    assert!(root.is_empty(), "{root:?}");
    let routes = fs::read_to_string(proc_path(process, "net/route")).unwrap();
    assert!(routes.lines().count() <= 1, "routing table is not empty: {routes}");
    let limits = fs::read_to_string(proc_path(process, "limits")).unwrap();
    for name in ["Max file size", "Max core file size", "Max locked memory"] {
        let line = limits.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        let values: Vec<&str> = line.split_whitespace().take(2).collect();
        assert_eq!(values, ["0", "0"], "{name}: {limits}");
    }
    let environment = fs::read_to_string(proc_path(process, "environ")).unwrap();
    for variable in environment.split('\0').filter(|text| !text.is_empty()) {
        let (name, _) = variable.split_once('=').unwrap();
        assert!(
            ["BERTH_LOG", "RUST_BACKTRACE", "LD_LIBRARY_PATH"].contains(&name),
            "{variable}"
        );
    }
    for entry in fs::read_dir(proc_path(process, "fd")).unwrap() {
        let Ok(target) = fs::read_link(entry.unwrap().path()) else {
            continue;
        };
        let target = target.to_string_lossy().into_owned();
        let allowed = ["socket:", "pipe:", "anon_inode:[event"];
        let is_allowed = allowed.iter().any(|kind| target.starts_with(kind));
        assert!(is_allowed || target == "/dev/null", "{target}");
    }
}

#[test]
fn front_process_is_unprivileged() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    for (flags, user, group) in [
        (vec![PRIVILEGE_SPLIT_FLAG], "65533", "65533"),
        (
            vec![PRIVILEGE_SPLIT_FLAG, "--front-user", "64321:64322"],
            "64321",
            "64322",
        ),
    ] {
        let bench = start_with_first_client(&flags);
        let process = front_pid(&bench);
        assert_unprivileged(process, user, group);
        assert_sandboxed(process, bench.engine.id());
        // The engine has handed off its listening sockets: only the front process holds them.
        let inodes = |id: u32| -> Vec<String> {
            let all = fs::read_dir(format!("/proc/{id}/fd")).unwrap().filter_map(Result::ok);
            all.filter_map(|entry| fs::read_link(entry.path()).ok())
                .map(|target| target.to_string_lossy().into_owned())
                .collect()
        };
        let table = fs::read_to_string("/proc/net/unix").unwrap();
        let path = bench.engine.socket();
        let line = table
            .lines()
            .find(|line| line.ends_with("berth.binding") && line.contains(&*path.parent().unwrap().to_string_lossy()))
            .or_else(|| table.lines().find(|line| line.ends_with(&*path.to_string_lossy())))
            .unwrap_or_else(|| panic!("no socket in {table}"));
        let listener = format!("socket:[{}]", line.split_whitespace().nth(6).unwrap());
        assert!(inodes(process).contains(&listener), "{listener}");
        assert!(!inodes(bench.engine.id()).contains(&listener), "{listener}");
        bench.finish();
    }
}

#[test]
fn root_or_unknown_front_user_is_rejected() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    for (user, expected) in [
        ("0", "must not be root"),
        ("root", "must not be root"),
        ("1000:0", "must not be root"),
        ("no-such-user", "there is no such user"),
    ] {
        let finished = crate::berth().run(&[
            "engine",
            PRIVILEGE_SPLIT_FLAG,
            "--front-user",
            user,
            "--data-dir",
            "/nonexistent/berth",
        ]);
        assert_ne!(finished.code, 0, "{user}");
        assert!(finished.stderr.contains(expected), "{user}: {}", finished.stderr);
    }
}

#[test]
fn api_works_through_front_process() {
    if skip_on_reference("the processes of Berth's engine") {
        return;
    }
    with_each_client(&[PRIVILEGE_SPLIT_FLAG], |bench| {
        let docker = &bench.docker;
        let scratch = &bench.scratch;
        // Binary data that is larger than one frame and not a multiple of the frame size.
        let bytes: Vec<u8> = (0..3_000_017_u32).map(|index| (index % 251) as u8).collect();
        let mut command = docker.command(&["run", "--rm", "-i", "app", "sh", "-c", "cat; echo late >&2; exit 9"]);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut input = child.stdin.take().unwrap();
        let sent = bytes.clone();
        let writer = std::thread::spawn(move || input.write_all(&sent).unwrap());
        let mut output = Vec::new();
        child.stdout.take().unwrap().read_to_end(&mut output).unwrap();
        writer.join().unwrap();
        assert!(output == bytes, "{} bytes of {}", output.len(), bytes.len());
        assert_eq!(child.wait().unwrap().code(), Some(9));

        docker.ok(&["run", "-d", "--name", "box", "app", "sh", "-c", "echo one; sleep 1000"]);
        assert_eq!(docker.ok(&["exec", "box", "echo", "in"]), "in");
        let (from, to) = (scratch.join("file"), scratch.join("back"));
        fs::write(&from, &bytes).unwrap();
        docker.ok(&["cp", &from.to_string_lossy(), "box:/file"]);
        docker.ok(&["cp", "box:/file", &to.to_string_lossy()]);
        assert!(fs::read(&to).unwrap() == bytes);
        until("the log", EXIT_DETECTION_TIMEOUT, || {
            (docker.ok(&["logs", "box"]) == "one").then_some(())
        });
        let missing = docker.run(&["exec", "nobody", "true"]);
        assert!(missing.stderr.contains("No such container"), "{}", missing.stderr);
        assert_eq!(docker.ok(&["kill", "box"]), "box");
        assert_eq!(docker.ok(&["wait", "box"]), "137");
        docker.ok(&["rm", "box"]);
    });
}

#[test]
fn engine_and_front_exit_together_and_containers_survive() {
    if skip_on_reference("kills of Berth's processes") {
        return;
    }
    let mut bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let script = "for i in 1 2 3 4 5 6 7 8; do echo $i; sleep 0.25; done; exit 7";
    bench
        .docker
        .ok(&["run", "-d", "--name", "counter", "app", "sh", "-c", script]);
    let engine = bench.engine.id();
    kill(Pid::from_raw(front_pid(&bench).cast_signed()), Signal::SIGKILL).unwrap();
    until("the engine to exit", EXIT_DETECTION_TIMEOUT, || {
        let status = fs::read_to_string(format!("/proc/{engine}/status")).unwrap_or_default();
        matches!(
            status_field(&status, "State").first().map(String::as_str),
            None | Some("Z")
        )
        .then_some(())
    });
    let log = bench.engine.log();
    assert!(log.contains("the API front-end process has exited"), "{log}");
    assert!(log.contains("signal: 9 (SIGKILL)"), "{log}");
    bench.engine.restart();
    assert_eq!(
        bench
            .docker
            .ok(&["inspect", "--format", "{{.State.Running}}", "counter"]),
        "true"
    );
    let old_front = front_pid(&bench);
    bench.engine.kill();
    until("the front process to exit", EXIT_DETECTION_TIMEOUT, || {
        let cmdline = fs::read(format!("/proc/{old_front}/cmdline")).unwrap_or_default();
        cmdline.is_empty().then_some(())
    });
    bench.engine.restart();
    assert_eq!(bench.docker.ok(&["wait", "counter"]), "7");
    assert_eq!(bench.docker.ok(&["logs", "counter"]), "1\n2\n3\n4\n5\n6\n7\n8");
    bench.engine.stop();
    assert!(front_pids(bench.engine.id()).is_empty());
    bench.finish();
}

/// The kernel kills the front process (the unprivileged API listener) when the engine dies. Otherwise a hung
/// front process would hold the listening sockets and the next engine could not bind them.
#[test]
fn hung_front_process_dies_with_its_engine() {
    if skip_on_reference("kills of Berth's processes") {
        return;
    }
    let mut bench = start_with_first_client(&[PRIVILEGE_SPLIT_FLAG]);
    let hung = front_pid(&bench);
    kill(Pid::from_raw(hung.cast_signed()), Signal::SIGSTOP).unwrap();
    bench.engine.kill();
    bench.engine.restart();
    assert_ne!(front_pid(&bench), hung);
    assert_eq!(bench.docker.ok(&["run", "--rm", "app", "echo", "again"]), "again");
    let cmdline = fs::read(format!("/proc/{hung}/cmdline")).unwrap_or_default();
    assert!(cmdline.is_empty());
    // A graceful engine shutdown does not wait for a hung front process either.
    kill(Pid::from_raw(front_pid(&bench).cast_signed()), Signal::SIGSTOP).unwrap();
    bench.engine.stop();
    bench.finish();
}
