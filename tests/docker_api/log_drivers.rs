//! Log drivers that also forward logs, such as syslog, and the container tags they add.

use std::io::{BufRead as _, BufReader};
use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::time::Duration;

use berth_harness::until;

use crate::TestBench;

/// Timeout for receiving a log line.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Binds a fake syslog socket and returns it with the matching `--log-opt` value.
fn bind_fake_syslog(bench: &TestBench) -> (UnixDatagram, String) {
    let path = bench.scratch.join("log");
    let _ = std::fs::remove_file(&path);
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    (socket, format!("syslog-address=unixgram://{}", path.display()))
}

fn recv_line(socket: &UnixDatagram) -> String {
    let mut bytes = [0; 4096];
    let count = socket.recv(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes[..count]).into_owned()
}

#[test]
fn syslog_receives_every_line_across_an_outage() {
    let mut bench = TestBench::new();
    let (socket, address) = bind_fake_syslog(&bench);
    let script = "echo out; echo err >&2; while read word; do echo $word; done";
    bench.docker.ok(&[
        "run",
        "-di",
        "--name",
        "web",
        "--log-driver",
        "syslog",
        "--log-opt",
        &address,
        "--log-opt",
        "tag={{.Name}}/x",
        "--log-opt",
        "syslog-facility=local0",
        "app",
        "sh",
        "-c",
        script,
    ]);
    let mut first = [recv_line(&socket), recv_line(&socket)];
    first.sort();
    assert!(
        first[0].starts_with("<131>") && first[0].ends_with("]: err\n"),
        "{first:?}"
    );
    assert!(
        first[1].starts_with("<134>") && first[1].contains(" web/x["),
        "{first:?}"
    );
    assert!(
        bench.docker.ok(&["logs", "web"]).contains("out"),
        "the log is also kept locally"
    );
    // No line is lost when the syslog server or the engine restarts.
    drop(socket);
    bench
        .docker
        .ok(&["exec", "web", "sh", "-c", "echo while > /proc/1/fd/1"]);
    bench.engine.restart();
    let (socket, _) = bind_fake_syslog(&bench);
    assert!(recv_line(&socket).ends_with("]: while\n"));
    bench
        .docker
        .ok(&["exec", "web", "sh", "-c", "echo after > /proc/1/fd/1"]);
    assert!(recv_line(&socket).ends_with("]: after\n"));
    bench.docker.ok(&["rm", "-f", "web"]);
    let missing_socket_args = [
        "run",
        "--rm",
        "--log-driver",
        "syslog",
        "--log-opt",
        "syslog-address=unix:///nobody",
        "app",
        "true",
    ];
    bench
        .docker
        .run(&missing_socket_args)
        .assert_fails("failed to initialize logging driver");
    bench.finish();
}

#[test]
fn log_burst_reaches_syslog_across_engine_crash() {
    /// Number of log lines to write: more than the syslog socket can buffer while it is not being read.
    const LOG_LINE_COUNT: usize = 3000;
    let mut bench = TestBench::new();
    let (socket, address) = bind_fake_syslog(&bench);
    let script = format!("seq {LOG_LINE_COUNT} > /all; cat /all; sleep 1000");
    let flags = [
        "run",
        "-d",
        "--name",
        "web",
        "--log-driver",
        "syslog",
        "--log-opt",
        &address,
    ];
    bench.docker.ok(&[&flags[..], &["app", "sh", "-c", &script]].concat());
    let number = || {
        recv_line(&socket)
            .trim_end()
            .rsplit_once(' ')
            .unwrap()
            .1
            .parse::<usize>()
            .unwrap()
    };
    let mut received: std::collections::BTreeSet<usize> = (0..100).map(|_| number()).collect();
    bench.engine.kill();
    bench.engine.restart();
    while received.last() != Some(&LOG_LINE_COUNT) {
        received.insert(number());
    }
    assert_eq!(received.len(), LOG_LINE_COUNT, "each line is delivered at least once");
    bench.docker.ok(&["rm", "-f", "web"]);
    bench.finish();
}

/// With a single log file, `logs -f` misses no lines when the file is rotated.
#[test]
fn follow_survives_rotation_of_a_single_log_file() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    // The container waits for the `logs -f` client after every ten lines, because rotation would discard
    // unread lines if the client fell a whole log file behind.
    let ack_dir = bench.scratch.join("heard");
    std::fs::create_dir(&ack_dir).unwrap();
    let script = "until test -e /heard/0; do sleep 0.1; done; for n in $(seq 1 300); do echo $n; \
        test $((n % 10)) = 0 && until test -e /heard/$n; do sleep 0.01; done; done";
    let mount = format!("{}:/heard", ack_dir.display());
    let flags = ["run", "-d", "--name", "box", "--log-opt", "max-size=1k", "-v", &mount];
    docker.ok(&[&flags[..], &["app", "sh", "-c", script]].concat());
    let mut follower = docker.command(&["logs", "-f", "box"]);
    let mut follower = follower.stdout(Stdio::piped()).spawn().unwrap();
    until("a reader", TIMEOUT, || {
        let open = std::fs::read_dir(format!("/proc/{}/fd", bench.engine.id())).ok()?;
        let mut open = open.flatten().filter_map(|fd| std::fs::read_link(fd.path()).ok());
        open.any(|path| path.to_string_lossy().ends_with("-json.log"))
            .then_some(())
    });
    std::fs::write(ack_dir.join("0"), "").unwrap();
    let mut output = String::new();
    for line in BufReader::new(follower.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        std::fs::write(ack_dir.join(&line), "").unwrap();
        output.push_str(&format!("{line}\n"));
    }
    assert!(follower.wait().unwrap().success());
    let numbers: Vec<u32> = output.lines().filter_map(|line| line.parse().ok()).collect();
    assert_eq!(numbers, (1..=300).collect::<Vec<_>>());
    docker.ok(&["rm", "box"]);
    bench.finish();
}
