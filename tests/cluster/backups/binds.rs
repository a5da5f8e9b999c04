//! Data in a project's directory is saved and restored like a volume.

use std::fs;
use std::os::unix::fs::chown;
use std::time::UNIX_EPOCH;

use berth_harness::{Project, import_small_postgres_image, query_postgres, run, until};

use super::{BACKUP_TIMEOUT, Site};
use crate::network::{assert_prints, expect_that};
use crate::power::kill_host;

const STACK: &str = "
services:
  db:
    image: postgres
    ports: ['5432:5432']
    volumes: ['./data:/data']
    deploy: {update_config: {monitor: 200ms}}
";

const PLAIN: &str = "
services:
  app:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    volumes: ['./data:/data', 'index:/index', './src:/src', 'MEDIA:/media']
volumes:
  index:
";

/// What a build or Git would find in the project's directory.
fn names_in(project: &Project) -> Vec<String> {
    let entries = fs::read_dir(project.path("")).unwrap().flatten();
    let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().into_string().unwrap()));
    names.sort();
    names
}

#[test]
fn a_database_in_its_checkout_outlives_a_mistake_and_its_host() {
    let mut site = Site::start(3);
    import_small_postgres_image(&site.hosts);
    let project = Project::new(&site.hosts, "shop", STACK);
    let (data, file) = (project.path("data"), project.path("compose.yaml"));
    let path = data.display();
    fs::create_dir(&data).unwrap();
    chown(&data, Some(1_000), Some(1_000)).unwrap();

    let up = ["compose", "-f", file.to_str().unwrap(), "up", "-d"];
    run(&mut site.hosts.command(2, "cluster.sock", &up), BACKUP_TIMEOUT).ok();
    site.berth(&format!("volume policy {path} --max-pause 10m --every 24h"))
        .ok();
    query_postgres(&site.hosts.lan, "create table orders as select generate_series(1, 100)");
    let snapshot = site.back_up(&path.to_string());

    // Files count as newer than a snapshot from its next second on.
    let second = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let saved = second();
    until("the next second", BACKUP_TIMEOUT, || (second() > saved).then_some(()));
    query_postgres(&site.hosts.lan, "delete from orders");
    let restored = site.berth(&format!("volume restore --yes {path} --snapshot {snapshot}"));
    assert_prints(&restored, 0, &["newer than the snapshot", "the replaced files stay"]);
    let old_copy = restored.stdout.split_whitespace().last().unwrap();
    assert!(fs::read_dir(old_copy).unwrap().next().is_some(), "{old_copy}");
    assert_eq!(names_in(&project), ["compose.yaml", "data"]);
    assert_eq!(query_postgres(&site.hosts.lan, "select count(*) from orders"), ["100"]);

    query_postgres(&site.hosts.lan, "insert into orders values (101)");
    site.back_up(&path.to_string());
    // The hosts of a test share their files.
    kill_host(&mut site.hosts, 2);
    fs::remove_dir_all(&data).unwrap();

    assert_prints(&site.berth("volume restore --yes --lost"), 0, &["compose up -d"]);
    project.compose("up -d").ok();
    assert_eq!(query_postgres(&site.hosts.lan, "select count(*) from orders"), ["101"]);
}

#[test]
fn a_plain_project_gets_its_data_back_and_other_data_needs_a_policy() {
    let site = Site::start(1);
    // The hosts' own directories are in /run, where no data is expected.
    let outside = tempfile::tempdir_in("/var/tmp").unwrap();
    let media = outside.path().join("media");
    let project = Project::new(&site.hosts, "notes", &PLAIN.replace("MEDIA", media.to_str().unwrap()));
    project.write("src/main.go", "code");
    project.write(media.join("photo").to_str().unwrap(), "bytes");
    site.berth(&format!("compose -f {} up -d", project.path("compose.yaml").display()))
        .ok();
    site.berth("volume policy notes_index --max-pause 10m").ok();
    let exec = |line: &str| site.docker_on(0, &format!("exec notes-app-1 {line}"));
    exec("touch /data/saved /index/saved").ok();

    let data = project.path("data");
    let saved = site.berth("volume backup").ok().to_owned();
    assert!(
        saved.contains("/notes/data on") && !saved.contains("/src") && !saved.contains("/media"),
        "{saved}"
    );
    let status = || site.berth("status").stdout;
    expect_that(status, |text| {
        text.contains("/media on host0: no policy includes it") && !text.contains("/src")
    });
    site.berth(&format!("volume policy {} --mode off", media.display()))
        .ok();
    expect_that(status, |text| !text.contains("not backed up"));

    fs::remove_dir_all(&data).unwrap();
    exec("busybox mv /index/saved /index/later").ok();
    expect_that(
        || site.berth("volume snapshots").stderr,
        |text| text.contains("has vanished from host0"),
    );
    site.berth("volume restore --yes --lost").ok();

    exec("ls /data/saved /index/saved").ok();
    assert_eq!(names_in(&project), ["compose.yaml", "data", "src"]);

    let place = site.hosts.path(0, "data/.berth-restores");
    expect_that(
        || format!("{:?}", Vec::from_iter(fs::read_dir(&place).unwrap().flatten())),
        |names| !names.contains(".download"),
    );
}

#[test]
fn a_reverted_bind_is_neither_used_nor_saved_until_it_is_accepted() {
    let site = Site::start(1);
    let service =
        |bind: &str| format!("{{image: app, command: sleep 10000, stop_signal: SIGKILL, volumes: ['{bind}:/data']}}");
    let (app, inner) = (service("./data"), service("./data/inner"));
    let file = format!("services: {{app: {app}, inner: {inner}}}");
    let project = Project::new(&site.hosts, "notes", &file);
    project.compose("up -d").ok();
    project.compose("exec -T app touch /data/rows").ok();
    let path = project.path("data").display().to_string();
    site.berth(&format!("volume policy {path} --max-pause 10m --every 24h"))
        .ok();

    let notes = site.hosts.path(0, "data/saved-binds.json");
    site.back_up(&path);
    let earlier = fs::read(&notes).unwrap();
    site.back_up(&path);
    fs::write(&notes, earlier).unwrap();

    let reverted = "is older than its last snapshot";
    site.berth(&format!("volume backup {path}")).assert_fails(reverted);
    for name in ["app", "inner"] {
        let restarted = project.compose(&format!("restart {name}"));
        restarted.assert_fails(&format!("{path} {reverted}"));
    }

    site.berth(&format!("volume abandon {path}")).ok();
    project.compose("up -d").ok();
    site.back_up(&path);
}

#[test]
fn an_upload_among_code_is_a_warning_until_a_policy_excludes_it() {
    let site = Site::start(1);
    // The hosts' own directories are in /run, where no data is expected.
    let checkout = tempfile::Builder::new().prefix("blog").tempdir_in("/var/tmp").unwrap();
    let file = checkout.path().join("compose.yaml");
    let app = "{image: app, command: sleep 10000, stop_signal: SIGKILL, volumes: ['.:/src']}";
    fs::write(&file, format!("services: {{app: {app}}}")).unwrap();
    site.berth(&format!("compose -p blog -f {} up -d", file.display())).ok();

    // A manual backup searches the checkout again.
    let status_after_writing = |name: &str| {
        site.docker_on(0, &format!("exec blog-app-1 touch /src/{name}")).ok();
        site.berth("volume backup").ok();
        site.berth("status").stdout
    };
    assert!(!status_after_writing("debug.log").contains("not backed up"));
    expect_that(
        || status_after_writing("invoice.pdf"),
        |text| text.contains("invoice.pdf"),
    );

    site.berth(&format!("volume policy {} --mode off", checkout.path().display()))
        .ok();
    expect_that(|| site.berth("status").stdout, |text| !text.contains("not backed up"));
}
