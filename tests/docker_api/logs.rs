//! Container logs: size limits, rotation, and the `none` driver.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use berth_harness::until;

use crate::{TestBench, with_each_client};

/// Timeout for reaching an expected state.
const TIMEOUT: Duration = Duration::from_secs(60);

fn wait_for_container_exit(bench: &TestBench, name: &str) {
    bench.docker.ok(&["wait", name]);
}

fn log_file_sizes(bench: &TestBench, name: &str) -> Vec<u64> {
    let path = bench.docker.ok(&["inspect", "--format", "{{.LogPath}}", name]);
    let names = std::iter::once(path.clone()).chain((1..20).map(|number| format!("{path}.{number}")));
    names
        .map_while(|path| std::fs::metadata(path).ok())
        .map(|file| file.len())
        .collect()
}

fn parse_number_lines(text: &str) -> Vec<u32> {
    text.lines().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn logs_rotate_at_the_size_limit() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        let limits = ["--log-opt", "max-size=20k", "--log-opt", "max-file=3"];
        let line = [
            &["run", "-d", "--name", "box"],
            limits.as_slice(),
            &["app", "seq", "1", "2000"],
        ]
        .concat();
        docker.ok(&line);
        wait_for_container_exit(bench, "box");
        let sizes = log_file_sizes(bench, "box");
        assert_eq!(sizes.len(), 3, "{sizes:?}");
        // A log file may slightly exceed its size limit, because it is rotated only after the record that
        // crosses the limit.
        assert!(sizes.iter().all(|size| *size < 20_200), "{sizes:?}");
        let kept = parse_number_lines(&docker.ok(&["logs", "box"]));
        assert!(kept.len() > 400 && kept.len() < 2000, "{}", kept.len());
        assert!(
            kept.windows(2).all(|pair| pair[1] == pair[0] + 1),
            "in order, without a gap"
        );
        assert_eq!(kept.last(), Some(&2000));
        for tail in ["1", "500", "999999"] {
            let shown = parse_number_lines(&docker.ok(&["logs", "--tail", tail, "box"]));
            let expected = kept.len().min(tail.parse().unwrap());
            assert_eq!(shown, kept[kept.len() - expected..], "--tail {tail}");
        }
        let stamped = docker.ok(&["logs", "-t", "--tail", "1", "box"]);
        let (time, text) = stamped.split_once(' ').unwrap();
        assert_eq!(text, "2000");
        assert_eq!(
            docker.ok(&["logs", "--since", time, "box"]).lines().last(),
            Some("2000")
        );
        assert_eq!(parse_number_lines(&docker.ok(&["logs", "--until", time, "box"])), kept);
        let one = [
            "run",
            "--name",
            "alone",
            "--log-opt",
            "max-size=1k",
            "app",
            "seq",
            "1",
            "100",
        ];
        assert_eq!(
            parse_number_lines(&docker.ok(&one)).len(),
            100,
            "an attached client sees all output"
        );
        let left = parse_number_lines(&docker.ok(&["logs", "alone"]));
        assert!(left.len() < 30 && left.last() == Some(&100), "{left:?}");
        docker.ok(&["run", "--name", "local", "--log-driver", "local", "app", "echo", "kept"]);
        assert_eq!(docker.ok(&["logs", "local"]), "kept");
        docker.ok(&["rm", "box", "alone", "local"]);
    });
}

#[test]
fn follow_continues_across_log_rotation() {
    let bench = TestBench::new();
    let docker = &bench.docker;
    let script = "until test -e /go; do sleep 0.1; done; for n in $(seq 1 3000); do echo $n; \
        test $((n % 200)) = 0 && sleep 0.2; done";
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "box",
        "--log-opt",
        "max-size=10k",
        "--log-opt",
        "max-file=4",
        "app",
        "sh",
        "-c",
        script,
    ]);
    let follower = docker
        .command(&["logs", "-f", "box"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    docker.ok(&["exec", "-d", "box", "touch", "/go"]);
    let output = follower.wait_with_output().unwrap();
    let received = parse_number_lines(&String::from_utf8(output.stdout).unwrap());
    if !bench
        .engine
        .skip_if_reference_differs("dockerd 20.10 duplicates followed lines on rotation")
    {
        assert_eq!(received, (1..=3000).collect::<Vec<u32>>());
    }
    // Wait for the container explicitly: with dockerd on a busy machine, the end of `logs -f` does not
    // reliably mean that it has exited.
    docker.ok(&["wait", "box"]);
    assert_eq!(log_file_sizes(&bench, "box").len(), 4);
    docker.ok(&["rm", "box"]);
    bench.finish();
}

#[test]
fn a_reader_that_pauses_gets_every_line() {
    /// Number of log lines to write: far more than can be buffered for a client that is not reading.
    const LOG_LINE_COUNT: usize = 40_000;
    /// Log lines written at a time. They fill less than one log file, so that the engine can open each file
    /// before two rotations delete it.
    const LINES_PER_BATCH: usize = 2_000;
    let bench = TestBench::new();
    let docker = &bench.docker;
    let script = "until test -e /done; do sleep 0.1; done";
    let flags = [
        "run",
        "-d",
        "--name",
        "box",
        "--log-opt",
        "max-size=500k",
        "--log-opt",
        "max-file=2",
    ];
    docker.ok(&[&flags[..], &["app", "sh", "-c", script]].concat());
    let mut follower = docker.command(&["logs", "-f", "box"]);
    let mut follower = follower.stdout(Stdio::piped()).spawn().unwrap();
    for start in (0..LOG_LINE_COUNT).step_by(LINES_PER_BATCH) {
        until("a reader of the current file", TIMEOUT, || {
            has_log_open(&bench).then_some(())
        });
        let count = format!("BEGIN {{ for (n = 1; n <= {LINES_PER_BATCH}; n++) printf \"%0100d\\n\", {start} + n }}");
        docker.ok(&[
            "exec",
            "box",
            "sh",
            "-c",
            &format!("busybox awk '{count}' > /proc/1/fd/1"),
        ]);
    }
    docker.ok(&["exec", "-d", "box", "touch", "/done"]);
    wait_for_container_exit(&bench, "box");
    let lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let received: Vec<usize> = lines.map(|line| line.unwrap().parse().unwrap()).collect();
    let gap = received
        .iter()
        .zip(1..)
        .find(|(received, expected)| *received != expected);
    if !bench
        .engine
        .skip_if_reference_differs("dockerd 20.10 may drop followed lines on rotation")
    {
        assert_eq!((received.len(), gap), (LOG_LINE_COUNT, None));
    }
    assert!(follower.wait().unwrap().success());
    docker.ok(&["rm", "box"]);
    bench.finish();
}

/// Whether the engine process has a container log file open.
fn has_log_open(bench: &TestBench) -> bool {
    let open = std::fs::read_dir(format!("/proc/{}/fd", bench.engine.id())).unwrap();
    let mut open = open.flatten().filter_map(|fd| std::fs::read_link(fd.path()).ok());
    open.any(|path| path.to_string_lossy().ends_with("-json.log"))
}

#[test]
fn log_drivers_and_options_are_validated() {
    with_each_client(&[], |bench| {
        let docker = &bench.docker;
        assert_eq!(
            docker.ok(&["run", "--name", "none", "--log-driver", "none", "app", "echo", "hi"]),
            "hi"
        );
        let refused = docker.run(&["logs", "none"]);
        assert!(
            refused.code == 1
                && refused
                    .stderr
                    .contains("configured logging driver does not support reading"),
            "{refused:?}"
        );
        assert_eq!(
            docker.ok(&[
                "inspect",
                "--format",
                "{{.HostConfig.LogConfig.Type}}{{.LogPath}}",
                "none"
            ]),
            "none"
        );
        let refused = |flags: &[&str], expected: &str| {
            let finished = docker.run(&[&["create"], flags, &["app", "true"]].concat());
            assert!(
                finished.code == 1 && finished.stderr.contains(expected),
                "{flags:?} {finished:?}"
            );
        };
        refused(&["--log-driver", "nonsense"], "plugin \"nonsense\" not found");
        refused(
            &["--log-opt", "foo=1"],
            "unknown log opt 'foo' for json-file log driver",
        );
        if !bench
            .engine
            .skip_if_reference_differs("dockerd has more log drivers, and compresses")
        {
            refused(&["--log-driver", "gelf"], "plugin \"gelf\" not found");
            // Berth rejects invalid `--log-opt` values when the container is created; dockerd only when it starts.
            refused(&["--log-opt", "max-size=x"], "max-size=x");
            refused(&["--log-opt", "max-file=0"], "max-file cannot be less than 1");
        }
        docker.ok(&["rm", "none"]);
    });
}
