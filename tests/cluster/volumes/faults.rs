//! Moves that are interrupted at each of their steps. The volume goes back and forth, with one fault on each way.

use berth_harness::{Disk, PostgresWriter, import_postgres_image, is_full_run, report_skip};

use super::*;
use crate::network::start_encrypted;
use crate::{put_key, start_cluster, wait_until_host_is_lost};

/// All pause points, in the order in which a move passes them.
const ALL_POINTS: [&str; 10] = [
    "copying",
    "receiving",
    "copied",
    "locked",
    "building",
    "verified",
    "committed",
    "set-aside",
    "released",
    "unlocked",
];
const POINTS_AROUND_THE_COMMIT: [&str; 6] = ["building", "verified", "committed", "set-aside", "released", "unlocked"];

/// The two ways to run something on the volume `data`. The image and its arguments follow.
const CONTAINER: &str = "run -d --name db --restart always -v data:/data";
const TASK: &str = "service create -d --no-resolve-image --name db --update-monitor 500ms --restart-delay 100ms \
                    --mount src=data,dst=/data";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The daemon is killed, and its containers keep running.
    Kill,
    /// The host is cut off until its lease has expired.
    Partition,
    /// The daemon and the containers are killed, and the volumes lose what was not synced.
    PowerCut,
}

/// A cluster whose volume `data` moves back and forth.
struct Shuttle {
    /// The file systems for the volumes of `host1` and `host2`, if any. They are unmounted before the hosts go.
    disks: Vec<Disk>,
    hosts: Hosts,
    owner: u8,
}

impl Shuttle {
    /// Moves the volume to the other host despite a fault at `point`. Removes the old copy, and returns its log.
    fn move_despite(&mut self, fault: Fault, victim: u8, point: &str) -> String {
        let (source, target) = (self.owner, target_of(self.owner));
        report_round(&format!(
            "{fault:?} of host{victim} at {point}, from host{source} to host{target}"
        ));
        let (client, pause) = drain_until(&self.hosts, source, point);
        self.inject(fault, victim);
        drop(pause);
        self.recover(fault, victim);
        drop(client);

        let hosts = &self.hosts;
        put_key(hosts, victim, "recovered", point);
        expect_that(|| drain(hosts, source), |output| output.code == 0);
        let old_copy = expect_old_copy(hosts, "data", source, target);
        expect_eq(
            || [source, target].map(|index| containers_running_on(hosts, index).len()),
            [0_usize, 1],
        );
        let log = read_log(hosts, source, &old_copy);
        docker_on(hosts, source, &format!("volume rm {old_copy}")).ok();
        undo_drain(hosts, source);
        self.owner = target;
        log
    }

    fn inject(&mut self, fault: Fault, victim: u8) {
        match fault {
            Fault::Kill => self.hosts.process(victim).kill(),
            Fault::Partition => self.hosts.lan.isolate(victim),
            Fault::PowerCut => {
                self.disks[usize::from(victim) - 1].cut_power();
                self.hosts.power_off(victim);
            }
        }
    }

    fn recover(&mut self, fault: Fault, victim: u8) {
        let name = format!("host{victim}");
        match fault {
            Fault::Kill => return self.hosts.start_host(victim, &name),
            Fault::Partition => {}
            // The host boots without a quorum, so only its disk can keep it from using the volume.
            Fault::PowerCut => {
                self.disks[usize::from(victim) - 1].restore_power();
                self.hosts.start_host(victim, &name);
            }
        }
        wait_until_host_is_lost(&self.hosts, 0, victim);
        let users = [1, 2].map(|index| containers_running_on(&self.hosts, index));
        assert!(users.concat().len() <= 1, "both copies are in use: {users:?}");
        self.hosts.lan.heal();
    }
}

#[allow(clippy::print_stdout, reason = "the test runner shows the output of failed tests")]
fn report_round(description: &str) {
    println!("{description}");
}

fn kill_the_pausing_daemon(user: &str) {
    let hosts = start_cluster(3);
    start_on_host1(&hosts, &[&format!("{user} {LOGGER}")]);
    let mut log = expect_that(|| read_log(&hosts, 1, "data"), |log| log == "start\n");
    let mut shuttle = Shuttle {
        disks: Vec::new(),
        hosts,
        owner: 1,
    };
    for point in ["verified", "committed", "released"] {
        let old = shuttle.move_despite(Fault::Kill, host_of_point(point, shuttle.owner), point);
        assert!(old.starts_with(&format!("{log}stop\n")), "{old:?} after {log:?}");
        log = format!("{old}start\n");
        expect_eq(|| read_log(&shuttle.hosts, shuttle.owner, "data"), log.as_str());
    }
}

#[test]
fn container_keeps_its_data_when_a_daemon_is_killed_around_the_commit() {
    kill_the_pausing_daemon(CONTAINER);
}

#[test]
fn task_keeps_its_data_when_a_daemon_is_killed_around_the_commit() {
    kill_the_pausing_daemon(TASK);
}

/// Restarts a host with its volumes on a file system that can lose power.
fn add_volume_disk(hosts: &mut Hosts, index: u8) -> Disk {
    assert!(hosts.process(index).stop().success());
    let disk = Disk::new(
        hosts.path(index, "volumes.img"),
        hosts.path(index, "data/engine/volumes"),
        2_048,
    );
    hosts.start_host(index, &format!("host{index}"));
    put_key(hosts, index, "restarted", "yes");
    disk
}

/// Injects the fault at each point, on the source and on the target, with PostgreSQL as a container and as a task.
fn assert_no_row_is_lost(fault: Fault, points: &[&str]) {
    if !is_full_run() {
        return report_skip("moves of PostgreSQL under faults, without BERTH_TEST_FULL=1");
    }
    for user in [CONTAINER, TASK] {
        report_round(user);
        let mut hosts = start_encrypted();
        let mut disks = Vec::new();
        if fault == Fault::PowerCut {
            disks.extend([1, 2].map(|index| add_volume_disk(&mut hosts, index)));
        }
        import_postgres_image(&hosts);
        start_on_host1(&hosts, &[&format!("{user} -p 5432:5432 postgres")]);
        let mut shuttle = Shuttle { disks, hosts, owner: 1 };
        let writer = PostgresWriter::start(&shuttle.hosts.lan, 20);
        for point in points {
            // `host1` is the source on the way out, and the target on the way back.
            for _ in 0..2 {
                shuttle.move_despite(fault, 1, point);
                assert_eq!(writer.count_lost_rows(&shuttle.hosts.lan).0, 0);
            }
        }
    }
}

#[test]
fn no_row_is_lost_when_either_daemon_is_killed_at_any_step() {
    assert_no_row_is_lost(Fault::Kill, &ALL_POINTS);
}

#[test]
fn no_row_is_lost_when_either_host_loses_power_around_the_commit() {
    assert_no_row_is_lost(Fault::PowerCut, &POINTS_AROUND_THE_COMMIT);
}

#[test]
fn no_row_is_lost_when_either_host_is_cut_off_around_the_commit() {
    assert_no_row_is_lost(Fault::Partition, &POINTS_AROUND_THE_COMMIT);
}
