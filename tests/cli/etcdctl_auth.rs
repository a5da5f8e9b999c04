//! Tests `user`, `role`, `auth` and `--username`: berth's etcdctl compared with Debian's against etcd,
//! Debian's etcdctl against berth's store, and berth's native commands.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use berth_harness::{CommandOutput, Etcd, Scratch, Store};

use crate::berth;
use crate::etcdctl::{Etcdctl, REAL_ETCDCTL, etcdctl_symlink};

/// Command lines, run in order. A `TEXT |` prefix supplies stdin.
const COMMAND_TABLE: &str = include_str!("etcdctl/auth.txt");
/// On a busy machine, etcd needs more than the default 2 s to check a password.
const TIMEOUT_FLAGS: &str = "--timeout 20s --total-timeout 20s";

fn command_lines() -> impl Iterator<Item = &'static str> {
    COMMAND_TABLE
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Runs each command line against a fresh store and returns the results. Drops the errors from `stty`, which
/// Debian's etcdctl runs even without a terminal.
fn run_command_lines(program: PathBuf, url: &str) -> Vec<(i32, String, String)> {
    let ctl = Etcdctl {
        program,
        prefix: "/none",
        base_index: u64::MAX,
    };
    command_lines()
        .map(|line| {
            let line = match line.split_once(" | ") {
                Some((input, command)) => format!("{input} | {TIMEOUT_FLAGS} {command}"),
                None => format!("{TIMEOUT_FLAGS} {line}"),
            };
            let (code, stdout, stderr) = ctl.normalize(&ctl.run(url, &line));
            let stderr: String = stderr
                .split_inclusive('\n')
                .filter(|line| !line.starts_with("stty: "))
                .collect();
            (code, stdout, stderr)
        })
        .collect()
}

fn describe_output_differences(real: &[(i32, String, String)], actual: &[(i32, String, String)]) -> String {
    let mut differences = String::new();
    for ((line, real), actual) in command_lines().zip(real).zip(actual) {
        if real != actual {
            differences.push_str(&format!("etcdctl {line}\n  real {real:?}\n  seen {actual:?}\n"));
        }
    }
    differences
}

#[test]
fn users_and_roles_match_real_etcdctl_and_etcd() {
    let (one, other, third) = (Scratch::new(), Scratch::new(), Scratch::new());
    let etcd = Etcd::start(&one);
    let real = run_command_lines(PathBuf::from(REAL_ETCDCTL), &format!("http://{}", etcd.address()));
    assert!(real.len() > 80, "only {} lines", real.len());
    let etcd = Etcd::start(&other);
    let ours = run_command_lines(etcdctl_symlink(other.path()), &format!("http://{}", etcd.address()));
    let wrong = describe_output_differences(&real, &ours);
    assert!(wrong.is_empty(), "berth's etcdctl on etcd\n{wrong}");
    let store = Store::start(&berth(), &third);
    let theirs = run_command_lines(PathBuf::from(REAL_ETCDCTL), &store.url());
    let wrong = describe_output_differences(&real, &theirs);
    assert!(wrong.is_empty(), "Debian's etcdctl on berth's store\n{wrong}");
}

/// Runs berth with `input` on stdin.
fn run_with_stdin(args: &[&str], input: &str) -> CommandOutput {
    let mut command = berth().command(args);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    CommandOutput {
        code: output.status.code().unwrap_or(-1),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
fn native_commands_work_with_auth_enabled() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &url], args].concat());
    let run_with_input = |input: &str, args: &[&str]| run_with_stdin(&[&["--endpoints", &url], args].concat(), input);
    assert_eq!(run(&["user", "add", "root:pw"]).ok(), "User root created");
    let again = run(&["user", "add", "root:other"]);
    assert_eq!(
        (again.code, again.stderr.trim()),
        (1, "berth: User root already exists")
    );
    assert_eq!(
        run_with_input("wr\n", &["user", "add", "writer"]).ok(),
        "User writer created"
    );
    run(&["role", "add", "app"]).ok();
    run(&["role", "grant", "app", "--path", "/app/*", "--readwrite"]).ok();
    run(&["user", "grant", "writer", "--roles", "app,other"]).ok();
    run(&["user", "revoke", "writer", "--roles", "other"]).ok();
    assert_eq!(run(&["user", "get", "writer"]).ok(), "User: writer\nRoles: app");
    let json = run(&["-o", "json", "role", "get", "app"]);
    assert_eq!(
        json.ok(),
        r#"{"role":"app","permissions":{"kv":{"read":["/app/*"],"write":["/app/*"]}}}"#
    );
    let both = run(&["role", "grant", "app", "--path", "/x", "--read", "--write"]);
    assert_eq!(both.code, 1, "{}", both.stderr);
    run(&["auth", "enable"]).ok();

    let refused = run(&["user", "list"]);
    assert_eq!(refused.code, 1);
    refused.assert_fails("berth: Insufficient credentials: name a user");
    assert_eq!(
        run(&["-u", "root:pw", "role", "remove", "guest"]).ok(),
        "Role guest removed"
    );
    let file = scratch.join("backup");
    for args in [
        ["get", "/app/k"],
        ["lookup", "web"],
        ["why", "web"],
        ["backup", file.to_str().unwrap()],
    ] {
        run(&args).assert_fails("berth --username root");
    }
    let guest = run(&["get", "/app/k"]);
    assert_eq!(guest.code, 4, "{}", guest.stderr);
    assert!(guest.stderr.contains("110"), "{}", guest.stderr);
    assert_eq!(run(&["-u", "writer:wr", "set", "/app/k", "1"]).ok(), "1");
    assert_eq!(run_with_input("wr\n", &["-u", "writer", "get", "/app/k"]).ok(), "1");
    assert_eq!(run(&["-u", "writer:wr", "set", "/other", "1"]).code, 4);

    let mut command = berth().command(&["--endpoints", &url, "get", "/app/k"]);
    command.env("ETCDCTL_USERNAME", "writer:wr");
    assert_eq!(berth_harness::run(&mut command, Duration::from_secs(30)).ok(), "1");
    let help = berth().run(&["get", "--help"]);
    assert!(!help.stdout.contains("writer:wr"));

    assert_eq!(
        run_with_input("new\n", &["-u", "root:pw", "user", "passwd", "writer"]).ok(),
        "Password updated"
    );
    assert_eq!(run(&["-u", "writer:wr", "get", "/app/k"]).code, 4);
    assert_eq!(run(&["-u", "writer:new", "get", "/app/k"]).ok(), "1");
    let missing = run_with_input("new\n", &["-u", "root:pw", "user", "passwd", "nobody"]);
    assert_eq!(missing.code, 1, "{}", missing.stderr);
    let dump = run(&["-u", "writer:new", "export", "/app/"]);
    assert!(dump.ok().contains("/app/k"), "{}", dump.stdout);
    assert_eq!(run(&["export", "/app/"]).code, 4);
    assert_eq!(
        run(&["-u", "root:pw", "auth", "disable"]).ok(),
        "Authentication Disabled"
    );
    assert_eq!(run(&["get", "/app/k"]).ok(), "1");
}

#[test]
fn enabling_authentication_leaves_guests_only_what_they_were_granted() {
    let open_part = ["role add guest", "role grant guest --path /open/* --read"];
    let left_by_etcd = ["role add guest", "role grant guest --path /* --readwrite"];
    let both = [open_part[0], open_part[1], left_by_etcd[1]];

    for (earlier, readable) in [
        (&[][..], ""),
        (&open_part, "/open/k"),
        (&left_by_etcd, ""),
        (&both, "/open/k"),
    ] {
        let scratch = Scratch::new();
        let store = Store::start(&berth(), &scratch);
        let line_for_store = |line: &str| format!("--endpoints {} {line}", store.url());
        let run = |line: &str| berth().run(&Vec::from_iter(line_for_store(line).split(' ')));

        run("auth enable").assert_fails("No root user");
        assert!(!run("role list").ok().contains("guest"));
        for line in ["set /open/k 1", "set /private 1", "user add root:pw"]
            .iter()
            .chain(earlier)
        {
            run(line).ok();
        }
        run("auth enable").ok();

        for key in ["/open/k", "/private"] {
            assert_eq!(run(&format!("get {key}")).code == 0, key == readable, "{earlier:?}");
            run(&format!("set {key} 2")).assert_fails("110");
        }
        run("-u root:pw role remove guest").ok();
    }
}
