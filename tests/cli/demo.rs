//! Tests `berth demo`, the first command in the README.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{LeakedResources, Process, Scratch, is_full_run, need_root, report_skip, run, until};
use nix::sys::signal::Signal;

use crate::berth;

/// Timeout for the demo on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Two screens of a terminal.
const MAX_LINES: usize = 48;
const MAX_COLUMNS: usize = 100;

/// Builds the demo command with `TMPDIR` in the scratch directory, so that its leftovers are distinct from
/// other tests'.
fn demo_command(scratch: &Scratch, flags: &[&str]) -> Command {
    let mut command = berth().command(&[&["demo"], flags].concat());
    command.env("TMPDIR", scratch.path());
    command
}

fn wait_for_demo_cleanup(scratch: &Scratch) {
    until("cleanup of the demo's resources", Duration::from_secs(60), || {
        LeakedResources::find_by_names(&[&scratch.path().to_string_lossy()])
            .0
            .is_empty()
            .then_some(())
    });
    until("removal of the demo's files", Duration::from_secs(60), || {
        std::fs::read_dir(scratch.path())
            .unwrap()
            .all(|entry| entry.unwrap().path().ends_with("demo.log"))
            .then_some(())
    });
}

fn assert_contains_in_order(text: &str, fragments: &[&str]) {
    let mut rest = text;
    for fragment in fragments {
        let found = rest.split_once(*fragment);
        rest = found
            .unwrap_or_else(|| panic!("{fragment:?} is missing or too early in\n{text}"))
            .1;
    }
}

/// Checks that the output fits two screens, and that a shell can run the command in its last line.
fn assert_is_short_and_names_next_command(text: &str) {
    assert!(text.lines().count() <= MAX_LINES, "too many lines:\n{text}");
    // The last line is as long as the binary's path makes it.
    let (story, last) = text.trim_end().rsplit_once('\n').unwrap();
    for line in story.lines() {
        assert!(line.chars().count() <= MAX_COLUMNS, "too long: {line}");
    }
    let next = last.strip_prefix("  $ ").unwrap_or_else(|| panic!("{text}"));
    assert!(next.contains(berth().program().to_str().unwrap()), "{next}");
    let help = run(Command::new("sh").args(["-c", &format!("{next} --help")]), TIMEOUT);
    assert!(help.ok().contains("berth serve"), "{next}");
}

/// Runs the demo on one host, checks that it succeeds and cleans up, and returns its output.
fn run_demo(flags: &[&str]) -> String {
    let scratch = Scratch::new();
    let before = demo_interfaces();
    let finished = run(&mut demo_command(&scratch, flags), TIMEOUT);
    let text = format!("{}{}", finished.stdout, finished.stderr);
    assert_eq!(finished.code, 0, "{text}");
    wait_for_demo_cleanup(&scratch);
    assert_eq!(demo_interfaces(), before);
    text
}

#[test]
fn demo_shows_every_step_and_cleans_up() {
    need_root();
    let text = run_demo(&["--ttl", "3"]);
    assert_contains_in_order(
        &text,
        &[
            "$ curl -s http://127.0.0.1:",
            r#"{"key":"/services/hello/80-tcp","value":"10."#,
            "hello from ",
            "hello now responds at",
            "api$ curl -s -X PUT http://keys.berth.internal:2379/",
            "app found api at",
            "?wait=true",
            "hello from ",
            "app followed api to",
            "its key was gone",
            "kill -9",
            "a new engine adopted hello",
        ],
    );
    assert!(
        !text.contains("--unix-socket") && !text.contains("modifiedIndex"),
        "{text}"
    );
    assert_is_short_and_names_next_command(&text);
}

#[test]
fn verbose_demo_shows_engine_requests_and_whole_documents() {
    need_root();
    let text = run_demo(&["--ttl", "3", "--verbose"]);
    assert_contains_in_order(
        &text,
        &[
            "-d value=Hello",
            "--unix-socket",
            "/containers/create?name=hello",
            r#"{"Id":""#,
            r#""modifiedIndex":"#,
            "/containers/api/restart",
            "app followed api to",
            r#"{"errorCode":100,"#,
            "$ kill -9 ",
        ],
    );
    assert!(!text.contains(",…"), "{text}");
}

#[test]
fn interrupted_demo_cleans_up() {
    need_root();
    let scratch = Scratch::new();
    let before = demo_interfaces();
    let mut process = Process::start(&mut demo_command(&scratch, &["--keep"]), &scratch.join("demo.log"));
    until("the demo's last step", TIMEOUT, || {
        assert!(
            process.exit_status().is_none(),
            "the demo ended early:\n{}",
            process.output()
        );
        process.output().contains("Ctrl-C").then_some(())
    });
    process.signal(Signal::SIGINT);
    process.wait(Duration::from_secs(40));
    wait_for_demo_cleanup(&scratch);
    assert_eq!(demo_interfaces(), before);
}

/// Sends SIGKILL to the demo at points across its run; everything that it started must still be cleaned up.
#[test]
fn killed_demo_cleans_up() {
    need_root();
    for delay_ms in [30, 120, 250, 500, 900, 1_600, 3_000] {
        let scratch = Scratch::new();
        let before = demo_interfaces();
        let mut process = Process::start(&mut demo_command(&scratch, &["--ttl", "2"]), &scratch.join("demo.log"));
        let deadline = Instant::now() + Duration::from_millis(delay_ms);
        until("the moment of the kill", TIMEOUT, || {
            (Instant::now() >= deadline).then_some(())
        });
        process.kill();
        wait_for_demo_cleanup(&scratch);
        until("removal of the demo's interfaces", Duration::from_secs(10), || {
            (demo_interfaces() == before).then_some(())
        });
    }
}

/// Kills the demo at varying moments, to hit the gap between spawning a server and registering it for cleanup.
#[test]
fn demo_killed_during_server_start_cleans_up() {
    need_root();
    for step in 0..20 {
        let scratch = Scratch::new();
        let mut process = demo_command(&scratch, &["--ttl", "2"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        assert!(lines.any(|line| line.unwrap().contains("a store:")));
        let deadline = Instant::now() + Duration::from_micros(200) * step;
        while Instant::now() < deadline {
            std::hint::spin_loop();
        }
        process.kill().unwrap();
        process.wait().unwrap();
        wait_for_demo_cleanup(&scratch);
    }
}

#[test]
fn cluster_demo_shows_every_step_and_cleans_up() {
    need_root();
    let scratch = Scratch::new();
    let mut command = demo_command(&scratch, &["--cluster"]);
    // The user's environment must not reach the project.
    command.env("VERSION", "other").env("COMPOSE_FILE", "missing.yaml");
    let mut process = Process::start(&mut command, &scratch.join("demo.log"));
    let cgroups = format!("berth-demo-{}-", process.id());
    let status = until("the end of the demo", 2 * TIMEOUT, || process.exit_status());
    let text = process.output();
    assert!(status.success(), "{text}");
    assert_contains_in_order(
        &text,
        &[
            "c$ berth join berth-",
            "a$ berth -H cluster compose up -d",
            "2/2  on ",
            "shop_db Unchanged",
            " × v1-on-",
            "updated with 0 failed requests",
            "volume shop_data moved to",
            "$ berth lookup shop_web",
            "two replicas again",
        ],
    );
    assert_is_short_and_names_next_command(&text);
    LeakedResources::find_by_names(&[&cgroups]).expect_none();
    wait_for_demo_cleanup(&scratch);
}

#[test]
fn cluster_demo_cleans_up_when_killed_or_interrupted() {
    need_root();
    if !is_full_run() {
        return report_skip("kills of the cluster demo, without BERTH_TEST_FULL=1");
    }
    for (step, signal) in [
        ("three hosts", Signal::SIGKILL),
        ("compose up", Signal::SIGINT),
        ("drain --volumes", Signal::SIGKILL),
        ("until Ctrl-C", Signal::SIGKILL),
    ] {
        let scratch = Scratch::new();
        let mut command = demo_command(&scratch, &["--cluster", "--keep"]);
        let mut process = Process::start(&mut command, &scratch.join("demo.log"));
        let cgroups = format!("berth-demo-{}-", process.id());
        until(step, 2 * TIMEOUT, || {
            assert!(process.exit_status().is_none(), "{}", process.output());
            process.output().contains(step).then_some(())
        });
        process.signal(signal);
        process.wait(TIMEOUT);
        wait_for_demo_cleanup(&scratch);
        LeakedResources::find_by_names(&[&cgroups]).expect_none();
    }
}

/// The host's network interfaces that have the demo's name prefix.
fn demo_interfaces() -> Vec<String> {
    let mut names: Vec<String> = std::fs::read_dir("/sys/class/net")
        .unwrap()
        .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
        .filter(|name| name.starts_with("bdemo"))
        .collect();
    names.sort();
    names
}
