//! Numbers of processes come again: whoever has that of a dead container or of a dead keeper now is a stranger, and nobody
//! touches it.

use std::fs::Permissions;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Command;

use berth_harness::{Berth, Engine, Finished, Process, Scratch, need_root, rounds, run, until};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::kills::PATIENCE;
use crate::reference::Daemon;
use crate::{Bench, berth, skipped};

/// Races between the news of an end and a request.
const ROUNDS: u32 = 3;
const ROUNDS_IN_FULL: u32 = 10;

/// Tries to get one number: anybody else's new process may take it first.
const TRIES: u32 = 200;

/// A pid namespace, in which an engine lives and numbers can be had again.
struct Numbers {
    /// The first process of the namespace; all others end with it.
    _init: Process,
    scratch: Scratch,
}

/// Runs a test whose children live in a pid namespace of its own.
///
/// The thread matters: the caller's may be the one that runs every test.
fn with_own_numbers(test: impl FnOnce(&Numbers) + Send) {
    need_root();
    let ended = std::thread::scope(|scope| {
        let inside = || {
            unshare(CloneFlags::CLONE_NEWPID)
                .unwrap_or_else(|error| panic!("no pid namespace could be made: {error}"));
            let scratch = Scratch::new();
            // Who loses its parent in there is this one's, which waits for all.
            let mut line = Command::new("/bin/sh");
            line.args(["-c", "sleep 1000000 & wait"]);
            let init = Process::start(&mut line, &scratch.join("init"));
            test(&Numbers { _init: init, scratch });
        };
        scope.spawn(inside).join()
    });
    if let Err(panic) = ended {
        std::panic::resume_unwind(panic);
    }
}

impl Numbers {
    /// The binary, which sees the processes of the namespace.
    fn berth(&self) -> Berth {
        let path = self.scratch.join("numbered");
        let inner = format!(
            "mount -t proc proc /proc && exec {} \"$@\"",
            berth().program().display()
        );
        let script = format!("#!/bin/sh\nexec unshare -m sh -c '{inner}' engine \"$@\"\n");
        std::fs::write(&path, script).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        Berth::new(path)
    }

    fn bench(&self) -> Bench {
        let scratch = Scratch::new();
        let engine = Daemon::Berth(Engine::start(&self.berth(), &scratch, &[]));
        Bench::of(scratch, engine, |clients| clients.into_iter().next().unwrap())
    }

    /// What a script prints that sees the namespace's processes.
    fn script(&self, text: &str) -> Finished {
        let text = format!("mount -t proc proc /proc && {{ {text}; }}");
        run(Command::new("unshare").args(["-m", "sh", "-c", &text]), PATIENCE)
    }

    /// Ends a process at once, and waits until its number is free.
    fn kill(&self, pid: u32) {
        self.script(&format!("kill -9 {pid}")).ok();
        self.gone(pid);
    }

    fn gone(&self, pid: u32) {
        until("the end of a process", PATIENCE, || {
            (self.script(&format!("test -e /proc/{pid}")).code != 0).then_some(())
        });
    }

    /// A process with this number, which has nothing to do with anybody.
    fn stranger(&self, pid: u32) -> Stranger<'_> {
        self.stranger_of(pid, "sleep 4321")
    }

    /// The same with a command of the caller's, which has 4321 in its last words.
    fn stranger_of(&self, pid: u32, command: &str) -> Stranger<'_> {
        let text = format!(
            "i=0; while test $i -lt {TRIES}; do i=$((i+1)); echo {} > /proc/sys/kernel/ns_last_pid; \
             {command} > /dev/null 2>&1 & test $! = {pid} && exit 0; kill $!; wait $!; done; exit 1",
            pid - 1
        );
        let made = self.script(&text);
        assert_eq!(made.code, 0, "{pid} could not be had again: {}", made.stderr);
        let mut stranger = Stranger {
            numbers: self,
            pid,
            before: String::new(),
        };
        // It may not be that program yet.
        until("the stranger to be itself", PATIENCE, || {
            stranger.before = stranger.look();
            stranger.before.starts_with("sleep 4321").then_some(())
        });
        stranger
    }

    /// The parent of a process.
    fn parent(&self, pid: u32) -> u32 {
        let parent = self.script(&format!("sed -n 's/^PPid:\\t//p' /proc/{pid}/status"));
        parent.ok().parse().unwrap()
    }
}

struct Stranger<'a> {
    numbers: &'a Numbers,
    pid: u32,
    before: String,
}

impl Stranger<'_> {
    /// Its command, what it was told to do, its namespaces and its groups.
    fn look(&self) -> String {
        let proc = format!("/proc/{}", self.pid);
        let text = format!(
            "tr '\\0' ' ' < {proc}/cmdline; sed -n '/^State\\|^SigPnd\\|^ShdPnd/p' {proc}/status; \
             readlink {proc}/ns/*; cat {proc}/cgroup; readlink {proc}/root {proc}/cwd"
        );
        self.numbers.script(&text).stdout
    }

    fn is_untouched(&self) {
        assert_eq!(self.look(), self.before, "the stranger has been touched");
    }
}

fn pid_of(bench: &Bench, name: &str) -> u32 {
    let pid = bench.docker.inspect(name, "/State/Pid");
    pid.parse().unwrap()
}

/// A container that is said to be dead is treated so, whoever has its number.
fn is_dead(bench: &Bench, name: &str, code: &str, stranger: &Stranger<'_>) {
    let docker = &bench.docker;
    let format = "{{.State.Status}} {{.State.Running}} {{.State.Pid}} {{.State.ExitCode}}";
    let state = docker.ok(&["inspect", "--format", format, name]);
    assert_eq!(state, format!("exited false 0 {code}"), "{name}");
    let listed = docker.ok(&["ps", "--format", "{{.Names}}"]);
    assert!(listed.lines().all(|line| line != name), "{listed}");
    for line in [
        &["exec", name, "true"][..],
        &["top", name],
        &["kill", name],
        &["kill", "-s", "HUP", name],
        &["pause", name],
    ] {
        let refused = docker.run(line);
        let words = refused.stderr.to_lowercase();
        assert!(
            refused.code != 0 && words.contains("not running"),
            "{line:?}: {words}"
        );
        stranger.is_untouched();
    }
    // To stop what has stopped is no error.
    docker.ok(&["stop", "-t", "0", name]);
    assert_eq!(docker.ok(&["wait", name]), code);
    let figures = docker.ok(&[
        "stats",
        "--no-stream",
        "--format",
        "{{.PIDs}} {{.MemUsage}}",
        name,
    ]);
    assert_eq!(figures, "0 0B / 0B");
    let copied = bench.scratch.join(&format!("{name}-hostname"));
    docker.ok(&["cp", &format!("{name}:/mark"), &copied.to_string_lossy()]);
    assert_eq!(std::fs::read_to_string(&copied).unwrap(), format!("{name}\n"));
    stranger.is_untouched();
}

/// A root file system of the stranger's own.
fn other_root(bench: &Bench) -> std::path::PathBuf {
    let root = bench.scratch.join("other");
    std::fs::create_dir(&root).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xf")
        .arg(bench.scratch.join("rootfs.tar"))
        .arg("-C")
        .arg(&root);
    run(&mut tar, PATIENCE).ok();
    std::fs::write(root.join("mark"), "the stranger's\n").unwrap();
    root
}

/// Runs a container that stays, and says its process's number.
fn begin(bench: &Bench, name: &str) -> u32 {
    let script = format!("echo {name} > /mark; exec sleep 1000");
    bench
        .docker
        .ok(&["run", "-d", "--name", name, "app", "sh", "-c", &script]);
    until("the container to have written its mark", PATIENCE, || {
        (bench.docker.run(&["exec", name, "cat", "/mark"]).stdout == format!("{name}\n")).then_some(())
    });
    pid_of(bench, name)
}

#[test]
fn who_has_the_number_of_a_dead_container_is_a_stranger() {
    if skipped("a killed engine") {
        return;
    }
    with_own_numbers(|numbers| {
        let mut bench = numbers.bench();
        let docker = bench.docker.clone();
        let beside = begin(&bench, "beside");
        // It ends while the engine looks on.
        let first = begin(&bench, "first");
        docker.ok(&["kill", "first"]);
        docker.ok(&["wait", "first"]);
        numbers.gone(first);
        let stranger = numbers.stranger(first);
        is_dead(&bench, "first", "137", &stranger);
        // It ends while there is no engine; the keeper has seen how. So does a command in a container that goes on.
        let second = begin(&bench, "second");
        docker.ok(&["exec", "-d", "beside", "sleep", "2000"]);
        let find = "grep -l 2000 /proc/[0-9]*/cmdline | grep -v /$$/ | cut -d/ -f3";
        let command = until("the command in the container", PATIENCE, || {
            numbers.script(find).stdout.lines().next()?.parse().ok()
        });
        bench.engine.kill();
        numbers.kill(second);
        numbers.kill(command);
        let other = numbers.stranger(second);
        let third = numbers.stranger(command);
        bench.engine.restart();
        is_dead(&bench, "second", "137", &other);
        assert_eq!(pid_of(&bench, "beside"), beside);
        let processes = docker.ok(&["top", "beside", "-o", "pid"]);
        assert_eq!(
            processes.split_whitespace().collect::<Vec<_>>(),
            ["PID", &beside.to_string()]
        );
        docker.ok(&["pause", "beside"]);
        docker.ok(&["unpause", "beside"]);
        docker.ok(&["rm", "-f", "beside"]);
        // A new run gets a number of its own, and ends alone.
        for name in ["first", "second"] {
            docker.ok(&["start", name]);
            assert!(![first, second, command].contains(&pid_of(&bench, name)));
            docker.ok(&["rm", "-f", name]);
        }
        for stranger in [stranger, other, third] {
            stranger.is_untouched();
            numbers.kill(stranger.pid);
        }
        bench.finish();
    });
}

#[test]
fn who_has_the_number_of_a_dead_keeper_is_a_stranger() {
    if skipped("a killed engine") {
        return;
    }
    with_own_numbers(|numbers| {
        let mut bench = numbers.bench();
        let docker = bench.docker.clone();
        let first = begin(&bench, "first");
        let second = begin(&bench, "second");
        let keeper = numbers.parent(first);
        bench.engine.kill();
        numbers.kill(keeper);
        // Nobody is left to say how it ended. The other one runs until the next engine ends it.
        numbers.kill(first);
        let strangers = [numbers.stranger(first), numbers.stranger(keeper)];
        bench.engine.restart();
        is_dead(&bench, "first", "255", &strangers[0]);
        numbers.gone(second);
        strangers[1].is_untouched();
        docker.ok(&["rm", "second"]);
        docker.ok(&["start", "first"]);
        let now = pid_of(&bench, "first");
        assert!(now != first && numbers.parent(now) != keeper);
        assert_eq!(docker.ok(&["exec", "first", "cat", "/mark"]), "first");
        docker.ok(&["rm", "-f", "first"]);
        for stranger in strangers {
            stranger.is_untouched();
            numbers.kill(stranger.pid);
        }
        assert_eq!(docker.ok(&["ps", "-aq"]), "");
        bench.finish();
    });
}

/// The engine has not heard of the end yet when it is asked for a file.
#[test]
fn nobody_gets_a_strangers_file_while_the_news_of_an_end_is_on_its_way() {
    if skipped("a halted engine") {
        return;
    }
    with_own_numbers(|numbers| {
        let bench = numbers.bench();
        let root = other_root(&bench);
        let command = format!("unshare -m chroot {} sleep 4321", root.display());
        let engine = Pid::from_raw(bench.engine.id().cast_signed());
        begin(&bench, "box");
        for round in 0..rounds(ROUNDS, ROUNDS_IN_FULL) {
            if round > 0 {
                bench.docker.ok(&["start", "box"]);
            }
            let pid = pid_of(&bench, "box");
            kill(engine, Signal::SIGSTOP).unwrap();
            numbers.kill(pid);
            let stranger = numbers.stranger_of(pid, &command);
            // It waits for the engine, as the news does.
            let mut asked = UnixStream::connect(bench.engine.socket()).unwrap();
            let head =
                "GET /containers/box/archive?path=/mark HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n";
            asked.write_all(head.as_bytes()).unwrap();
            kill(engine, Signal::SIGCONT).unwrap();
            let mut answer = Vec::new();
            asked.read_to_end(&mut answer).unwrap();
            let text = String::from_utf8_lossy(&answer);
            assert!(
                text.starts_with("HTTP/1.1 200 ") && text.contains("box\n") && !text.contains("stranger"),
                "round {round}: {text}"
            );
            assert_eq!(bench.docker.ok(&["wait", "box"]), "137");
            numbers.kill(stranger.pid);
        }
        bench.docker.ok(&["rm", "box"]);
        bench.finish();
    });
}
