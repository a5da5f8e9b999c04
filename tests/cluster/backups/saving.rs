//! `berth volume backup`, `berth volume policy` and the schedule.

use std::path::PathBuf;

use serde_json::Value;

use super::{BACKUP_TIMEOUT, Site};
use crate::network::{expect_eq, expect_that};
use crate::volumes::volume_path;

fn back_up(site: &Site, names: &str) -> Vec<Value> {
    serde_json::from_str(site.berth(&format!("volume backup -o json {names}")).ok()).unwrap()
}

fn saved_file(site: &Site, result: &Value) -> String {
    site.read_saved(
        result["snapshot"].as_str().unwrap(),
        result["volume"].as_str().unwrap(),
        "file",
    )
}

fn mirror_path(site: &Site, volume: &str) -> PathBuf {
    let data = volume_path(&site.hosts, 0, volume);
    data.ancestors().nth(2).unwrap().join("._mirrors").join(volume)
}

#[test]
fn policies_decide_what_a_single_host_saves() {
    let site = Site::start(1);
    site.docker_on(0, "volume create -o type=tmpfs -o device=tmpfs memory")
        .ok();
    site.docker_on(
        0,
        "run -d -v data:/a -v wal:/b -v uploads:/c -v cache:/d -v /anonymous app sleep 1000",
    )
    .ok();
    site.berth("volume policy upload --mode live")
        .assert_fails("no host has a volume upload");
    site.berth("volume policy data --every 1s")
        .assert_fails("between 10s and 31d");
    assert!(
        site.berth("volume policy uploads --mode live")
            .stderr
            .contains("can be saved corrupt")
    );
    site.berth("volume policy cache future --mode off --force").ok();
    site.berth("volume policy data --mode pause").ok();
    site.berth("volume policy data wal --max-pause 2m").ok();
    assert_eq!(
        site.berth("volume policy data").ok().trim(),
        "data: every 1h, with a pause of at most 2m"
    );
    assert_eq!(
        site.berth("volume policy (cluster) --every 2h").ok().trim(),
        "(cluster): every 2h"
    );
    site.berth("volume policy (cluster) --mode off")
        .assert_fails("only --every");
    site.write(0, "uploads", "file", "picture");

    let results = back_up(&site, "");
    let names: Vec<_> = results
        .iter()
        .map(|result| result["volume"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["data", "uploads", "wal", "(cluster)"]);
    assert_eq!(results[0]["snapshot"], results[2]["snapshot"]);
    assert!(results[0]["pause_ms"].is_u64() && results[1]["pause_ms"].is_null());
    assert_eq!(saved_file(&site, &results[1]), "picture");
    let refused = site.berth("volume backup cache memory typo");
    for reason in ["its backup mode is off", "it is in memory", "typo: no such volume"] {
        refused.assert_fails(reason);
    }

    site.berth("volume policy wal --mode off").ok();
    expect_eq(
        || ["data", "uploads", "wal"].map(|name| mirror_path(&site, name).exists()),
        [true, false, false],
    );
    site.berth("cluster set --backup-to off").ok();
    site.berth("volume backup").assert_fails("backups are off");
    expect_eq(|| mirror_path(&site, "data").exists(), false);
}

/// <https://github.com/coollabsio/coolify/issues/7779>
#[test]
fn manual_backup_is_newer_than_its_request_and_reports_failures() {
    let site = Site::start(1);
    let scheduled = site.hosts.pause_at(0, "backup-thawed");
    site.berth("volume policy data --every 10s --max-pause 2m --force").ok();
    site.docker_on(0, "run -d -v data:/a app sleep 1000").ok();
    scheduled.wait_until_reached();
    site.berth("volume policy data --every 1h").ok();
    site.write(0, "data", "file", "after the scheduled pause");
    let mut manual = site.spawn(0, "volume backup data");
    expect_that(|| manual.output(), |output| output.contains("waiting"));
    drop(scheduled);
    assert!(manual.wait(BACKUP_TIMEOUT).success(), "{}", manual.output());
    let output = manual.output();
    let id = &output.split_once("snapshot ").unwrap().1[..8];
    assert_eq!(site.read_saved(id, "data", "file"), "after the scheduled pause");

    site.wrap_restic(
        0,
        r#"case "$*" in *version*|*--no-lock*) exec $RESTIC "$@";; esac; echo 'Fatal: out of order' >&2; exit 1"#,
    );
    site.berth("volume backup data").assert_fails("out of order");
    // A retry that continued towards a freeze would hang here.
    let _mirrored = site.hosts.pause_at(0, "backup-mirrored");
    site.berth("volume backup data").assert_fails("out of order");
}

#[test]
fn every_copy_of_a_name_is_saved_and_a_dead_host_is_named() {
    let mut site = Site::start(3);
    site.berth("volume policy data --max-pause 5m --force").ok();
    for index in [1, 2] {
        site.docker_on(index, "volume create data").ok();
        site.write(index, "data", "file", &index.to_string());
    }
    let files: Vec<_> = back_up(&site, "data")
        .iter()
        .map(|result| saved_file(&site, result))
        .collect();
    assert_eq!(files, ["1", "2"]);

    let begun = site.hosts.pause_at(2, "backup-begun");
    let mut manual = site.spawn(0, "volume backup data");
    begun.wait_until_reached();
    expect_that(|| manual.output(), |output| output.contains("data on host2: "));
    site.hosts.power_off(2);
    let unconfirmed = site.berth("volume restore --lost");
    assert_ne!(unconfirmed.code, 0, "its lease hides the loss: {unconfirmed:?}");
    assert_eq!(manual.wait(BACKUP_TIMEOUT).code(), Some(1));
    for line in ["data on host1: snapshot", "data on host2: no snapshot is confirmed"] {
        assert!(manual.output().contains(line), "{}", manual.output());
    }
    site.berth("volume backup data").assert_fails("data on host2: host2 ");
}
