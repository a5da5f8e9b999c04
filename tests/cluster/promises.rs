//! Scripts that users have, and that must keep working. Each `…_script` is such a script, and its test adds what Berth
//! promises besides.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::PathBuf;

use berth_harness::{CommandOutput, Swarm};
use serde_json::json;

use crate::network::{assert_prints, expect_eq};
use crate::services::fixture::{Fixture, Task};
use crate::volumes::drain;
use crate::{containers_running_on, schedule_only_on, start_cluster, wait_until_host_is_lost};

/// The last arguments of `service create` for tasks that do nothing and stop at once.
const IDLE: &str = "--stop-signal KILL app sleep 10000";

fn start() -> Fixture {
    Fixture::new(Swarm::berth(start_cluster(3)))
}

/// Treats a replica like any container. Returns the tasks from before.
fn container_commands_script(cluster: &Fixture) -> Vec<Task> {
    let tasks = cluster.run_service("web", 2, &format!("--replicas 2 {IDLE}"));
    let (host, id) = (tasks[0].host.unwrap(), &tasks[0].container);
    let docker = |line: &str| {
        cluster
            .docker_on(host, &line.replace("TASK", id))
            .ok()
            .trim()
            .to_owned()
    };
    docker("network create side");
    let is_connected = "{{range $name, $_ := .NetworkSettings.Networks}}{{if eq $name \"side\"}}yes{{end}}{{end}}";
    for (line, field, expected) in [
        ("pause TASK", "{{.State.Status}}", "paused"),
        ("unpause TASK", "{{.State.Status}}", "running"),
        ("rename TASK mine", "{{.Name}}", "/mine"),
        ("network connect side TASK", is_connected, "yes"),
        ("network disconnect side TASK", is_connected, ""),
        (
            "update --restart on-failure TASK",
            "{{.HostConfig.RestartPolicy.Name}}",
            "on-failure",
        ),
    ] {
        docker(line);
        assert_eq!(docker(&format!("inspect -f '{field}' TASK")), expected, "{line}");
    }
    docker("restart -t 0 TASK");
    cluster.expect_serving("web", |now| {
        now.len() == 2 && now.iter().all(|task| task.pid != tasks[0].pid && task.is_alive())
    });
    tasks
}

#[test]
fn running_task_takes_container_commands() {
    let cluster = start();
    let tasks = container_commands_script(&cluster);
    for _ in 0..5 {
        let line = format!("restart -t 0 {}", tasks[0].container);
        cluster.docker_on(tasks[0].host.unwrap(), &line).ok();
    }
    let now = cluster.expect_serving("web", |now| now.len() == 2 && now.iter().all(Task::is_alive));
    cluster.expect_kept("web", &now);
    assert_eq!((&now[0].id, &now[1]), (&tasks[0].id, &tasks[1]));
    cluster
        .update("web", "-d --label-add berth.container-commands=true")
        .ok();
}

#[test]
fn task_that_stays_disconnected_from_its_network_is_replaced() {
    let cluster = start();
    cluster.docker("network create -d overlay back").ok();
    let old = cluster.run_service("web", 1, &format!("--network back {IDLE}"));

    let line = format!("network disconnect back {}", old[0].container);
    cluster.docker_on(old[0].host.unwrap(), &line).ok();
    cluster.expect_replaced("web", &old);
    let tasks = cluster.docker("service ps --no-trunc web");
    assert_prints(&tasks, 0, &["was disconnected from network back"]);
}

/// The secret and the config of the only task of `web`.
fn read_files(cluster: &Fixture) -> [String; 2] {
    let task = cluster.expect_running("web", 1).remove(0);
    ["/run/secrets/token", "/page"].map(|path| task.read(path))
}

/// Replaces a secret and a config, and removes the old ones without waiting for the update.
fn rotation_script(cluster: &Fixture) {
    for (kind, name) in [
        ("secret", "token1"),
        ("secret", "token2"),
        ("config", "page1"),
        ("config", "page2"),
    ] {
        cluster.create_data(kind, name, name).ok();
    }
    let files = "--secret source=token1,target=token --config source=page1,target=/page";
    cluster.run_service("web", 1, &format!("{files} {IDLE}"));
    let secrets = "--secret-rm token1 --secret-add source=token2,target=token";
    let configs = "--config-rm page1 --config-add source=page2,target=/page";
    cluster
        .update("web", &format!("-d --update-monitor 5m {secrets} {configs}"))
        .ok();
    cluster.docker("secret rm token1").ok();
    cluster.docker("config rm page1").ok();
    cluster.expect_lines("secret ls --format {{.Name}}", &["token2"]);
    cluster.expect_lines("config ls --format {{.Name}}", &["page2"]);
    expect_eq(|| read_files(cluster), ["token2", "page2"]);
}

#[test]
fn secret_and_config_can_be_removed_during_an_update_which_can_still_be_undone() {
    let cluster = start();
    rotation_script(&cluster);
    cluster.docker("service rollback -d web").ok();
    expect_eq(|| read_files(&cluster), ["token1", "page1"]);
    let old = cluster.expect_running("web", 1);
    cluster.update("web", "-d --force").ok();
    cluster.expect_replaced("web", &old);
    assert_eq!(read_files(&cluster), ["token1", "page1"]);
}

/// Removes the image of the version before. Returns its ID.
fn image_cleanup_script(cluster: &Fixture) -> String {
    for tag in ["web:1", "web:2"] {
        cluster.swarm.build_app(tag, tag);
    }
    let id = cluster.docker("image inspect -f {{.Id}} web:1").ok().trim().to_owned();
    cluster.create("web", "--replicas 0 web:1").ok();
    cluster.update("web", "-d --image web:2").ok();
    assert_prints(&cluster.docker("rmi web:1"), 0, &["Untagged: web:1"]);
    cluster.expect_lines("images --format {{.Tag}} web", &["2"]);
    id
}

#[test]
fn image_of_a_service_loses_its_name_and_stays() {
    let cluster = start();
    let id = image_cleanup_script(&cluster);
    cluster.docker(&format!("rmi {id}")).ok();
    cluster.docker("image prune -f").ok();
    cluster.docker("service rollback -d web").ok();
    cluster.docker("service scale -d web=1").ok();
    assert_eq!(cluster.expect_running("web", 1)[0].read("/www/index.html"), "web:1");
}

fn create_database(cluster: &Fixture, index: u8) {
    let flags = format!("--constraint node.hostname==host{index} --mount src=data{index},dst=/data {IDLE}");
    cluster.run_service(&format!("db{index}"), 1, &flags);
}

/// Removes the services, and then their hosts. Returns the output of `hosts rm` and of `leave`.
fn teardown_script(cluster: &mut Fixture) -> [CommandOutput; 2] {
    for index in [1, 2] {
        create_database(cluster, index);
        cluster.docker(&format!("service rm db{index}")).ok();
        expect_eq(|| containers_running_on(cluster.hosts(), index).len(), 0);
    }
    cluster.swarm.power_off(2);
    wait_until_host_is_lost(cluster.hosts(), 0, 2);
    let removal = cluster.hosts().run_berth(0, &["hosts", "rm", "host2"]);
    removal.ok();
    let leave = cluster.hosts().run_berth(1, &["leave"]);
    leave.ok();
    cluster.expect_lines("node ls --format {{.Hostname}}", &["host0"]);
    [removal, leave]
}

#[test]
fn hosts_with_volumes_of_removed_services_go_with_a_warning() {
    let mut cluster = start();
    let [removal, leave] = teardown_script(&mut cluster);
    assert_prints(&removal, 0, &["volume abandon data2 --on host2"]);
    assert_prints(&leave, 0, &["volume abandon data1 --on host1"]);
    cluster
        .create("db1", &format!("--mount src=data1,dst=/data {IDLE}"))
        .ok();
    cluster.expect_tasks("db1", |tasks| {
        tasks.iter().any(|task| task.error.contains("has left the cluster"))
    });
    let abandon = ["volume", "abandon", "--on", "host1", "data1"];
    cluster.hosts().run_berth(0, &abandon).ok();
    cluster.expect_running("db1", 1);
}

/// Drains a service that has a volume, and binds an empty directory. Returns that directory on its new host.
fn drain_script(cluster: &Fixture) -> PathBuf {
    // The hosts share their files, so the path has the host's name.
    let directory = cluster.swarm.path(0, "binds");
    let first = directory.join("host1");
    fs::create_dir_all(&first).unwrap();
    fs::set_permissions(&first, Permissions::from_mode(0o770)).unwrap();
    chown(&first, Some(1000), Some(1001)).unwrap();
    let bind = json!({
        "Type": "bind",
        "Source": directory.join("{{.Node.Hostname}}"),
        "Target": "/spool",
        "BindOptions": {"CreateMountpoint": true},
    });
    let mounts = json!([{"Type": "volume", "Source": "data", "Target": "/data"}, bind]);
    let container = json!({"Image": "app", "Args": ["sleep", "10000"], "StopSignal": "KILL", "Mounts": mounts});
    let old = schedule_only_on(cluster.hosts(), 1, || {
        let response = cluster.post(
            "/services/create",
            &json!({"Name": "db", "TaskTemplate": {"ContainerSpec": container}}),
        );
        assert_eq!(response.status, 201, "{}", response.text());
        cluster.expect_running("db", 1)
    });
    fs::write(old[0].path("/data/rows"), "kept").unwrap();
    assert_prints(&drain(cluster.hosts(), 1), 0, &["volume data moved to host"]);
    let new = cluster.expect_replaced("db", &old).remove(0);
    assert_eq!(new.read("/data/rows"), "kept");
    directory.join(format!("host{}", new.host.unwrap()))
}

#[test]
fn volume_moves_to_a_host_that_lacks_an_empty_bind_source() {
    let cluster = start();
    let created = fs::metadata(drain_script(&cluster)).unwrap();
    assert_eq!(
        (created.uid(), created.gid(), created.mode() & 0o7777),
        (1000, 1001, 0o770)
    );
}
