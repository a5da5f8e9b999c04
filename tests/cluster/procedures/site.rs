//! Hosts with the project `shop`, and what an operator does there. Between two procedures all hosts are ready and
//! active, and one has the database's volume. Of three hosts that is never `host0`, where the operator works.

use std::fmt::Debug;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use berth_harness::{
    CommandOutput, PostgresWriter, import_small_postgres_image, query_postgres_at, request_unix, run, until,
};
use serde_json::Value;

use super::*;
use crate::network::expect_published_paths;
use crate::{cluster_docker_cli, expect_voters, power, run_shell_on_host, wait_until_host_is_lost};

pub(super) const VOLUME: &str = "shop_data";

/// Timeout for a command or a recovery. Hosts copy images at a low priority, which takes minutes on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(240);
/// How many rows each check commits for the next one.
const ROWS_PER_CHECK: usize = 20;

/// Waits until an attempt succeeds. A timeout shows the last error.
fn expect_ok<T, E: Debug>(description: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + STEP_TIMEOUT;
    until(description, 2 * STEP_TIMEOUT, || match attempt() {
        Err(error) if Instant::now() > deadline => panic!("waited for {description}, and last got {error:?}"),
        result => result.ok(),
    })
}

/// Both streams of a command.
pub(super) fn message_of(output: &CommandOutput) -> String {
    format!("{}{}", output.stdout, output.stderr)
}

#[allow(clippy::print_stdout, reason = "the test runner shows the output of failed tests")]
pub(super) fn report(text: &str) {
    println!("{}", text.trim_end());
}

pub(super) struct Site {
    pub(super) hosts: Hosts,
    /// The hosts below this index belong to the cluster.
    pub(super) count: u8,
    /// The database has acknowledged the rows from 1 to this number.
    pub(super) rows: usize,
}

impl Site {
    pub(super) fn start() -> Self {
        need_root();
        Self::deploy_on(Hosts::start(&berth(), 3))
    }

    /// Joins three hosts, and deploys the database on `host1`.
    pub(super) fn deploy_on(hosts: Hosts) -> Self {
        Self::deploy_at(hosts, 3, 1)
    }

    /// Joins `count` hosts, and deploys the database on `home`.
    pub(super) fn deploy_at(hosts: Hosts, count: u8, home: u8) -> Self {
        hosts.join_all();
        let mut site = Self::new(hosts, count);
        site.expect_ready();
        site.only_on(home, |site| site.ok(0, UP));
        site.check();
        site
    }

    /// Writes the project and imports its image.
    pub(super) fn new(hosts: Hosts, count: u8) -> Self {
        import_small_postgres_image(&hosts);
        let site = Self { hosts, count, rows: 0 };
        fs::create_dir(site.file("")).unwrap();
        fs::write(site.file("password"), "first password").unwrap();
        site.edit(&[]);
        site
    }

    /// Runs a procedure. Afterwards the rows and the secret must reach every host, also from a new task.
    pub(super) fn perform<F: FnOnce(&mut Self)>(&mut self, procedure: F) {
        let name = std::any::type_name::<F>().rsplit(':').next().unwrap();
        if std::env::var("CASE").is_ok_and(|cases| !cases.split(',').any(|case| case == name)) {
            return;
        }
        report(&format!("# {name}"));
        procedure(self);
        self.expect_ready();
        self.check();
        self.replace_task("docker service update -q --no-resolve-image --force shop_db");
        assert_eq!(self.holders().len(), 1, "{name} has left several copies");
    }

    /// The path of a file of the project, which all hosts see.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.hosts.path(0, "shop").join(name)
    }

    /// Writes the original Compose file with these replacements.
    pub(super) fn edit(&self, changes: &[(&str, &str)]) {
        let mut text = include_str!("shop.yaml").to_owned();
        for (old, new) in changes {
            assert_mentions(&text, old);
            text = text.replace(old, new);
        }
        fs::write(self.file("shop.yaml"), text).unwrap();
    }

    /// Runs a command as it is typed on a host, in the project's directory. `docker` uses the cluster socket. The host
    /// stands in for `ssh://HOST`, and a `berth join` gets the current token.
    pub(super) fn run(&self, index: u8, line: &str) -> CommandOutput {
        let words = words_of(line);
        let tokens = Vec::from_iter(words.iter().map(String::as_str).filter(|word| *word != "TOKEN"));
        let mut command = match tokens.as_slice() {
            ["docker", rest @ ..] => cluster_docker_cli(&self.hosts, index).command(rest),
            ["berth", "-H", "cluster" | "ssh://HOST", rest @ ..] => self.hosts.command(index, "cluster.sock", rest),
            ["berth", "-H", socket, rest @ ..] => self.hosts.command(index, socket.trim_start_matches("unix://"), rest),
            ["berth", rest @ ..] => self.hosts.command(index, "berth.sock", rest),
            _ => panic!("unknown program: {line}"),
        };
        if line.starts_with("berth join") {
            let printed = expect_that(
                || self.hosts.run_berth(0, &["cluster", "token"]),
                |output| output.code == 0,
            );
            command.arg(printed.ok());
        }
        command.current_dir(self.file("")).env("COMPOSE_FILE", "shop.yaml");
        let started = Instant::now();
        let output = self.hosts.lan.on_host(index, || run(&mut command, STEP_TIMEOUT));
        let (seconds, message) = (started.elapsed().as_secs(), message_of(&output));
        report(&format!(
            "host{index}$ {line} # {} after {seconds} s\n{message}",
            output.code
        ));
        output
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn ok(&self, index: u8, line: &str) -> String {
        let output = self.run(index, line);
        assert_eq!(output.code, 0, "{line}: {output:?}");
        message_of(&output)
    }

    /// Runs a command that must fail, and returns its output.
    #[track_caller]
    pub(super) fn fails(&self, index: u8, line: &str) -> String {
        let output = self.run(index, line);
        assert_ne!(output.code, 0, "{line}: {output:?}");
        message_of(&output)
    }

    /// Repeats a command until it succeeds, for those that depend on a report or an election.
    #[track_caller]
    pub(super) fn repeat(&self, index: u8, line: &str) -> String {
        message_of(&expect_that(|| self.run(index, line), |output| output.code == 0))
    }

    /// Repeats a command until its output has `fragment`, and returns that output.
    #[track_caller]
    pub(super) fn expect_message(&self, index: u8, line: &str, fragment: &str) -> String {
        expect_that(
            || message_of(&self.run(index, line)),
            |text| berth_harness::mentions(text, fragment),
        )
    }

    /// Runs the command of a message that begins with `start`.
    #[track_caller]
    pub(super) fn follow(&self, index: u8, message: &str, start: &str) -> String {
        self.ok(index, &command_in(message, start))
    }

    /// Runs a command that must stop because of the volume and offer `--force`, and repeats it with that flag.
    #[track_caller]
    pub(super) fn insist(&self, index: u8, line: &str) -> String {
        let message = self.fails(index, line);
        assert_mentions(&message, VOLUME);
        assert_mentions(&message, "--force");
        self.ok(index, &format!("{line} --force"))
    }

    /// Runs `compose down`, and waits until every host has dropped the project's network. Returns the output.
    #[track_caller]
    pub(super) fn down(&self) -> String {
        let message = self.ok(0, "berth -H cluster compose down");
        for index in 0..self.count {
            expect_that(
                || self.list(index, "/networks"),
                |all| all.iter().all(|one| one["Name"] != "shop_default"),
            );
        }
        message
    }

    /// Runs a script in a host's data directory.
    pub(super) fn shell(&self, index: u8, script: &str) {
        let data = self.hosts.path(index, "data");
        run_shell_on_host(&self.hosts, index, &format!("cd {}; {script}", data.display()));
    }

    /// Does something while the other hosts are paused.
    pub(super) fn only_on<T>(&mut self, index: u8, work: impl FnOnce(&mut Self) -> T) -> T {
        let mut others = self.list(0, "/nodes");
        others.retain(|node| node["Spec"]["Availability"] == "active");
        others.retain(|node| node["Description"]["Hostname"] != format!("host{index}"));
        let set_others = |site: &Self, from: &str, to: &str| {
            for node in site.list(0, "/nodes") {
                if node["Spec"]["Availability"] == from && others.iter().any(|other| other["ID"] == node["ID"]) {
                    let name = node["Description"]["Hostname"].as_str().unwrap();
                    site.repeat(0, &format!("docker node update --availability {to} {name}"));
                }
            }
        };
        set_others(self, "active", "pause");
        let result = work(self);
        set_others(self, "pause", "active");
        result
    }

    /// Stops `berth` on a host, whose containers keep running.
    pub(super) fn stop(&mut self, index: u8) {
        assert!(self.hosts.process(index).stop().success());
    }

    pub(super) fn resume(&mut self, index: u8, flags: &[&str]) {
        self.hosts.start_host_with(index, &format!("host{index}"), flags);
    }

    pub(super) fn cut_power(&mut self, index: u8) {
        power::kill_host(&mut self.hosts, index);
        // The tmpfs exists only if a task has run there.
        let _ = nix::mount::umount2(&self.hosts.path(index, "run/secrets"), nix::mount::MntFlags::MNT_DETACH);
    }

    /// Cuts a host's power, and waits until the cluster has noticed.
    pub(super) fn lose(&mut self, index: u8) {
        self.cut_power(index);
        wait_until_host_is_lost(&self.hosts, 0, index);
    }

    pub(super) fn boot(&mut self, index: u8) {
        power::boot(&mut self.hosts, index);
    }

    /// A list at a host's socket, which is empty after an error.
    pub(super) fn list(&self, index: u8, target: &str) -> Vec<Value> {
        let response = request_unix(&self.hosts.path(index, "berth.sock"), "GET", target, &[], b"").unwrap();
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    /// Waits until all hosts are ready and reach each other, and the store has its voters.
    pub(super) fn expect_ready(&self) {
        let count = usize::from(self.count);
        for index in 0..self.count {
            expect_ok("all hosts to be ready", || {
                let rows = self.list(index, "/berth/hosts");
                let is_ready = rows.len() == count && rows.iter().all(|row| row["silent"].is_null());
                is_ready.then_some(()).ok_or(rows)
            });
        }
        expect_voters(&self.hosts, if count < 3 { 1 } else { 3 });
        expect_published_paths(&self.hosts, count);
    }

    /// Waits until a host shows itself with this role in `berth hosts`.
    pub(super) fn expect_store_role(&self, index: u8, role: &str) {
        let has_role = |line: &str| line.starts_with(&format!("host{index} ")) && line.contains(role);
        expect_that(
            || self.run(index, "berth hosts").stdout,
            |table| table.lines().any(has_role),
        );
    }

    /// The hosts that have the volume on their disks, whether they run or not.
    pub(super) fn holders(&self) -> Vec<u8> {
        let path = format!("data/engine/volumes/{VOLUME}");
        (0..self.count)
            .filter(|index| self.hosts.path(*index, &path).exists())
            .collect()
    }

    /// The database's host, and the other one of `host1` and `host2`.
    pub(super) fn home_and_spare(&self) -> (u8, u8) {
        match self.holders().as_slice() {
            [1] => (1, 2),
            [2] => (2, 1),
            other => panic!("the volume is on {other:?}"),
        }
    }

    /// Waits until `berth why` explains with `fragment` why the database waits, and returns that. No host may get a
    /// new volume meanwhile.
    #[track_caller]
    pub(super) fn expect_waiting(&self, fragment: &str, holders: &[u8]) -> String {
        let message = self.expect_message(0, "berth why shop_db", fragment);
        assert_eq!(self.holders(), holders, "{message}");
        message
    }

    /// Runs idempotent SQL through a host's port, once a server responds.
    pub(super) fn query(&self, index: u8, sql: &str) -> Vec<String> {
        expect_ok(&format!("the database at host{index}"), || {
            query_postgres_at(&self.hosts.lan, index, sql).map_err(|error| {
                let tasks = self.list(0, "/tasks");
                let statuses: Vec<String> = tasks.iter().map(|task| task["Status"].to_string()).collect();
                (error, statuses)
            })
        })
    }

    /// Checks that the first server to respond at a host has the secret and exactly the acknowledged rows. Then
    /// commits more.
    #[track_caller]
    pub(super) fn check_at(&mut self, index: u8) {
        let read = "select id from ledger order by id; select pg_read_file('/run/secrets/password')";
        let mut found = self.query(index, read);
        assert_eq!(found.pop(), fs::read_to_string(self.file("password")).ok());
        assert_eq!(found.len(), self.rows, "the number of rows at host{index}");
        assert!(found.into_iter().eq((1..=self.rows).map(|id| id.to_string())));
        let (first, last) = (self.rows + 1, self.rows + ROWS_PER_CHECK);
        let write = format!("insert into ledger select generate_series({first}, {last}) on conflict do nothing");
        self.query(index, &write);
        self.rows = last;
    }

    /// [`Self::check_at`] every host.
    #[track_caller]
    pub(super) fn check(&mut self) {
        for index in 0..self.count {
            self.check_at(index);
        }
    }

    /// Identifies the running server.
    pub(super) fn server_start(&self) -> Vec<String> {
        self.query(0, "select pg_postmaster_start_time()")
    }

    /// Runs a command that must lead to a new server, and checks that one.
    #[track_caller]
    pub(super) fn replace_task(&mut self, line: &str) -> String {
        let before = self.server_start();
        let message = self.ok(0, line);
        expect_that(|| self.server_start(), |now| *now != before);
        self.check_at(0);
        message
    }

    /// Does something while a client commits rows, none of which may be lost.
    pub(super) fn under_load(&mut self, work: impl FnOnce(&mut Self)) {
        self.query(0, "drop table if exists orders, stock");
        let writer = PostgresWriter::start(&self.hosts.lan, 1);
        work(self);
        let (lost, committed) = writer.count_lost_rows(&self.hosts.lan);
        report(&format!("{lost} of {committed} committed rows are lost"));
        assert_eq!(lost, 0);
    }
}
