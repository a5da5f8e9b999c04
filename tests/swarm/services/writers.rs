//! A volume has one writer, whatever deploys and container commands a client sends.

use super::fixture::run_line;
use super::*;

/// Logs its start and its end in the volume. It takes a second to stop, and then exits with 0.
const DATABASE: &str = r#"--mount src=data,dst=/data --update-order start-first --rollback-order start-first
    --restart-condition none --stop-grace-period 1m app
    sh -c 'trap "sleep 1; echo -n e >> /data/log; exit 0" TERM; echo -n s >> /data/log; sleep 10000 & wait'"#;

#[test]
fn no_command_starts_a_second_writer_or_ends_a_service() {
    let cluster = Fixture::start_berth();
    assert_prints(
        &cluster.create("db", DATABASE),
        0,
        &["stop-first", "berth.overlap=true"],
    );
    let (mut tasks, mut log) = (cluster.expect_running("db", 1), "s".to_owned());
    expect_eq(|| tasks[0].read("/data/log"), "s");
    let first = tasks[0].clone();
    let mut expect_next = |entries: &str| {
        tasks = cluster.expect_replaced("db", &tasks);
        log.push_str(entries);
        expect_eq(|| tasks[0].read("/data/log"), log.as_str());
        tasks[0].clone()
    };
    assert_prints(&cluster.update("db", "--force"), 0, &["stop-first"]);
    expect_next("es");
    assert_prints(&cluster.docker("service rollback -q db"), 0, &["stop-first"]);
    let mut current = expect_next("es");
    assert_commands_name_the_service(&cluster, &first, &current);

    let host = first.host.unwrap();
    for (command, entries) in [("stop", "es"), ("kill -s TERM", "es"), ("rm -f", "s")] {
        cluster
            .docker_on(host, &format!("{command} {}", current.container))
            .ok();
        current = expect_next(entries);
    }
    cluster.docker("service rm db").ok();
    cluster.create("db", DATABASE).ok();
    expect_next("es");

    let labels = "--label-add berth.overlap=true --label-add berth.container-commands=true";
    cluster
        .update("db", &format!("--force --update-monitor 3s {labels}"))
        .ok();
    let last = expect_next("se");
    for command in ["pause", "unpause"] {
        cluster.docker_on(host, &format!("{command} {}", last.container)).ok();
    }
}

fn assert_commands_name_the_service(cluster: &Fixture, replaced: &Task, current: &Task) {
    let (host, old, new) = (current.host.unwrap(), &replaced.container, &current.container);
    for docker in [
        cluster.swarm.docker(host),
        crate::cluster_docker_cli(cluster.hosts(), (host + 1) % 3),
    ] {
        for (line, advice) in [
            (format!("start {old}"), "update --force db"),
            (format!("restart {old}"), "update --force db"),
            (format!("restart {new}"), "update --force db"),
            (format!("pause {new}"), "scale db=0"),
            (format!("rename {new} other"), "create --name"),
            (format!("update --restart always {new}"), "update --restart-condition"),
            (format!("network connect bridge {new}"), "update --network-add"),
            (format!("network disconnect bridge {new}"), "update --network-rm"),
        ] {
            run_line(&docker, &line).assert_fails(&format!("use docker service {advice}"));
        }
        for command in ["start", "kill -s CONT", "update --pids-limit 100"] {
            run_line(&docker, &format!("{command} {new}")).ok();
        }
    }
    cluster.expect_kept("db", std::slice::from_ref(current));
}
