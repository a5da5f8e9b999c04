//! Tests `berth lock` and similar wrappers: the wrapped command and its descendants stop when the lock or
//! other held resource is lost.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, PtyClient, Scratch, Store, until};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A script that sleeps for a minute in a child, in a daemon and in the foreground. All share an `flock` on
/// `file`, which is held until the last of them exits.
fn sleeper_script(file: &Path) -> String {
    let file = file.display();
    format!("exec 9>{file}; flock -n 9 || exit 9; sleep 60 & setsid sleep 60 & echo >&9 ready; sleep 60; true")
}

/// Whether any process started by `sleeper_script` is still running.
fn is_sleeper_running(file: &Path) -> bool {
    let file = File::open(file).unwrap();
    Flock::lock(file, FlockArg::LockExclusiveNonblock).is_err()
}

fn wait_for_ready_file(file: &Path, process: &mut Process) {
    until("the command", TIMEOUT, || {
        assert_eq!(process.exit_status(), None, "{}", process.output());
        (std::fs::read_to_string(file).ok()? == "ready\n").then_some(())
    });
}

#[test]
fn command_exits_before_next_holder_acquires_lock() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let lock = |key: &str, script: &str, output: &str| {
        let args = ["--endpoints", &url, "lock", "--ttl", "5", key, "sh", "-c", script];
        Process::start(&mut berth().command(&args), &scratch.join(output))
    };
    let signals = [
        Signal::SIGTERM,
        Signal::SIGHUP,
        Signal::SIGQUIT,
        Signal::SIGKILL,
        Signal::SIGSTOP,
    ];
    let held: Vec<_> = signals
        .into_iter()
        .map(|signal| {
            let file = scratch.join(&format!("{signal}.file"));
            let mut first = lock(signal.as_str(), &sleeper_script(&file), &format!("{signal}.out"));
            wait_for_ready_file(&file, &mut first);
            (signal, file, first)
        })
        .collect();
    let next: Vec<_> = held
        .iter()
        .map(|(signal, file, first)| {
            first.signal(*signal);
            let script = format!("flock -n {} true", file.display());
            (signal, lock(signal.as_str(), &script, &format!("{signal}.next")))
        })
        .collect();
    for (signal, mut next) in next {
        let status = next.wait(TIMEOUT);
        assert!(status.success(), "two ran at once after {signal}: {}", next.output());
    }
    for (signal, _, mut first) in held {
        first.signal(Signal::SIGCONT);
        let code = first.wait(TIMEOUT).code();
        let said = first.output();
        if signal == Signal::SIGKILL {
            assert_eq!(code, None);
        } else if signal == Signal::SIGSTOP {
            assert!(
                code == Some(1) && said.contains("the lock is lost: it was not renewed in time"),
                "{said}"
            );
        } else {
            assert_eq!(code, Some(128 + signal as i32), "{said}");
        }
    }
}

#[test]
fn command_gets_lock_index_and_stops_when_lock_is_deleted() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &url], args].concat());
    let index = |key: &str| {
        let held = run(&["lock", key, "sh", "-c", "echo $BERTH_LOCK_INDEX; exit 7"]);
        assert_eq!(held.code, 7, "{}", held.stderr);
        let (printed, seen) = held.stdout.trim().split_once('\n').unwrap();
        assert_eq!(printed, seen);
        printed.parse::<u64>().unwrap()
    };
    assert!(index("/l") < index("/l"));
    for (program, code, why) in [("/nowhere/x", 127, "No such file"), ("/etc/passwd", 126, "denied")] {
        let refused = run(&["lock", "/l", program]);
        assert_eq!(refused.code, code);
        assert!(
            refused.stderr.contains(program) && refused.stderr.contains(why),
            "{}",
            refused.stderr
        );
    }
    // Delete the holder's lock key from another client.
    let file = scratch.join("file");
    let args = ["--endpoints", &url, "lock", "--ttl", "2", "/l", "sh", "-c"];
    let mut lost = Process::start(
        berth().command(&args).arg(sleeper_script(&file)),
        &scratch.join("lost.out"),
    );
    wait_for_ready_file(&file, &mut lost);
    run(&["rm", "--recursive", "/_etcd/mod/lock/l"]).ok();
    assert_eq!(lost.wait(TIMEOUT).code(), Some(1));
    let why = "the lock is lost: it no longer exists in the store";
    assert!(lost.output().contains(why), "{}", lost.output());
    assert!(!is_sleeper_running(&file));
}

#[test]
fn locked_command_does_not_outlive_its_supervisor() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let (url, file) = (store.url(), scratch.join("file"));
    let args = ["--endpoints", &url, "lock", "/l", "sh", "-c", &sleeper_script(&file)];
    let mut held = Process::start(&mut berth().command(&args), &scratch.join("out"));
    wait_for_ready_file(&file, &mut held);
    let children = format!("/proc/{0}/task/{0}/children", held.id());
    let guard = std::fs::read_to_string(children).unwrap();
    kill(Pid::from_raw(guard.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
    assert_eq!(held.wait(TIMEOUT).code(), Some(1));
    assert!(held.output().contains("all processes were killed"), "{}", held.output());
    assert!(!is_sleeper_running(&file));
}

#[test]
fn background_server_started_by_command_keeps_running() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let file = scratch.join("file");
    let server = format!("exec 9>{}; flock 9; exec sleep 60", file.display());
    let script = format!("sh -c '{server}' >/dev/null 2>&1 & echo $!");
    let started = berth().run(&["--endpoints", &store.url(), "lock", "/l", "sh", "-c", &script]);
    let (_, server) = started.ok().split_once('\n').unwrap();
    until("the server", TIMEOUT, || {
        (file.exists() && is_sleeper_running(&file)).then_some(())
    });
    kill(Pid::from_raw(server.parse().unwrap()), Signal::SIGKILL).unwrap();
}

#[test]
fn commands_exit_with_their_berth_parent() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let commands = [
        ["register", "--name", "db", "--addr", "10.0.0.5:5432", "--"],
        ["exec-watch", "--service", "web", "--port", "80", "--"],
    ];
    for (command, signal) in commands.into_iter().zip([Signal::SIGKILL, Signal::SIGTERM]) {
        let file = scratch.join(command[0]);
        let script = sleeper_script(&file);
        let args = [&["--endpoints", &url], &command[..], &["sh", "-c", &script]].concat();
        let mut process = Process::start(&mut berth().command(&args), &scratch.join("out"));
        wait_for_ready_file(&file, &mut process);
        process.signal(signal);
        process.wait(TIMEOUT);
        until("the command to exit", TIMEOUT, || {
            (!is_sleeper_running(&file)).then_some(())
        });
    }
}

/// Shell job control works under `berth lock` as it does for the bare command.
#[test]
fn a_command_keeps_its_terminal() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let mut bash = Command::new("bash");
    bash.args(["--norc", "--noprofile", "-i"])
        .env("PS1", "<\\#>")
        .env("berth", berth().program())
        .env("BERTH_ENDPOINTS", store.url())
        .env("pids", scratch.path());
    let mut shell = PtyClient::start(&bash);
    shell.expect_output("<1>");
    // Both commands in the shell pipeline read from the terminal. The `""` keeps the terminal's echo of the
    // typed command from matching the expected output.
    let reads = |name: &str| format!("sh -c 'echo $$ >$pids/{name}; read a </dev/tty; echo {name}\"\"=$a; exec cat'");
    shell.send_keys(&format!(
        "$berth lock --ttl 60 /l {} | {}\n",
        reads("left"),
        reads("right")
    ));
    shell.send_keys("x\nx\n");
    shell.expect_output("left=x");
    shell.expect_output("right=x");
    shell.send_keys("\x1a");
    shell.expect_output("<2>");
    // The shell waits only for its own children to stop. A grandchild that still reads would take the next line.
    let pid = std::fs::read_to_string(scratch.join("left")).unwrap();
    until("the command to stop", TIMEOUT, || {
        let status = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap();
        status.contains(") T ").then_some(())
    });
    shell.send_keys("fg\n");
    until("the job to resume", TIMEOUT, || {
        shell.send_keys("y\n");
        shell.terminal_output().contains("y\r\ny\r\n").then_some(())
    });
    shell.send_keys("\x03");
    shell.expect_output("<3>");
    shell.send_keys("echo co\"\"de ${PIPESTATUS[0]}\n");
    shell.expect_output("code 130");
    shell.send_keys("exit\n");
    assert_eq!(shell.exit_code(), 0);
}
