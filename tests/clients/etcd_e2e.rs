//! Runs etcd's own end-to-end tests for etcdctl v3 and `/v3` against Berth, unchanged except for the version number.
//!
//! Tests listed in `etcd-e2e/exceptions.txt` must fail and all others must pass. `CASE=REGEX` runs a subset.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use berth_harness::{CommandOutput, Scratch, run};

use crate::network::run_in_new_netns;
use crate::programs::{
    ETCD_SOURCES, SHORT_TIMEOUT, build_go_tests, command_with_clean_env, is_full_run_or_skip, require_package,
    source_path,
};
use crate::server::{Server, is_testing_real_etcd};

/// Regex that selects the v3 API tests.
const V3_TEST_PATTERN: &str = "^Test(CtlV3|V3|Issue6361)";
/// Number of v3 tests in etcd 3.4.23. Fewer means the test list was parsed incorrectly.
const EXPECTED_TEST_COUNT: usize = 200;
/// Number of parallel tests. They are mostly idle, but have 15 s internal timeouts.
const CONCURRENCY: usize = 4;
/// Part of the names of tests that give 100 curl processes 3 s to connect, and so need idle cores.
const STREAM_TESTS: &str = "MaxStreams";
/// Per-test timeout, because some tests hang when a response never arrives.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Text in `exceptions.txt` (the list of expected failures) that marks a test as failing on real etcd too.
const FAILS_ON_ETCD_MARKER: &str = "Fails on etcd too";

/// The only test that checks etcdctl's version; the others check the server's.
const ETCDCTL_VERSION_TEST: &str = "TestCtlV3Version";

/// Two builds of etcd's e2e test binary: one expects etcdctl's version string, the other the server's.
struct GoTestBinaries {
    with_etcdctl_version: PathBuf,
    with_server_version: PathBuf,
}

impl GoTestBinaries {
    fn build() -> Self {
        let mut response = serde_json::Value::Null;
        run_in_new_netns(|| response = Server::start().request("GET", "/version", "").json());
        let version = response["etcdserver"].as_str().unwrap();
        let flag = format!("-ldflags=-X=go.etcd.io/etcd/version.Version={version}");
        let package = Path::new(ETCD_SOURCES).join("tests/e2e");
        Self {
            with_etcdctl_version: build_go_tests("etcd-e2e", &package, &[]),
            with_server_version: build_go_tests(&format!("etcd-e2e-{version}"), &package, &[&flag]),
        }
    }
}

/// The tests that are expected to fail on the server under test.
fn expected_failures() -> BTreeSet<String> {
    let text = fs::read_to_string(source_path("etcd-e2e/exceptions.txt")).unwrap();
    let applicable = text
        .split("\n\n")
        .filter(|paragraph| !is_testing_real_etcd() || paragraph.contains(FAILS_ON_ETCD_MARKER));
    let lines = applicable.flat_map(str::lines);
    let names = lines.filter(|line| !line.starts_with('#'));
    names.map(str::to_owned).collect()
}

/// Runs one test in its own network namespace, because its ports are fixed, and its own PID namespace, which
/// cleans up leftover processes.
fn run_test(suites: &GoTestBinaries, name: &str) -> CommandOutput {
    let scratch = Scratch::new();
    let (programs, work_dir) = (scratch.join("bin"), scratch.join("tests/e2e"));
    for dir in [&programs, &work_dir] {
        fs::create_dir_all(dir).unwrap();
    }
    let etcd = if is_testing_real_etcd() {
        "/usr/bin/etcd".into()
    } else {
        source_path("etcd-e2e/etcd")
    };
    symlink(etcd, programs.join("etcd")).unwrap();
    symlink("/usr/bin/etcdctl", programs.join("etcdctl")).unwrap();
    // The tests expect their certificates two directories up.
    symlink(Path::new(ETCD_SOURCES).join("integration"), scratch.join("integration")).unwrap();
    let mut command = command_with_clean_env("/usr/bin/unshare", &work_dir);
    command
        .args(["--pid", "--fork", "--kill-child=KILL", "--mount-proc"])
        .arg(if name == ETCDCTL_VERSION_TEST {
            &suites.with_etcdctl_version
        } else {
            &suites.with_server_version
        })
        .arg("-bin-dir")
        .arg(&programs)
        .args(["-test.v", "-test.run", &format!("^{name}$")])
        .arg(format!("-test.timeout={}s", TEST_TIMEOUT.as_secs()))
        .env("EXPECT_DEBUG", "1")
        .env("TMPDIR", scratch.path())
        .env("BERTH", env!("CARGO_BIN_EXE_berth"));
    let mut finished = None;
    run_in_new_netns(|| finished = Some(run(&mut command, TEST_TIMEOUT + SHORT_TIMEOUT)));
    finished.unwrap()
}

fn did_go_test_pass(name: &str, finished: &CommandOutput) -> bool {
    // The suite does not wait for each etcdctl, and on a busy machine then finds its own reader of that terminal.
    let has_own_leak = finished
        .stderr
        .contains("Too many goroutines running after all test(s)");
    (finished.code == 0 || has_own_leak) && finished.stdout.contains(&format!("--- PASS: {name} "))
}

/// Runs the tests in parallel and returns those that failed. Prints the output of unexpected failures.
fn run_and_collect_failures<'a>(
    suites: &GoTestBinaries,
    names: &[&'a str],
    exceptions: &BTreeSet<String>,
    concurrency: usize,
) -> BTreeSet<&'a str> {
    let (waiting, failed) = (Mutex::new(names.iter()), Mutex::new(BTreeSet::new()));
    let next = || waiting.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..concurrency {
            scope.spawn(|| {
                while let Some(name) = next() {
                    let finished = run_test(suites, name);
                    if !did_go_test_pass(name, &finished) {
                        if !exceptions.contains(*name) {
                            println!("==== {name}\n{}{}", finished.stdout, finished.stderr);
                        }
                        failed.lock().unwrap().insert(*name);
                    }
                }
            });
        }
    });
    failed.into_inner().unwrap()
}

#[test]
fn etcds_own_end_to_end_tests_pass() {
    run_suite(|name| !name.contains(STREAM_TESTS), CONCURRENCY);
}

#[test]
fn etcds_own_tests_of_many_streams_pass() {
    run_suite(|name| name.contains(STREAM_TESTS), 1);
}

fn run_suite(is_selected: fn(&&str) -> bool, concurrency: usize) {
    if !is_full_run_or_skip("etcd's end-to-end tests") {
        return;
    }
    require_package("/usr/bin/etcdctl", "etcd-client");
    require_package("/usr/bin/curl", "curl");
    require_package(ETCD_SOURCES, "golang-etcd-server-dev");
    let suites = GoTestBinaries::build();
    let filter = std::env::var("CASE").ok();
    let pattern = filter.as_deref().unwrap_or(V3_TEST_PATTERN);
    let listed = run(
        command_with_clean_env(&suites.with_server_version, Path::new("/")).args(["-test.list", pattern]),
        SHORT_TIMEOUT,
    );
    let mut names: Vec<&str> = listed.ok().lines().collect();
    assert!(names.len() >= filter.map_or(EXPECTED_TEST_COUNT, |_| 1), "{names:?}");
    names.retain(is_selected);

    let exceptions = expected_failures();
    let failed = run_and_collect_failures(&suites, &names, &exceptions, concurrency);
    println!("{} of {} tests passed", names.len() - failed.len(), names.len());
    let expected = names.into_iter().filter(|name| exceptions.contains(*name));
    let expected: BTreeSet<&str> = expected.collect();
    let broken: Vec<_> = failed.difference(&expected).collect();
    let fixed: Vec<_> = expected.difference(&failed).collect();
    assert!(
        broken.is_empty() && fixed.is_empty(),
        "these fail: {broken:?}; these pass and are listed as exceptions: {fixed:?}"
    );
}
