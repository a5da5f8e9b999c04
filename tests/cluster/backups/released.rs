//! Recovers from a repository that version 0.2.0 (64ab2f8d) has written.
//!
//! Its one host had the key `/greeting`, the secret `token`, the service `web` with no replicas and the image
//! `fixture`, and two volumes: `data` in mode `pause` with three snapshots, and `uploads` in mode `live`.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use berth_harness::{Hosts, Repository, run};

use super::{BACKUP_TIMEOUT, Site};
use crate::network::expect_eq;
use crate::volumes::volume_path;

/// The directories `data`, `index` and `snapshots` of a [`Repository::empty`].
const ARCHIVE: &str = include_str!("released-0.2.0.tar.gz.base64");

#[test]
fn a_repository_of_0_2_0_brings_its_cluster_back() {
    let site = Site::new(Hosts::start(&crate::berth(), 1), Repository::empty());
    let mut unpack = Command::new("sh");
    unpack.args(["-c", r#"echo "$0" | base64 -d | tar -xz"#, ARCHIVE]);
    run(unpack.current_dir(site.repository.directory()), BACKUP_TIMEOUT).ok();

    site.berth(&format!("recover {}", site.repository.arguments())).ok();
    site.berth("volume restore --lost --yes").ok();
    assert_eq!(site.berth("get /greeting").ok(), "hello");
    site.docker("image inspect fixture").ok();
    assert_eq!(
        [site.read(0, "data", "rows"), site.read(0, "uploads", "picture")],
        ["second\n", "cat\n"]
    );
    let data = volume_path(&site.hosts, 0, "data");
    let rows = fs::metadata(data.join("rows")).unwrap();
    assert_eq!((rows.uid(), rows.mode() & 0o777, rows.nlink()), (999, 0o640, 2));
    assert_eq!(fs::read_link(data.join("latest")).unwrap().as_os_str(), "rows");
    assert_eq!(site.docker("volume inspect -f {{.Labels.team}} data").ok(), "shop");

    site.docker("service update -d --no-resolve-image --image app --replicas 1 web")
        .ok();
    let secret = || {
        let task = site.docker_on(0, "ps -q -f name=web").stdout;
        site.docker_on(0, &format!("exec {task} cat /run/secrets/token")).stdout
    };
    expect_eq(secret, "sesame");

    let first = site.snapshot_ids("data").remove(1);
    site.berth(&format!("volume restore data --as trial --yes --snapshot {first}"))
        .ok();
    assert_eq!(site.read(0, "trial", "rows"), "first\n");
}
