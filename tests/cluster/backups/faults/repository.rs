//! A full or unreachable repository and a damaged snapshot give an error, and change nothing.

use std::fs;
use std::process::Command;

use berth_harness::{Repository, run, until};
use nix::sys::signal::Signal;

use super::testbed::{SET, Testbed};
use crate::backups::{BACKUP_TIMEOUT, Site, begin_case};
use crate::start_cluster;
use crate::volumes::{volume_names, volume_path};

/// Puts the packs on a file system that has no room for another version.
const FILL: &str = "mv data ../packs; mkdir data; mount -t tmpfs tmpfs data; cp -a ../packs/. data
    mount -o remount,size=$(($(df -k --output=used data | tail -1) + 64))k data";
const FREE: &str = "umount -l data; mv -T ../packs data";
/// Only the contents of files make a pack this large.
const DAMAGE: &str = "for pack in $(find data -type f -size +400k ! -name '*-tmp-*'); do
    dd if=/dev/zero of=$pack bs=1k seek=200 count=1 conv=notrunc; done";

fn run_in_repository(site: &Site, script: &str) {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(site.repository.directory());
    run(&mut command, BACKUP_TIMEOUT).ok();
}

/// Needs a single host, and leaves the repository damaged.
pub(super) fn check_full_missing_and_damaged(bed: &mut Testbed) {
    let (users, version) = (bed.expect_users(), bed.write_next_version());
    let (site, earlier) = (&bed.site, bed.site.snapshot_ids("data"));
    let restore = format!("volume restore data --yes --snapshot {}", bed.first_snapshot);
    let expect_error = |line: &str, message: &str| {
        site.berth(line).assert_fails(message);
        assert!(bed.expect_users() == users, "{line} has restarted a container");
        assert_eq!(bed.versions(0), [Some(version); 2]);
        assert_eq!(volume_names(&site.hosts, 0).len(), SET.len());
    };

    run_in_repository(site, FILL);
    expect_error("volume backup data", "no space left on device");
    assert_eq!(site.snapshot_ids("data"), earlier);
    assert_eq!(site.berth("volume snapshots").code, 1);
    run_in_repository(site, FREE);

    let directory = site.repository.directory();
    let away = directory.with_file_name("away");
    fs::rename(&directory, &away).unwrap();
    expect_error("volume backup data", "not mounted");
    expect_error(&restore, "not mounted");
    assert!(!directory.exists());
    fs::rename(away, directory).unwrap();
    super::assert_saved(site, &site.back_up("data"), version);

    run_in_repository(site, DAMAGE);
    expect_error(&restore, "restic check --read-data");
}

#[test]
fn damage_that_a_restore_finds_is_shown_at_once_and_checked_next() {
    let site = Site::start(1);
    site.berth("volume policy data --mode live --force").ok();
    site.docker_on(0, "volume create data").ok();
    let rows = volume_path(&site.hosts, 0, "data").join("rows");
    run_in_repository(&site, &format!("head -c 1M /dev/urandom > {}", rows.display()));
    site.back_up("data");
    run_in_repository(&site, DAMAGE);

    let status = || site.berth("--output json volume snapshots").stdout;
    assert!(!status().contains("the repository is damaged"));
    site.berth("volume restore data --as trial --yes")
        .assert_fails("the repository is damaged");
    assert!(status().contains("the repository is damaged"), "{}", status());
    // The check of any other share would pass, and clear the status.
    until("the check of that data", BACKUP_TIMEOUT, || {
        status().contains("repository contains errors").then_some(())
    });
}

/// Takes minutes, since it waits for the real deadlines.
#[test]
fn silent_server_fails_a_backup_and_a_restore() {
    if !begin_case("silent-server", false) {
        berth_harness::report_skip("it needs BERTH_TEST_FULL=1");
        return;
    }
    let hosts = start_cluster(1);
    let repository = Repository::empty().served_by_s3(&hosts.lan);
    let site = Site::new(hosts, repository);
    let Some(server) = site.repository.server() else { return };
    site.switch_on().ok();
    site.berth("volume policy data --max-pause 5m --force").ok();
    site.docker("run -d -v data:/data app sleep 10000").ok();
    site.berth("volume backup").ok();
    site.write(0, "data", "file", "later");

    server.signal(Signal::SIGSTOP);
    for line in ["volume restore data --yes", "volume backup data"] {
        site.berth(line).assert_fails("the repository is unreachable");
        assert!(!site.has_frozen_container(0));
    }
    assert_eq!(site.berth("volume snapshots").code, 1);
    server.signal(Signal::SIGCONT);
    assert_eq!(site.read_saved(&site.back_up("data"), "data", "file"), "later");
}
