//! Hosts on disks that can lose power, with a task and a container that share two volumes of known content.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

use berth_harness::{FileSystem, PausePoint};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;

use crate::backups::Site;
use crate::network::{expect_eq, expect_that};
use crate::power::{boot, cut_power};
use crate::processes::{SleepProcess, host_cgroup_patterns, kill_process, sleep_processes};
use crate::volumes::volume_path;
use crate::{expect_recorded_as_running, fetch_json_list, put_key, schedule_only_on};

pub(super) const SET: [&str; 2] = ["data", "wal"];
/// A start on an empty or mixed set spoils both volumes for [`read_version`].
const USER: &str = "--mount src=data,dst=/a --mount src=wal,dst=/b --stop-signal KILL app \
                    sh -c 'busybox cmp /a/version /b/version || touch /a/mixed /b/mixed; exec sleep 100000'";
/// A transfer of so much takes a minute at the rate of `restic.sh`.
const RANDOM_BYTES: usize = 1 << 20;
const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// What a host loses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Berth,
    /// The process that holds a freeze.
    Freezer,
    BerthAndFreezer,
    Restic,
    /// All processes, the kernel's state, and whatever was not synced.
    Power,
}

impl Fault {
    pub(super) const ALL: [Self; 5] = [
        Self::Berth,
        Self::Freezer,
        Self::BerthAndFreezer,
        Self::Restic,
        Self::Power,
    ];
}

fn files_of(version: u64) -> BTreeMap<String, Vec<u8>> {
    let mut random = vec![0; RANDOM_BYTES];
    fastrand::Rng::with_seed(version).fill(&mut random);
    BTreeMap::from([
        ("version".to_owned(), version.to_string().into_bytes()),
        ("random".to_owned(), random),
        (format!("only-in-{version}"), Vec::new()),
    ])
}

/// The version whose files, and no others, a directory has.
pub(super) fn read_version(directory: &Path) -> Option<u64> {
    let version = fs::read_to_string(directory.join("version")).ok()?.parse().ok()?;
    let read = |entry: fs::DirEntry| {
        (
            entry.file_name().into_string().unwrap(),
            fs::read(entry.path()).unwrap(),
        )
    };
    let files: BTreeMap<_, _> = directory.read_dir().ok()?.flatten().map(read).collect();
    (files == files_of(version)).then_some(version)
}

pub(super) struct Testbed {
    pub(super) site: Site,
    /// The host that has the set.
    pub(super) owner: u8,
    /// It has [`Self::FIRST_VERSION`].
    pub(super) first_snapshot: String,
    version: u64,
}

impl Testbed {
    pub(super) const FIRST_VERSION: u64 = 1;

    /// Puts the set on the last host.
    pub(super) fn start(count: u8) -> Self {
        let (site, owner) = (Site::start_on(count, FileSystem::Ext4), count - 1);
        for index in 0..count {
            let host = site.hosts.path(index, "");
            site.wrap_restic(
                index,
                &format!("HOST={}\n{}", host.display(), include_str!("restic.sh")),
            );
        }
        // Hosts have restic only in a test's own mount namespace, so nothing else sees this.
        let boot_id = site.hosts.path(0, "boot_id");
        fs::write(&boot_id, fs::read(BOOT_ID_PATH).unwrap()).unwrap();
        mount(
            Some(&boot_id),
            BOOT_ID_PATH,
            None::<&str>,
            MsFlags::MS_BIND,
            None::<&str>,
        )
        .unwrap();
        let mut bed = Self {
            site,
            owner,
            first_snapshot: String::new(),
            version: 0,
        };
        // No deadline may thaw what a fault has left frozen.
        bed.site
            .berth("volume policy data wal --force --max-pause 10m --every 24h")
            .ok();
        bed.site.berth("volume policy (cluster) --every 24h").ok();
        schedule_only_on(&bed.site.hosts, owner, || {
            bed.site
                .docker(&format!("run -d --name placed --restart always {USER}"))
                .ok();
            bed.site
                .docker(&format!(
                    "service create -d --no-resolve-image --restart-delay 100ms {USER}"
                ))
                .ok();
            bed.expect_users();
        });
        expect_recorded_as_running(&bed.site.hosts, "placed");
        bed.write_next_version();
        bed.site.berth("volume backup").ok();
        bed.first_snapshot = bed.site.snapshot_ids("data").remove(0);
        bed
    }

    /// Changes both volumes durably, without syncing anything else.
    pub(super) fn write_next_version(&mut self) -> u64 {
        self.version += 1;
        let (files, mut written) = (files_of(self.version), Vec::new());
        for directory in SET.map(|name| volume_path(&self.site.hosts, self.owner, name)) {
            for entry in directory.read_dir().unwrap().flatten() {
                if !files.contains_key(entry.file_name().to_str().unwrap()) {
                    fs::remove_file(entry.path()).unwrap();
                }
            }
            for (name, content) in &files {
                fs::write(directory.join(name), content).unwrap();
                written.push(directory.join(name));
            }
            written.push(directory);
        }
        for path in written {
            File::open(path).unwrap().sync_all().unwrap();
        }
        self.version
    }

    pub(super) fn versions(&self, host: u8) -> [Option<u64>; 2] {
        SET.map(|name| read_version(&volume_path(&self.site.hosts, host, name)))
    }

    /// Waits until both users run on the owner and nowhere else, for the kernel and for the engine.
    #[track_caller]
    pub(super) fn expect_users(&self) -> Vec<SleepProcess> {
        let hosts = &self.site.hosts;
        expect_eq(|| self.site.has_frozen_container(self.owner), false);
        expect_that(
            || fetch_json_list(hosts, self.owner, "/containers/json"),
            |rows| rows.len() == 2 && rows.iter().all(|row| row["State"] == "running"),
        );
        expect_that(
            || sleep_processes(&host_cgroup_patterns(hosts, hosts.count())),
            |users| users.len() == 2 && users.iter().all(|user| user.host == self.owner),
        )
    }

    /// Injects the fault while a host waits at `pause`, and returns when the victim is ready again.
    pub(super) fn inject(&mut self, fault: Fault, victim: u8, pause: PausePoint) {
        let pid_file = self.site.hosts.path(victim, "restic.pid");
        let restic = fs::read_to_string(&pid_file)
            .ok()
            .map(|pid| pid.trim().parse::<i32>().unwrap());
        match fault {
            Fault::Berth => {
                self.site.hosts.process(victim).kill();
                expect_eq(|| self.site.has_frozen_container(victim), false);
            }
            Fault::Freezer => self.kill_freezer(victim),
            Fault::BerthAndFreezer => {
                self.site.hosts.process(victim).signal(Signal::SIGSTOP);
                self.kill_freezer(victim);
                self.site.hosts.process(victim).kill();
            }
            Fault::Restic => kill_process(restic.unwrap()),
            Fault::Power => self.cut_power(victim),
        }
        if let Some(pid) = restic {
            expect_that(|| command_line(pid), String::is_empty);
            fs::remove_file(pid_file).unwrap();
        }
        drop(pause);
        let hosts = &mut self.site.hosts;
        match fault {
            Fault::Freezer | Fault::Restic => return,
            Fault::Berth | Fault::BerthAndFreezer => hosts.start_host(victim, &format!("host{victim}")),
            Fault::Power => boot(hosts, victim),
        }
        put_key(hosts, victim, "restarted", "yes");
        expect_that(
            || self.site.berth("hosts").stdout,
            |rows| rows.matches(" ready ").count() == usize::from(self.site.hosts.count()),
        );
    }

    fn kill_freezer(&self, host: u8) {
        let wanted = format!(
            "berth-freeze\0__freeze\0{}",
            self.site.hosts.path(host, "run").display()
        );
        let entries = fs::read_dir("/proc").unwrap().flatten();
        let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let pid = pids.find(|pid| command_line(*pid).starts_with(&wanted)).unwrap();
        kill_process(pid);
        expect_that(|| command_line(pid), String::is_empty);
    }

    fn cut_power(&mut self, host: u8) {
        let hosts = &mut self.site.hosts;
        cut_power(hosts, host);
        fs::write(
            hosts.path(0, "boot_id"),
            fs::read("/proc/sys/kernel/random/uuid").unwrap(),
        )
        .unwrap();
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        let _ = umount2(BOOT_ID_PATH, MntFlags::MNT_DETACH);
    }
}

/// Empty once the process has exited.
fn command_line(pid: i32) -> String {
    fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}
