//! Kills berth or restic, or cuts the power, at each step of a backup and a restore of two volumes.
//!
//! A case is named `FAULT:POINT`. A restore on another host adds `:source` or `:target`, the host with the fault.

mod repository;
mod testbed;

use berth_harness::{Process, request_unix, until};
use serde_json::Value;

use self::testbed::{Fault, SET, Testbed, read_version};
use super::{BACKUP_TIMEOUT, Site, begin_case};
use crate::network::{expect_eq, expect_that};
use crate::volumes::{volume_names, volume_path};

/// The points before a snapshot is complete, in their order.
const UNSAVED_POINTS: [&str; 9] = [
    "backup-begun",
    "backup-mirroring",
    "backup-mirrored",
    "backup-frozen",
    "backup-copied",
    "backup-thawed",
    "restic-upload",
    "restic-upload-ended",
    "backup-stored",
];
const SAVED_POINTS: [&str; 4] = [
    "restic-receipt-ended",
    "backup-saved",
    "cluster-exported",
    "cluster-images-saved",
];

/// The points of a restore: the target's before the commit, then the source's, then the target's again.
const DOWNLOAD_POINTS: [&str; 5] = [
    "restore-begun",
    "restic-download",
    "restic-download-ended",
    "restore-downloaded",
    "restore-verified",
];
const SOURCE_POINTS: [&str; 4] = [
    "restore-committed",
    "restore-stopped",
    "restore-marked",
    "restore-set-aside",
];
const INSTALL_POINTS: [&str; 2] = ["restore-installed", "restore-resuming"];

/// The cases outside the full run.
const DEFAULT_CASES: [&str; 7] = [
    "Berth:backup-frozen",
    "Restic:restic-upload",
    "Power:backup-stored",
    "Restic:restic-download",
    "Power:restore-set-aside",
    "Berth:restore-marked:source",
    "Power:restore-installed:target",
];

/// Yields the selected cases, and prints each as it begins.
fn cases(points: Vec<&'static str>, suffix: &'static str) -> impl Iterator<Item = (Fault, &'static str)> {
    let all = points
        .into_iter()
        .flat_map(|point| Fault::ALL.map(|fault| (fault, point)));
    all.filter(move |(fault, point)| {
        let has_process = match fault {
            Fault::Berth | Fault::Power => true,
            Fault::Freezer | Fault::BerthAndFreezer => is_frozen_at(point),
            Fault::Restic => point.starts_with("restic-"),
        };
        // Nothing would end the target's wait inside restic.
        let is_endless = point.starts_with("restic-") && suffix == ":source";
        let name = format!("{fault:?}:{point}{suffix}");
        has_process && !is_endless && begin_case(&name, DEFAULT_CASES.contains(&name.as_str()))
    })
}

fn is_frozen_at(point: &str) -> bool {
    matches!(point, "backup-frozen" | "backup-copied")
}

#[track_caller]
fn assert_fails(client: &mut Process) {
    assert_eq!(client.wait(BACKUP_TIMEOUT).code(), Some(1), "{}", client.output());
}

fn assert_saved(site: &Site, snapshot: &str, version: u64) {
    let target = tempfile::tempdir().unwrap();
    site.repository.restore(snapshot, target.path());
    assert_eq!(
        SET.map(|name| read_version(&target.path().join(name).join("_data"))),
        [Some(version); 2]
    );
}

fn back_up_despite(bed: &mut Testbed, fault: Fault, point: &str) {
    let (users, earlier) = (bed.expect_users(), bed.site.snapshot_ids("data"));
    let version = bed.write_next_version();
    let line = if point.starts_with("cluster-") {
        "volume backup"
    } else {
        "volume backup data"
    };
    let pause = bed.site.hosts.pause_at(0, point);
    let mut client = bed.site.spawn(0, line);
    pause.wait_until_reached();
    assert_eq!(bed.site.has_frozen_container(0), is_frozen_at(point));
    let stored = bed.site.repository.snapshots();
    bed.inject(fault, 0, pause);
    if matches!(fault, Fault::Restic | Fault::Freezer) {
        assert_fails(&mut client);
    }
    client.wait(BACKUP_TIMEOUT);
    assert!(
        bed.expect_users() == users || fault == Fault::Power,
        "a container was restarted"
    );
    assert_eq!(bed.versions(0), [Some(version); 2]);

    // The files are unchanged, so this must not trust what the mirror has lost.
    bed.site.berth(line).ok();
    let offered = bed.site.snapshot_ids("data");
    assert!(earlier.iter().all(|id| offered.contains(id)) && offered.len() > earlier.len());
    for id in offered.iter().filter(|id| !earlier.contains(id)) {
        let is_interrupted = stored.iter().any(|snapshot| snapshot["id"] == id.as_str());
        assert!(!(is_interrupted && UNSAVED_POINTS.contains(&point)), "{id} is offered");
        assert_saved(&bed.site, id, version);
    }
}

/// <https://github.com/Dokploy/dokploy/issues/4263>
#[test]
fn interrupted_backup_leaves_nothing_frozen_and_can_be_repeated() {
    let mut bed = Testbed::start(1);
    for (fault, point) in cases([&UNSAVED_POINTS[..], &SAVED_POINTS[..]].concat(), "") {
        back_up_despite(&mut bed, fault, point);
    }
    assert_saved(&bed.site, &bed.first_snapshot, Testbed::FIRST_VERSION);
    bed.site.berth("volume backup").ok();
    bed.site.repository.restic(&["check", "--no-lock", "--read-data"]).ok();
    repository::check_full_missing_and_damaged(&mut bed);
}

fn wait_for_restores(site: &Site) {
    until("all restores to end", BACKUP_TIMEOUT, || {
        let response = request_unix(
            &site.hosts.path(0, "berth.sock"),
            "GET",
            "/berth/backups/restores",
            &[],
            b"",
        );
        let restores: Vec<Value> = serde_json::from_slice(&response.ok()?.body).ok()?;
        let has_ended = |one: &Value| matches!(one["phase"].as_str().unwrap(), "done" | "failed");
        restores.iter().all(has_ended).then_some(())
    });
}

/// Checks that the replaced data is whole in one old copy of each volume, and removes those.
fn remove_old_copies(site: &Site, host: u8, version: u64) {
    let list = || {
        Vec::from_iter(
            volume_names(&site.hosts, host)
                .into_iter()
                .filter(|name| name.contains(".moved-")),
        )
    };
    let names = expect_that(list, |names| names.len() == SET.len());
    for name in &names {
        assert_eq!(
            read_version(&volume_path(&site.hosts, host, name)),
            Some(version),
            "{name}"
        );
    }
    site.docker_on(host, &format!("volume rm {}", names.join(" "))).ok();
}

fn restore_despite(bed: &mut Testbed, fault: Fault, point: &str, target: u8, victim: u8) {
    let (source, version) = (bed.owner, bed.write_next_version());
    let line = format!(
        "volume restore data --yes --snapshot {} --to host{target}",
        bed.first_snapshot
    );
    let pause = bed
        .site
        .hosts
        .pause_at(if SOURCE_POINTS.contains(&point) { source } else { target }, point);
    let mut client = bed.site.spawn(0, &line);
    pause.wait_until_reached();
    bed.inject(fault, victim, pause);
    client.wait(BACKUP_TIMEOUT);
    wait_for_restores(&bed.site);

    // After the commit, a restore must finish by itself.
    let restored = [Some(Testbed::FIRST_VERSION); 2];
    if fault == Fault::Restic || (DOWNLOAD_POINTS.contains(&point) && bed.versions(target) != restored) {
        assert_fails(&mut client);
        bed.expect_users();
        assert_eq!(bed.versions(source), [Some(version); 2]);
        bed.site.berth(&line).ok();
        wait_for_restores(&bed.site);
    }
    bed.owner = target;
    bed.expect_users();
    assert_eq!(bed.versions(target), restored, "{}", client.output());
    remove_old_copies(&bed.site, source, version);
    for host in [source, target] {
        assert_eq!(
            volume_names(&bed.site.hosts, host).len(),
            if host == target { SET.len() } else { 0 }
        );
        let staged = bed.site.hosts.path(host, "data/engine/volumes/._restores");
        expect_eq(|| staged.read_dir().map_or(0, Iterator::count), 0_usize);
    }
}

fn restore_points() -> Vec<&'static str> {
    [&DOWNLOAD_POINTS[..], &SOURCE_POINTS[..], &INSTALL_POINTS[..]].concat()
}

#[test]
fn interrupted_restore_in_place_overwrites_nothing() {
    let mut bed = Testbed::start(1);
    for (fault, point) in cases(restore_points(), "") {
        restore_despite(&mut bed, fault, point, 0, 0);
    }
}

/// The set goes back and forth between `host1` and `host2`.
#[test]
fn interrupted_restore_on_another_host_overwrites_nothing() {
    let mut bed = Testbed::start(3);
    for side in [":source", ":target"] {
        for (fault, point) in cases(restore_points(), side) {
            let target = 3 - bed.owner;
            let victim = if side == ":source" { bed.owner } else { target };
            restore_despite(&mut bed, fault, point, target, victim);
        }
    }
}
