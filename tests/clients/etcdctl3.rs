//! Tests the documented v3 commands of etcdctl 3.4 (the host's Debian) and 3.5 (Debian 13) against one and
//! three members.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{CommandOutput, Process, run, until};
use serde_json::Value;

use crate::members::Members;
use crate::network::run_in_new_netns;
use crate::programs::{SHORT_TIMEOUT, command_with_clean_env, require_package};
use crate::server::Server;

/// etcdctl pointed at members.
#[derive(Clone)]
pub(crate) struct Etcdctl {
    program: PathBuf,
    endpoints: String,
    dir: PathBuf,
}

/// Path of etcdctl 3.5, which `cargo xtask test` provides.
pub(crate) fn etcdctl_3_5_path() -> PathBuf {
    "/usr/lib/berth-tests/etcdctl".into()
}

/// Path of etcdctl 3.4.
pub(crate) fn etcdctl_3_4_path() -> PathBuf {
    require_package("/usr/bin/etcdctl", "etcd-client");
    "/usr/bin/etcdctl".into()
}

impl Etcdctl {
    pub(crate) fn new(program: &Path, endpoints: &str, dir: &Path) -> Self {
        Self {
            program: program.to_owned(),
            endpoints: endpoints.to_owned(),
            dir: dir.to_owned(),
        }
    }

    /// Builds a command by splitting `line` on spaces.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = command_with_clean_env(&self.program, &self.dir);
        command
            .args(["--endpoints", &self.endpoints])
            .args(["--dial-timeout=15s", "--command-timeout=15s"])
            .args(line.split(' '));
        command
    }

    pub(crate) fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), SHORT_TIMEOUT)
    }

    /// The output of a command that must succeed.
    pub(crate) fn run_ok(&self, line: &str) -> String {
        let finished = self.run(line);
        assert_eq!(finished.code, 0, "etcdctl {line}: {finished:?}");
        finished.stdout.trim_end_matches('\n').to_owned()
    }

    pub(crate) fn json(&self, line: &str) -> Value {
        let text = self.run_ok(&format!("-w json {line}"));
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{line}: {error}: {text}"))
    }

    /// Starts a long-running command with its output in the file `name`.
    pub(crate) fn start(&self, name: &str, line: &str) -> Process {
        Process::start(&mut self.command(line), &self.dir.join(name))
    }

    /// Grants a lease and returns its ID.
    fn grant_lease(&self, seconds: u32) -> String {
        let output = self.run_ok(&format!("lease grant {seconds}"));
        assert!(output.ends_with(&format!("granted with TTL({seconds}s)")), "{output}");
        output.split(' ').nth(1).unwrap().to_owned()
    }

    /// Runs `txn` with the given compares, success operations and failure operations.
    fn txn(&self, parts: [&str; 3]) -> String {
        let input = self.dir.join("txn");
        fs::write(&input, parts.map(|part| format!("{part}\n\n")).concat()).unwrap();
        let finished = run(self.command("txn").stdin(File::open(input).unwrap()), SHORT_TIMEOUT);
        finished.ok().to_owned()
    }
}

/// Waits until the process has printed `expected`.
pub(crate) fn wait_for_output(process: &Process, expected: &str) {
    until(&format!("{expected:?} in the output"), SHORT_TIMEOUT, || {
        process.output().contains(expected).then_some(())
    });
}

/// Runs `test` with both etcdctl versions in parallel, each against a fresh member.
fn with_each_etcdctl_version(test: impl Fn(&Etcdctl) + Sync) {
    let test = &test;
    std::thread::scope(|scope| {
        for program in [etcdctl_3_4_path(), etcdctl_3_5_path()] {
            scope.spawn(move || {
                run_in_new_netns(|| {
                    let server = Server::start();
                    test(&Etcdctl::new(&program, &server.url(), server.dir()));
                });
            });
        }
    });
}

#[test]
fn etcdctl_3_reads_and_writes_keys_and_revisions() {
    with_each_etcdctl_version(|etcdctl| {
        for line in ["put /a/1 one", "put /a/2 two", "put /b bee"] {
            assert_eq!(etcdctl.run_ok(line), "OK");
        }
        assert_eq!(etcdctl.run_ok("put /a/1 uno --prev-kv"), "OK\n/a/1\none");
        assert_eq!(etcdctl.run_ok("get /a/ --prefix"), "/a/1\nuno\n/a/2\ntwo");
        assert_eq!(etcdctl.run_ok("get /a/1 --rev 4 --print-value-only"), "one");
        let newest = "get / --from-key --sort-by MODIFY --order DESCEND --limit 2 --keys-only";
        assert_eq!(etcdctl.run_ok(newest), "/a/1\n\n/b");
        let got = etcdctl.json("get /a/1 /c --limit 1 --consistency s");
        let key = &got["kvs"][0];
        let numbers = [
            &got["header"]["revision"],
            &got["count"],
            &key["create_revision"],
            &key["version"],
        ];
        assert_eq!(numbers, [5, 3, 2, 2], "{got}");

        let swap = ["value(\"/b\") = \"bee\"", "put /b wasp\ndel /a/2", "get /b"];
        assert_eq!(etcdctl.txn(swap), "SUCCESS\n\nOK\n\n1");
        assert_eq!(etcdctl.txn(swap), "FAILURE\n\n/b\nwasp");
        assert_eq!(etcdctl.run_ok("del /a --prefix --prev-kv"), "1\n/a/1\nuno");

        let watch = etcdctl.start("watch", "watch /a/ --prefix --rev 5 --prev-kv");
        assert_eq!(etcdctl.run_ok("put /a/3 new"), "OK");
        wait_for_output(&watch, "new\n");
        let events = "PUT /a/1 one /a/1 uno DELETE /a/2 two /a/2  DELETE /a/1 uno /a/1  PUT /a/3 new ";
        assert_eq!(watch.output().replace('\n', " "), events);

        assert_eq!(etcdctl.run_ok("compaction 6 --physical"), "compacted revision 6");
        let compacted = "required revision has been compacted";
        etcdctl.run("get /b --rev 5").assert_fails(compacted);
        etcdctl.run("watch /b --rev 5").assert_fails(compacted);
        etcdctl.run("get /b --rev 99").assert_fails("is a future revision");
        assert_eq!(etcdctl.run_ok("get /a/1 --rev 6"), "/a/1\nuno");
    });
}

#[test]
fn etcdctl_3_leases_locks_and_elections() {
    with_each_etcdctl_version(|etcdctl| {
        let (long, short) = (etcdctl.grant_lease(600), etcdctl.grant_lease(3));
        etcdctl.run_ok(&format!("put short 1 --lease {short}"));
        etcdctl.run_ok(&format!("put long 1 --lease {long}"));
        let output = etcdctl.run_ok(&format!("lease timetolive {long} --keys"));
        assert!(
            output.contains("TTL(600s)") && output.ends_with("attached keys([long])"),
            "{output}"
        );
        let renewed = etcdctl.run_ok(&format!("lease keep-alive --once {long}"));
        assert_eq!(renewed, format!("lease {long} keepalived with TTL(600)"));
        assert!(etcdctl.run_ok("lease list").contains(&long));
        assert_eq!(
            etcdctl.run_ok(&format!("lease revoke {long}")),
            format!("lease {long} revoked")
        );
        assert_eq!(etcdctl.run_ok("get long"), "");
        let late = etcdctl.run(&format!("put long 1 --lease {long}"));
        late.assert_fails("requested lease not found");

        for (kind, line) in [("lock", "lock job"), ("elect", "elect job me")] {
            let mut first = etcdctl.start(&format!("{kind}-1"), line);
            wait_for_output(&first, "job/");
            let mut second = etcdctl.start(&format!("{kind}-2"), line);
            until("two contenders", SHORT_TIMEOUT, || {
                (etcdctl.json("get job/ --prefix")["count"] == 2).then_some(())
            });
            assert_eq!(second.output(), "");
            assert!(first.stop().success(), "{}", first.output());
            wait_for_output(&second, "job/");
            assert!(second.stop().success(), "{}", second.output());
        }
        assert_eq!(etcdctl.run_ok("lock job echo inside"), "inside");

        until("lease expiry", SHORT_TIMEOUT, || {
            etcdctl.run_ok("get short").is_empty().then_some(())
        });
        let output = etcdctl.run_ok(&format!("lease timetolive {short}"));
        assert_eq!(output, format!("lease {short} already expired"));
    });
}

#[test]
fn etcdctl_3_manages_user_permissions() {
    with_each_etcdctl_version(|etcdctl| {
        etcdctl.run("auth enable").assert_fails("root user does not exist");
        for line in [
            "user add root:secret",
            "user add alice:hers",
            "role add app",
            "role grant-permission app readwrite /app/ --prefix",
            "user grant-role alice app",
        ] {
            etcdctl.run_ok(line);
        }
        // etcdctl creates and grants the `root` role when the server reports it missing.
        assert_eq!(etcdctl.run_ok("auth enable"), "Authentication Enabled");
        etcdctl.run("get /app/a").assert_fails("user name is empty");
        etcdctl
            .run("--user alice:his get /app/a")
            .assert_fails("authentication failed");
        assert_eq!(etcdctl.run_ok("--user alice:hers put /app/a 1"), "OK");
        for line in ["put /other 1", "get / --prefix", "user list"] {
            etcdctl
                .run(&format!("--user alice:hers {line}"))
                .assert_fails("permission denied");
        }
        let role = etcdctl.run_ok("--user alice:hers role get app");
        assert_eq!(role.matches("[/app/, /app0) (prefix /app/)").count(), 2, "{role}");
        assert_eq!(etcdctl.run_ok("--user root:secret user list"), "alice\nroot");
        etcdctl.run_ok("--user root:secret user revoke-role alice app");
        etcdctl
            .run("--user alice:hers get /app/a")
            .assert_fails("permission denied");
        assert_eq!(
            etcdctl.run_ok("--user root:secret auth disable"),
            "Authentication Disabled"
        );
        assert_eq!(etcdctl.run_ok("get /app/a"), "/app/a\n1");
    });
}

/// Each member's ID and the leader ID it reports.
fn member_and_leader_ids(etcdctl: &Etcdctl) -> Vec<(u64, u64)> {
    let output = etcdctl.json("endpoint status");
    let ids = |status: &Value| Some((status["header"]["member_id"].as_u64()?, status["leader"].as_u64()?));
    let all = output.as_array().unwrap().iter();
    all.map(|one| ids(&one["Status"]).unwrap_or_default()).collect()
}

#[test]
fn etcdctl_3_administers_three_members_and_survives_leader_failure() {
    let programs = [etcdctl_3_4_path(), etcdctl_3_5_path()];
    run_in_new_netns(|| {
        let mut members = Members::start();
        for (round, program) in programs.iter().enumerate() {
            let etcdctl = Etcdctl::new(program, &members.urls(), members.dir());
            let listed = etcdctl.run_ok("member list");
            assert_eq!(listed.matches(", started, m").count(), 3, "{listed}");
            // Retry, because a newly started member learns the other members' URLs only once it connects to them.
            until("three healthy endpoints", SHORT_TIMEOUT, || {
                let health = etcdctl.json("endpoint health --cluster");
                let all = health.as_array().unwrap().iter();
                (all.filter(|one| one["health"] == true).count() == 3).then_some(())
            });
            assert_eq!(etcdctl.run_ok("alarm list"), "");
            assert_eq!(etcdctl.run_ok("defrag").matches("Finished defragmenting").count(), 3);

            let next = (members.leader() + 1) % 3;
            let id = member_and_leader_ids(&etcdctl)[next].0;
            etcdctl.run_ok(&format!("move-leader {id:x}"));
            until("all members to report the new leader", SHORT_TIMEOUT, || {
                member_and_leader_ids(&etcdctl)
                    .iter()
                    .all(|(_, leader)| *leader == id)
                    .then_some(())
            });

            let key = format!("key{round}");
            let lease = etcdctl.grant_lease(600);
            let put = etcdctl.json(&format!("put {key} before --lease {lease}"));
            let line = format!("watch {key} --rev {}", put["header"]["revision"]);
            let watch = etcdctl.start(&key, &line);
            wait_for_output(&watch, "before");
            members.kill(next);
            assert_ne!(members.leader(), next);
            until("a renewal by the next leader", SHORT_TIMEOUT, || {
                (etcdctl.run(&format!("lease keep-alive --once {lease}")).code == 0).then_some(())
            });
            etcdctl.run_ok(&format!("lease revoke {lease}"));
            wait_for_output(&watch, &format!("PUT\n{key}\nbefore\nDELETE\n{key}\n"));
            members.restart(&[next]);
        }
    });
}
