//! Deploys that fail, and tasks that exit.

use super::*;

#[test]
fn failed_update_is_rolled_back_or_paused_and_fails_the_client() {
    let cluster = Fixture::start();
    let first = cluster.run_service("web", 3, &format!("--replicas 3 {IDLE}"));
    // The long monitor period lets a busy machine notice the failure in time.
    let crashed = cluster.update(
        "web",
        r#"--update-monitor 10s --update-failure-action rollback --args 'sh -c "exit 7"'"#,
    );
    cluster.expect_update_state("web", "rollback_completed");
    assert_eq!(
        cluster.inspect("web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"][0],
        "sleep"
    );
    let second = cluster.expect_running("web", 3);
    if cluster.is_berth() {
        // docker/cli#6752: the exit code was 0 after a rollback.
        assert_prints(&crashed, 1, &["update rolled back", "task: non-zero exit (7)"]);
        assert_eq!(count_kept(&first, &second), 2, "only the first batch is touched");
    }

    let check = "--health-cmd false --health-interval 100ms --health-retries 1";
    let unhealthy = cluster.update(
        "web",
        &format!("--update-monitor 10s --update-order start-first {check}"),
    );
    let cause = if cluster.is_berth() {
        "unhealthy container"
    } else {
        "update paused"
    };
    assert_prints(&unhealthy, 1, &[cause]);
    cluster.expect_update_state("web", "paused");
    if cluster.is_berth() {
        cluster.docker("service rollback -d web").ok();
        cluster.expect_update_state("web", "rollback_completed");
        let before = cluster.inspect("web");
        cluster
            .update("web", "--image 127.0.0.1:1/missing")
            .assert_fails("No such image: 127.0.0.1:1/missing");
        assert_eq!(cluster.inspect("web"), before);
        cluster.expect_kept("web", &second);
    }
}

#[test]
fn pending_task_gives_its_reason_and_starts_once_a_host_fits() {
    let cluster = Fixture::start();
    let arguments = format!("--constraint node.labels.disk==ssd {IDLE}");
    if cluster.is_berth() {
        // docker/cli#663: the client waited for ever.
        let created = cluster.create("db", &format!("--detach=false -l berth.deadline=1s {arguments}"));
        let reason = "no suitable node (node.labels.disk==ssd: not host0, host1, host2)";
        assert_prints(&created, 1, &["no progress for", reason]);
        crate::expect_berth_why_contains(cluster.hosts(), 1, "db", reason);
    } else {
        cluster.create("db", &arguments).ok();
    }
    cluster.create("huge", &format!("--reserve-memory 100T {IDLE}")).ok();
    for name in ["db", "huge"] {
        cluster.expect_tasks(
            name,
            |tasks| matches!(tasks, [task] if task.state == "pending" && task.error.starts_with("no suitable node")),
        );
    }
    cluster.docker("node update --label-add disk=ssd host1").ok();
    assert_eq!(hosts_of(&cluster.expect_running("db", 1)), [1]);
}

#[test]
fn crash_loop_backs_off_keeps_its_logs_and_gives_up() {
    let cluster = Fixture::start_berth();
    cluster.create("once", "--restart-condition on-failure app true").ok();
    let flags = "--detach=false --update-monitor 10s --restart-max-attempts 8";
    let created = cluster.create("crash", &format!("{flags} app sh -c 'cat /proc/uptime; exit 3'"));
    assert_prints(&created, 1, &["task: non-zero exit (3)"]);
    cluster.expect_tasks("once", |tasks| matches!(tasks, [task] if task.state == "complete"));

    // moby/moby#26083: the logs of failed tasks vanished. The last task and the four before it are kept.
    cluster.expect_tasks("crash", |tasks| {
        tasks.len() == 5 && tasks.iter().all(|task| task.state == "failed")
    });
    let logs = expect_that(
        || cluster.docker("service logs --raw crash"),
        |logs| logs.stdout.lines().count() == 5,
    );
    let uptime = |line: &str| line.split(' ').next().unwrap().parse::<f64>().unwrap();
    let mut starts: Vec<f64> = logs.ok().lines().map(uptime).collect();
    starts.sort_by(f64::total_cmp);
    // moby/swarmkit#1201: crash loops never slowed down. By now the 100 ms have doubled five times.
    assert!(starts[4] - starts[3] > 3.0, "{starts:?}");

    cluster
        .update("crash", "-d --stop-signal KILL --args 'sleep 10000'")
        .ok();
    cluster.expect_running("crash", 1);
}

#[test]
fn one_off_task_succeeds_and_cannot_return_to_a_removed_secret() {
    let cluster = Fixture::start_berth();
    cluster.create_data("secret", "token", "sesame").ok();
    cluster
        .create(
            "migrate",
            "--detach=false --restart-condition none --secret token app true",
        )
        .ok();
    cluster.update("migrate", "--secret-rm token").ok();
    cluster.docker("secret rm token").ok();
    cluster
        .docker("service rollback migrate")
        .assert_fails("/run/secrets/token has been removed");
    assert_prints(
        &cluster.update("migrate", "--update-monitor 10s --args false"),
        1,
        &["non-zero exit (1)"],
    );
}
