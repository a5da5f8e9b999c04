//! A server that is away for less than the stated limits fails no backup and no restore.

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;

use berth_harness::Repository;

use super::Site;
use crate::start_cluster;
use crate::volumes::volume_path;

#[test]
fn a_dropped_sftp_session_is_opened_again() {
    let site = Site::new(start_cluster(1), Repository::empty());
    let [ssh, cut, away] = ["ssh", "ssh.cut", "ssh.away"].map(|name| site.hosts.path(0, "bin").join(name));
    fs::write(&ssh, include_str!("ssh.sh")).unwrap();
    fs::set_permissions(ssh, fs::Permissions::from_mode(0o755)).unwrap();
    site.berth(&format!(
        "cluster set --backup-to sftp:backups:{}",
        site.repository.arguments()
    ))
    .ok();
    site.berth("volume policy data --mode live --force").ok();
    site.docker_on(0, "volume create data").ok();
    let mut rows = vec![0; 2 << 20];
    fs::File::open("/dev/urandom").unwrap().read_exact(&mut rows).unwrap();
    let file = |volume: &str| volume_path(&site.hosts, 0, volume).join("rows");
    fs::write(file("data"), &rows).unwrap();

    for line in ["volume backup data", "volume restore data --as trial --yes"] {
        fs::write(&cut, "").unwrap();
        site.berth(line).ok();
        assert!(!cut.exists() && !away.exists(), "{line} met no outage");
    }
    assert!(fs::read(file("trial")).unwrap() == rows);
}
