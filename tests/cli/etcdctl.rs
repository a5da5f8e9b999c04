//! Compares berth invoked as `etcdctl` with Debian's etcdctl, command by command, against the same etcd. Also
//! tests the key commands that etcdctl lacks.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{CommandOutput, Etcd, Process, Scratch, run, until};

use crate::berth;

/// The reference implementation: Debian's etcdctl.
pub(crate) const REAL_ETCDCTL: &str = "/usr/bin/etcdctl";

/// Timeout per command.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Command lines, run in order. `@` expands to a per-program key directory, `^` to the etcd index at the
/// start of that program's run. A `TEXT |` prefix supplies stdin.
const COMMAND_TABLE: &str = include_str!("etcdctl/table.txt");

pub(crate) struct Etcdctl {
    pub(crate) program: PathBuf,
    pub(crate) prefix: &'static str,
    pub(crate) base_index: u64,
}

impl Etcdctl {
    pub(crate) fn run(&self, url: &str, line: &str) -> CommandOutput {
        let (input, line) = match line.split_once(" | ") {
            Some((input, line)) => (Some(input.replace("\\n", "\n")), line),
            None => (None, line),
        };
        let line = line
            .replace('@', self.prefix)
            .replace('^', &self.base_index.to_string());
        let mut args: Vec<&str> = line.split(' ').map(|arg| if arg == "''" { "" } else { arg }).collect();
        if !args.iter().any(|arg| arg.starts_with("--endpoint")) {
            args.splice(0..0, ["--endpoints", url]);
        }
        let mut command = Command::new(&self.program);
        command.args(args).env("ETCDCTL_API", "2").stdin(Stdio::null());
        let scratch = Scratch::new();
        if let Some(input) = input {
            std::fs::write(scratch.join("input"), input).unwrap();
            command.stdin(std::fs::File::open(scratch.join("input")).unwrap());
        }
        run(&mut command, TIMEOUT)
    }

    /// Normalizes output for comparison by masking run-specific names, indexes and times. Only the first line
    /// of help text is kept, because berth words the rest differently.
    pub(crate) fn normalize(&self, finished: &CommandOutput) -> (i32, String, String) {
        let stdout = if finished.stdout.starts_with("Incorrect Usage") || finished.stdout.starts_with("NAME:") {
            finished.stdout.lines().next().unwrap_or_default()
        } else {
            &finished.stdout
        };
        (
            finished.code,
            self.normalize_text(stdout),
            self.normalize_text(&finished.stderr),
        )
    }

    fn normalize_text(&self, text: &str) -> String {
        let text = text.replace(self.prefix, "@");
        let mut plain = String::new();
        let mut rest = text.as_str();
        while let Some(at) = rest.find(|c: char| c.is_ascii_digit()) {
            plain.push_str(&rest[..at]);
            rest = &rest[at..];
            let end = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
            let number: u64 = rest[..end].parse().unwrap_or(0);
            // Four digits followed by `-` are the year of a timestamp: mask the whole timestamp.
            if end == 4 && rest[end..].starts_with('-') {
                plain.push_str("TIME");
                rest = rest.trim_start_matches(|c: char| c.is_ascii_digit() || "-:.TZ".contains(c));
                continue;
            }
            // Only standalone numbers can be etcd indexes to normalize; leave ports and digits within a
            // member ID unchanged.
            let alone = !plain.ends_with(|c: char| c.is_ascii_alphanumeric())
                && !rest[end..].starts_with(|c: char| c.is_ascii_alphanumeric());
            let index = end < 5 || end == 20 && rest.starts_with('0');
            if plain.ends_with("\"ttl\":") || plain.ends_with("TTL: ") {
                // Round the TTL up to a multiple of 10 to keep outputs comparable: on a busy machine it
                // counts down between the write and the read.
                plain.push_str(&number.next_multiple_of(10).to_string());
            } else if alone && index && number >= self.base_index {
                plain.push_str(&format!("+{}", number - self.base_index));
            } else {
                plain.push_str(&rest[..end]);
            }
            rest = &rest[end..];
        }
        plain + rest
    }
}

fn fetch_etcd_index(etcd: &Etcd) -> u64 {
    let response = berth_harness::request(etcd.address(), "GET", "/v2/keys/", &[], b"").unwrap();
    response.header("x-etcd-index").unwrap().parse().unwrap()
}

pub(crate) fn etcdctl_symlink(dir: &Path) -> PathBuf {
    let link = dir.join("etcdctl");
    symlink(berth().program(), &link).unwrap();
    link
}

#[test]
fn every_command_matches_real_etcdctl() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let programs = [
        (PathBuf::from(REAL_ETCDCTL), "/table-r"),
        (etcdctl_symlink(scratch.path()), "/table-b"),
    ];
    // Raise the etcd index above every literal number in the test commands, so that output normalization does
    // not mistake those numbers for indexes.
    for _ in 0..=500 {
        berth_harness::request(etcd.address(), "PUT", "/v2/keys/pad?value=1", &[], b"").unwrap();
    }
    assert!(fetch_etcd_index(&etcd) > 500);
    let lines = || {
        COMMAND_TABLE
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
    };
    let [real, ours] = programs.map(|(program, prefix)| {
        let ctl = Etcdctl {
            program,
            prefix,
            base_index: fetch_etcd_index(&etcd),
        };
        lines()
            .map(|line| ctl.normalize(&ctl.run(&url, line)))
            .collect::<Vec<_>>()
    });
    let mut differences = String::new();
    for ((line, real), ours) in lines().zip(&real).zip(&ours) {
        if real != ours {
            differences.push_str(&format!("etcdctl {line}\n  real {real:?}\n  ours {ours:?}\n"));
        }
    }
    assert!(real.len() > 150, "only {} lines", real.len());
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn errors_name_the_unsupported_option() {
    let scratch = Scratch::new();
    let link = etcdctl_symlink(scratch.path());
    let refused = |variable: (&str, &str), args: &[&str]| {
        let mut command = Command::new(&link);
        command.args(args).env(variable.0, variable.1).stdin(Stdio::null());
        run(&mut command, TIMEOUT)
    };
    let api = refused(("ETCDCTL_API", "3"), &["get", "/a"]);
    assert!(api.code == 1 && api.stderr.contains("ETCDCTL_API=3"), "{}", api.stderr);
    let file = refused(("ETCDCTL_API", "2"), &["--ca-file", "x", "get", "/a"]);
    assert!(file.code == 1 && file.stderr.contains("--ca-file"), "{}", file.stderr);
    let file = refused(("ETCDCTL_CERT_FILE", "x"), &["get", "/a"]);
    assert!(file.code == 1 && file.stderr.contains("--cert-file"), "{}", file.stderr);
    let backup = refused(("ETCDCTL_API", "2"), &["backup"]);
    assert!(
        backup.code == 3 && backup.stderr.contains("etcdctl backup"),
        "{}",
        backup.stderr
    );
}

#[test]
fn endpoints_are_read_from_environment() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let link = etcdctl_symlink(scratch.path());
    for name in ["ETCDCTL_ENDPOINTS", "ETCDCTL_ENDPOINT", "ETCDCTL_PEERS"] {
        let mut command = Command::new(&link);
        command
            .args(["set", "/e", name])
            .env(name, format!("http://{}", etcd.address()));
        assert_eq!(run(&mut command, TIMEOUT).ok(), name);
    }
}

#[test]
fn exec_watch_runs_command_and_exits_on_sigint() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let args = [
        "--endpoints",
        &url,
        "exec-watch",
        "--after-index",
        "1",
        "-r",
        "/w",
        "--",
        "sh",
        "-c",
    ];
    let script = "echo $ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
    let mut watch = Process::start(
        &mut berth().command(&[&args[..], &[script]].concat()),
        &scratch.join("watch.out"),
    );
    berth().run(&["--endpoints", &url, "set", "/w/k", "seen"]).ok();
    until("the command's output", TIMEOUT, || {
        watch.output().contains("set /w/k seen").then_some(())
    });
    watch.signal(nix::sys::signal::Signal::SIGINT);
    assert_eq!(watch.wait(TIMEOUT).code(), Some(0));
}

#[test]
fn import_accepts_bom_crlf_and_utf16() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &url], args].concat());
    let text = "\u{feff}{\"key\":\"/saved\",\"value\":\"VALUE é\"}\r\n";
    type Utf16UnitEncoder = fn(u16) -> [u8; 2];
    let encodings: [(&str, Option<Utf16UnitEncoder>); 3] = [
        ("utf-8", None),
        ("utf-16le", Some(u16::to_le_bytes)),
        ("utf-16be", Some(u16::to_be_bytes)),
    ];
    for (name, bytes) in encodings {
        let text = text.replace("VALUE", name);
        let saved = match bytes {
            None => text.into_bytes(),
            Some(bytes) => text.encode_utf16().flat_map(bytes).collect(),
        };
        let file = scratch.join(name);
        std::fs::write(&file, saved).unwrap();
        run(&["import", "--keys", file.to_str().unwrap()]).ok();
        assert_eq!(run(&["get", "/saved"]).ok(), format!("{name} é"));
    }
}

#[test]
fn export_and_import_round_trip() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &url], args].concat());
    run(&["set", "/x/a", "line\nand <markup> \"é\""]).ok();
    run(&["set", "--ttl", "1000", "/x/d/t", "-"]).ok();
    run(&["mkdir", "--ttl", "2000", "/x/empty"]).ok();
    let file = scratch.join("dump");
    let file = file.to_str().unwrap();
    run(&["export", "--file", file, "/x"]).ok();
    run(&["import", "--keys", "--prefix", "/copy", file]).ok();
    let tree = |key: &str| run(&["tree", "--values", key]).ok().replace(key, "");
    assert_eq!(tree("/copy/x"), tree("/x"));
    let lines = |key: &str| -> Vec<(serde_json::Value, bool)> {
        let exported = run(&["export", key]);
        let line = |line: &str| serde_json::from_str::<serde_json::Value>(line).unwrap();
        exported
            .ok()
            .lines()
            .map(line)
            .map(|line| (line["value"].clone(), line["ttl"].is_u64()))
            .collect()
    };
    assert_eq!(lines("/copy/x"), lines("/x"));
    run(&["set", "/copy/x/a", "mine"]).ok();
    run(&["import", "--keys", "--skip-existing", "--prefix", "/copy", file]).ok();
    assert_eq!(run(&["get", "/copy/x/a"]).ok(), "mine");

    std::fs::write(
        scratch.join("bad"),
        "{\"key\":\"/x/b\",\"value\":\"1\"}\n\nnonsense\n{\"key\":\"/x/c\"}\n",
    )
    .unwrap();
    let bad = run(&["import", "--keys", scratch.join("bad").to_str().unwrap()]);
    assert_eq!(bad.code, 1, "{}", bad.stderr);
    assert!(
        bad.stderr.contains("line 3") && bad.stderr.contains("line 4"),
        "{}",
        bad.stderr
    );
    assert_eq!(run(&["get", "/x/b"]).ok(), "1");
}

#[test]
fn lock_provides_mutual_exclusion() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let lock = |name: &str, script: &str| {
        let args = ["--endpoints", &url, "lock", "--ttl", "5", "/lock", "sh", "-c", script];
        Process::start(&mut berth().command(&args), &scratch.join(name))
    };
    let (log, go) = (scratch.join("log"), scratch.join("go"));
    let (log, go) = (log.to_str().unwrap(), go.to_str().unwrap());
    let mut first = lock(
        "first",
        &format!("echo in >>{log}; while ! [ -e {go} ]; do sleep 0.05; done; echo out >>{log}; exit 7"),
    );
    until("the first holder", TIMEOUT, || std::fs::read_to_string(log).ok());
    let mut second = lock("second", &format!("echo next >>{log}"));
    until("the second queue entry", TIMEOUT, || {
        let listed = berth().run(&["--endpoints", &url, "ls", "/lock"]);
        (listed.ok().lines().count() == 2).then_some(())
    });
    std::fs::write(go, "").unwrap();
    assert_eq!(first.wait(TIMEOUT).code(), Some(7));
    assert_eq!(second.wait(TIMEOUT).code(), Some(0));
    assert_eq!(std::fs::read_to_string(log).unwrap(), "in\nout\nnext\n");
    assert_eq!(berth().run(&["--endpoints", &url, "ls", "/lock"]).ok(), "");
}

#[test]
fn next_candidate_is_elected_when_leader_is_killed() {
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let url = format!("http://{}", etcd.address());
    let campaign = |name: &str| {
        let args = ["--endpoints", &url, "elect", "--ttl", "2", "/leader", name];
        Process::start(&mut berth().command(&args), &scratch.join(name))
    };
    let wait_for_leader = |name: &str| {
        until(name, TIMEOUT, || {
            let leader = berth().run(&["--endpoints", &url, "get", "/leader"]);
            (leader.stdout.trim() == name).then_some(())
        });
    };
    let mut one = campaign("one");
    wait_for_leader("one");
    let mut two = campaign("two");
    until("two sees one", TIMEOUT, || two.output().contains("one").then_some(()));
    one.kill();
    wait_for_leader("two");
    // Wait until candidate `two` prints its own name, so it knows that it won. If stopped earlier, it would
    // let the leader key expire instead of deleting it.
    until("two knows that it leads", TIMEOUT, || {
        (two.output().lines().last() == Some("two")).then_some(())
    });
    two.signal(nix::sys::signal::Signal::SIGTERM);
    assert_eq!(two.wait(TIMEOUT).code(), Some(0));
    let gone = berth().run(&["--endpoints", &url, "get", "/leader"]);
    assert_eq!(gone.code, 4, "the leader deletes its key on exit: {}", gone.stderr);
}
