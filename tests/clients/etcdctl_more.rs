//! More tests of Debian's etcdctl in v2 mode: global options, users and roles, long-running commands and DNS
//! SRV discovery.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use berth_harness::{CommandOutput, Process, TestDnsServer, run, srv_zone, until};

use crate::network::run_in_new_netns;
use crate::programs::{SHORT_TIMEOUT, command_with_clean_env, require_package};
use crate::server::{PORT, Server};

/// A port that no client tries by default.
const NON_DEFAULT_PORT: u16 = 12_379;

/// The two etcdctl implementations: Debian's, and berth invoked as `etcdctl`.
const ETCDCTL_PROGRAMS: [&str; 2] = ["/usr/bin/etcdctl", "etcdctl"];

/// An etcdctl implementation and the server it talks to.
struct Etcdctl<'a> {
    server: &'a Server,
    program: &'a str,
}

impl Etcdctl<'_> {
    fn command(&self, args: &[&str]) -> Command {
        let dir = self.server.dir();
        let mut command = command_with_clean_env(dir.join(self.program), dir);
        // On a busy machine, checking a password can take longer than the default 2 s.
        command.args(["--timeout", "15s", "--total-timeout", "15s"]);
        command.env("ETCDCTL_API", "2").args(args);
        command
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        run(&mut self.command(args), SHORT_TIMEOUT)
    }

    fn run_ok(&self, args: &[&str]) -> String {
        let finished = self.run(args);
        assert_eq!(finished.code, 0, "{} {args:?}: {}", self.program, finished.stderr);
        finished.stdout.trim_end_matches('\n').to_owned()
    }

    /// Like `run`, with `input` on stdin.
    fn run_with_input(&self, args: &[&str], input: &str) -> CommandOutput {
        let file = self.server.dir().join("input");
        std::fs::write(&file, input).unwrap();
        let mut command = self.command(args);
        run(command.stdin(std::fs::File::open(file).unwrap()), SHORT_TIMEOUT)
    }
}

/// Runs a test with each etcdctl implementation, each against its own server.
fn with_each_etcdctl(test: impl Fn(&Etcdctl<'_>) + Send + Sync) {
    with_each_etcdctl_on_port(PORT, test);
}

fn with_each_etcdctl_on_port(port: u16, test: impl Fn(&Etcdctl<'_>) + Send + Sync) {
    require_package("/usr/bin/etcdctl", "etcd-client");
    run_in_new_netns(|| {
        for program in ETCDCTL_PROGRAMS {
            let server = Server::start_on(port);
            let link = server.dir().join("etcdctl");
            std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_berth"), link).unwrap();
            test(&Etcdctl {
                server: &server,
                program,
            });
        }
    });
}

#[test]
fn read_and_connection_options() {
    with_each_etcdctl(|ctl| {
        ctl.run_ok(&["set", "/d/b", "1"]);
        ctl.run_ok(&["set", "/d/a", "2"]);
        let url = ctl.server.url();
        for (args, expected) in [
            (&["ls", "--quorum", "--sort", "/d"][..], "/d/a\n/d/b"),
            (&["ls", "-q", "--sort", "-p", "-r", "/"], "/d/\n/d/a\n/d/b"),
            (&["get", "-q", "/d/a"], "2"),
            (&["get", "--sort", "/d/a"], "2"),
            (&["--no-sync", "get", "/d/a"], "2"),
            (&["--endpoint", &url, "get", "/d/a"], "2"),
            (&["--peers", &url, "get", "/d/a"], "2"),
            (&["-C", &url, "get", "/d/a"], "2"),
            (
                &["--endpoints", &format!("http://127.0.0.1:1,{url}"), "get", "/d/a"],
                "2",
            ),
            (&["--timeout", "9s", "--total-timeout", "9s", "get", "/d/a"], "2"),
        ] {
            assert_eq!(ctl.run_ok(args), expected, "{} {args:?}", ctl.program);
        }
        let debug = ctl.run(&["--debug", "get", "/d/a"]);
        let output = format!("{}{}", debug.stdout, debug.stderr);
        assert!(
            debug.code == 0 && output.contains("/v2/keys/d/a?quorum=false"),
            "{output}"
        );
        // Without a value argument, `set` reads the value from stdin.
        assert_eq!(ctl.run_with_input(&["set", "/read"], "from a file").code, 0);
        assert_eq!(ctl.run_ok(&["get", "/read"]), "from a file");
        let gone = ctl.run(&["--endpoints", "http://127.0.0.1:1", "get", "/d/a"]);
        assert!(gone.code != 0 && !gone.stderr.is_empty(), "{gone:?}");
    });
}

#[test]
fn users_roles_and_auth() {
    with_each_etcdctl(|ctl| {
        assert_eq!(ctl.run_with_input(&["user", "add", "root"], "pw\n").code, 0);
        ctl.run_ok(&["user", "add", "alice:one"]);
        ctl.run_ok(&["role", "add", "app"]);
        ctl.run_ok(&["role", "grant", "app", "--path", "/app/*", "--readwrite"]);
        ctl.run_ok(&["role", "grant", "app", "--path", "/see", "--read"]);
        ctl.run_ok(&["user", "grant", "alice", "--roles", "app"]);
        assert_eq!(ctl.run_ok(&["user", "list"]), "alice\nroot");
        assert_eq!(ctl.run_ok(&["user", "get", "alice"]), "User: alice\nRoles:  app");
        assert_eq!(ctl.run_ok(&["role", "list"]), "app\nroot");
        let role = ctl.run_ok(&["role", "get", "app"]);
        assert!(
            role.contains("KV Read:\n\t/app/*\n\t/see") && role.contains("KV Write:\n\t/app/*"),
            "{role}"
        );
        ctl.run_ok(&["auth", "enable"]);
        ctl.run_ok(&["-u", "root:pw", "role", "revoke", "guest", "--path", "/*", "--rw"]);
        assert_eq!(ctl.run(&["set", "/app/k", "1"]).code, 4);
        assert_eq!(ctl.run_ok(&["-u", "alice:one", "set", "/app/k", "1"]), "1");
        assert_eq!(ctl.run(&["-u", "alice:one", "set", "/see", "1"]).code, 4);
        assert_eq!(ctl.run(&["-u", "alice:two", "get", "/app/k"]).code, 4);
        assert_eq!(
            ctl.run_with_input(&["-u", "root:pw", "user", "passwd", "alice"], "two\n")
                .code,
            0
        );
        assert_eq!(ctl.run_ok(&["--username", "alice:two", "get", "/app/k"]), "1");
        ctl.run_ok(&["-u", "root:pw", "role", "revoke", "app", "--path", "/app/*", "--write"]);
        assert_eq!(ctl.run(&["-u", "alice:two", "set", "/app/k", "2"]).code, 4);
        ctl.run_ok(&["-u", "root:pw", "user", "revoke", "alice", "--roles", "app"]);
        assert_eq!(ctl.run(&["-u", "alice:two", "get", "/app/k"]).code, 4);
        ctl.run_ok(&["-u", "root:pw", "role", "remove", "app"]);
        ctl.run_ok(&["-u", "root:pw", "user", "remove", "alice"]);
        ctl.run_ok(&["-u", "root:pw", "auth", "disable"]);
        assert_eq!(ctl.run_ok(&["user", "list"]), "root");
        assert_eq!(ctl.run_ok(&["get", "/app/k"]), "1");
    });
}

#[test]
fn long_running_commands_keep_running() {
    with_each_etcdctl(|ctl| {
        let index = |args: &[&str]| {
            let text = ctl.run_ok(&[&["-o", "json"], args].concat());
            let json: serde_json::Value = serde_json::from_str(&text).unwrap();
            json["node"]["modifiedIndex"].as_u64().unwrap()
        };
        let first = index(&["set", "/w/a", "1"]);
        ctl.run_ok(&["set", "/w/b", "2"]);
        let after = (first - 1).to_string();
        let started = |args: &[&str], output: &Path| Process::start(&mut ctl.command(args), output);
        let output = ctl.server.dir().join("watched");
        let mut watch = started(&["watch", "-f", "-r", "--after-index", &after, "/w"], &output);
        let file = ctl.server.dir().join("executed");
        let line = "echo $ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE";
        let mut exec = started(&["exec-watch", "-r", "/w", "--", "sh", "-c", line], &file);
        let health = ctl.server.dir().join("health");
        let mut forever = started(&["cluster-health", "--forever"], &health);
        until("historical events and both watches", SHORT_TIMEOUT, || {
            let past = watch.output() == "[set] /w/a\n1\n[set] /w/b\n2\n";
            (past && ctl.server.watch_count() == 2).then_some(())
        });
        ctl.run_ok(&["rm", "/w/a"]);
        ctl.run_ok(&["mk", "/w/c", "3"]);
        until("live events", SHORT_TIMEOUT, || {
            let seen = (watch.output(), exec.output());
            let both = seen.0.ends_with("[delete] /w/a\nPrevNode.Value: 1\n[create] /w/c\n3\n")
                && seen.1.ends_with("create /w/c 3\n");
            both.then_some(())
        });
        until("a healthy cluster", SHORT_TIMEOUT, || {
            forever.output().contains("cluster is healthy").then_some(())
        });
        for process in [&mut watch, &mut exec, &mut forever] {
            assert!(process.exit_status().is_none(), "{}", process.output());
            process.kill();
        }
    });
}

/// Runs `etcdctl` with `/etc/resolv.conf` pointing at the test's DNS server.
fn run_with_test_dns(ctl: &Etcdctl<'_>, args: &[&str]) -> CommandOutput {
    let dir = ctl.server.dir();
    std::fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\noptions attempts:1\n").unwrap();
    let script = "mount --bind resolv.conf /etc/resolv.conf && exec \"$@\"";
    let mut command = command_with_clean_env("unshare", dir);
    command.env("ETCDCTL_API", "2");
    command.args(["--mount", "sh", "-c", script, "sh"]);
    command.arg(dir.join(ctl.program)).args(args);
    run(&mut command, SHORT_TIMEOUT)
}

#[test]
fn discovers_members_via_dns_srv() {
    with_each_etcdctl_on_port(NON_DEFAULT_PORT, |ctl| {
        ctl.run_ok(&["--endpoints", &ctl.server.url(), "set", "/k", "found"]);
        let own = SocketAddr::from(([127, 0, 0, 1], 53));
        let dns = TestDnsServer::start_at(own, srv_zone("_etcd-client._tcp.example.test", &[NON_DEFAULT_PORT]));
        let found = run_with_test_dns(ctl, &["-D", "example.test", "--insecure-discovery", "get", "/k"]);
        assert_eq!((found.code, found.stdout.trim_end()), (0, "found"), "{}", found.stderr);
        let found = run_with_test_dns(
            ctl,
            &[
                "--discovery-srv",
                "example.test",
                "--insecure-discovery",
                "member",
                "list",
            ],
        );
        assert!(found.code == 0 && found.stdout.contains("isLeader=true"), "{found:?}");
        assert!(dns.query_count() > 0);
        // Discovered non-TLS endpoints are used only with `--insecure-discovery`.
        let refused = run_with_test_dns(ctl, &["-D", "example.test", "get", "/k"]);
        let expected = "ignoring discovered insecure endpoint \"http://localhost";
        assert!(refused.code != 0 && refused.stderr.contains(expected), "{refused:?}");
        let unknown = run_with_test_dns(ctl, &["-D", "elsewhere.test", "--insecure-discovery", "get", "/k"]);
        assert!(unknown.code != 0 && !unknown.stderr.is_empty(), "{unknown:?}");
    });
}
