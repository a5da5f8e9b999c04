//! Real databases are saved while they write. Each snapshot must pass the database's own check, and have exactly
//! the transactions that were committed before the pause.

use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;
use std::process::Command;

use berth_harness::{FileSystem, run, short_or_full, until};

use super::{BACKUP_TIMEOUT, Site, begin_case};
use crate::volumes::volume_path;

/// Defines the tables and transactions, which are the same for all databases.
const WORKLOAD: &str = include_str!("databases/workload.sh");
const ITEMS: usize = 6_400;
const ITEMS_PER_ORDER: usize = 5;
/// So many commits change pages all over the table, and take each database through a checkpoint or eviction.
const COMMITS_PER_STEP: usize = 50;
const DEBIAN_13: &str = "/usr/lib/berth-tests/debian13";

struct Database {
    name: &'static str,
    /// The directory that its containers get as `/usr`, which is cheaper than importing and saving an image.
    programs: &'static str,
    script: &'static str,
}

const DATABASES: [Database; 4] = [
    Database {
        name: "postgres",
        programs: "/usr",
        script: include_str!("databases/postgres.sh"),
    },
    Database {
        name: "mariadb",
        programs: DEBIAN_13,
        script: include_str!("databases/mariadb.sh"),
    },
    Database {
        name: "sqlite-wal",
        programs: DEBIAN_13,
        script: concat!("JOURNAL=wal\n", include_str!("databases/sqlite.sh")),
    },
    Database {
        name: "sqlite-journal",
        programs: DEBIAN_13,
        script: concat!("JOURNAL=delete\n", include_str!("databases/sqlite.sh")),
    },
];

impl Database {
    fn command(&self, site: &Site, flags: &str, action: &str) -> Command {
        let mut command = site.hosts.docker(0)[0].command(&["run", "--user", "app", "--network", "none"]);
        for (directory, target) in [("", "/usr"), ("/lib", "/lib"), ("/lib64", "/lib64")] {
            let source = format!("{}{directory}", self.programs);
            if Path::new(&source).exists() {
                command.args(["-v", &format!("{source}:{target}:ro")]);
            }
        }
        command.args(flags.split_whitespace());
        command.args(["app", "sh", "-ec", &[self.script, WORKLOAD].concat(), "sh", action]);
        command
    }

    /// Recovers a snapshot with stock restic, runs the database's check, and returns the number of orders.
    fn check(&self, site: &Site, snapshot: &str) -> usize {
        let target = site.hosts.path(0, "restored");
        site.repository.restore(snapshot, &target);
        let flags = format!("--rm -v {}/{}/_data:/data", target.display(), self.name);
        let output = run(&mut self.command(site, &flags, "check"), BACKUP_TIMEOUT);
        let counts: Vec<usize> = output.ok().lines().map(|line| line.parse().unwrap()).collect();
        let orders = counts[0];
        assert_eq!(counts, [orders, orders, orders * ITEMS_PER_ORDER, ITEMS]);
        fs::remove_dir_all(target).unwrap();
        orders
    }
}

/// A container that writes at full speed into the volume of the same name.
struct Writer<'a> {
    site: &'a Site,
    name: &'static str,
    pid: String,
}

impl<'a> Writer<'a> {
    fn start(site: &'a Site, database: &Database) -> Self {
        let name = database.name;
        site.docker_on(0, &format!("volume create {name}")).ok();
        chown(volume_path(&site.hosts, 0, name), Some(1_000), Some(1_000)).unwrap();
        site.berth(&format!("volume policy {name} --force --max-pause 10m --every 24h"))
            .ok();
        // After this one, no scheduled backup takes the pause points.
        site.berth(&format!("volume backup {name}")).ok();
        let flags = format!("-d --name {name} --stop-signal KILL -v {name}:/data");
        run(&mut database.command(site, &flags, "write"), BACKUP_TIMEOUT).ok();
        let pid = site.hosts.docker(0)[0].inspect(name, "/State/Pid");
        Self { site, name, pid }
    }

    fn docker(&self, command: &str) {
        self.site.docker_on(0, &format!("{command} {}", self.name)).ok();
    }

    /// How many commits the client has seen.
    fn commits(&self) -> usize {
        let root = format!("/proc/{}/root", self.pid);
        assert!(
            Path::new(&root).exists(),
            "{:?}",
            self.site.docker_on(0, &format!("logs {}", self.name))
        );
        fs::read_to_string(format!("{root}/tmp/committed")).map_or(0, |text| text.lines().count())
    }

    fn wait_for_commits(&self) {
        let wanted = self.commits() + COMMITS_PER_STEP;
        until("more commits", BACKUP_TIMEOUT, || {
            (self.commits() >= wanted).then_some(())
        });
    }

    /// Returns the snapshot and the commits before its pause. Leaves the container paused, to save processor time.
    fn back_up(&self) -> (String, usize) {
        // Waiting at `backup-frozen` would give asynchronous writes time to end before the copy.
        let points = ["backup-mirrored", "backup-copied", "backup-thawed"];
        let [mirrored, copied, thawed] = points.map(|point| self.site.hosts.pause_at(0, point));
        self.wait_for_commits();
        let mut client = self.site.spawn(0, &format!("volume backup {}", self.name));
        mirrored.wait_until_reached();
        self.wait_for_commits();
        drop(mirrored);
        copied.wait_until_reached();
        let commits = self.commits();
        drop(copied);
        thawed.wait_until_reached();
        self.wait_for_commits();
        self.docker("pause");
        drop(thawed);
        assert!(client.wait(BACKUP_TIMEOUT).success(), "{}", client.output());
        (self.site.snapshot_ids(self.name).remove(0), commits)
    }
}

fn save_under_load(file_system: FileSystem, defaults: [&str; 2]) {
    let site = Site::start_on(1, file_system);
    for database in DATABASES
        .iter()
        .filter(|one| begin_case(one.name, defaults.contains(&one.name)))
    {
        let writer = Writer::start(&site, database);
        for round in 0..short_or_full(1, 20) {
            let (snapshot, commits) = writer.back_up();
            let orders = database.check(&site, &snapshot);
            // The pause may fall between a commit and its acknowledgement.
            assert!(
                (commits..=commits + 1).contains(&orders),
                "snapshot {round} has {orders} orders after {commits} commits"
            );
            writer.docker("unpause");
        }
        writer.docker("rm -f");
        writer.docker("volume rm");
    }
}

#[test]
fn snapshots_on_ext4_are_sound_and_have_every_commit() {
    save_under_load(FileSystem::Ext4, ["mariadb", "sqlite-wal"]);
}

#[test]
fn snapshots_on_xfs_are_sound_and_have_every_commit() {
    save_under_load(FileSystem::Xfs, ["postgres", "sqlite-journal"]);
}
