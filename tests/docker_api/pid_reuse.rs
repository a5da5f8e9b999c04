//! PID reuse: the engine must never touch an unrelated process that has taken the PID of a dead container or
//! keeper.

use std::fs::Permissions;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::process::Command;

use berth_harness::{Berth, CommandOutput, Engine, Process, Scratch, need_root, run, short_or_full, until};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::kills::TIMEOUT;
use crate::reference::Daemon;
use crate::{TestBench, berth, skip_on_reference};

/// How many times to race an exit event against a request.
const RACE_ATTEMPTS: u32 = 3;
const FULL_RUN_RACE_ATTEMPTS: u32 = 10;

/// Maximum number of attempts to spawn a process with a specific PID; another new process may take that PID first.
const MAX_PID_ATTEMPTS: u32 = 200;

/// A PID namespace in which the engine runs and PID reuse can be forced.
struct PidNamespace {
    /// The namespace's PID 1; all other processes die with it.
    _init: Process,
    scratch: Scratch,
}

/// Runs a test whose child processes are in a new PID namespace.
///
/// Uses a new thread, because `unshare` affects the calling thread, which may also run the other tests.
fn with_pid_namespace(test: impl FnOnce(&PidNamespace) + Send) {
    need_root();
    let result = std::thread::scope(|scope| {
        let inside = || {
            unshare(CloneFlags::CLONE_NEWPID).unwrap_or_else(|error| panic!("cannot create a pid namespace: {error}"));
            let scratch = Scratch::new();
            // This shell is PID 1 and reaps orphaned processes.
            let mut command = Command::new("/bin/sh");
            command.args(["-c", "sleep 1000000 & wait"]);
            let init = Process::start(&mut command, &scratch.join("init"));
            test(&PidNamespace { _init: init, scratch });
        };
        scope.spawn(inside).join()
    });
    if let Err(panic) = result {
        std::panic::resume_unwind(panic);
    }
}

impl PidNamespace {
    /// A wrapper for the `berth` binary that mounts this namespace's `/proc` first.
    fn wrap_berth_binary(&self) -> Berth {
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

    fn start_test_bench(&self) -> TestBench {
        let scratch = Scratch::new();
        let engine = Daemon::Berth(Engine::start(&self.wrap_berth_binary(), &scratch, &[]));
        TestBench::with_engine(scratch, engine, |clients| clients.into_iter().next().unwrap())
    }

    /// Runs a shell script with this namespace's `/proc` mounted.
    fn run_script(&self, text: &str) -> CommandOutput {
        let text = format!("mount -t proc proc /proc && {{ {text}; }}");
        run(Command::new("unshare").args(["-m", "sh", "-c", &text]), TIMEOUT)
    }

    /// Sends SIGKILL to a process and waits until its PID is free.
    fn kill(&self, pid: u32) {
        self.run_script(&format!("kill -9 {pid}")).ok();
        self.wait_for_exit(pid);
    }

    fn wait_for_exit(&self, pid: u32) {
        until("a process to exit", TIMEOUT, || {
            (self.run_script(&format!("test -e /proc/{pid}")).code != 0).then_some(())
        });
    }

    /// Spawns an unrelated process with the given PID.
    fn spawn_bystander(&self, pid: u32) -> Bystander<'_> {
        self.spawn_bystander_with(pid, "sleep 4321")
    }

    /// Spawns an unrelated process with the given PID from a custom `command`, which must end up running `sleep 4321`.
    fn spawn_bystander_with(&self, pid: u32, command: &str) -> Bystander<'_> {
        let text = format!(
            "i=0; while test $i -lt {MAX_PID_ATTEMPTS}; do i=$((i+1)); echo {} > /proc/sys/kernel/ns_last_pid; \
             {command} > /dev/null 2>&1 & test $! = {pid} && exit 0; kill $!; wait $!; done; exit 1",
            pid - 1
        );
        let spawned = self.run_script(&text);
        assert_eq!(spawned.code, 0, "cannot reuse pid {pid}: {}", spawned.stderr);
        let mut bystander = Bystander {
            namespace: self,
            pid,
            initial_snapshot: String::new(),
        };
        // Wait until the new process has exec'd `sleep` before recording its initial state.
        until("the bystander to exec sleep", TIMEOUT, || {
            bystander.initial_snapshot = bystander.capture_process_state();
            bystander.initial_snapshot.starts_with("sleep 4321").then_some(())
        });
        bystander
    }

    /// Returns the parent PID of a process in this PID namespace.
    fn parent_pid(&self, pid: u32) -> u32 {
        let parent = self.run_script(&format!("sed -n 's/^PPid:\\t//p' /proc/{pid}/status"));
        parent.ok().parse().unwrap()
    }
}

struct Bystander<'a> {
    namespace: &'a PidNamespace,
    pid: u32,
    initial_snapshot: String,
}

impl Bystander<'_> {
    /// Captures the process's command line, state, pending signals, namespaces, cgroups, root and working directory.
    fn capture_process_state(&self) -> String {
        let proc = format!("/proc/{}", self.pid);
        let text = format!(
            "tr '\\0' ' ' < {proc}/cmdline; sed -n '/^State\\|^SigPnd\\|^ShdPnd/p' {proc}/status; \
             readlink {proc}/ns/*; cat {proc}/cgroup; readlink {proc}/root {proc}/cwd"
        );
        self.namespace.run_script(&text).stdout
    }

    fn assert_untouched(&self) {
        assert_eq!(
            self.capture_process_state(),
            self.initial_snapshot,
            "the bystander process was affected"
        );
    }
}

fn container_pid(bench: &TestBench, name: &str) -> u32 {
    let pid = bench.docker.inspect(name, "/State/Pid");
    pid.parse().unwrap()
}

/// Asserts that the engine treats the container as exited, even though another process now has its PID.
fn assert_exited(bench: &TestBench, name: &str, code: &str, bystander: &Bystander<'_>) {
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
        let stderr = refused.stderr.to_lowercase();
        assert!(
            refused.code != 0 && stderr.contains("not running"),
            "{line:?}: {stderr}"
        );
        bystander.assert_untouched();
    }
    // Stopping a stopped container is not an error.
    docker.ok(&["stop", "-t", "0", name]);
    assert_eq!(docker.ok(&["wait", name]), code);
    let stats = docker.ok(&["stats", "--no-stream", "--format", "{{.PIDs}} {{.MemUsage}}", name]);
    assert_eq!(stats, "0 0B / 0B");
    let copied = bench.scratch.join(&format!("{name}-hostname"));
    docker.ok(&["cp", &format!("{name}:/mark"), &copied.to_string_lossy()]);
    assert_eq!(std::fs::read_to_string(&copied).unwrap(), format!("{name}\n"));
    bystander.assert_untouched();
}

/// Creates a separate root filesystem for the unrelated process that reuses the container's PID.
fn bystander_rootfs(bench: &TestBench) -> std::path::PathBuf {
    let root = bench.scratch.join("other");
    std::fs::create_dir(&root).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xf")
        .arg(bench.scratch.join("rootfs.tar"))
        .arg("-C")
        .arg(&root);
    run(&mut tar, TIMEOUT).ok();
    std::fs::write(root.join("mark"), "the stranger's\n").unwrap();
    root
}

/// Starts a long-running container and returns its PID.
fn start_container(bench: &TestBench, name: &str) -> u32 {
    let script = format!("echo {name} > /mark; exec sleep 1000");
    bench
        .docker
        .ok(&["run", "-d", "--name", name, "app", "sh", "-c", &script]);
    until("the container to have written its mark", TIMEOUT, || {
        (bench.docker.run(&["exec", name, "cat", "/mark"]).stdout == format!("{name}\n")).then_some(())
    });
    container_pid(bench, name)
}

#[test]
fn process_reusing_dead_container_pid_is_untouched() {
    if skip_on_reference("a killed engine") {
        return;
    }
    with_pid_namespace(|namespace| {
        let mut bench = namespace.start_test_bench();
        let docker = bench.docker.clone();
        let beside = start_container(&bench, "beside");
        // The container exits while the engine is running.
        let first = start_container(&bench, "first");
        docker.ok(&["kill", "first"]);
        docker.ok(&["wait", "first"]);
        namespace.wait_for_exit(first);
        let bystander = namespace.spawn_bystander(first);
        assert_exited(&bench, "first", "137", &bystander);
        // A container exits while the engine is down, and the keeper records its exit
        // status. An exec process in another, running container exits too.
        let second = start_container(&bench, "second");
        docker.ok(&["exec", "-d", "beside", "sleep", "2000"]);
        let find = "grep -l 2000 /proc/[0-9]*/cmdline | grep -v /$$/ | cut -d/ -f3";
        let command = until("the command in the container", TIMEOUT, || {
            namespace.run_script(find).stdout.lines().next()?.parse().ok()
        });
        bench.engine.kill();
        namespace.kill(second);
        namespace.kill(command);
        let other = namespace.spawn_bystander(second);
        let third = namespace.spawn_bystander(command);
        bench.engine.restart();
        assert_exited(&bench, "second", "137", &other);
        assert_eq!(container_pid(&bench, "beside"), beside);
        let processes = docker.ok(&["top", "beside", "-o", "pid"]);
        assert_eq!(
            processes.split_whitespace().collect::<Vec<_>>(),
            ["PID", &beside.to_string()]
        );
        docker.ok(&["pause", "beside"]);
        docker.ok(&["unpause", "beside"]);
        docker.ok(&["rm", "-f", "beside"]);
        // A restarted container gets a new PID, and removing it affects no other process.
        for name in ["first", "second"] {
            docker.ok(&["start", name]);
            assert!(![first, second, command].contains(&container_pid(&bench, name)));
            docker.ok(&["rm", "-f", name]);
        }
        for bystander in [bystander, other, third] {
            bystander.assert_untouched();
            namespace.kill(bystander.pid);
        }
        bench.finish();
    });
}

#[test]
fn process_reusing_dead_keeper_pid_is_untouched() {
    if skip_on_reference("a killed engine") {
        return;
    }
    with_pid_namespace(|namespace| {
        let mut bench = namespace.start_test_bench();
        let docker = bench.docker.clone();
        let first = start_container(&bench, "first");
        let second = start_container(&bench, "second");
        let keeper = namespace.parent_pid(first);
        bench.engine.kill();
        namespace.kill(keeper);
        // With the keeper dead, the exit status of container `first` is lost. Container
        // `second` runs until the restarted engine kills it.
        namespace.kill(first);
        let bystanders = [namespace.spawn_bystander(first), namespace.spawn_bystander(keeper)];
        bench.engine.restart();
        assert_exited(&bench, "first", "255", &bystanders[0]);
        namespace.wait_for_exit(second);
        bystanders[1].assert_untouched();
        docker.ok(&["rm", "second"]);
        docker.ok(&["start", "first"]);
        let now = container_pid(&bench, "first");
        assert!(now != first && namespace.parent_pid(now) != keeper);
        assert_eq!(docker.ok(&["exec", "first", "cat", "/mark"]), "first");
        docker.ok(&["rm", "-f", "first"]);
        for bystander in bystanders {
            bystander.assert_untouched();
            namespace.kill(bystander.pid);
        }
        assert_eq!(docker.ok(&["ps", "-aq"]), "");
        bench.finish();
    });
}

/// A `docker cp` request that arrives before the engine has noticed the container's exit must not read the
/// files of a process that reused its PID.
#[test]
fn archive_request_racing_exit_event_does_not_read_from_reused_pid() {
    if skip_on_reference("an engine stopped with SIGSTOP") {
        return;
    }
    with_pid_namespace(|namespace| {
        let bench = namespace.start_test_bench();
        let root = bystander_rootfs(&bench);
        let command = format!("unshare -m chroot {} sleep 4321", root.display());
        let engine = Pid::from_raw(bench.engine.id().cast_signed());
        start_container(&bench, "box");
        for round in 0..short_or_full(RACE_ATTEMPTS, FULL_RUN_RACE_ATTEMPTS) {
            if round > 0 {
                bench.docker.ok(&["start", "box"]);
            }
            let pid = container_pid(&bench, "box");
            kill(engine, Signal::SIGSTOP).unwrap();
            namespace.kill(pid);
            let bystander = namespace.spawn_bystander_with(pid, &command);
            // Send a request while the engine is suspended, so that it finds both the request and the
            // container's exit event waiting when it resumes.
            let mut stream = UnixStream::connect(bench.engine.socket()).unwrap();
            let request_text =
                "GET /containers/box/archive?path=/mark HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n";
            stream.write_all(request_text.as_bytes()).unwrap();
            kill(engine, Signal::SIGCONT).unwrap();
            let mut response = Vec::new();
            stream.read_to_end(&mut response).unwrap();
            let text = String::from_utf8_lossy(&response);
            assert!(
                text.starts_with("HTTP/1.1 200 ") && text.contains("box\n") && !text.contains("stranger"),
                "round {round}: {text}"
            );
            assert_eq!(bench.docker.ok(&["wait", "box"]), "137");
            namespace.kill(bystander.pid);
        }
        bench.docker.ok(&["rm", "box"]);
        bench.finish();
    });
}
