//! Tests `berth demo`, the first command in the README.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{LeakedResources, Process, Scratch, is_full_run, need_root, report_skip, run, until};
use nix::sys::signal::Signal;

use crate::berth;

/// Timeout for the demo on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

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

#[test]
fn demo_shows_every_step_and_cleans_up() {
    need_root();
    let scratch = Scratch::new();
    let before = demo_interfaces();
    let finished = run(&mut demo_command(&scratch, &["--ttl", "3"]), TIMEOUT);
    let text = format!("{}{}", finished.stdout, finished.stderr);
    assert_eq!(finished.code, 0, "{text}");
    for fragment in [
        "curl ",
        "/v2/keys/services/",
        "kill -9",
        "api$ curl -s -X PUT http://keys.berth.internal:2379/",
        "client found api at",
        "?wait=true",
        "client followed api to",
    ] {
        assert!(text.contains(fragment), "{fragment:?} is missing in\n{text}");
    }
    wait_for_demo_cleanup(&scratch);
    assert_eq!(demo_interfaces(), before);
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
    for fragment in [
        "c$ berth join berth-",
        "a$ berth -H cluster compose up -d",
        "shop_db Unchanged",
        "hello from v1-on-",
        "updated with 0 failed requests",
        "volume shop_data moved to",
        "$ berth lookup shop_web",
        "two replicas again",
    ] {
        assert!(text.contains(fragment), "{fragment:?} is missing in\n{text}");
    }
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
