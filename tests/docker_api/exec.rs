//! TTYs and `docker exec`.

use std::io::Write;
use std::process::Stdio;

use berth_harness::{request_unix, until};
use serde_json::{Value, json};

use crate::terminal::{PtyClient, TIMEOUT};
use crate::{TestBench, with_each_client};

/// Waits for a nonzero terminal size, because the Docker CLI sends it only after the process has started.
const WAIT_FOR_SIZE: &str = "until busybox stty size | busybox grep -v '^0 0'; do busybox usleep 20000; done\r";

fn spawn_in_pty(bench: &TestBench, arguments: &[&str]) -> PtyClient {
    PtyClient::start(&bench.docker.command(arguments))
}

fn start_container(bench: &TestBench, name: &str, flags: &[&str]) {
    let args = [&["run", "-d", "--name", name], flags, &["app", "sleep", "1000"]].concat();
    bench.docker.ok(&args);
}

fn force_remove(bench: &TestBench, name: &str) {
    bench.docker.ok(&["rm", "-f", name]);
}

#[test]
fn container_can_have_a_tty() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        // If the client has no TTY itself, the output is an ordinary stream.
        let output = docker.ok(&[
            "run",
            "--name",
            "plain",
            "-t",
            "app",
            "sh",
            "-c",
            "echo $TERM; ls /dev/console; test -t 1 && echo tty",
        ]);
        assert_eq!(output, "xterm\r\n/dev/console\r\ntty\r");
        assert_eq!(docker.ok(&["logs", "plain"]), output);
        let mut shell = spawn_in_pty(bench, &["run", "--rm", "-it", "--name", "shell", "app", "sh"]);
        shell.expect_output("#");
        shell.send_keys(WAIT_FOR_SIZE);
        shell.send_keys("echo size: $(busybox stty size) on $(busybox tty)\r");
        shell.expect_output("size: 31 97 on /dev/pts/0\r");
        // Wait for the child to print `go`, which shows that it is the terminal's foreground process. A
        // Ctrl-C sent earlier would be lost.
        shell.send_keys("sh -c 'echo go; exec sleep 100'\r");
        shell.expect_output("\r\ngo\r");
        shell.send_keys("\u{3}");
        shell.send_keys("echo $((40+2))\r");
        shell.expect_output("\r\n42\r");
        shell.send_keys("exit 7\r");
        assert_eq!(shell.exit_code(), 7);
        docker.ok(&[
            "run",
            "-dt",
            "--name",
            "quiet",
            "app",
            "sh",
            "-c",
            "test -t 0 && echo still; sleep 1000",
        ]);
        until("the log", TIMEOUT, || {
            (docker.ok(&["logs", "quiet"]) == "still\r").then_some(())
        });
        force_remove(bench, "quiet");
        force_remove(bench, "plain");
    });
}

#[test]
fn tty_supports_detach_reattach_and_resize() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let mut shell = spawn_in_pty(bench, &["run", "-it", "--name", "shell", "app", "sh"]);
        shell.expect_output("#");
        shell.send_keys("\u{10}\u{11}");
        assert_eq!(shell.exit_code(), 0);
        let state = ["inspect", "--format", "{{.State.Running}}", "shell"];
        assert_eq!(docker.ok(&state), "true");
        let resized = request_unix(
            &bench.engine.socket(),
            "POST",
            "/containers/shell/resize?h=12&w=34",
            &[],
            b"",
        );
        assert_eq!(resized.unwrap().status, 200);
        let size = docker.ok(&["exec", "shell", "sh", "-c", "busybox stty size < /proc/1/fd/0"]);
        assert_eq!(size, "12 34");
        let mut again = spawn_in_pty(bench, &["attach", "--detach-keys", "ctrl-a", "shell"]);
        again.send_keys("echo $((40+2))\r");
        again.expect_output("\r\n42\r");
        again.send_keys("exit 3\r");
        assert_eq!(again.exit_code(), 3);
        force_remove(bench, "shell");
        start_container(bench, "none", &[]);
        for (target, status) in [
            ("/containers/none/resize?h=1&w=1", 200),
            ("/containers/none/resize?h=x&w=1", 400),
            ("/containers/nobody/resize?h=1&w=1", 404),
            ("/exec/nothing/resize?h=1&w=1", 404),
        ] {
            let response = request_unix(&bench.engine.socket(), "POST", target, &[], b"").unwrap();
            assert_eq!(response.status, status, "{target}: {}", response.text());
        }
        force_remove(bench, "none");
    });
}

#[test]
fn exec_inherits_container_environment_and_privileges() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        start_container(
            bench,
            "box",
            &["-e", "A=1", "-e", "B=2", "-w", "/www", "--ulimit", "nofile=77:88"],
        );
        let sh = |flags: &[&str], script: &str| docker.ok(&[&["exec"], flags, &["box", "sh", "-c", script]].concat());
        assert_eq!(sh(&[], "pwd; echo $A $B $HOME $TERM"), "/www\n1 2 /root");
        assert_eq!(
            sh(&["-e", "B=3", "-w", "/tmp"], "pwd; echo $A $B; ulimit -n"),
            "/tmp\n1 3\n77"
        );
        assert_eq!(
            sh(&["-u", "app"], "id; echo $HOME"),
            "uid=1000(app) gid=1000(app) groups=1000(app),2000(extra)\n/tmp"
        );
        let init_status = docker.ok(&["exec", "box", "cat", "/proc/1/status"]);
        let exec_status = docker.ok(&["exec", "box", "cat", "/proc/self/status"]);
        for key in [
            "CapInh",
            "CapPrm",
            "CapEff",
            "CapBnd",
            "CapAmb",
            "NoNewPrivs",
            "Seccomp",
            "Seccomp_filters",
        ] {
            let line = |status: &str| {
                let found = status.lines().find(|line| line.starts_with(&format!("{key}:")));
                found.unwrap_or_default().to_owned()
            };
            assert_eq!(line(&init_status), line(&exec_status), "{key}");
        }
        for kind in ["pid", "mnt", "net", "uts", "ipc", "cgroup"] {
            let script = format!(
                "test $(busybox readlink /proc/1/ns/{kind}) = $(busybox readlink /proc/self/ns/{kind}) && echo same"
            );
            assert_eq!(sh(&[], &script), "same", "{kind}");
        }
        assert_eq!(
            sh(
                &[],
                "cat /proc/1/cgroup > /tmp/1; cat /proc/self/cgroup | busybox cmp - /tmp/1 && echo same"
            ),
            "same"
        );
        // The exec process has only stdio open (plus the directory `ls` is reading), and its parent is
        // outside the PID namespace.
        let listed = docker.ok(&["exec", "box", "ls", "/proc/self/fd"]);
        assert_eq!(listed, "0\n1\n2\n3");
        let parent = docker.ok(&["exec", "box", "grep", "PPid", "/proc/self/status"]);
        assert_eq!(parent, "PPid:\t0");
        let dropped = sh(&["-u", "1000"], "grep CapEff /proc/self/status");
        assert_eq!(dropped, "CapEff:\t0000000000000000");
        force_remove(bench, "box");
    });
}

#[test]
fn exit_codes_and_messages_of_exec() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        start_container(bench, "box", &[]);
        let exec = |arguments: &[&str]| {
            let finished = docker.run(&[&["exec"], arguments].concat());
            (finished.code, finished.stdout + &finished.stderr)
        };
        assert_eq!(
            exec(&["box", "sh", "-c", "echo out; echo err >&2; exit 5"]),
            (5, "out\nerr\n".to_owned())
        );
        let (code, text) = exec(&["box", "nosuch"]);
        assert!(
            (code == 127 || code == 126 && bench.engine.skip_if_reference_differs("dockerd 20.10 says 126"))
                && text.contains("executable file not found in $PATH"),
            "{code} {text}"
        );
        let (code, text) = exec(&["box", "/etc/passwd"]);
        assert!(code == 126 && text.contains("permission denied"), "{code} {text}");
        let (code, text) = exec(&["-w", "/not/there", "box", "true"]);
        assert!(code == 126 && text.contains("/not/there"), "{code} {text}");
        let (code, text) = exec(&["-u", "nobody", "box", "true"]);
        assert!(
            code == 126 && text.contains("unable to find user nobody"),
            "{code} {text}"
        );
        let (code, text) = exec(&["nobody", "true"]);
        assert!(code == 1 && text.contains("No such container: nobody"), "{code} {text}");
        docker.ok(&["kill", "box"]);
        until("the container to exit", TIMEOUT, || {
            (docker.ok(&["ps", "-q"]).is_empty()).then_some(())
        });
        let (code, text) = exec(&["box", "true"]);
        assert!(code == 1 && text.contains("is not running"), "{code} {text}");
        force_remove(bench, "box");
    });
}

#[test]
fn exec_supports_stdin_tty_and_detach() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        start_container(bench, "box", &[]);
        let mut cat = docker.command(&["exec", "-i", "box", "cat"]);
        let mut child = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(&[b'x'; 300_000]).unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout.len(), 300_000);
        let mut shell = spawn_in_pty(bench, &["exec", "-it", "box", "sh"]);
        shell.expect_output("#");
        shell.send_keys(WAIT_FOR_SIZE);
        shell.send_keys("echo size: $(busybox stty size) on $(busybox tty) $TERM\r");
        shell.expect_output("size: 31 97 on /dev/pts/0 xterm\r");
        shell.send_keys("exit 9\r");
        assert_eq!(shell.exit_code(), 9);
        assert_eq!(
            docker.ok(&["exec", "-d", "box", "sh", "-c", "echo $$ > /tmp/pid; sleep 1000"]),
            ""
        );
        let listed = until("the process", TIMEOUT, || {
            let ids = docker.ok(&["inspect", "--format", "{{len .ExecIDs}}", "box"]);
            let pid = docker.run(&["exec", "box", "cat", "/tmp/pid"]);
            (pid.code == 0 && !pid.stdout.is_empty()).then_some(ids)
        });
        assert_eq!(listed, "1");
        // The detached process exits with its container and leaves nothing behind.
        force_remove(bench, "box");
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap();
        let until = (now.as_secs() + 1).to_string();
        let filter = ["--filter", "container=box"];
        let events = docker.ok(&[&["events", "--since", "1", "--until", &until], filter.as_slice()].concat());
        for action in ["exec_create: sh -c", "exec_start: sh -c", "exec_die"] {
            assert!(events.contains(action), "{action} in {events}");
        }
    });
}

#[test]
fn exec_cannot_be_used_to_escape() {
    let bench = TestBench::new();
    start_container(&bench, "box", &[]);
    for number in 3..12 {
        let directory = format!("/proc/self/fd/{number}");
        let finished = bench.docker.run(&["exec", "-w", &directory, "box", "ls", "../../.."]);
        assert_ne!(finished.code, 0, "{directory}: {}", finished.stdout);
    }
    // Container processes must not be able to reach the runtime binary through `/proc/PID/exe` of a starting
    // exec process.
    let watch = "while :; do for p in /proc/[0-9]*; do test $p = /proc/1 || test $p = /proc/$$ || \
        { busybox readlink $p/exe; busybox ls $p/fd; }; done; done > /tmp/seen 2>/dev/null";
    bench.docker.ok(&["exec", "-d", "box", "sh", "-c", watch]);
    for _ in 0..20 {
        bench.docker.ok(&["exec", "box", "true"]);
    }
    let output = bench
        .docker
        .ok(&["exec", "box", "sh", "-c", "busybox sort -u /tmp/seen"]);
    assert!(
        !output
            .lines()
            .any(|program| program == "/" || program.contains("berth")),
        "{output}"
    );
    force_remove(&bench, "box");
    bench.finish();
}

/// A terminal may deliver a line in several reads, and so in several frames.
fn stdout_of_frames(mut stream: &[u8]) -> Vec<u8> {
    let mut output = Vec::new();
    while !stream.is_empty() {
        let [1, 0, 0, 0, 0, 0, 0, length, rest @ ..] = stream else {
            panic!("no short frame of stdout: {stream:?}");
        };
        let (payload, later) = rest.split_at(usize::from(*length));
        output.extend_from_slice(payload);
        stream = later;
    }
    output
}

/// Minimal clients skip the connection upgrade, read the response to EOF and then query the exit code. `Tty`
/// in the start request selects raw or multiplexed framing.
#[test]
fn exec_without_upgrade_gets_eof_and_requested_framing() {
    let bench = TestBench::start(&[], |clients| clients.into_iter().next().unwrap());
    start_container(&bench, "box", &[]);
    let socket = bench.engine.socket();
    let json = [("Content-Type", "application/json")];
    let post =
        |target: &str, body: &Value| request_unix(&socket, "POST", target, &json, body.to_string().as_bytes()).unwrap();
    for (create_tty, start_tty, expected) in [
        (false, false, "hi\n"),
        (false, true, "hi\n"),
        (true, true, "hi\r\n"),
        (true, false, "hi\r\n"),
    ] {
        for code in 0..10 {
            let script = format!("echo hi; exit {code}");
            let config = json!({"Cmd": ["sh", "-c", script], "AttachStdout": true, "Tty": create_tty});
            let exec = post("/containers/box/exec", &config).json();
            let exec = exec["Id"].as_str().unwrap();
            let start = json!({"Detach": false, "Tty": start_tty});
            let response = post(&format!("/exec/{exec}/start"), &start);
            let output = if start_tty {
                response.body
            } else {
                stdout_of_frames(&response.body)
            };
            assert_eq!(
                output,
                expected.as_bytes(),
                "created with {create_tty}, started with {start_tty}"
            );
            let state = request_unix(&socket, "GET", &format!("/exec/{exec}/json"), &[], b"").unwrap();
            let state = state.json();
            assert_eq!((&state["Running"], &state["ExitCode"]), (&json!(false), &json!(code)));
        }
    }
    force_remove(&bench, "box");
    bench.finish();
}
