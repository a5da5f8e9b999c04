//! etcd's own end-to-end tests of etcdctl 3 and of `/v3`, unchanged but for the version number, with Berth in the place of `etcd`.
//!
//! All pass but those of `etcd-e2e/exceptions.txt`, and those fail. `CASE=REGEX` plays some only.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use berth_harness::{CommandOutput, Scratch, run};

use crate::network::in_own_network;
use crate::programs::{
    ETCD_SOURCES, SHORT_TIMEOUT, build_go_tests, clean_command, require_package, runs_in_full_mode,
    source_path,
};
use crate::server::{Server, is_reference};

/// The tests of the v3 API among all.
const V3_TEST_PATTERN: &str = "^Test(CtlV3|V3|Issue6361)";
/// How many there are in etcd 3.4.23: fewer mean that the list was misread.
const EXPECTED_TEST_COUNT: usize = 200;
/// They wait more than they work, but give up after 15 s.
const CONCURRENCY: usize = 4;
/// Some wait for ever when an answer does not come.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);
/// A reason with these words counts for etcd itself as well.
const FAILS_ON_ETCD_MARKER: &str = "Fails on etcd too";

/// The one test that asks for the version of etcdctl; others ask for that of the server.
const ETCDCTL_VERSION_TEST: &str = "TestCtlV3Version";

/// The tests, linked with the version that they are to expect.
struct Suites {
    with_etcdctl_version: PathBuf,
    with_server_version: PathBuf,
}

impl Suites {
    fn build() -> Self {
        let mut response = serde_json::Value::Null;
        in_own_network(|| response = Server::start().request("GET", "/version", "").json());
        let version = response["etcdserver"].as_str().unwrap();
        let flag = format!("-ldflags=-X=go.etcd.io/etcd/version.Version={version}");
        let package = Path::new(ETCD_SOURCES).join("tests/e2e");
        Self {
            with_etcdctl_version: build_go_tests("etcd-e2e", &package, &[]),
            with_server_version: build_go_tests(&format!("etcd-e2e-{version}"), &package, &[&flag]),
        }
    }
}

/// The tests that fail on the server under test.
fn exceptions() -> BTreeSet<String> {
    let text = fs::read_to_string(source_path("etcd-e2e/exceptions.txt")).unwrap();
    let applicable = text
        .split("\n\n")
        .filter(|paragraph| !is_reference() || paragraph.contains(FAILS_ON_ETCD_MARKER));
    let lines = applicable.flat_map(str::lines);
    let names = lines.filter(|line| !line.starts_with('#'));
    names.map(str::to_owned).collect()
}

/// Plays one test. Its ports are fixed, so it gets a network of its own; what it leaves running ends with its process namespace.
fn run_test(suites: &Suites, name: &str) -> CommandOutput {
    let scratch = Scratch::new();
    let (programs, work_dir) = (scratch.join("bin"), scratch.join("tests/e2e"));
    for dir in [&programs, &work_dir] {
        fs::create_dir_all(dir).unwrap();
    }
    let etcd = if is_reference() {
        "/usr/bin/etcd".into()
    } else {
        source_path("etcd-e2e/etcd")
    };
    symlink(etcd, programs.join("etcd")).unwrap();
    symlink("/usr/bin/etcdctl", programs.join("etcdctl")).unwrap();
    // The tests look for their certificates two folders up.
    symlink(
        Path::new(ETCD_SOURCES).join("integration"),
        scratch.join("integration"),
    )
    .unwrap();
    let mut command = clean_command("/usr/bin/unshare", &work_dir);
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
    in_own_network(|| finished = Some(run(&mut command, TEST_TIMEOUT + SHORT_TIMEOUT)));
    finished.unwrap()
}

fn has_passed(name: &str, finished: &CommandOutput) -> bool {
    finished.code == 0 && finished.stdout.contains(&format!("--- PASS: {name} "))
}

/// Runs all, several at a time, and returns those that failed. It prints the output of unexpected failures.
fn run_and_collect_failures<'a>(
    suites: &Suites,
    names: &[&'a str],
    exceptions: &BTreeSet<String>,
) -> BTreeSet<&'a str> {
    let (waiting, failed) = (Mutex::new(names.iter()), Mutex::new(BTreeSet::new()));
    let next = || waiting.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                while let Some(name) = next() {
                    let finished = run_test(suites, name);
                    if !has_passed(name, &finished) {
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
    if !runs_in_full_mode("etcd's end-to-end tests") {
        return;
    }
    require_package("/usr/bin/etcdctl", "etcd-client");
    require_package("/usr/bin/curl", "curl");
    require_package(ETCD_SOURCES, "golang-etcd-server-dev");
    let suites = Suites::build();
    let filter = std::env::var("CASE").ok();
    let pattern = filter.as_deref().unwrap_or(V3_TEST_PATTERN);
    let listed = run(
        clean_command(&suites.with_server_version, Path::new("/")).args(["-test.list", pattern]),
        SHORT_TIMEOUT,
    );
    let names: Vec<&str> = listed.ok().lines().collect();
    assert!(
        names.len() >= filter.map_or(EXPECTED_TEST_COUNT, |_| 1),
        "{names:?}"
    );

    let exceptions = exceptions();
    let failed = run_and_collect_failures(&suites, &names, &exceptions);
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
