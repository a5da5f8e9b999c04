//! Files that are hard to save: renamed meanwhile, with the longest paths, or without copy-on-write.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Command;

use berth_harness::{FileSystem, run, until};

use super::{BACKUP_TIMEOUT, Site};
use crate::volumes::volume_path;

fn run_in_volume(site: &Site, volume: &str, script: &str) -> String {
    let mut command = Command::new("bash");
    command
        .args(["-ec", script])
        .current_dir(volume_path(&site.hosts, 0, volume));
    run(&mut command, BACKUP_TIMEOUT).ok().to_owned()
}

fn is_open_in_any_process(name: &str) -> bool {
    let entries = |directory: std::path::PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    let mut descriptors = entries("/proc".into()).flat_map(|process| entries(process.path().join("fd")));
    descriptors.any(|descriptor| fs::read_link(descriptor.path()).is_ok_and(|path| path.ends_with(name)))
}

#[test]
fn a_file_that_is_renamed_during_a_live_backup_is_no_error() {
    let site = Site::start(1);
    site.berth("volume policy data --mode live --force").ok();
    site.docker_on(0, "volume create data").ok();
    // restic opens the upload, and then waits for its two readers until these files are cut.
    let upload = format!("c-{}.part", std::process::id());
    run_in_volume(
        &site,
        "data",
        &format!("truncate -s 1T a b; touch {upload}; echo kept > d"),
    );
    let mut backup = site.spawn(0, "volume backup data");
    until("restic to open the upload", BACKUP_TIMEOUT, || {
        is_open_in_any_process(&upload).then_some(())
    });
    run_in_volume(&site, "data", &format!("mv {upload} c.jpg; truncate -s 0 a b"));
    assert!(backup.wait(BACKUP_TIMEOUT).success(), "{}", backup.output());
    assert_eq!(site.read_saved(&site.snapshot_ids("data")[0], "data", "d"), "kept\n");
}

#[test]
fn the_longest_path_returns_and_a_longer_one_is_named() {
    // With `db/_data/`, that leaves 86 bytes for a name.
    const DESCEND: &str = "for level in {1..40}; do name=$(printf %099d $level); mkdir -p $name; cd -P $name; done";
    let site = Site::start(1);
    site.berth("volume policy db --max-pause 5m --force").ok();
    site.docker_on(0, "volume create db").ok();
    run_in_volume(
        &site,
        "db",
        &format!("echo top > rows; {DESCEND}; echo deep > $(printf %086d 0)"),
    );
    site.berth("volume backup db").ok();

    run_in_volume(&site, "db", &format!("{DESCEND}; echo lost > $(printf %087d 0)"));
    let warning = r#"longer than 4,095 bytes: 1, of which one begins with "db/_data/000"#;
    for mode in ["pause", "live"] {
        site.berth(&format!("volume policy db --mode {mode}")).ok();
        site.berth("volume backup db").assert_fails(warning);
        site.berth(&format!("volume restore db --as {mode} --yes")).ok();
        let contents = run_in_volume(&site, mode, &format!("cat rows; {DESCEND}; cat *"));
        assert_eq!(contents, "top\ndeep");
    }
    let status = site.berth("volume snapshots");
    let text = format!("{}{}", status.stdout, status.stderr);
    assert!(status.code == 1 && text.contains("4,095 bytes"), "{status:?}");
}

#[test]
fn a_file_without_copy_on_write_is_cloned_too() {
    const SIZE: u64 = 64 << 20;
    if !fs::read_to_string("/proc/filesystems").unwrap().contains("btrfs") {
        berth_harness::report_skip("the kernel has no Btrfs");
        return;
    }
    let mut site = Site::start_on(1, FileSystem::Btrfs);
    site.berth("volume policy data --max-pause 5m --force").ok();
    site.docker_on(0, "volume create data").ok();
    run_in_volume(
        &site,
        "data",
        &format!("chattr +C .; yes | head -c {SIZE} > table; sync table"),
    );
    let counters = format!("/proc/{}/io", site.hosts.process(0).id());
    let written = || -> u64 {
        let text = fs::read_to_string(&counters).unwrap();
        let bytes = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        bytes.unwrap().parse().unwrap()
    };
    let table = File::options()
        .write(true)
        .open(volume_path(&site.hosts, 0, "data").join("table"));
    let (table, before) = (table.unwrap(), written());
    for change in ["first", "second"] {
        table.write_all_at(change.as_bytes(), 0).unwrap();
        assert!(
            site.read_saved(&site.back_up("data"), "data", "table")
                .starts_with(change)
        );
    }
    assert!(written() - before < SIZE, "{} bytes were written", written() - before);
}
