//! Deploys the projects of `docs/examples`, unchanged and with the commands of their READMEs. Only the base images
//! differ from a user's: `examples/images.sh` makes them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use berth_harness::{
    CommandOutput, Hosts, Process, TestDnsServer, Zone, eventually, is_full_run, need_root, report_skip, run,
    short_or_full,
};

use crate::network::{assert_prints, expect_healthy, expect_that, start_encrypted};
use crate::{berth, start_cluster};

/// Timeout for a deploy with its builds, or for a failover, on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// `-H cluster` means a socket in `/run`, which simulated hosts cannot share.
const BERTH_FUNCTION: &str = r#"berth() {
    if [ "$1 $2" = "-H cluster" ]; then shift 2; socket=cluster; else socket=berth; fi
    "$PROGRAM" -H "unix://$HOME/$socket.sock" "$@"
}"#;

/// The address of the LAN's router, where the test CA runs.
const ROUTER: &str = "192.0.2.254";

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// A copy of an example, and a shell on one of the hosts.
struct Example {
    hosts: Hosts,
    /// The host of the shell.
    host: u8,
    directory: PathBuf,
    environment: Vec<(&'static str, String)>,
    /// The README's blocks of commands.
    blocks: Vec<String>,
    unused: BTreeSet<String>,
}

impl Example {
    fn copy(name: &str, hosts: Hosts) -> Self {
        let (source, directory) = (repository_path("docs/examples").join(name), hosts.path(0, name));
        run(Command::new("cp").arg("-r").arg(source).arg(&directory), STEP_TIMEOUT).ok();
        let readme = fs::read_to_string(directory.join("README.md")).unwrap();
        let block = |rest: &str| rest.split_once("```").unwrap().0.to_owned();
        let blocks: Vec<String> = readme.split("```sh\n").skip(1).map(block).collect();
        Self {
            hosts,
            host: 0,
            directory,
            environment: Vec::new(),
            unused: blocks.iter().cloned().collect(),
            blocks,
        }
    }

    fn import(&self, kind: &str, hosts: &[u8]) {
        let mut command = Command::new("bash");
        command
            .arg(repository_path("tests/cluster/examples/images.sh"))
            .arg(kind)
            .arg(self.hosts.binary().program())
            .args(hosts.iter().map(|host| self.hosts.path(*host, "berth.sock")))
            .env("TRUSTED", self.directory.join("api.pem"));
        run(&mut command, STEP_TIMEOUT).ok();
    }

    fn shell(&self, script: &str) -> CommandOutput {
        let mut command = Command::new("sh");
        command
            .args(["-ec", &format!("{BERTH_FUNCTION}\n{script}")])
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("PROGRAM", self.hosts.binary().program())
            .env("HOME", self.hosts.path(self.host, ""))
            .envs(self.environment.iter().cloned())
            .current_dir(&self.directory)
            .stdin(Stdio::null());
        self.hosts.lan.on_host(self.host, || run(&mut command, STEP_TIMEOUT))
    }

    /// Runs the README's first block that contains `fragment`.
    fn follow(&mut self, fragment: &str) -> CommandOutput {
        let block = self.blocks.iter().find(|block| block.contains(fragment));
        let block = block.unwrap_or_else(|| panic!("the README has no command with {fragment:?}"));
        self.unused.remove(block);
        self.shell(block)
    }

    /// Repeats a block until it succeeds and `check` accepts its output, which it returns.
    fn follow_until(&mut self, fragment: &str, check: impl Fn(&str) -> bool) -> String {
        let started = Instant::now();
        eventually(fragment, 2 * STEP_TIMEOUT, || {
            let output = self.follow(fragment);
            let is_done = output.code == 0 && check(output.ok());
            assert!(is_done || started.elapsed() < STEP_TIMEOUT, "{fragment}: {output:?}");
            is_done.then(|| output.ok().to_owned())
        })
    }

    /// Repeats a block until it succeeds, and returns its output.
    fn follow_until_ok(&mut self, fragment: &str) -> String {
        self.follow_until(fragment, |_| true)
    }

    fn assert_all_blocks_ran(&self) {
        assert!(self.unused.is_empty(), "untested commands: {:?}", self.unused);
    }
}

/// Three hosts in the full run. Otherwise one, which saves copying the images.
fn start_sized_cluster() -> Hosts {
    let hosts = if is_full_run() {
        start_encrypted()
    } else {
        start_cluster(1)
    };
    expect_healthy(&hosts);
    hosts
}

#[test]
fn watcher_sees_a_restart() {
    need_root();
    let mut example = Example::copy("discovery", Hosts::start(&berth(), 1));
    example.import("python", &[0]);
    let expect_pong = |example: &mut Example| {
        let key: serde_json::Value = serde_json::from_str(&example.follow_until_ok("curl")).unwrap();
        let address = key["node"]["value"].as_str().unwrap();
        example.follow_until("logs ping", |log| log.ends_with(&format!("pong is at ['{address}']")));
        let fetch = || example.shell(&format!("curl -fsS http://{address}/"));
        expect_that(fetch, |page| page.stdout.starts_with(r#"{"ping": [""#));
    };
    example.follow("compose up").ok();
    expect_pong(&mut example);
    example.follow("stop pong").ok();
    example.follow_until("logs ping", |log| log.ends_with("pong is at []"));
    expect_that(|| example.follow("curl"), |output| output.stderr.contains("404"));
    example.follow("start pong").ok();
    expect_pong(&mut example);
    example.follow("compose down").ok();
    example.assert_all_blocks_ran();
}

#[test]
fn migration_runs_before_the_app_and_rows_survive_a_deploy() {
    let mut example = Example::copy("web-postgres", start_sized_cluster());
    example.import("flask", &[0]);
    example.import("postgres", &[0]);
    let notes = |example: &mut Example| example.follow_until_ok("curl -fsS http");
    let deploy = example.follow("> password");
    deploy.ok();
    let progress = format!("{}{}", deploy.stdout, deploy.stderr);
    let offset = |line: &str| progress.find(line).unwrap_or_else(|| panic!("{line}: {progress}"));
    assert!(
        offset("notes_migrate Completed") < offset("Service notes_web"),
        "{progress}"
    );
    assert_eq!(notes(&mut example), "[]");
    example.follow("text=hello").ok();
    assert_eq!(notes(&mut example), r#"[{"id":1,"text":"hello"}]"#);

    let failed = example.shell("echo 'select typo' > app/migrations/002-done.sql; berth -H cluster compose up -d");
    assert_prints(&failed, 1, &[r#"column "typo" does not exist"#, "notes_web Skipped"]);
    assert_eq!(notes(&mut example), r#"[{"id":1,"text":"hello"}]"#);

    let migrated = r#"[{"done":false,"id":1,"text":"hello"}]"#;
    example.follow("alter table").ok();
    assert_eq!(notes(&mut example), migrated);
    example.follow("compose down").ok();
    example.assert_all_blocks_ran();
    if is_full_run() {
        example.follow("> password").ok();
        for host in 0..3 {
            example.host = host;
            assert_eq!(notes(&mut example), migrated);
        }
    }
}

/// Waits until three members of Patroni run in their three roles, and returns the leader's host.
fn expect_patroni_roles(example: &mut Example) -> u8 {
    let find = |table: &str, role: &str| {
        let is_up = |row: &&str| row.contains("running") || row.contains("streaming");
        let row = table.lines().filter(is_up).find(|row| row.contains(role))?;
        (0..3_u8).find(|host| row.contains(&format!("host{host}")))
    };
    let roles = ["Leader", "Sync Standby", "Replica"];
    let table = example.follow_until("patronictl list", |table| {
        roles.iter().all(|role| find(table, role).is_some())
    });
    find(&table, "Leader").unwrap()
}

#[test]
fn patroni_fails_over_and_clients_find_the_new_primary() {
    if !is_full_run() {
        return report_skip("the Patroni example needs BERTH_TEST_FULL=1");
    }
    let mut example = Example::copy("patroni", start_encrypted());
    example.import("patroni", &[0, 1, 2]);
    example.follow("> password").ok();
    example.follow("compose up").ok();
    expect_patroni_roles(&mut example);
    example.follow("insert into").ok();

    // A second checkout has no password, and gets a new one.
    example.shell("mv password original").ok();
    example.follow("> password").ok();
    assert_prints(
        &example.follow("compose up"),
        1,
        &["reject this password", "rolled back"],
    );
    example.shell("mv original password").ok();
    assert_eq!(example.follow_until_ok("select count"), "1");
    example.follow("compose up").ok();

    let leader = expect_patroni_roles(&mut example);
    example.hosts.power_off(leader);
    example.host = (leader + 1) % 3;
    assert_eq!(example.follow_until_ok("select count"), "1");
    example.follow("insert into").ok();

    example.hosts.lan.heal();
    example.hosts.start_host(leader, &format!("host{leader}"));
    assert_ne!(expect_patroni_roles(&mut example), leader);

    example.host = 0;
    example.follow("compose down\n").ok();
    example.follow("compose up").ok();
    assert_eq!(example.follow_until_ok("select count"), "2");

    example.follow("compose down -v").ok();
    example.follow("compose up").ok();
    example.follow("insert into").ok();
    assert_eq!(example.follow_until_ok("select count"), "1");
    // Once the store is gone, Patroni needs its whole grace period to stop.
    example.follow("compose down -v").ok();
    example.assert_all_blocks_ran();
}

/// Starts pebble, and makes it the example's CA. It and curl find the README's domain at the host `proxy`.
fn start_test_ca(example: &mut Example, proxy: u8) -> (Process, TestDnsServer) {
    let zone = Zone::from([(("app.example.org".to_owned(), 1), vec![vec![192, 0, 2, proxy + 1]])]);
    let (directory, lan) = (&example.directory, &example.hosts.lan);
    let servers = lan.run_in_bridge_netns(|| {
        let dns = TestDnsServer::start(zone);
        let mut pebble = Command::new("sh");
        pebble
            .arg(repository_path("tests/cluster/examples/pebble.sh"))
            .args([ROUTER, &dns.address().to_string()])
            .current_dir(directory);
        (Process::start(&mut pebble, &directory.join("pebble.log")), dns)
    });
    let fetch_root = format!("curl -fsS --cacert api.pem -o root.pem https://{ROUTER}:15000/roots/0");
    expect_that(|| example.shell(&fetch_root), |output| output.code == 0);
    let address = lan.address(proxy);
    let curlrc = format!("cacert root.pem\nconnect-to app.example.org::{address}:\nmax-time 30\n");
    fs::write(example.hosts.path(0, ".curlrc"), curlrc).unwrap();
    // These take precedence over the README's `.env`.
    example.environment = vec![
        ("ACME_CA", format!("https://{ROUTER}:14000/dir")),
        ("PROXY_HOST", format!("host{proxy}")),
    ];
    servers
}

#[test]
fn caddy_gets_a_certificate_and_keeps_it() {
    let mut example = Example::copy("https", start_sized_cluster());
    let _servers = start_test_ca(&mut example, short_or_full(0, 1));
    example.import("caddy", &[0]);
    let certificate = |example: &mut Example| {
        assert_eq!(example.follow_until_ok("curl"), "hello");
        example
            .shell("curl -sSL -o /dev/null -w '%{certs}' http://app.example.org/")
            .ok()
            .to_owned()
    };
    example.follow("compose up").ok();
    let first = certificate(&mut example);
    assert!(first.contains("Pebble Intermediate CA"), "{first}");

    example
        .shell("sed -i '/reverse_proxy/i respond /new edited' Caddyfile")
        .ok();
    example.follow("compose up").ok();
    assert_eq!(certificate(&mut example), first);
    assert_eq!(example.shell("curl -fsS https://app.example.org/new").ok(), "edited");
    example.follow("compose down").ok();
    example.assert_all_blocks_ran();
    if is_full_run() {
        example.follow("compose up").ok();
        assert_eq!(certificate(&mut example), first);
    }
}
