//! No backup, restore, promotion or move crosses or leaves a volume's disk in silence.

use std::path::PathBuf;

use berth_harness::{need_root, unmount_below};

use super::*;
use crate::network::{assert_prints, expect_eq};

/// The mounts in the first host's volumes. They end before that host's disk does.
struct Mounts<'a>(&'a Site);

impl Mounts<'_> {
    fn volumes(&self) -> PathBuf {
        self.0.hosts.path(0, "data/engine/volumes")
    }

    /// Creates a volume, and mounts a directory with the same files at a path relative to the volume's directory.
    fn create(&self, volume: &str, path: &str) {
        self.0.docker_on(0, &format!("volume create {volume}")).ok();

        let script = r#"mkdir -p "$1" && cp -a "$1" "$0" && mount --bind "$0" "$1""#;
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command.arg(self.0.hosts.path(0, &format!("data/disk-{volume}")));
        command.arg(self.volumes().join(volume).join(path));
        run(&mut command, BACKUP_TIMEOUT).ok();
    }
}

impl Drop for Mounts<'_> {
    fn drop(&mut self) {
        unmount_below(&self.volumes());
    }
}

#[test]
fn backups_and_restores_name_the_disks_of_a_volume() {
    need_root();
    let site = Site::start_on(1, FileSystem::Ext4);
    let mounts = Mounts(&site);

    mounts.create("inner", "_data/videos");
    site.write(0, "inner", "file", "saved");
    site.berth("volume policy inner --mode live").ok();
    assert_prints(
        &site.berth("volume backup inner"),
        1,
        &["lacks the files", "_data/videos"],
    );
    assert_eq!(
        site.read_saved(&site.snapshot_ids("inner")[0], "inner", "file"),
        "saved"
    );

    mounts.create("whole", "");
    site.back_up("whole");
    assert_prints(&site.berth("volume restore whole --yes"), 1, &["is a mount point"]);

    mounts.create("own", "_data");
    let container = "run -d --name db --stop-signal KILL -v own:/data app sleep 10000";
    site.docker_on(0, container).ok();
    site.back_up("own");
    let unchanged = site.berth("volume restore own");
    assert!(!unchanged.stderr.contains("newer"), "{unchanged:?}");

    // A snapshot's time has whole seconds, so the first writes may not count.
    let write_is_named = || {
        site.write(0, "own", "file", "later");
        site.berth("volume restore own").stderr.contains("newer")
    };
    expect_eq(write_is_named, true);
    let notes = ["leaves the disk", "newer than the snapshot"];
    assert_prints(&site.berth("volume restore own"), 1, &notes);

    // The disk returns with its old copy, and is then no reason to wait.
    site.berth("volume restore own --yes").ok();
    site.docker_on(0, "stop db").ok();
    let volumes = site.docker_on(0, "volume ls -q");
    let old_copy = volumes
        .ok()
        .lines()
        .find(|name| name.starts_with("own.moved-"))
        .unwrap();
    site.berth(&format!("volume promote --replace {old_copy}")).ok();
    site.docker_on(0, "start db").ok();
    assert_eq!(site.docker_on(0, "exec db cat /data/file").ok(), "later");
}

#[test]
fn a_move_names_the_disk_that_it_leaves() {
    need_root();
    let site = Site::start_on(3, FileSystem::Ext4);
    let mounts = Mounts(&site);
    mounts.create("own", "_data");
    mounts.create("whole", "");

    // The scheduler moves only the volumes that the host has reported.
    let are_reported = || site.berth("drain host0").stderr.contains("own, whole");
    expect_eq(are_reported, true);

    let expected = ["volume own has left the disk", "volume whole stays", "is a mount point"];
    assert_prints(&site.berth("drain --volumes host0"), 1, &expected);
}
