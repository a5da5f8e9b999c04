//! Tests Patroni failover of a PostgreSQL pair with the store as its DCS. The leader lock is a key with a
//! TTL; when the leader's node dies, the replica takes over once the key expires.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use berth_harness::{Process, run, until};
use serde_json::Value;

use crate::network::run_in_new_netns;
use crate::programs::{SHORT_TIMEOUT, command_with_clean_env, require_package};
use crate::server::{Server, form_request};

/// TTL of the leader key, in seconds.
pub(crate) const LEADER_KEY_TTL_SECS: u64 = 15;
/// Patroni's `loop_wait`: seconds between polls of the store.
pub(crate) const LOOP_WAIT_SECS: u64 = 2;
/// Patroni's `retry_timeout`: seconds for which a failed store request is retried.
const RETRY_TIMEOUT_SECS: u64 = 3;
/// Timeout for initdb, the first start and the base backup, allowing for a busy machine.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for failover after the leader key expires: one `loop_wait` plus a margin for a busy machine.
pub(crate) const FAILOVER_MARGIN: Duration = Duration::from_secs(LOOP_WAIT_SECS + 5);
/// The script for a node's PID 1. Each node has its own namespaces, so killing this shell kills all its
/// processes, like a power cut, and frees PostgreSQL's shared memory.
const NODE_INIT_SCRIPT: &str = "mount -t tmpfs none /dev/shm && runuser -u nobody -- /usr/bin/patroni \"$0\"; exit $?";

/// The `bin` directory of the installed PostgreSQL, of any version.
pub(crate) fn postgresql_bin_dir() -> PathBuf {
    require_package("/usr/bin/patroni", "patroni");
    let mut versions: Vec<PathBuf> = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path().join("bin"))
        .filter(|dir| dir.join("initdb").exists())
        .collect();
    versions.sort();
    versions
        .pop()
        .expect("initdb is missing: this test needs the Debian package postgresql, which `cargo xtask test` installs")
}

/// A Patroni instance and its PostgreSQL, in their own PID namespace.
pub(crate) struct Node {
    name: String,
    rest_port: u16,
    database_port: u16,
    config: PathBuf,
    log: PathBuf,
    pub(crate) process: Process,
}

impl Node {
    fn start(server: &Server, programs: &Path, api: &str, number: u16) -> Self {
        let (name, rest_port, database_port) = (format!("pg{number}"), 8008 + number, 5432 + number);
        let dir = server.dir().join(&name);
        fs::create_dir(&dir).unwrap();
        let owner = run(
            command_with_clean_env("/usr/bin/chown", server.dir())
                .arg("nobody:")
                .arg(&dir),
            SHORT_TIMEOUT,
        );
        owner.ok();
        let config = server.dir().join(format!("{name}.yml"));
        let text = render_patroni_config(
            &name,
            rest_port,
            database_port,
            &dir,
            programs,
            &format!("{api}: {{host: '{}'}}", server.address()),
        );
        fs::write(&config, text).unwrap();
        let log = server.dir().join(format!("{name}.log"));
        let process = spawn_patroni(&config, &dir, &log);
        Self {
            name,
            rest_port,
            database_port,
            config,
            log,
            process,
        }
    }

    fn restart(&mut self) {
        let dir = self.config.with_extension("");
        self.process = spawn_patroni(&self.config, &dir, &self.log);
    }

    /// The node's status from Patroni's REST API.
    fn status(&self) -> Option<Value> {
        let address = ([127, 0, 0, 1], self.rest_port).into();
        let response = form_request(address, "GET", "/patroni", "").ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    fn is_running_with_role(&self, role: &str) -> bool {
        self.status()
            .is_some_and(|status| status["state"] == "running" && status["role"] == role)
    }

    /// Runs an SQL statement on the node's database.
    fn query(&self, programs: &Path, statement: &str) -> Result<String, String> {
        let mut psql = command_with_clean_env(programs.join("psql"), Path::new("/"));
        psql.env("PGCONNECT_TIMEOUT", "5")
            .args(["--host=127.0.0.1", "--username=postgres", "--dbname=postgres"])
            .args(["--no-psqlrc", "--tuples-only", "--no-align", "--quiet"])
            .arg(format!("--port={}", self.database_port))
            .args(["--command", statement]);
        let finished = run(&mut psql, SHORT_TIMEOUT);
        if finished.code == 0 {
            Ok(finished.stdout.trim().to_owned())
        } else {
            Err(finished.stderr)
        }
    }
}

fn spawn_patroni(config: &Path, dir: &Path, log: &Path) -> Process {
    let mut command = command_with_clean_env("/usr/bin/unshare", dir);
    command
        .args([
            "--pid",
            "--ipc",
            "--fork",
            "--kill-child=KILL",
            "--mount-proc",
            "/bin/sh",
            "-c",
            NODE_INIT_SCRIPT,
        ])
        .arg(config);
    Process::start(&mut command, log)
}

fn render_patroni_config(
    name: &str,
    rest_port: u16,
    database_port: u16,
    dir: &Path,
    programs: &Path,
    store: &str,
) -> String {
    let dir = dir.display();
    let programs = programs.display();
    format!(
        "scope: demo
namespace: /service/
name: {name}
restapi: {{listen: '127.0.0.1:{rest_port}', connect_address: '127.0.0.1:{rest_port}'}}
{store}
bootstrap:
  dcs:
    ttl: {LEADER_KEY_TTL_SECS}
    loop_wait: {LOOP_WAIT_SECS}
    retry_timeout: {RETRY_TIMEOUT_SECS}
    postgresql:
      use_pg_rewind: true
      parameters: {{fsync: 'off', shared_buffers: 16MB, max_connections: 20, wal_log_hints: 'on'}}
  initdb: [{{encoding: UTF8}}, {{locale: C}}, no-sync]
postgresql:
  listen: 127.0.0.1:{database_port}
  connect_address: 127.0.0.1:{database_port}
  data_dir: {dir}/data
  bin_dir: {programs}
  pgpass: {dir}/pgpass
  pg_hba: ['local all all trust', 'host all all 127.0.0.1/32 trust', 'host replication all 127.0.0.1/32 trust']
  parameters: {{unix_socket_directories: '{dir}'}}
  authentication:
    superuser: {{username: postgres, password: none}}
    replication: {{username: replicator, password: none}}
    rewind: {{username: rewinder, password: none}}
"
    )
}

/// Reads Patroni's leader key.
fn read_leader_key(server: &Server) -> Option<Value> {
    let response = server.request("GET", "/v2/keys/service/demo/leader", "");
    (response.status == 200).then(|| response.json()["node"].clone())
}

/// Waits until the node has the given role. Panics with the node's log on failure.
fn wait_for_role(node: &mut Node, role: &str, limit: Duration) {
    let (deadline, log) = (Instant::now() + limit, node.log.clone());
    until(&format!("{} as {role}", node.name), limit + SHORT_TIMEOUT, || {
        let read_log = || fs::read_to_string(&log).unwrap_or_default();
        assert!(
            node.process.exit_status().is_none(),
            "{} exited:\n{}",
            node.name,
            read_log()
        );
        assert!(
            Instant::now() < deadline,
            "{} is not {role} after {limit:?}:\n{}",
            node.name,
            read_log()
        );
        node.is_running_with_role(role).then_some(())
    });
}

/// Starts a leader and a replica and waits until a row has replicated. `api` is the Patroni config section:
/// `etcd` or `etcd3`.
pub(crate) fn start_leader_and_replica(server: &Server, programs: &Path, api: &str) -> (Node, Node) {
    let mut first = Node::start(server, programs, api, 0);
    wait_for_role(&mut first, "master", BOOTSTRAP_TIMEOUT);
    let mut second = Node::start(server, programs, api, 1);
    wait_for_role(&mut second, "replica", BOOTSTRAP_TIMEOUT);
    first.query(programs, "CREATE TABLE t AS SELECT 'before' AS v").unwrap();
    until("the row on the replica", SHORT_TIMEOUT, || {
        (second.query(programs, "SELECT v FROM t").ok()? == "before").then_some(())
    });
    (first, second)
}

/// Asserts that the replica is promoted and accepts writes, and that the old leader rejoins as its replica.
pub(crate) fn expect_promotion_and_rejoin(programs: &Path, first: &mut Node, second: &mut Node) {
    wait_for_role(second, "master", SHORT_TIMEOUT);
    until("a write to the new leader", SHORT_TIMEOUT, || {
        second.query(programs, "INSERT INTO t VALUES ('after')").ok()
    });

    first.restart();
    wait_for_role(first, "replica", BOOTSTRAP_TIMEOUT);
    until("the new row on the old leader", SHORT_TIMEOUT, || {
        (first.query(programs, "SELECT count(*) FROM t").ok()? == "2").then_some(())
    });
}

#[test]
fn patroni_fails_over_when_the_leader_dies() {
    require_package("/usr/lib/python3/dist-packages/etcd/client.py", "python3-etcd");
    let programs = postgresql_bin_dir();
    run_in_new_netns(|| {
        let server = Server::start();
        // PostgreSQL's unprivileged user must be able to traverse this directory.
        fs::set_permissions(server.dir(), fs::Permissions::from_mode(0o755)).unwrap();
        let (mut first, mut second) = start_leader_and_replica(&server, &programs, "etcd");
        assert_patroni_keys(&server, &first, &second);

        let lock = read_leader_key(&server).unwrap();
        let (index, left) = (lock["modifiedIndex"].as_u64().unwrap(), lock["ttl"].as_u64().unwrap());
        let killed = Instant::now();
        first.process.kill();
        until("the old leader's database to stop", SHORT_TIMEOUT, || {
            first.query(&programs, "SELECT 1").err()
        });
        expect_change_of_leader(&server, &first, &second, index);
        let took = killed.elapsed();
        // Allow one second of tolerance, because the store rounds the reported remaining TTL up.
        assert!(
            took.as_secs() + 1 >= left,
            "the key expired after {took:?} though it had {left} s left"
        );
        expect_promotion_and_rejoin(&programs, &mut first, &mut second);
        assert_patronictl_roles(&server, &first, &second);
    });
}

/// Checks Patroni's keys in the store, and that the leader key's TTL is renewed.
fn assert_patroni_keys(server: &Server, first: &Node, second: &Node) {
    for key in ["initialize", "config", "status", "history"] {
        // The `history` key is created only at the first leader change.
        let expected = if key == "history" { 404 } else { 200 };
        let response = server.request("GET", &format!("/v2/keys/service/demo/{key}"), "");
        assert_eq!(response.status, expected, "{key}: {}", response.text());
    }
    until("both members' keys", SHORT_TIMEOUT, || {
        let response = server.request("GET", "/v2/keys/service/demo/members?sorted=true", "");
        let listed = response.json()["node"]["nodes"].as_array()?.clone();
        let names: Vec<&str> = listed.iter().filter_map(|node| node["key"].as_str()).collect();
        let alive = listed
            .iter()
            .all(|node| node["ttl"].as_u64().is_some_and(|left| left <= LEADER_KEY_TTL_SECS));
        let expected = [&first.name, &second.name].map(|name| format!("/service/demo/members/{name}"));
        (names == expected && alive).then_some(())
    });
    let lock = read_leader_key(server).unwrap();
    assert_eq!(lock["value"], first.name.as_str());
    assert!(
        lock["ttl"]
            .as_u64()
            .is_some_and(|left| (1..=LEADER_KEY_TTL_SECS).contains(&left)),
        "{lock}"
    );
    until(
        "a renewal of the leader's key",
        Duration::from_secs(LEADER_KEY_TTL_SECS),
        || {
            let now = read_leader_key(server)?;
            assert_eq!(now["value"], first.name.as_str());
            (now["expiration"].as_str() > lock["expiration"].as_str()).then_some(())
        },
    );
}

/// Checks the leader key's events after `index`: optional renewals, then expiry, then creation by the other node.
fn expect_change_of_leader(server: &Server, old: &Node, new: &Node, mut index: u64) {
    let mut event = Value::Null;
    while event["action"] != "expire" {
        event = next_event(server, &mut index);
        let node = if event["action"] == "expire" {
            &event["prevNode"]
        } else {
            &event["node"]
        };
        assert_eq!(node["value"], old.name.as_str(), "{event}");
    }
    let created = next_event(server, &mut index);
    assert_eq!(created["action"], "create", "{created}");
    assert_eq!(created["node"]["value"], new.name.as_str(), "{created}");
}

fn next_event(server: &Server, index: &mut u64) -> Value {
    *index += 1;
    let target = format!("/v2/keys/service/demo/leader?wait=true&waitIndex={index}");
    let event = server.request("GET", &target, "").json();
    *index = event["node"]["modifiedIndex"]
        .as_u64()
        .unwrap_or_else(|| panic!("no event: {event}"));
    event
}

/// Checks the roles shown by `patronictl list`.
pub(crate) fn assert_patronictl_roles(server: &Server, first: &Node, second: &Node) {
    let mut patronictl = command_with_clean_env("/usr/bin/patronictl", server.dir());
    patronictl
        .arg("-c")
        .arg(&second.config)
        .args(["list", "demo", "--format", "json"]);
    let printed = run(&mut patronictl, SHORT_TIMEOUT);
    let members: Value = serde_json::from_str(printed.ok()).unwrap();
    let roles: Vec<(&str, &str)> = members
        .as_array()
        .unwrap()
        .iter()
        .map(|member| (member["Member"].as_str().unwrap(), member["Role"].as_str().unwrap()))
        .collect();
    assert_eq!(
        roles,
        [(first.name.as_str(), "Replica"), (second.name.as_str(), "Leader")],
        "{members}"
    );
}
