//! A self-registered port behaves like an exposed one.

use berth_harness::{Hosts, eventually};

use super::{App, SOCKET, docker_ok};
use crate::services::fixture::{Fixture, Task};
use crate::{TIMEOUT, berth, expect_berth_why_contains, registered_addresses, store_request};

const KEY: &str = "services/orders/80-tcp";

fn expect_instances(hosts: &Hosts, service: &str, count: usize) {
    eventually(&format!("{count} instances of {service}"), TIMEOUT, || {
        (registered_addresses(hosts, 0, service).len() == count).then_some(())
    });
}

pub(super) fn check(hosts: &Hosts) {
    let docker = &hosts.docker(0)[0];
    let first = App::run(docker, "orders1", "-e SERVICE_NAME=orders -e SERVICE_CHECK_HTTP=/");
    let second = App::run(
        &hosts.docker(1)[0],
        "orders2",
        "-l SERVICE_80_NAME=orders -l berth.keys.write=/services/orders/",
    );
    let values = [&first, &second].map(|app| app.put(KEY, "ttl=600")["value"].take());
    let stored =
        |key: &str| store_request(hosts, 0, "GET", &format!("/v2/keys/{key}?quorum=true"), "").unwrap()["node"].take();
    assert_eq!(stored(KEY)["value"], values[0]);
    // The key has the host's lease, not the container's TTL.
    assert!(stored(KEY)["ttl"].as_u64().unwrap() <= 30);
    what_was_read_can_be_written_back(&first, KEY);
    for app in [&first, &second] {
        what_was_read_can_be_written_back(app, &format!("{KEY}.{}", app.short_id));
    }
    bad_input_gets_the_codes_of_etcd(&first);
    assert!(first.request("PUT", KEY, "ttl=600").text().contains("SERVICE_80_CHECK"));
    expect_berth_why_contains(hosts, 0, "orders", "a check is ignored");
    only_one_replica_creates_a_key([&first, &second]);

    docker_ok(docker, "pause orders1");
    expect_instances(hosts, "orders", 1);
    assert_eq!(stored(KEY)["value"], values[1]);
    expect_berth_why_contains(hosts, 0, "orders1", "not found: paused");
    docker_ok(docker, "unpause orders1");
    expect_instances(hosts, "orders", 2);
    second.put(KEY, "ttl=1&refresh=true");
    expect_instances(hosts, "orders", 1);
    expect_berth_why_contains(hosts, 0, "orders", "no longer registers 80-tcp");
    a_replica_leaves_the_others_key_alone(&second);
    docker_ok(docker, "network connect overlay1 orders1");
    docker_ok(docker, "network disconnect bridge orders1");
    let moved = docker.inspect("orders1", "/NetworkSettings/Networks/overlay1/IPAddress");
    eventually("the remaining address", TIMEOUT, || {
        (registered_addresses(hosts, 0, "orders") == [format!("{moved}:80")]).then_some(())
    });
    docker_ok(docker, "stop orders1");
    expect_instances(hosts, "orders", 0);

    let late = App::run(
        docker,
        "late",
        "-p 8001:80 -e SERVICE_80_IGNORE=1 --health-cmd cat</ready --health-interval 200ms",
    );
    late.put("services/late/80-tcp", "ttl=600");
    assert!(registered_addresses(hosts, 0, "late").is_empty());
    docker_ok(docker, "exec late sh -c :>/ready");
    expect_instances(hosts, "late", 1);
    assert_eq!(registered_addresses(hosts, 0, "late"), ["192.0.2.1:8001"]);
    late.expect_reachable("services/late/80-tcp");
    what_was_read_can_be_written_back(&late, "services/late/80-tcp");

    let line = format!("--endpoints {SOCKET} register --name late --addr :81 -- sh -c");
    let script = format!("until curl -sf --noproxy '*' {SOCKET}/v2/keys/services/late/81-tcp; do :; done");
    let arguments: Vec<&str> = line.split(' ').chain([&*script]).collect();
    let output = late.inside(|| berth().run(&arguments));
    assert!(output.ok().contains(":81") && output.stderr.is_empty(), "{output:?}");
    assert_eq!(late.get("services/late/81-tcp"), None);
    docker_ok(docker, "rm -f late");
    expect_instances(hosts, "late", 0);
}

fn only_one_replica_creates_a_key(apps: [&App; 2]) {
    let key = "services/orders/90-tcp";
    let statuses = std::thread::scope(|scope| {
        apps.map(|app| scope.spawn(move || app.request("PUT", key, "ttl=600&prevExist=false").status))
            .map(|thread| thread.join().unwrap())
    });
    assert!(matches!(statuses, [201, 412] | [412, 201]), "{statuses:?}");
    for (app, status) in apps.into_iter().zip(statuses) {
        let deleted = app.request("DELETE", &format!("{key}.{}", app.short_id), "");
        assert_eq!(deleted.status, if status == 201 { 200 } else { 404 });
    }
}

fn a_replica_leaves_the_others_key_alone(app: &App) {
    app.expect_reachable(&format!("{KEY}?quorum=true"));
    assert_eq!(app.request("PUT", KEY, "ttl=900&refresh=true").status, 404);
    assert_eq!(app.request("DELETE", KEY, "").status, 404);
}

fn what_was_read_can_be_written_back(app: &App, key: &str) {
    app.put(key, "ttl=600&refresh=true");
    let node = app.request("GET", key, "").json()["node"].take();
    assert!(
        node["ttl"].as_u64() > Some(30) && node["expiration"].is_string(),
        "{node}"
    );
    let (value, ttl, index) = (node["value"].as_str().unwrap(), &node["ttl"], &node["modifiedIndex"]);
    app.put(
        key,
        &format!("value={value}&ttl={ttl}&prevExist=true&prevIndex={index}"),
    );
}

fn bad_input_gets_the_codes_of_etcd(app: &App) {
    for (form, status, code) in [
        ("ttl=x", 400, 202),
        ("ttl=9&prevIndex=x", 400, 203),
        ("ttl=9&value=:80", 400, 209),
        ("ttl=9&value=0.0.0.0:80", 400, 209),
        ("ttl=9&dir=true", 400, 209),
        ("ttl=9&refresh=true&value=a", 400, 211),
        ("ttl=9&prevIndex=1", 412, 101),
        ("ttl=9&prevExist=false", 412, 105),
    ] {
        let response = app.request("PUT", KEY, form);
        assert!(
            response.status == status && response.json()["errorCode"] == code,
            "{form}: {}",
            response.text()
        );
    }
    let brief = app.request("PUT", KEY, "ttl=600&noValueOnSuccess=true");
    assert_eq!(brief.text().trim(), r#"{"action":"set"}"#);
}

#[test]
fn update_waits_for_each_new_task_to_register() {
    let mut cluster = Fixture::start_berth();
    let register = |cluster: &Fixture, task: &Task| {
        App::find(&cluster.swarm.docker(task.host.unwrap()), &task.container).put(KEY, "ttl=600");
    };
    let old = cluster.run_service(
        "orders",
        2,
        "--replicas 2 -p mode=host,target=80 -e SERVICE_80_IGNORE=1 --stop-signal KILL app httpd -f",
    );
    old.iter().for_each(|task| register(&cluster, task));
    expect_reported_registrations(&cluster, 2);
    cluster.update("orders", "-d --force").ok();
    let mut registered = String::new();
    for _ in &old {
        let is_waiting = |task: &Task| task.state == "starting" && task.id != registered;
        let tasks = cluster.expect_tasks("orders", |tasks| tasks.iter().any(is_waiting));
        let new = tasks.into_iter().find(is_waiting).unwrap();
        let serving = cluster.expect_running("orders", 1);
        if registered.is_empty() {
            let (hosts, index) = (cluster.swarm.hosts(), serving[0].host.unwrap());
            assert!(hosts.process(index).stop().success());
            hosts.start_host(index, &format!("host{index}"));
        }
        cluster.expect_kept("orders", &serving);
        cluster.expect_registered("orders", 1);
        register(&cluster, &new);
        registered = new.id;
    }
    cluster.expect_update_state("orders", "completed");
    cluster.expect_registered("orders", 2);
}

#[test]
fn an_app_that_registers_only_its_leader_is_updated() {
    let cluster = Fixture::start_berth();
    let old = cluster.run_service("orders", 2, "--replicas 2 --stop-signal KILL app httpd -f");
    App::find(&cluster.swarm.docker(old[1].host.unwrap()), &old[1].container).put(KEY, "ttl=600");
    expect_reported_registrations(&cluster, 1);
    cluster.update("orders", "-d --force").ok();
    // The new standby is waited for, and then counts as running.
    eventually("the end of the update", 3 * TIMEOUT, || {
        let state = cluster.inspect("orders")["UpdateStatus"]["State"].take();
        (state == "completed").then_some(())
    });
    cluster.expect_replaced("orders", &old);
}

pub(super) fn expect_reported_registrations(cluster: &Fixture, count: usize) {
    eventually(&format!("{count} hosts to report a registration"), TIMEOUT, || {
        let parts = crate::network::stored_documents(cluster.hosts(), "parts/status");
        let reported = parts.iter().filter(|part| part["self-registered"].is_string());
        (reported.count() == count).then_some(())
    });
}
