//! etcd's own end-to-end tests of etcdctl 3 and of `/v3`, unchanged but for the version number, with Berth in the place of `etcd`.
//!
//! All pass but those of `etcd-e2e/exceptions.txt`, and those fail. `CASE=REGEX` plays some only.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use berth_harness::{Finished, Scratch, run};

use crate::network::in_own_network;
use crate::programs::{ETCD_SOURCES, SHORT, clean, go_tests, is_full_run, need, source};
use crate::server::{Server, is_reference};

/// The tests of the v3 API among all.
const OF_V3: &str = "^Test(CtlV3|V3|Issue6361)";
/// How many there are in etcd 3.4.23: fewer mean that the list was misread.
const COUNT: usize = 200;
/// They wait more than they work, but give up after 15 s.
const AT_ONCE: usize = 4;
/// Some wait for ever when an answer does not come.
const LONGEST: Duration = Duration::from_secs(90);
/// A reason with these words counts for etcd itself as well.
const ON_ETCD_TOO: &str = "Fails on etcd too";

/// The one test that asks for the version of etcdctl; others ask for that of the server.
const OF_ETCDCTL: &str = "TestCtlV3Version";

/// The tests, linked with the version that they are to expect.
struct Suites {
    of_etcdctl: PathBuf,
    of_server: PathBuf,
}

impl Suites {
    fn build() -> Self {
        let mut told = serde_json::Value::Null;
        in_own_network(|| told = Server::start().ask("GET", "/version", "").json());
        let version = told["etcdserver"].as_str().unwrap();
        let flag = format!("-ldflags=-X=go.etcd.io/etcd/version.Version={version}");
        let package = Path::new(ETCD_SOURCES).join("tests/e2e");
        Self {
            of_etcdctl: go_tests("etcd-e2e", &package, &[]),
            of_server: go_tests(&format!("etcd-e2e-{version}"), &package, &[&flag]),
        }
    }
}

/// The tests that fail on the server under test.
fn exceptions() -> BTreeSet<String> {
    let text = fs::read_to_string(source("etcd-e2e/exceptions.txt")).unwrap();
    let counting = text
        .split("\n\n")
        .filter(|paragraph| !is_reference() || paragraph.contains(ON_ETCD_TOO));
    let lines = counting.flat_map(str::lines);
    let names = lines.filter(|line| !line.starts_with('#'));
    names.map(str::to_owned).collect()
}

/// Plays one test. Its ports are fixed, so it gets a network of its own; what it leaves running ends with its process namespace.
fn play(suites: &Suites, name: &str) -> Finished {
    let scratch = Scratch::new();
    let (programs, place) = (scratch.join("bin"), scratch.join("tests/e2e"));
    for folder in [&programs, &place] {
        fs::create_dir_all(folder).unwrap();
    }
    let etcd = if is_reference() {
        "/usr/bin/etcd".into()
    } else {
        source("etcd-e2e/etcd")
    };
    symlink(etcd, programs.join("etcd")).unwrap();
    symlink("/usr/bin/etcdctl", programs.join("etcdctl")).unwrap();
    // The tests look for their certificates two folders up.
    symlink(
        Path::new(ETCD_SOURCES).join("integration"),
        scratch.join("integration"),
    )
    .unwrap();
    let mut command = clean("/usr/bin/unshare", &place);
    command
        .args(["--pid", "--fork", "--kill-child=KILL", "--mount-proc"])
        .arg(if name == OF_ETCDCTL {
            &suites.of_etcdctl
        } else {
            &suites.of_server
        })
        .arg("-bin-dir")
        .arg(&programs)
        .args(["-test.v", "-test.run", &format!("^{name}$")])
        .arg(format!("-test.timeout={}s", LONGEST.as_secs()))
        .env("EXPECT_DEBUG", "1")
        .env("TMPDIR", scratch.path())
        .env("BERTH", env!("CARGO_BIN_EXE_berth"));
    let mut finished = None;
    in_own_network(|| finished = Some(run(&mut command, LONGEST + SHORT)));
    finished.unwrap()
}

fn has_passed(name: &str, finished: &Finished) -> bool {
    finished.code == 0 && finished.stdout.contains(&format!("--- PASS: {name} "))
}

/// Runs all, several at a time, and returns those that failed. It prints the output of unexpected failures.
fn failing<'a>(suites: &Suites, names: &[&'a str], exceptions: &BTreeSet<String>) -> BTreeSet<&'a str> {
    let (waiting, failed) = (Mutex::new(names.iter()), Mutex::new(BTreeSet::new()));
    let next = || waiting.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(name) = next() {
                    let finished = play(suites, name);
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
    if !is_full_run("etcd's end-to-end tests") {
        return;
    }
    need("/usr/bin/etcdctl", "etcd-client");
    need("/usr/bin/curl", "curl");
    need(ETCD_SOURCES, "golang-etcd-server-dev");
    let suites = Suites::build();
    let wished = std::env::var("CASE").ok();
    let pattern = wished.as_deref().unwrap_or(OF_V3);
    let listed = run(
        clean(&suites.of_server, Path::new("/")).args(["-test.list", pattern]),
        SHORT,
    );
    let names: Vec<&str> = listed.ok().lines().collect();
    assert!(names.len() >= wished.map_or(COUNT, |_| 1), "{names:?}");

    let exceptions = exceptions();
    let failed = failing(&suites, &names, &exceptions);
    println!("{} of {} tests passed", names.len() - failed.len(), names.len());
    let expected = names.into_iter().filter(|name| exceptions.contains(*name));
    let expected: BTreeSet<&str> = expected.collect();
    let broken: Vec<_> = failed.difference(&expected).collect();
    let mended: Vec<_> = expected.difference(&failed).collect();
    assert!(
        broken.is_empty() && mended.is_empty(),
        "these fail: {broken:?}; these pass and are listed as exceptions: {mended:?}"
    );
}
