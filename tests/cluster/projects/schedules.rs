//! Scheduled jobs: their zones, their time limits, runs by hand, and what the commands show of them.

use berth_harness::request_unix;

use super::*;

const JOBS: &str = "
services:
  report:
    image: app
    command: echo sent
    labels: {berth.cron: 'CRON_TZ=Europe/Berlin 30 2 29 2 *'}
  stuck:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    restart: on-failure
    deploy: {labels: {berth.cron: '0 0 29 2 *', berth.timeout: 1s}}
";
const NEXT_RUN: &str = "02-29 02:30 CET";

#[test]
fn scheduled_jobs_run_by_hand_and_show_their_results_on_hosts_in_any_zone() {
    let mut cluster = Fixture::start_berth();
    let hosts = cluster.swarm.hosts();
    let berth = hosts.binary().clone();
    for (index, zone) in [(1, "EST5"), (2, "NPT-5:45")] {
        assert!(hosts.process(index).stop().success());
        hosts.set_binary(&berth.clone().with_env("TZ", zone));
        hosts.start_host(index, &format!("host{index}"));
        crate::put_key(hosts, index, "restarted", "yes");
    }

    let shop = Project::new(cluster.hosts(), "shop", JOBS);
    assert_up(&shop, 0, &[]);
    assert_prints(&shop.compose("ps"), 0, &["job report: no run yet; next run", NEXT_RUN]);

    for _ in 0..2 {
        shop.compose("restart report").ok();
    }
    expect_eq(|| shop.compose("logs report").stdout.matches("sent").count(), 2);
    shop.compose("restart stuck").assert_fails("timed out after 1s");
    cluster.expect_tasks("shop_stuck", |tasks| tasks.len() == 1 && tasks[0].state == "failed");

    for line in ["ps", "ls"] {
        assert_prints(&shop.compose(line), 0, &["succeeded after", "failed after", NEXT_RUN]);
    }
    assert_prints(&shop.compose("ps"), 0, &["has failed in the last run: timed out"]);
    let why = cluster.hosts().run_berth(0, &["why", "shop_report"]);
    assert_prints(&why, 0, &["succeeded after", NEXT_RUN]);

    let schedule_on = |index| {
        let response = request_unix(&cluster.swarm.socket(index), "GET", "/berth/stacks", &[], b"");
        response.unwrap().json()["services"][0]["schedule"].clone()
    };
    assert_eq!(schedule_on(0)["zone"], "Europe/Berlin");
    for index in [1, 2] {
        expect_eq(|| schedule_on(index), schedule_on(0));
    }

    shop.compose("stop report").ok();
    shop.compose("restart report").ok();
    expect_eq(|| shop.compose("logs report").stdout.matches("sent").count(), 3);
}
