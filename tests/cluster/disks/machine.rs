//! One host with real disks, on which the steps of a row are performed.

use std::process::Command;
use std::time::{Duration, Instant};

use berth_harness::{Berth, FileSystem, Hosts, Repository, need_root, run, until};

use crate::{TIMEOUT, berth};

/// Timeout for a step's script, which may wait a minute for the host.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(240);
const SYSTEM_DISK_MEBIBYTES: u64 = 1_024;

/// Scripts can use what `machine.sh` defines.
#[derive(Debug, Clone, Copy)]
pub(super) enum Step {
    /// The power is cut, and the host boots with only the mounts that this script makes.
    Boot(&'static str),
    /// The script runs while Berth does.
    Do(&'static str),
    /// Berth restarts. Containers keep running.
    Restart,
    /// The host gets another name and address at its next boot.
    Rename,
    /// The database runs, with these rows.
    Starts(&'static str),
    /// The database waits, with this in its message.
    Waits(&'static str),
    /// The host's log has this.
    Warns(&'static str),
}

struct Machine {
    hosts: Hosts,
    name: &'static str,
    repository: Repository,
}

/// `BERTH_DISKS_BINARY` shows what another version does in each row.
fn binary() -> Berth {
    std::env::var_os("BERTH_DISKS_BINARY").map_or_else(berth, Berth::new)
}

pub(super) fn perform(steps: &[Step]) {
    need_root();
    let mut machine = Machine {
        hosts: Hosts::start_on(&binary(), 1, FileSystem::Ext4, SYSTEM_DISK_MEBIBYTES),
        name: "host0",
        repository: Repository::empty(),
    };
    machine.hosts.install_restic(0);

    for step in steps {
        machine.perform(*step);
    }
}

impl Machine {
    fn perform(&mut self, step: Step) {
        match step {
            Step::Boot(script) => {
                self.hosts.power_off(0);
                self.run_script(&format!("unplug_all\n{script}"));
                self.hosts.lan.heal();
                self.hosts.start_host(0, self.name);
            }
            Step::Do(script) => self.run_script(script),
            Step::Restart => {
                assert!(self.hosts.process(0).stop().success());
                self.hosts.start_host(0, self.name);
            }
            Step::Rename => {
                self.name = "renamed";
                self.run_script("ip -4 address flush dev eth0; ip address add 192.0.2.77/24 dev eth0");
            }
            Step::Starts(rows) => self.expect_rows(rows),
            Step::Waits(fragment) => self.expect_wait(fragment),
            Step::Warns(fragment) => until(fragment, TIMEOUT, || self.hosts.log(0).contains(fragment).then_some(())),
        }
    }

    fn run_script(&self, script: &str) {
        let mut command = Command::new("bash");
        command
            .args(["-c", &format!("{}\n{script}", include_str!("machine.sh"))])
            .env("PROGRAM", self.hosts.binary().program())
            .env("SOCKET", self.hosts.path(0, "berth.sock"))
            .env("SYSTEM", self.hosts.path(0, "data"))
            .env("IMAGES", self.hosts.path(0, "images"))
            .env("REPOSITORY", self.repository.arguments());

        let output = self.hosts.lan.on_host(0, || run(&mut command, SCRIPT_TIMEOUT));
        assert_eq!(output.code, 0, "{script}\n{}{}", output.stdout, output.stderr);
    }

    /// The rows of the running database, or else why it does not run.
    fn database(&self) -> Result<String, String> {
        let rows = self.hosts.run_berth(0, &["exec", "shop-db-1", "sh", "-c", "cat $ROWS"]);
        if rows.code == 0 && !rows.stdout.is_empty() {
            return Ok(rows.stdout.trim_end().to_owned());
        }
        let error = ["inspect", "-f", "{{.State.Error}}", "shop-db-1"];
        Err(self.hosts.run_berth(0, &error).stdout)
    }

    fn expect_rows(&self, expected: &str) {
        let deadline = Instant::now() + TIMEOUT;
        let rows = until("the database to start", 2 * TIMEOUT, || match self.database() {
            Err(error) if Instant::now() > deadline => panic!("the database is down: {error}"),
            result => result.ok(),
        });
        assert_eq!(rows, expected);
    }

    fn expect_wait(&self, fragment: &str) {
        let error = until("the database to wait", TIMEOUT, || match self.database() {
            Ok(rows) => panic!("the database runs on the rows {rows:?}"),
            Err(error) => error.contains("waits for its data").then_some(error),
        });
        assert!(error.contains(fragment), "{error}");
    }
}
