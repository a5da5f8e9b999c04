//! Tests Debian's etcdctl in v2 mode: all key commands, `member list` and `cluster-health`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{Berth, CommandOutput, Process, Scratch, Store, run, until};
use serde_json::Value;

use crate::network::run_in_new_netns;
use crate::programs::{SHORT_TIMEOUT, command_with_clean_env, require_package};
use crate::server::Server;

/// etcdctl's exit code for a server error.
const EXIT_SERVER_ERROR: i32 = 4;

/// etcdctl pointed at a server.
struct Etcdctl<'a>(&'a Server);

impl Etcdctl<'_> {
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = command_with_clean_env("/usr/bin/etcdctl", self.0.dir());
        command
            .env("ETCDCTL_API", "2")
            .args(["--endpoints", &self.0.url()])
            .args(arguments);
        command
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        run(&mut self.command(arguments), SHORT_TIMEOUT)
    }

    /// The output of a command that must succeed.
    fn run_ok(&self, arguments: &[&str]) -> String {
        let finished = self.run(arguments);
        assert_eq!(finished.code, 0, "etcdctl {arguments:?}: {}", finished.stderr);
        finished.stdout.trim_end_matches('\n').to_owned()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let text = self.run_ok(&[&["-o", "json"], arguments].concat());
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{arguments:?}: {error}: {text}"))
    }

    /// Asserts that the server rejects the command with `error`, e.g. `100: Key not found (/k)`.
    fn expect_error(&self, arguments: &[&str], error: &str) {
        let finished = self.run(arguments);
        assert_eq!(finished.code, EXIT_SERVER_ERROR, "etcdctl {arguments:?}: {finished:?}");
        assert!(
            finished.stderr.starts_with(&format!("Error:  {error} [")),
            "etcdctl {arguments:?}: {}",
            finished.stderr
        );
    }

    /// Starts a watch command and waits until its watch is established. It runs until killed or until its
    /// event arrives.
    fn watch(&self, arguments: &[&str], output: &Path) -> Process {
        let before = self.0.watch_count();
        let watch = Process::start(&mut self.command(arguments), output);
        until("etcdctl's watch", SHORT_TIMEOUT, || {
            (self.0.watch_count() > before).then_some(())
        });
        watch
    }
}

fn with_etcdctl(test: impl FnOnce(&Etcdctl<'_>) + Send) {
    require_package("/usr/bin/etcdctl", "etcd-client");
    run_in_new_netns(|| test(&Etcdctl(&Server::start())));
}

#[test]
fn etcdctl_sets_gets_updates_and_removes() {
    with_etcdctl(|ctl| {
        assert_eq!(ctl.run_ok(&["set", "/a", "1"]), "1");
        assert_eq!(ctl.run_ok(&["get", "/a"]), "1");
        assert_eq!(ctl.run_ok(&["get", "--quorum", "/a"]), "1");
        assert_eq!(ctl.run_ok(&["mk", "/b", "9"]), "9");
        ctl.expect_error(&["mk", "/b", "9"], "105: Key already exists (/b)");
        assert_eq!(ctl.run_ok(&["update", "/b", "10"]), "10");
        ctl.expect_error(&["update", "/none", "1"], "100: Key not found (/none)");
        let node = ctl.json(&["get", "/b"])["node"].clone();
        assert_eq!((&node["key"], &node["value"]), (&"/b".into(), &"10".into()));
        assert!(node["modifiedIndex"].as_u64() > node["createdIndex"].as_u64());
        let extended = ctl.run_ok(&["-o", "extended", "get", "/b"]);
        let fields: Vec<&str> = extended.lines().collect();
        assert_eq!(fields[0], "Key: /b");
        assert_eq!(fields[2], format!("Modified-Index: {}", node["modifiedIndex"]));
        assert_eq!(
            &fields[3..],
            ["TTL: 0", &format!("Index: {}", node["modifiedIndex"]), "", "10"]
        );
        assert_eq!(ctl.run_ok(&["rm", "/a"]), "PrevNode.Value: 1");
        ctl.expect_error(&["get", "/a"], "100: Key not found (/a)");
        ctl.expect_error(&["rm", "/a"], "100: Key not found (/a)");
        assert_eq!(ctl.run_ok(&["set", "/odd/ä ö%&=+;", "ü & <x>\ty"]), "ü & <x>\ty");
        assert_eq!(ctl.run_ok(&["get", "/odd/ä ö%&=+;"]), "ü & <x>\ty");
    });
}

#[test]
fn etcdctl_compare_and_swap_and_compare_and_delete() {
    with_etcdctl(|ctl| {
        ctl.run_ok(&["set", "/a", "1"]);
        assert_eq!(ctl.run_ok(&["set", "/a", "2", "--swap-with-value", "1"]), "2");
        ctl.expect_error(
            &["set", "/a", "3", "--swap-with-value", "1"],
            "101: Compare failed ([1 != 2])",
        );
        let index = ctl.json(&["get", "/a"])["node"]["modifiedIndex"].to_string();
        ctl.expect_error(
            &["set", "/a", "3", "--swap-with-index", "1"],
            &format!("101: Compare failed ([1 != {index}])"),
        );
        assert_eq!(ctl.run_ok(&["set", "/a", "3", "--swap-with-index", &index]), "3");
        ctl.expect_error(&["rm", "/a", "--with-value", "no"], "101: Compare failed ([no != 3])");
        ctl.run_ok(&["rm", "/a", "--with-value", "3"]);
        ctl.run_ok(&["set", "/a", "4"]);
        let index = ctl.json(&["get", "/a"])["node"]["modifiedIndex"].to_string();
        ctl.expect_error(
            &["rm", "/a", "--with-index", "1"],
            &format!("101: Compare failed ([1 != {index}])"),
        );
        ctl.run_ok(&["rm", "/a", "--with-index", &index]);
        ctl.expect_error(&["get", "/a"], "100: Key not found (/a)");
    });
}

#[test]
fn etcdctl_creates_lists_and_removes_directories() {
    with_etcdctl(|ctl| {
        ctl.run_ok(&["mkdir", "/d"]);
        ctl.expect_error(&["mkdir", "/d"], "105: Key already exists (/d)");
        ctl.run_ok(&["mkdir", "/d/e/f"]);
        ctl.run_ok(&["set", "/d/k", "v"]);
        ctl.run_ok(&["set", "/d/_hidden", "v"]);
        ctl.run_ok(&["setdir", "/s", "--ttl", "100"]);
        ctl.run_ok(&["updatedir", "/s", "--ttl", "200"]);
        let left = ctl.json(&["ls", "/s"])["node"]["ttl"].as_i64().unwrap();
        assert!((190..=200).contains(&left), "{left} s");
        ctl.expect_error(&["updatedir", "/none", "--ttl", "200"], "100: Key not found (/none)");
        assert_eq!(
            ctl.run_ok(&["ls", "--sort", "--recursive", "-p", "/"]),
            "/d/\n/d/e/\n/d/e/f/\n/d/k\n/s/"
        );
        let mut plain: Vec<String> = ctl.run_ok(&["ls"]).lines().map(str::to_owned).collect();
        plain.sort();
        assert_eq!(plain, ["/d", "/s"]);
        let result = ctl.run(&["get", "/d"]);
        assert_eq!((result.code, result.stderr.trim()), (1, "/d: is a directory"));
        ctl.expect_error(&["rm", "/d"], "102: Not a file (/d)");
        ctl.expect_error(&["rmdir", "/d"], "108: Directory not empty (/d)");
        ctl.expect_error(&["rm", "--dir", "/d"], "108: Directory not empty (/d)");
        ctl.run_ok(&["rmdir", "/d/e/f"]);
        ctl.run_ok(&["rm", "--dir", "/d/e"]);
        ctl.run_ok(&["rm", "--recursive", "/d"]);
        assert_eq!(ctl.run_ok(&["ls"]), "/s");
    });
}

#[test]
fn etcdctl_creates_in_order_keys() {
    with_etcdctl(|ctl| {
        for value in ["one", "two", "three"] {
            assert_eq!(ctl.run_ok(&["mk", "--in-order", "/queue", value]), value);
        }
        let keys = ctl.run_ok(&["ls", "--sort", "/queue"]);
        let values: Vec<String> = keys.lines().map(|key| ctl.run_ok(&["get", key])).collect();
        assert_eq!(values, ["one", "two", "three"]);
        assert!(keys.lines().all(|key| key.len() == "/queue/".len() + 20), "{keys}");
    });
}

#[test]
fn etcdctl_sets_key_ttls() {
    with_etcdctl(|ctl| {
        ctl.run_ok(&["set", "/short", "v", "--ttl", "1"]);
        ctl.run_ok(&["mk", "/made", "v", "--ttl", "1"]);
        ctl.run_ok(&["mkdir", "/folder", "--ttl", "1"]);
        ctl.run_ok(&["set", "/kept", "v", "--ttl", "30"]);
        ctl.run_ok(&["update", "/kept", "w", "--ttl", "300"]);
        let left = ctl.json(&["get", "/kept"])["node"]["ttl"].as_i64().unwrap();
        assert!((290..=300).contains(&left), "{left} s");
        until("short-lived keys to expire", Duration::from_secs(6), || {
            (ctl.run_ok(&["ls"]) == "/kept").then_some(())
        });
    });
}

#[test]
fn etcdctl_watches_live_and_historical_events() {
    with_etcdctl(|ctl| {
        let output = ctl.0.dir().join("watch");
        let mut now = ctl.watch(&["watch", "/w"], &output);
        ctl.run_ok(&["set", "/other", "0"]);
        ctl.run_ok(&["set", "/w", "1"]);
        assert!(now.wait(SHORT_TIMEOUT).success(), "{}", now.output());
        assert_eq!(now.output().trim_end(), "1");

        let index = ctl.json(&["get", "/w"])["node"]["modifiedIndex"].as_u64().unwrap();
        ctl.run_ok(&["rm", "/w"]);
        // `--after-index` is the last index that the caller has already seen.
        let before = (index - 1).to_string();
        let past = ctl.json(&["watch", "/w", "--after-index", &before]);
        assert_eq!((&past["action"], &past["node"]["value"]), (&"set".into(), &"1".into()));
        let past = ctl.json(&["watch", "/w", "--after-index", &index.to_string()]);
        assert_eq!(past["action"], "delete");

        let output = ctl.0.dir().join("forever");
        let mut forever = ctl.watch(&["watch", "--forever", "--recursive", "/tree"], &output);
        ctl.run_ok(&["set", "/tree/a", "1"]);
        ctl.run_ok(&["mk", "/tree/b/c", "2"]);
        ctl.run_ok(&["rm", "/tree/a"]);
        let expected = "[set] /tree/a\n1\n[create] /tree/b/c\n2\n[delete] /tree/a\nPrevNode.Value: 1\n";
        until("three events of a tree", SHORT_TIMEOUT, || {
            (forever.output().lines().count() >= expected.lines().count()).then_some(())
        });
        assert_eq!(forever.output().trim_end(), expected.trim_end());
        forever.kill();
    });
}

#[test]
fn etcdctl_runs_a_program_for_each_event() {
    with_etcdctl(|ctl| {
        let output = ctl.0.dir().join("exec");
        let line = "echo $ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE $ETCD_WATCH_MODIFIED_INDEX";
        let mut program = ctl.watch(&["exec-watch", "--recursive", "/x", "--", "sh", "-c", line], &output);
        let first = ctl.json(&["set", "/x/k", "v1"])["node"]["modifiedIndex"].to_string();
        let second = ctl.json(&["set", "/x/k", "v2"])["node"]["modifiedIndex"].to_string();
        let expected = format!("set /x/k v1 {first}\nset /x/k v2 {second}\n");
        until("two runs of the program", SHORT_TIMEOUT, || {
            (program.output().lines().count() >= 2).then_some(())
        });
        assert_eq!(program.output(), expected);
        program.kill();
    });
}

#[test]
fn etcdctl_sees_a_healthy_cluster() {
    with_etcdctl(|ctl| {
        let members = ctl.run_ok(&["member", "list"]);
        assert!(
            members.contains(&format!("clientURLs={}", ctl.0.url())) && members.ends_with("isLeader=true"),
            "{members}"
        );
        let health = ctl.run_ok(&["cluster-health"]);
        assert!(health.ends_with("cluster is healthy"), "{health}");
    });
}

/// etcdctl follows the member list, where `0.0.0.0:2379` would lead it to the store of its own host.
#[test]
fn etcdctl_keeps_using_a_published_port() {
    const PUBLISH: &str = "/sbin/ip address add 192.0.2.1/32 dev lo
        /usr/sbin/nft 'table nat { chain out { type nat hook output priority 0; tcp dport 12379 dnat to 192.0.2.1:2379; }; }'";
    run_in_new_netns(|| {
        let (scratch, berth) = (Scratch::new(), Berth::new(env!("CARGO_BIN_EXE_berth")));
        run(Command::new("sh").args(["-ec", PUBLISH]), SHORT_TIMEOUT).ok();
        let _store = Store::start_at(&berth, &scratch.join("data"), "0.0.0.0:2379", &[]);
        let mut list = command_with_clean_env("/usr/bin/etcdctl", scratch.path());
        list.env("ETCDCTL_API", "2")
            .args(["--endpoints", "http://127.0.0.1:12379", "member", "list"]);
        let members = run(&mut list, SHORT_TIMEOUT);
        assert!(
            members.ok().contains("clientURLs=http://127.0.0.1:12379 "),
            "{members:?}"
        );
    });
}
