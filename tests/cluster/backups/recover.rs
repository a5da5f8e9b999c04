//! `berth recover`: after the loss of all hosts, and as a drill beside them.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use berth_harness::{
    CommandOutput, FileSystem, Hosts, Project, RESTIC, Repository, import_small_postgres_image, query_postgres,
    query_postgres_at, request_within, run,
};
use serde_json::{Value, json};

use super::{BACKUP_TIMEOUT, Site};
use crate::network::{assert_prints, expect_eq, expect_that, start_encrypted};
use crate::power::{boot, cut_power, kill_host};
use crate::services::fixture::run_line;
use crate::{TIMEOUT, cluster_docker_cli, containers_running_on, expect_recorded_as_running, host_list};

const PAGE: &str = include_str!("../../../docs/operate/recover.md");

const SHOP: &str = r#"
secrets:
  token: {file: ./token}
services:
  db:
    image: postgres
    ports: ["5432:5432"]
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 200ms}}
  migration: {image: app, command: "true"}
  web:
    build: web
    command: httpd -f -h /www
    stop_signal: SIGKILL
    ports: ["8080:80"]
    secrets: [token]
    volumes: ["./static:/www/static:ro"]
    depends_on:
      migration: {condition: service_completed_successfully}
    deploy: {replicas: 3, update_config: {monitor: 200ms, parallelism: 3}}
volumes:
  data:
"#;

fn add_machine(site: &mut Site) -> u8 {
    let index = site.hosts.add_host();
    site.hosts.install_restic(index);
    index
}

fn cluster_docker(site: &Site, index: u8, line: &str) -> CommandOutput {
    run_line(&cluster_docker_cli(&site.hosts, index), line)
}

fn socket_url(site: &Site, index: u8, name: &str) -> String {
    format!("unix://{}", site.hosts.path(index, name).display())
}

/// Runs a block of the page on a host that has only the key and the credentials.
fn follow(site: &Site, index: u8, block: &str) -> CommandOutput {
    let (directory, key) = (site.hosts.path(index, "home"), site.repository.key_file());
    fs::create_dir_all(&directory).unwrap();
    fs::copy(&key, directory.join("shop.key")).unwrap();
    fs::write(
        directory.join("s3.env"),
        fs::read(key.with_file_name("s3.env")).unwrap_or_default(),
    )
    .unwrap();
    let block = block
        .replace("s3:https://s3.example.com/shop", site.repository.location())
        .replace("-H cluster", &format!("-H {}", socket_url(site, index, "cluster.sock")));
    let berth = site.hosts.binary().program().display();
    let script = format!(r#"berth() {{ {berth} "$@"; }}; restic() {{ {RESTIC} --no-cache "$@"; }}; {block}"#);
    let mut shell = Command::new("sh");
    shell.args(["-ec", &script]).current_dir(directory).stdin(Stdio::null());
    shell.env("BERTH_HOST", socket_url(site, index, "berth.sock"));
    let output = site.hosts.lan.on_host(index, || run(&mut shell, BACKUP_TIMEOUT));
    output.ok();
    output
}

fn write_version(shop: &Project, version: &str) {
    for file in ["web/index.html", "static/file", "token"] {
        shop.write(file, version);
    }
}

/// Waits until the new hosts serve the image, the copied bind and the secret of one release.
#[track_caller]
fn expect_version(site: &Site, version: &str) {
    let lan = &site.hosts.lan;
    for (index, path) in [(3, "/"), (4, "/static/file"), (5, "/")] {
        let get = || {
            request_within(
                SocketAddr::new(lan.address(index), 8080),
                "GET",
                path,
                &[],
                b"",
                TIMEOUT / 10,
            )
        };
        expect_eq(
            || {
                lan.run_in_bridge_netns(get)
                    .map(|response| response.text())
                    .unwrap_or_default()
            },
            version,
        );
    }
    expect_eq(
        || cluster_docker(site, 3, "exec shop-web-1 cat /run/secrets/token").stdout,
        version,
    );
}

#[test]
fn three_new_hosts_bring_a_project_back_by_following_the_page() {
    assert!(PAGE.split_whitespace().count() <= 400);
    let blocks = Vec::from_iter(
        PAGE.split("```sh\n")
            .skip(1)
            .map(|rest| rest.split_once("```").unwrap().0),
    );
    let [recover, join, restore, switch_on, check, stock_restic] = blocks[..] else {
        panic!("{blocks:?}")
    };
    let hosts = start_encrypted();
    let repository = Repository::empty().served_by_s3(&hosts.lan);
    let mut site = Site::new(hosts, repository);
    import_small_postgres_image(&site.hosts);
    let shop = Project::new(&site.hosts, "shop", SHOP);
    shop.write("web/Dockerfile", "FROM app\nCOPY index.html /www/");
    for version in ["one", "two"] {
        write_version(&shop, version);
        shop.compose("up -d --copy-binds").ok();
    }
    query_postgres(&site.hosts.lan, "insert into ledger select generate_series(1, 1000)");
    let migration = site.docker("service ps -q shop_migration");
    shop.compose("protect").ok();
    site.switch_on().ok();
    site.berth("volume policy shop_data --force --max-pause 10m").ok();
    site.berth("volume backup").ok();
    let snapshot = site.snapshot_ids("shop_data").remove(0);
    for index in 0..3 {
        site.hosts.lan.isolate(index);
        kill_host(&mut site.hosts, index);
        add_machine(&mut site);
    }

    let recovered = follow(&site, 3, recover);
    assert_prints(&recovered, 0, &["host0, host1, host2", "the users of shop_data wait"]);
    let token = recovered.ok().strip_prefix("berth join ").unwrap();
    for index in [4, 5] {
        follow(&site, index, &join.replace("TOKEN", token));
    }
    // https://github.com/coollabsio/coolify/issues/6505: restored secrets could not be decrypted.
    expect_version(&site, "two");
    let replicas = || cluster_docker(&site, 3, "service ls -f name=shop_web --format {{.Replicas}}").stdout;
    expect_eq(replicas, "3/3\n");
    assert_eq!(cluster_docker(&site, 3, "volume ls -q").ok(), "");
    cluster_docker(&site, 3, "volume rm -f shop_data").assert_fails("is protected");
    follow(&site, 3, restore);
    let count = || query_postgres_at(&site.hosts.lan, 4, "select count(*) from ledger");
    assert_eq!(expect_that(count, Result::is_ok).unwrap(), ["1000"]);
    expect_eq(
        || cluster_docker(&site, 3, "exec shop-db-1 wget -qO- http://web/").stdout,
        "two",
    );
    assert!(
        [4, 5]
            .iter()
            .any(|index| containers_running_on(&site.hosts, *index).concat().contains("web"))
    );
    cluster_docker(&site, 4, "image inspect shop-web postgres").ok();

    follow(&site, 3, "berth -H cluster compose -p shop rollback");
    expect_version(&site, "one");
    assert_eq!(
        cluster_docker(&site, 3, "service ps -q shop_migration").ok(),
        migration.ok()
    );
    follow(&site, 5, &stock_restic.replace(" ID ", &format!(" {snapshot} ")));
    assert_ne!(
        follow(&site, 5, "find files/shop_data/_data -name pg_control -size 8192c").ok(),
        ""
    );
    follow(&site, 3, switch_on);
    follow(&site, 3, "berth volume backup; berth volume snapshots");
    assert_prints(&follow(&site, 3, check), 0, &["host5", "shop"]);
}

fn recover_line(site: &Site, flags: &str) -> String {
    format!("recover {} {flags}", site.repository.arguments())
}

fn snapshots_with(site: &Site, file: &str) -> Vec<String> {
    let all = site.repository.snapshots().into_iter();
    let found = all.filter(|snapshot| snapshot["paths"].to_string().contains(file));
    found
        .map(|snapshot| snapshot["id"].as_str().unwrap().to_owned())
        .collect()
}

fn v3(site: &Site, index: u8, method: &str, body: &Value) -> Value {
    let (address, body) = (SocketAddr::from(([127, 0, 0, 1], 2379)), body.to_string());
    let send = || request_within(address, "POST", &format!("/v3/{method}"), &[], body.as_bytes(), TIMEOUT);
    let response = site.hosts.lan.on_host(index, send).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

fn fill_production(site: &Site) {
    for line in [
        "set /plain kept",
        "set /month kept --ttl 2600000",
        "set /leader old --ttl 3600",
        "volume policy data later --force --max-pause 10m",
        "hosts label host0 disk=ssd",
    ] {
        site.berth(line).ok();
    }
    v3(site, 0, "lease/grant", &json!({ "ID": 7, "TTL": 3_600 }));
    v3(site, 0, "kv/put", &json!({ "key": "lock", "lease": 7 }));
    v3(site, 0, "kv/put", &json!({ "key": "data" }));
    for (name, flags) in [("db", "-v data:/data"), ("web", "--restart always"), ("once", "")] {
        site.docker(&format!(
            "run -d --name {name} --stop-signal KILL {flags} app sleep 1000"
        ))
        .ok();
        expect_recorded_as_running(&site.hosts, name);
    }
    site.write(0, "data", "file", "early");
    site.berth("volume backup").ok();
    for line in [
        "user add root:secret",
        "role add guest",
        "role grant guest --path /* --read",
        "auth enable",
        "volume backup",
    ] {
        site.berth(line).ok();
    }
    assert_eq!(snapshots_with(site, ".tar").len(), 1, "an image is saved once");
}

/// Leaves the machine with a key of its own.
fn fail_without_a_change(site: &Site) {
    site.berth(&recover_line(site, "")).assert_fails("in a cluster already");
    site.berth_on(1, "set /own mine").ok();
    site.berth_on(1, &recover_line(site, "")).assert_fails("such as /own");
    let wrong = site.hosts.path(1, "wrong.key");
    fs::write(&wrong, "another key of sufficient length\n").unwrap();
    let (key, copy) = (site.repository.key_file(), site.hosts.path(1, "damaged"));
    let recover = |place: &str, key: &std::path::Path| {
        site.berth_on(
            1,
            &format!("recover {place} --drop-keys --backup-key {}", key.display()),
        )
    };
    recover(site.repository.location(), &wrong).assert_fails("key");
    let mut damage = Command::new("sh");
    damage.args(["-c", "cp -r $0 $1; find $1/data -type f -exec shred -xn1 {} +"]);
    run(damage.arg(site.repository.directory()).arg(&copy), TIMEOUT).ok();
    recover(copy.to_str().unwrap(), &key).assert_fails("takes the one before");
    fs::write(copy.join("snapshots").join("a".repeat(64)), [0_u8; 100]).unwrap();
    recover(copy.to_str().unwrap(), &key).assert_fails("takes the newest readable one");
    assert_untouched(site);
}

#[track_caller]
fn assert_untouched(site: &Site) {
    assert_eq!(site.berth_on(1, "get /own").ok(), "mine");
    expect_eq(
        || ["data/cluster", "data/cluster.recovering"].map(|name| site.hosts.path(1, name).exists()),
        [false; 2],
    );
}

fn cut_the_power(site: &mut Site, line: &str, point: &str) {
    let pause = site.hosts.pause_at(1, point);
    let mut client = site.spawn(1, line);
    pause.wait_until_reached();
    let mode = fs::metadata(site.hosts.path(1, "data/cluster.recovering"))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);
    cut_power(&mut site.hosts, 1);
    client.wait(BACKUP_TIMEOUT);
    drop(pause);
    boot(&mut site.hosts, 1);
}

/// Checks the keys and users on a recovered host, and restores its volumes.
fn check_recovered(site: &Site, index: u8) {
    for key in ["/plain", "/month"] {
        assert_eq!(site.berth_on(index, &format!("get {key}")).ok(), "kept");
    }
    site.berth_on(index, "get /leader").assert_fails("not found");
    site.berth_on(index, "--username root:secret auth disable").ok();
    let found = ["data", "lock"].map(|key| v3(site, index, "kv/range", &json!({ "key": key }))["kvs"].is_array());
    assert_eq!(found, [true, false]);
    site.berth_on(index, "auth enable").ok();
    expect_eq(|| containers_running_on(&site.hosts, index), ["web"]);
    cluster_docker(site, index, "run --rm -v later:/data app true").assert_fails("berth volume restore");
    site.berth_on(index, "volume restore --lost --yes").ok();
    expect_eq(|| cluster_docker(site, index, "exec db cat /data/file").stdout, "late");
    assert_eq!(site.read(index, "later", "file"), "late");
}

#[test]
fn a_drill_survives_power_cuts_leaves_production_alone_and_can_itself_be_recovered() {
    berth_harness::need_root();
    let mut site = Site::new(
        Hosts::start_on(&crate::berth(), 1, FileSystem::Ext4, 4_096),
        Repository::empty(),
    );
    site.hosts.join_all();
    site.berth("cluster rotate-ca").ok();
    site.switch_on().ok();
    fill_production(&site);
    let snapshot = site.snapshot_ids("(cluster)").remove(0);
    site.docker("volume create later").ok();
    for volume in ["data", "later"] {
        site.write(0, volume, "file", "late");
        site.back_up(volume);
    }
    add_machine(&mut site);
    let log = site.hosts.path(1, "restic.log");
    site.wrap_restic(1, &format!(r#"echo $1 >> {}; exec $RESTIC "$@""#, log.display()));
    fail_without_a_change(&site);
    let line = recover_line(&site, &format!("--drop-keys --snapshot {snapshot}"));
    for point in ["recover-downloaded", "recover-image-loaded", "recover-prepared"] {
        cut_the_power(&mut site, &line, point);
        assert_untouched(&site);
    }
    cut_the_power(&mut site, &line, "recover-committed");
    assert_prints(
        &site.berth_on(1, &line),
        0,
        &["do not return: once", "HOST disk=ssd", "the users of data, later wait"],
    );
    site.berth_on(1, &line).assert_fails("in a cluster already");
    assert!(site.hosts.path(1, "data/store.before-join").exists());
    check_recovered(&site, 1);

    add_machine(&mut site);
    let old_join = site.berth("cluster token").ok().replace("berth join", "join");
    let joined = site.berth_on(2, &format!("{old_join} --remote-addr {}", site.hosts.lan.address(1)));
    assert_eq!(joined.code, 1, "{joined:?}");
    assert_eq!([0, 1].map(|index| host_list(&site.hosts, index).len()), [1, 1]);
    assert_eq!(containers_running_on(&site.hosts, 0).len(), 3);
    let (calls, reading) = (
        fs::read_to_string(log).unwrap(),
        ["cat", "dump", "restore", "snapshots", "version"],
    );
    assert!(
        calls.lines().all(|call| reading.contains(&call)),
        "a drill only reads: {calls}"
    );

    site.berth_on(1, &format!("cluster set --backup-to {}", site.repository.arguments()))
        .ok();
    site.berth_on(1, "volume backup").ok();
    let ambiguous = site.berth_on(2, &recover_line(&site, ""));
    ambiguous.assert_fails("has 2 clusters");
    ambiguous.assert_fails("volumes: 2, such as data later");
    let (before, _) = ambiguous.stderr.split_once(" (by host1").unwrap();
    let newest = before.rsplit(' ').next().unwrap();
    let report = site.berth_on(2, &recover_line(&site, &format!("--snapshot {newest} -o json")));
    assert_eq!(
        serde_json::from_str::<Value>(report.ok()).unwrap()["old_hosts"],
        json!(["host1"])
    );
    check_recovered(&site, 2);

    add_machine(&mut site);
    site.berth_on(3, "cluster init").ok();
    let set_up_again = site.berth_on(3, &format!("cluster set --backup-to {}", site.repository.arguments()));
    assert_prints(&set_up_again, 0, &["snapshots of another cluster"]);
}

#[test]
fn the_snapshot_of_the_store_does_not_fill_its_disk() {
    berth_harness::need_root();
    let site = Site::start_on(1, FileSystem::Ext4);
    site.berth("volume backup").ok();
    let filler = site.hosts.path(0, "data/filler");
    let disk = nix::sys::statvfs::statvfs(&site.hosts.path(0, "data")).unwrap();
    let bytes = (disk.blocks_available() - disk.blocks() / 12) * disk.block_size();
    run(
        Command::new("fallocate").arg(format!("-l{bytes}")).arg(&filler),
        TIMEOUT,
    )
    .ok();
    site.berth("volume backup").assert_fails("too little disk space");
    fs::remove_file(filler).unwrap();
    site.berth("volume backup").ok();
}
