//! `compose stop` and `start` on a stack.

use berth_harness::Process;

use super::*;

/// `db` and `web` log their starts and stops, and `db` counts its starts in its volume. Both ask for `start-first`.
const FILE: &str = r#"
x-app: &app {image: app, expose: ["80"], deploy: {update_config: {monitor: 500ms, order: start-first}}}
volumes: {data: {}}
services:
  db:
    <<: *app
    command: sh -c 'trap "echo db-down; exit" TERM; echo db-up; echo -n x >> /data/starts; httpd -f -h /www & wait'
    healthcheck: {test: "wget -qO- http://db/", interval: 300ms, retries: 1000}
    volumes: ["data:/data"]
  setup: {image: app, command: echo setup, depends_on: [db]}
  web:
    <<: *app
    command: sh -c 'trap "echo web-down; exit" TERM; echo web-up; sleep 10000 & wait'
    depends_on:
      setup: {condition: service_completed_successfully}
  agent:
    {<<: *app, command: sleep 10000, stop_signal: SIGKILL, deploy: {mode: global, update_config: {monitor: 500ms}}}
"#;

#[track_caller]
fn expect_log(shop: &Project, expected: &str) {
    expect_eq(
        || shop.compose("logs --no-log-prefix").ok().replace('\n', " "),
        expected,
    );
}

#[test]
fn stopped_stack_keeps_everything_and_starts_as_it_was() {
    let cluster = Fixture::start_berth();
    cluster.swarm.build_app("web:1", "one");
    let file = FILE.replace("image: app", "image: 'web:1'");
    let shop = Project::new(cluster.hosts(), "shop", &file);
    assert_up(&shop, 0, &["stop-first"]);
    expect_log(&shop, "db-up setup web-up");
    let (before, db) = (cluster.inspect("shop_db"), cluster.expect_running("shop_db", 1));
    let agents = cluster.expect_running("shop_agent", 3);
    cluster
        .docker("run -d --name witness --expose 80 web:1 sleep 10000")
        .ok();
    for name in ["shop_db", "witness"] {
        cluster.expect_registered(name, 1);
    }
    let output = shop.path("notify.out");
    let append = format!("cat >> {}", output.display());
    let mut command = cluster
        .hosts()
        .command(0, "berth.sock", &["notify", "--command", &append]);
    let notify = cluster.hosts().lan.on_host(0, || Process::start(&mut command, &output));
    expect_that(|| notify.output(), |output| output.contains("are followed"));

    assert_prints(&shop.compose("stop"), 0, &["Service shop_db Stopped"]);
    assert!(db.iter().chain(&agents).all(|task| !task.is_alive()));
    check_stopped_status(&cluster, &shop);
    cluster.docker("rm -f witness").ok();
    let notices = expect_that(|| notify.output(), |output| output.contains("witness"));
    assert!(!notices.contains("shop_"), "{notices}");
    for index in 0..3 {
        cluster.docker_on(index, "system prune -af").ok();
        cluster.hosts().run_berth(index, &["volume", "prune", "-af"]).ok();
    }

    shop.write("compose.yaml", &file.replace("web-up", "edited"));
    shop.compose("start").ok();
    expect_that(|| shop.compose("ps -q").ok().to_owned(), |ids| ids.lines().count() == 5);
    expect_log(&shop, "db-up setup web-up web-down db-down db-up web-up");
    assert_eq!(cluster.inspect("shop_db"), before);

    shop.write("compose.yaml", &file);
    for (command, starts) in [("up -d", "xxx"), ("restart db", "xxxx"), ("scale db=1", "xxxxx")] {
        shop.compose("stop db").ok();
        expect_eq(
            || sorted_lines(shop.compose("ps --services").ok()).join(" "),
            "agent web",
        );
        shop.compose(command).ok();
        assert_eq!(shop.compose("exec -T db cat /data/starts").ok(), starts);
    }
    assert_eq!(shop.compose("logs --no-log-prefix setup").ok(), "setup");
    shop.compose("stop").ok();
    shop.compose("down -v").ok();
    assert_nothing_is_deployed(&cluster);
}

fn check_stopped_status(cluster: &Fixture, shop: &Project) {
    expect_eq(|| shop.compose("ps -q").ok().to_owned(), "");
    assert_prints(&shop.compose("ls -a"), 0, &["stopped(5)"]);
    cluster.expect_lines("service ls -f name=shop_db --format {{.Replicas}}", &["0/0"]);
    cluster.expect_lines("service ps --format {{.DesiredState}} shop_db", &["Shutdown"]);
    assert_prints(
        &cluster.hosts().run_berth(0, &["why", "db"]),
        1,
        &["shop_db is stopped"],
    );
}
