//! The check before every start (`docs/reference/data.md`): PostgreSQL waits where better data exists, and only there.

use std::path::PathBuf;
use std::process::Command;

use berth_harness::{Disk, Repository, run, unmount_below};

use super::disks::{DISK, expect_clone};
use super::*;
use crate::TIMEOUT;

const PLAIN_PROJECT: &str = "volumes: {data: {}}
services:
  db:
    image: postgres
    restart: always
    ports: ['5432:5432']
    volumes: ['data:/data', './password:/run/secrets/password:ro']";

const SPARE_DISK_MEBIBYTES: u64 = 512;

/// A file system of its own, which a host can boot without.
struct SpareDisk {
    files: PathBuf,
    mount_point: PathBuf,
    _disk: Disk,
}

impl SpareDisk {
    /// Takes over what is at the mount point.
    fn attach(site: &Site, mount_point: PathBuf) -> Self {
        // The test's own files may be in memory, for which no container waits.
        let disk = Disk::new(site.file("spare.img"), site.file("spare"), SPARE_DISK_MEBIBYTES);
        let (files, point) = (site.file("spare/files"), mount_point.display());
        site.shell(0, &format!("mv {point} {}; mkdir {point}", files.display()));

        let disk = Self {
            files,
            mount_point,
            _disk: disk,
        };
        disk.mount(site);
        disk
    }

    fn mount(&self, site: &Site) {
        let (files, point) = (self.files.display(), self.mount_point.display());
        site.shell(0, &format!("mount --bind {files} {point}"));
    }

    fn boot_without(&self, site: &mut Site, index: u8) {
        site.cut_power(index);
        unmount_below(&self.mount_point);
        site.boot(index);
    }

    #[track_caller]
    fn assert_mount_point_is_empty(&self) {
        assert_eq!(fs::read_dir(&self.mount_point).unwrap().count(), 0);
    }
}

impl Drop for SpareDisk {
    fn drop(&mut self) {
        unmount_below(&self.mount_point);
    }
}

fn start_on(count: u8, home: u8) -> Site {
    need_root();
    Site::deploy_at(Hosts::start(&berth(), count), count, home)
}

/// Three hosts, and the database in a placed container on `host1`.
fn start_plain() -> Site {
    need_root();
    let hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    let mut site = Site::new(hosts, 3);
    site.expect_ready();
    fs::write(site.file("shop.yaml"), PLAIN_PROJECT).unwrap();
    site.only_on(1, |site| site.ok(0, &format!("{UP} --copy-binds")));
    site.check_at(1);
    site
}

fn switch_backups_on(site: &Site) -> Repository {
    let repository = Repository::empty();
    (0..site.count).for_each(|index| site.hosts.install_restic(index));
    site.ok(0, &format!("berth cluster set --backup-to {}", repository.arguments()));
    repository
}

fn back_up(site: &Site) {
    site.repeat(0, &format!("berth volume backup {VOLUME}"));
}

/// Waits until the plain database's container on a host says why it waits.
#[track_caller]
fn expect_held_back(site: &Site, index: u8, cause: &str) {
    let state = site.expect_message(
        index,
        "berth inspect -f {{.State.Running}}:{{.State.Error}} shop-db-1",
        cause,
    );
    assert!(state.contains("waits for its data"), "{state}");
    berth_harness::query_postgres_at(&site.hosts.lan, index, "select 1").unwrap_err();
}

/// Makes the database keep its files in a directory of a spare disk.
fn bind_the_data(site: &Site, home: u8) -> SpareDisk {
    let mount_point = site.hosts.path(home, "srv");
    let path = mount_point.join("db");
    site.shell(0, &format!("install -d -o 1000 -m 700 {}", path.display()));
    site.edit(&[
        ("data:/data", &format!("{}:/data", path.display())),
        ("constraints: []", &format!("constraints: [node.hostname==host{home}]")),
    ]);
    SpareDisk::attach(site, mount_point)
}

#[test]
fn database_waits_for_the_disk_of_its_volume_and_no_empty_snapshot_is_taken() {
    let mut site = start_on(1, 0);
    site.ok(0, "berth -H cluster compose stop");
    let disk = SpareDisk::attach(&site, crate::volumes::volume_path(&site.hosts, 0, VOLUME));
    site.ok(0, "berth -H cluster compose start");
    site.check();
    let _repository = switch_backups_on(&site);
    back_up(&site);
    let saved_rows = site.rows;

    disk.boot_without(&mut site, 0);
    site.expect_waiting("which is not mounted", &[0]);
    site.fails(0, &format!("berth volume backup {VOLUME}"));
    site.fails(0, "berth cp password shop-db-1:/data");
    disk.assert_mount_point_is_empty();
    disk.mount(&site);
    site.check();

    // This time the disk is gone for good.
    disk.boot_without(&mut site, 0);
    let message = site.expect_waiting("which is not mounted", &[0]);
    assert_mentions(&message, "berth volume restore");
    site.ok(0, &format!("berth volume restore {VOLUME} --yes"));
    site.rows = saved_rows;
    site.check();

    site.ok(0, &format!("berth volume restore {VOLUME} --yes"));
    site.rows = saved_rows;
    site.check();

    // It returns after all, and hides the restored files.
    site.cut_power(0);
    disk.mount(&site);
    site.boot(0);
    site.expect_waiting("which now hides it", &[0]);
    site.fails(0, &format!("berth volume backup {VOLUME}"));
    unmount_below(&disk.mount_point);
    site.check();
}

#[test]
fn volumes_without_their_disk_are_neither_replaced_nor_left_in_silence() {
    let mut site = start_on(2, 0);
    let device = site.file("device");
    fs::create_dir(&device).unwrap();
    site.stop(1);
    let disk = SpareDisk::attach(&site, site.hosts.path(1, "data/engine/volumes"));
    site.resume(1, &[]);
    site.ok(
        1,
        &format!(
            "berth volume create -o o=bind -o type=none -o device={} bound",
            device.display()
        ),
    );
    let users = [
        ("writer", "own:/data"),
        ("reader", "read:/data:ro"),
        ("binder", "bound:/data"),
    ];
    for (name, mount) in users {
        site.ok(
            1,
            &format!("berth run -d --name {name} --restart always --stop-signal KILL -v {mount} app sleep 9999"),
        );
    }

    site.ok(1, "berth run --rm -v unused:/data app true");

    disk.boot_without(&mut site, 1);
    site.expect_ready();
    for ((name, _), command) in users.into_iter().zip(["start", "restart", "start"]) {
        site.expect_message(
            1,
            &format!("berth inspect -f {{{{.State.Error}}}} {name}"),
            "not mounted",
        );
        assert_mentions(&site.fails(1, &format!("berth {command} {name}")), "not mounted");
    }
    site.expect_message(0, "berth drain --volumes host1", "unused stays: its disk");
    assert_mentions(&site.fails(0, "docker create -v own:/data app true"), "not mounted");
    disk.mount(&site);
    for (name, _) in users {
        site.expect_message(1, &format!("berth inspect -f {{{{.State.Status}}}} {name}"), "running");
    }
    site.ok(1, "berth exec binder touch /data/written");
    assert!(device.join("written").exists());
    site.ok(1, "berth rm -f writer reader binder");
}

#[test]
fn database_waits_for_the_disk_of_its_bind_until_that_is_abandoned() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let mut site = Site::new(hosts, 1);
    site.expect_ready();
    let disk = bind_the_data(&site, 0);
    site.ok(0, UP);
    site.check();

    disk.boot_without(&mut site, 0);
    site.expect_waiting("which is not mounted", &[]);
    assert_mentions(&site.fails(0, UP), "not mounted");
    disk.assert_mount_point_is_empty();
    disk.mount(&site);
    site.check();

    disk.boot_without(&mut site, 0);
    let message = site.expect_waiting("which is not mounted", &[]);
    let path = disk.mount_point.join("db");
    site.shell(0, &format!("install -d -o 1000 -m 700 {}", path.display()));
    site.follow(0, &message, "berth volume abandon");
    site.rows = 0;
    site.check();
    assert!(disk.files.join("db/PG_VERSION").exists());
}

/// The machine that starts later counts as the clone. Here that is the one whose engine has the container.
#[test]
fn clone_starts_its_database_only_in_the_place_of_the_original() {
    let mut site = start_plain();
    site.ok(2, "berth leave");
    (1..3).for_each(|index| site.cut_power(index));
    let source = site.hosts.path(1, "data");
    let copy = format!(
        "rm -rf {DISK}; (cd {}; tar -c --ignore-failed-read {DISK}) | tar -x",
        source.display()
    );
    site.shell(2, &format!("{copy}; rm -r cluster/containers"));
    site.hosts.start_host(2, "host1");
    site.expect_message(0, "berth hosts", &site.hosts.lan.address(2).to_string());
    site.boot(1);
    expect_clone(&site, 1);
    expect_held_back(&site, 1, "cloned from");
    assert_mentions(&site.fails(1, "berth cluster keep-copy"), "the original still runs");

    site.cut_power(2);
    site.ok(1, "berth cluster keep-copy");
    site.check_at(1);
}

#[test]
fn removed_host_that_returns_runs_its_replaced_database_only_on_an_order() {
    let mut site = start_plain();
    let _repository = switch_backups_on(&site);
    back_up(&site);
    let saved_rows = site.rows;
    site.lose(1);
    site.ok(0, &format!("berth volume restore {VOLUME} --to host2 --yes"));
    site.ok(0, "berth hosts rm --force host1");
    site.check_at(2);

    site.boot(1);
    expect_held_back(&site, 1, "was removed from its cluster");
    site.check_at(2);
    site.ok(1, "berth start shop-db-1");
    site.rows = saved_rows;
    site.check_at(1);
}

#[test]
fn plain_project_gets_no_second_volume_until_its_own_is_given_up() {
    let mut site = start_plain();
    assert_mentions(
        &site.fails(0, "berth compose up -d"),
        "has its volume shop_data on host1",
    );
    site.lose(1);
    site.ok(0, "berth hosts rm --force host1");
    assert_mentions(&site.fails(0, UP), &format!("berth volume abandon {VOLUME}"));
    site.ok(0, "berth -H cluster compose down -v");
    site.only_on(2, |site| site.ok(0, UP));
    site.rows = 0;
    site.check_at(2);
}

/// Runs Docker Compose against a host's own socket, with a file that needs neither Swarm nor a free port. Version 1
/// would take the stack's task for its own container, so the service has another name.
fn run_docker_compose(site: &Site, index: u8, line: &str) -> berth_harness::CommandOutput {
    let file = site.file("local.yaml");
    fs::write(
        &file,
        PLAIN_PROJECT.replace("5432:5432", "5433:5432").replace("db:", "main:"),
    )
    .unwrap();
    let socket = format!("unix://{}", site.hosts.path(index, "berth.sock").display());
    let mut command = Command::new("/usr/bin/docker-compose");
    command.args(["-H", &socket, "-p", "shop", "-f"]).arg(file);
    command.args(line.split(' ')).env("DOCKER_CONFIG", site.file(""));
    run(&mut command, 3 * TIMEOUT)
}

#[test]
fn docker_compose_at_a_local_socket_starts_no_second_database() {
    let mut site = Site::start();
    site.under_load(|site| {
        run_docker_compose(site, 1, "up -d").assert_fails("runs on its volume shop_data");
        run_docker_compose(site, 0, "up -d").assert_fails("has its volume shop_data on host1");
        let listing = run_docker_compose(site, 1, "run --rm -T main busybox ls /data");
        assert_mentions(listing.ok(), "PG_VERSION");
    });
    site.check();
    site.replace_task("docker service update -q --no-resolve-image --force shop_db");
}
