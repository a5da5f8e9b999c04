//! The life of a project with a web service, a worker, a migration and a real PostgreSQL.

use berth_harness::{PostgresWriter, query_postgres, short_or_full};

use super::*;
use crate::network::{expect_healthy, expect_published_paths};
use crate::services::fixture::Task;
use crate::services::updates::assert_no_lost_request;
use crate::volumes::{drain, expect_old_copy};

#[test]
fn project_is_deployed_updated_and_moved_without_losing_a_request_or_a_row() {
    let mut cluster = Fixture::start_berth();
    let shop = Project::shop(cluster.hosts(), "one");
    deploy(&cluster, &shop);
    deploy_without_a_change(&cluster, &shop);
    fail_the_migration(&cluster, &shop);
    update_under_load(&cluster, &shop);
    roll_back_a_crash(&cluster, &shop);
    lose_a_host(&mut cluster);
    let old_copy = move_the_database(&cluster, &shop);

    assert_prints(&shop.compose("down -v"), 0, &["Service shop_db Removed"]);
    assert_nothing_is_deployed(&cluster);
    assert_eq!(all_volumes(&cluster), [old_copy]);
}

/// The running tasks of `db`, `worker` and `web`.
fn running_tasks(cluster: &Fixture) -> [Vec<Task>; 3] {
    [("shop_db", 1), ("shop_worker", 1), ("shop_web", 3)].map(|(name, count)| cluster.expect_running(name, count))
}

fn database_host(cluster: &Fixture) -> u8 {
    cluster.expect_running("shop_db", 1)[0].host.unwrap()
}

fn migrations(cluster: &Fixture) -> Vec<String> {
    query_postgres(cluster.swarm.lan(), "select version from migrations order by version")
}

/// Waits until the worker has reached the database by its name once more.
#[track_caller]
fn expect_heartbeat(cluster: &Fixture) {
    let count = || query_postgres(cluster.swarm.lan(), "select count(*) from heartbeats");
    let before = count();
    expect_that(count, |now| *now != before);
}

fn deploy(cluster: &Fixture, shop: &Project) {
    let plan = [
        "build web",
        "create network shop_default",
        "create shop_db on host",
        "create shop_web on host",
    ];
    assert_prints(&shop.compose("up --dry-run"), 0, &plan);
    assert_nothing_is_deployed(cluster);
    assert_eq!(cluster.get("/images/shop-web/json").status, 404);

    // moby/moby#40364: `depends_on` was ignored. The migration has one attempt, which needs the database.
    assert_up(
        shop,
        0,
        &["Service shop_migration Completed", "Service shop_web Running 3/3"],
    );
    // docker/cli#373: a deploy returned before its services ran.
    let docker = cluster_docker_cli(cluster.hosts(), 0);
    for name in ["shop-db-1", "shop-web-1", "shop-web-2", "shop-web-3"] {
        assert_eq!(docker.inspect(name, "/State/Health/Status"), "healthy", "{name}");
    }
    // moby/moby#29133: `.env`, which has this number, was not read.
    assert_eq!(migrations(cluster), ["1"]);
    assert_eq!(hosts_of(&cluster.expect_running("shop_web", 3)), [0, 1, 2]);
    assert_eq!(all_volumes(cluster), ["shop_data"]);
    cluster.expect_page(8080, "one");

    assert_eq!(docker.ok(&["exec", "shop-web-1", "cat", "/www/index.html"]), "one");
    for (label, value) in [("project", "shop"), ("service", "web"), ("container-number", "2")] {
        assert_eq!(
            docker.inspect("shop-web-2", &format!("/Config/Labels/com.docker.compose.{label}")),
            value
        );
    }
}

fn deploy_without_a_change(cluster: &Fixture, shop: &Project) {
    let names = ["shop_db", "shop_migration", "shop_worker", "shop_web"];
    let versions = || names.map(|name| cluster.inspect(name)["Version"]["Index"].as_u64().unwrap());
    let before = (versions(), running_tasks(cluster), migrations(cluster));
    // A fresh checkout has other timestamps.
    shop.write(
        "web/Dockerfile",
        &std::fs::read_to_string(shop.path("web/Dockerfile")).unwrap(),
    );
    let output = shop.compose("up -d");
    for name in names {
        assert_prints(&output, 0, &[&format!("Service {name} Unchanged")]);
    }
    assert_eq!((versions(), running_tasks(cluster), migrations(cluster)), before);
}

fn fail_the_migration(cluster: &Fixture, shop: &Project) {
    let before = running_tasks(cluster);
    shop.write(".env", "SCHEMA=typo");
    shop.write("web/index.html", "two");
    let plan = [
        "build web",
        "keep shop_db",
        "update shop_migration (",
        "update shop_web (image)",
    ];
    assert_prints(&shop.compose("--dry-run up"), 0, &plan);

    let output = assert_up(shop, 1, &["Service shop_migration Failed", "Service shop_web Skipped"]);
    assert_prints(&output, 1, &["service migration: ", r#"column "typo" does not exist"#]);
    // hashicorp/nomad#545: a service could not wait for a job.
    assert_eq!(running_tasks(cluster), before);
    cluster.expect_page(8080, "one");
}

fn update_under_load(cluster: &Fixture, shop: &Project) {
    let [db, worker, web] = running_tasks(cluster);
    shop.write(".env", "SCHEMA=2");
    assert_no_lost_request(cluster, &["one", "two"], || {
        assert_up(shop, 0, &["Service shop_db Unchanged", "Service shop_web Running 3/3"]);
    });
    let web = cluster.expect_replaced("shop_web", &web);
    assert_eq!(running_tasks(cluster), [db, worker, web]);
    assert_eq!(migrations(cluster), ["1", "2"]);
    cluster.expect_page(8080, "two");
}

fn roll_back_a_crash(cluster: &Fixture, shop: &Project) {
    let before = running_tasks(cluster);
    shop.write("web/index.html", "");
    assert_no_lost_request(cluster, &["two"], || {
        let output = assert_up(
            shop,
            1,
            &["Service shop_web Failed", "rolled back", "non-zero exit (7)"],
        );
        // The build's output has the same text, but not at the end of a line.
        assert!(output.stderr.contains("the page is empty\n"), "{output:?}");
    });
    assert_eq!(running_tasks(cluster), before);
    shop.write("web/index.html", "two");
    assert_up(shop, 0, &["Service shop_migration Unchanged"]);
}

fn lose_a_host(cluster: &mut Fixture) {
    let db = cluster.expect_running("shop_db", 1);
    let lost = if db[0].host == Some(2) { 1 } else { 2 };
    assert!(hosts_of(&cluster.expect_running("shop_web", 3)).contains(&lost));
    cluster.swarm.power_off(lost);
    cluster.expect_serving("shop_web", |tasks| tasks.len() == 3 && !hosts_of(tasks).contains(&lost));
    expect_eq(|| [0; 6].map(|index| cluster.fetch(index, 8080)), ["two"; 6]);
    expect_heartbeat(cluster);
    assert_eq!(cluster.expect_running("shop_db", 1), db);

    cluster.swarm.lan().heal();
    cluster.swarm.hosts().start_host(lost, &format!("host{lost}"));
    expect_published_paths(cluster.hosts(), 3);
    expect_healthy(cluster.hosts());
    cluster.expect_page(8080, "two");
}

/// Returns the name of the old copy.
fn move_the_database(cluster: &Fixture, shop: &Project) -> String {
    let (hosts, source) = (cluster.hosts(), database_host(cluster));
    let writer = PostgresWriter::start(&hosts.lan, short_or_full(20, 1_024));
    assert_prints(&drain(hosts, source), 0, &["volume shop_data moved to host"]);
    assert_eq!(writer.count_lost_rows(&hosts.lan).0, 0);
    let old_copy = expect_old_copy(hosts, "shop_data", source, database_host(cluster));
    expect_heartbeat(cluster);
    deploy_without_a_change(cluster, shop);
    assert_eq!(migrations(cluster), ["1", "2"]);
    old_copy
}
