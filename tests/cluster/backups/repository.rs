//! The backup setting, how restic is run, and the repository's maintenance.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use berth_harness::{CommandOutput, Repository, need_root, until};

use super::{BACKUP_TIMEOUT, Site};
use crate::procedures::advice::follow;
use crate::start_cluster;

/// Before the first check, kills a restic that has its lock.
const LEAVE_STALE_LOCK: &str = r#"
if [ $1 = check ] && [ ! -e $0.killed ]; then
    $RESTIC backup --stdin-from-command -- sh -c "echo $* > $0.killed; kill -9 \$PPID"
fi
exec $RESTIC "$@""#;

#[track_caller]
fn assert_fails(output: &CommandOutput, message: &str) {
    assert!(
        output.code == 1 && berth_harness::mentions(&output.stderr, message),
        "{output:?}"
    );
}

fn count_files(site: &Site, directory: &str) -> usize {
    fs::read_dir(site.repository.directory().join(directory))
        .unwrap()
        .count()
}

fn wait_for_status(site: &Site, text: &str, is_shown: bool) {
    until(text, BACKUP_TIMEOUT, || {
        let status = site.berth("--output json volume snapshots").stdout;
        (!status.is_empty() && status.contains(text) == is_shown).then_some(())
    });
}

#[test]
fn a_refused_setting_leaves_nothing_behind() {
    need_root();
    let site = Site::new(start_cluster(2), Repository::uninitialized());
    let key = site.repository.key_file();
    let refuse = |location: &str, message: &str| {
        assert_fails(
            &site.berth(&format!(
                "cluster set --backup-to {location} --backup-key {}",
                key.display()
            )),
            message,
        );
        assert!(!key.exists() && count_files(&site, "") == 0);
        assert_fails(&site.berth("cluster set --backup-keep 1h,1d,1w"), "backups are off");
    };
    site.docker_on(0, "volume create data").ok();
    refuse(
        crate::volumes::volume_path(&site.hosts, 0, "data").to_str().unwrap(),
        "inside Berth's data",
    );
    site.docker_on(0, "volume rm data").ok();
    refuse(
        &format!("{}/not/mounted", site.repository.location()),
        "cannot write to",
    );
    refuse(Repository::empty().location(), "wrong key");
    site.wrap_restic(1, "echo restic 0.14.0 compiled with go1.19.8");
    refuse(
        site.repository.location(),
        "has 0.14.0. On Debian 13 or later: apt install restic",
    );

    site.wrap_restic(1, r#"exec $RESTIC "$@""#);
    site.switch_on().ok();
    site.berth("cluster set --backup-to off").ok();
    assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    site.repository.restic(&["cat", "config", "--no-lock"]).ok();
}

/// <https://github.com/crmne/kamal-backup/issues/9>
#[test]
fn maintenance_reports_damage_and_outlives_a_stale_lock() {
    need_root();
    let site = Site::start(1);
    site.berth("volume policy data --max-pause 5m --force").ok();
    site.docker("volume create data").ok();
    site.write(0, "data", "file", "old");
    let old = site.back_up("data");
    site.write(0, "data", "file", "new");
    let new = site.back_up("data");

    site.wrap_restic(
        0,
        r#"case "$*" in *volume=data*) $RESTIC "$@"; exit 3;; esac; exec $RESTIC "$@""#,
    );
    assert_eq!(site.berth("volume backup data").code, 1);
    site.berth("volume policy data --mode off").ok();
    assert_eq!(
        site.snapshot_ids("data")[0],
        new,
        "an incomplete snapshot is not offered"
    );

    let damaged = site.repository.directory().join("snapshots").join("a".repeat(64));
    fs::write(&damaged, [0_u8; 100]).unwrap();
    site.berth("cluster set --backup-keep 0h,0d,0w").ok();
    wait_for_status(&site, "the repository is damaged", true);
    assert!(site.snapshot_ids("data").contains(&old), "nothing is deleted");
    fs::remove_file(damaged).unwrap();
    assert_fails(&site.berth("volume backup (cluster)"), "may be unreadable");

    site.wrap_restic(0, LEAVE_STALE_LOCK);
    follow(
        &site.hosts,
        0,
        &site.berth("volume snapshots"),
        "berth cluster set --backup-keep",
        &[],
    )
    .ok();
    wait_for_status(&site, "the repository is damaged", false);
    let check = fs::read_to_string(site.hosts.path(0, "bin/restic.killed")).unwrap();
    assert!(check.contains("--read-data-subset=1/30"), "{check}");
    assert_eq!(site.read_saved(&new, "data", "file"), "new");
    assert_eq!(site.snapshot_ids("data"), [new]);

    let config = site.repository.directory().join("config");
    fs::remove_file(&config).unwrap();
    assert_fails(&site.switch_on(), "config does not exist");
    assert!(!config.exists(), "an unmounted repository is not created again");
}

#[test]
fn snapshots_that_others_delete_are_missed_and_taken_again() {
    let site = Site::start(1);
    site.berth("volume policy data other --mode live --force").ok();
    for name in ["data", "other"] {
        site.docker_on(0, &format!("volume create {name}")).ok();
    }
    site.berth("volume backup").ok();
    let ids = site.snapshot_ids("data");
    site.repository
        .restic(&["forget", "--retry-lock=2m", "--keep-last=1"])
        .ok();
    assert_eq!(site.snapshot_ids("data"), [ids[0].as_str()], "its receipt stays");
    let (all, tag) = (site.repository.snapshots(), format!("berth-receipt={}", ids[0]));
    let receipt = all.iter().find(|one| one["tags"].to_string().contains(&tag)).unwrap();
    assert_eq!(receipt["summary"]["total_bytes_processed"], 0, "a repair could cut it");

    fs::remove_file(site.repository.directory().join("snapshots").join(&ids[0])).unwrap();
    site.berth("cluster set --backup-keep 1h,1d,1w").ok();
    wait_for_status(&site, "has deleted snapshots", true);
    wait_for_status(&site, "no longer in the repository", false);
    assert_eq!(site.snapshot_ids("data").len(), 1);
}

#[test]
fn a_new_ca_key_is_not_saved_where_removed_hosts_can_read_it() {
    need_root();
    let site = Site::start(1);
    site.berth("volume policy data --max-pause 5m --force").ok();
    site.docker("volume create data").ok();
    let snapshot = site.back_up("data");
    follow(
        &site.hosts,
        0,
        &site.berth("cluster rotate-ca"),
        "berth cluster set --backup-to off",
        &[],
    )
    .ok();
    site.berth("cluster rotate-ca").ok();
    assert!(
        site.snapshot_ids("data").contains(&snapshot),
        "the sealed key still opens"
    );
    site.switch_on().assert_fails("a new repository");
    let directory = site.repository.directory().with_file_name("second");
    let line = format!("cluster set --backup-to {}", directory.display());
    site.berth(&line).assert_fails("a new --backup-key");
    site.berth(&format!("{line} --backup-key {}.key", directory.display()))
        .ok();

    assert!(site.switch_on().ok().contains("can still be restored"));
    assert!(site.snapshot_ids("data").contains(&snapshot));
    site.berth("volume backup").assert_fails("backups are off");
    let resumed = site.berth(&format!("{line} --backup-key {}.key", directory.display()));
    assert!(resumed.ok().contains("backups go to"));
}
