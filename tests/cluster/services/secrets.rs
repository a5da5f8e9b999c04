//! Secrets and configs reach their tasks, and no disk.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use berth_harness::{Swarm, run};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

use super::*;

const PASSWORD: &str = "open-sesame-471108";

#[test]
fn secrets_and_configs_are_read_only_files_with_owners_and_limits() {
    let cluster = Fixture::start();
    let large = "x".repeat(999 * 1024);
    cluster.create_data("secret", "password", PASSWORD).ok();
    cluster.create_data("secret", "own", PASSWORD).ok();
    cluster.create_data("config", "settings", &large).ok();
    for (kind, name, size, status) in [
        ("secrets", "password", 1, 409),
        ("secrets", "a/b", 1, 400),
        ("secrets", "empty", 0, 400),
        ("secrets", "large", 500 * 1024, 400),
        ("configs", "large", 1_000 * 1024, 400),
    ] {
        let spec = json!({"Name": name, "Data": BASE64_STANDARD.encode("x".repeat(size))});
        let response = cluster.post(&format!("/{kind}/create"), &spec);
        assert_eq!(response.status, status, "{kind} {name}: {}", response.text());
    }
    assert_eq!(
        cluster.get("/secrets/password").json()["Spec"],
        json!({"Name": "password", "Labels": {}})
    );
    assert!(cluster.get("/configs/settings").json()["Spec"]["Data"] == BASE64_STANDARD.encode(&large));

    let flags = "--secret password --secret src=own,target=/etc/own,uid=1000,gid=2000,mode=0400 --config settings";
    let task = cluster.run_service("db", 1, &format!("{flags} {IDLE}")).remove(0);
    for (path, content, access) in [
        ("/run/secrets/password", PASSWORD, (0, 0, 0o444)),
        ("/etc/own", PASSWORD, (1_000, 2_000, 0o400)),
        ("/settings", large.as_str(), (0, 0, 0o444)),
    ] {
        let file = std::fs::metadata(task.path(path)).unwrap();
        assert_eq!((file.uid(), file.gid(), file.mode() & 0o777), access, "{path}");
        assert!(task.read(path) == content, "{path}");
        cluster
            .docker_on(task.host.unwrap(), &format!("exec {} touch {path}", task.container))
            .assert_fails("Read-only file system");
    }
    let removals = ["secret rm password", "config rm settings"];
    for line in removals {
        cluster.docker(line).assert_fails("is in use by the following service");
    }
    cluster.docker("service rm db").ok();
    for line in removals {
        cluster.docker(line).ok();
    }
}

/// The files at or below `path` that contain `text`, one per line.
fn files_containing(path: &Path, text: &str) -> String {
    let mut find = Command::new("find");
    find.arg(path)
        .args(["-xdev", "-type", "f", "-exec", "grep", "-lF", text, "{}", "+"]);
    run(&mut find, TIMEOUT).stdout
}

fn assert_password_is_on_no_disk(cluster: &Fixture) {
    let hosts = cluster.hosts();
    let backup = hosts.path(0, "backup");
    hosts.run_berth(0, &["backup", backup.to_str().unwrap()]).ok();
    let keys = crate::join::cluster_key_request(hosts, "GET", "?recursive=true", "").text();
    // The same searches find the secret's name.
    assert!(keys.contains("db-password"));
    assert_ne!(files_containing(&hosts.path(3, "data"), "db-password"), "");
    for text in [PASSWORD.to_owned(), BASE64_STANDARD.encode(PASSWORD)] {
        assert!(!keys.contains(&text));
        assert_eq!(files_containing(&backup, &text), "");
        for index in [0, 3] {
            assert_eq!(files_containing(&hosts.path(index, "data"), &text), "");
            assert!(!hosts.log(index).contains(&text));
        }
    }
}

#[test]
fn secret_is_encrypted_at_rest_and_reaches_a_gateway_across_a_ca_rotation() {
    let cluster = Fixture::new(Swarm::berth(crate::start_cluster(4)));
    let file = cluster.write_file("password", PASSWORD);
    cluster.docker_on(3, &format!("secret create db-password {file}")).ok();
    let old = cluster.run_service("db", 4, &format!("--mode global --secret db-password {IDLE}"));
    assert_password_is_on_no_disk(&cluster);

    // The scratch directory may be a tmpfs too, so also compare the devices.
    let (directory, file) = (
        cluster.swarm.path(3, "run/secrets"),
        old[3].path("/run/secrets/db-password"),
    );
    let device = |path: &Path| std::fs::metadata(path).ok().map(|metadata| metadata.dev());
    let tmpfs = device(Path::new(&file));
    assert_eq!(statfs(file.as_str()).unwrap().filesystem_type(), TMPFS_MAGIC);
    assert_eq!(device(&directory), tmpfs);
    assert_ne!(device(&cluster.swarm.path(3, "run")), tmpfs);
    assert_eq!(std::fs::metadata(&directory).unwrap().mode() & 0o777, 0o700);

    cluster.hosts().run_berth(0, &["cluster", "rotate-ca"]).ok();
    crate::put_key(cluster.hosts(), 0, "rotated", "yes");
    cluster.create_data("secret", "later", "sealed with the new key").ok();
    cluster
        .update("db", "-d --update-parallelism 0 --secret-add later")
        .ok();
    for task in cluster.expect_replaced("db", &old) {
        assert_eq!(task.read("/run/secrets/db-password"), PASSWORD);
        assert_eq!(task.read("/run/secrets/later"), "sealed with the new key");
    }
    assert!(!cluster.swarm.path(3, "data/cluster/ca-key.pem").exists());

    cluster.docker("service rm db").ok();
    cluster.docker("secret rm db-password later").ok();
    expect_eq(|| files_containing(&directory, PASSWORD), "");
    expect_that(
        || crate::network::stored_documents(cluster.hosts(), "secret-data"),
        Vec::is_empty,
    );
}
