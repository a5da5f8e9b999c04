//! A self-registered port behaves like an exposed one.

use berth_harness::{Hosts, eventually, request};
use serde_json::Value;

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

const AWAITED: &str = "has not yet registered itself";

fn app_of(cluster: &Fixture, task: &Task) -> App {
    App::find(&cluster.swarm.docker(task.host.unwrap()), &task.container)
}

fn tell_consul(app: &App, path: &str, body: &str) {
    let target = format!("/v1/agent/service/{path}");
    let response = app.inside(|| request(SOCKET, "PUT", &target, &[], body.as_bytes()));
    assert_eq!(response.unwrap().status, 200, "{path}");
}

fn register_with_consul(app: &App) {
    tell_consul(app, "register", r#"{"Name": "orders", "Port": 80}"#);
}

/// Runs one task with an exposed port, which it also registers itself.
fn run_registered_task(cluster: &Fixture) -> Task {
    let arguments = "-p mode=host,target=80 --stop-signal KILL app httpd -f";
    let task = cluster.run_service("orders", 1, arguments).remove(0);
    cluster.expect_registered("orders", 1);
    register_with_consul(&app_of(cluster, &task));
    expect_reported_registrations(cluster, 1);
    task
}

/// Waits for a task that is not among the `known` ones and has a process.
fn expect_new_task(cluster: &Fixture, known: &[&Task]) -> Task {
    let is_new = |task: &Task| {
        ["starting", "running"].contains(&task.state.as_str())
            && task.desired == "running"
            && task.pid != 0
            && known.iter().all(|other| other.id != task.id)
    };
    let tasks = cluster.expect_tasks("orders", |tasks| tasks.iter().any(is_new));
    tasks.into_iter().find(is_new).unwrap()
}

fn stored_nodes(cluster: &Fixture, directory: &str) -> Vec<Value> {
    let target = format!("/v2/keys/services/{directory}?quorum=true");
    let response = store_request(cluster.hosts(), 0, "GET", &target, "").unwrap_or_default();
    response["node"]["nodes"].as_array().cloned().unwrap_or_default()
}

/// Waits until a task's document has this text, and returns the document's index.
fn expect_document(cluster: &Fixture, task: &Task, text: &str) -> u64 {
    eventually(&format!("{text:?} in the task's document"), 3 * TIMEOUT, || {
        let has = |node: &Value, text: &str| node["value"].as_str().is_some_and(|value| value.contains(text));
        let mut nodes = stored_nodes(cluster, "_instances/orders").into_iter();
        nodes.find(|node| has(node, &task.container[..12]) && has(node, text))?["modifiedIndex"].as_u64()
    })
}

fn restart_host_of(cluster: &mut Fixture, task: &Task) {
    let (hosts, index) = (cluster.swarm.hosts(), task.host.unwrap());
    assert!(hosts.process(index).stop().success());
    hosts.start_host(index, &format!("host{index}"));
}

#[test]
fn a_new_task_is_listed_once_it_has_registered_like_its_siblings() {
    let cluster = Fixture::start_berth();
    let first = run_registered_task(&cluster);

    // The store's history shows that a task of a scale-up has no key before it registers, here through v2.
    let marker = store_request(cluster.hosts(), 0, "PUT", "/v2/keys/marker", "value=1").unwrap();
    let before = marker["node"]["modifiedIndex"].as_u64().unwrap();
    cluster.update("orders", "-d --replicas 2").ok();
    let second = expect_new_task(&cluster, &[&first]);
    let awaited_at = expect_document(&cluster, &second, AWAITED);
    expect_berth_why_contains(cluster.hosts(), 0, "orders", AWAITED);
    // A PUT of the exposed port would change nothing. This one returns once it is stored, long before the timeout.
    app_of(&cluster, &second).put("services/orders/81-tcp", "ttl=600");
    let keys = Value::from(stored_nodes(&cluster, "orders")).to_string();
    assert!(keys.contains("orders/81-tcp"), "{keys}");
    cluster.expect_registered("orders", 3);
    let target = format!("/v2/keys/services/orders?wait=true&recursive=true&waitIndex={before}");
    let change = store_request(cluster.hosts(), 0, "GET", &target, "").unwrap();
    assert!(change["node"]["modifiedIndex"].as_u64() > Some(awaited_at), "{change}");

    // The replacement after a crash waits too, and its deregistration is not taken for a wait.
    cluster.kill(&second);
    let third = expect_new_task(&cluster, &[&first, &second]);
    expect_document(&cluster, &third, AWAITED);
    cluster.expect_registered("orders", 1);
    let app = app_of(&cluster, &third);
    register_with_consul(&app);
    cluster.expect_registered("orders", 2);
    tell_consul(&app, "deregister/orders", "");
    cluster.expect_registered("orders", 1);
    register_with_consul(&app);
    expect_reported_registrations(&cluster, 2);

    an_inherited_label_hides_nothing(&cluster, &third);

    for order in ["start-first", "stop-first"] {
        let old = cluster.expect_running("orders", 2);
        cluster
            .update("orders", &format!("-d --force --update-order {order}"))
            .ok();
        let mut known = old.clone();
        for _ in &old {
            let new = expect_new_task(&cluster, &known.iter().collect::<Vec<_>>());
            expect_document(&cluster, &new, AWAITED);
            register_with_consul(&app_of(&cluster, &new));
            expect_document(&cluster, &new, "healthy");
            known.push(new);
        }
        cluster.expect_update_state("orders", "completed");
        cluster.expect_replaced("orders", &old);
        cluster.expect_registered("orders", 2);
    }
}

fn an_inherited_label_hides_nothing(cluster: &Fixture, task: &Task) {
    let docker = &cluster.hosts().docker(task.host.unwrap())[0];
    docker_ok(docker, &format!("commit {} committed", task.container));
    let run = "run -d --stop-signal KILL -e SERVICE_NAME=copy -l berth.service=copy";
    docker_ok(docker, &format!("{run} --name copy1 committed"));
    docker_ok(
        docker,
        &format!("{run} --name copy2 -l berth.awaits-registration=1h committed"),
    );
    assert_eq!(
        docker.inspect("copy1", "/Config/Labels/berth.awaits-registration"),
        "30s"
    );
    expect_instances(cluster.hosts(), "copy", 2);
    let documents = stored_nodes(cluster, "_instances/copy");
    assert!(documents.iter().all(|node| !node.to_string().contains(AWAITED)));
    docker_ok(docker, "rm -f copy1 copy2");
}

#[test]
fn a_new_task_that_never_registers_is_listed_after_the_timeout() {
    let mut cluster = Fixture::start_berth();
    let first = run_registered_task(&cluster);
    cluster.update("orders", "-d --replicas 2").ok();
    let second = expect_new_task(&cluster, &[&first]);
    expect_document(&cluster, &second, AWAITED);
    let running = cluster.expect_running("orders", 2);

    // A host's lookups show its own engine's state, even before that is stored.
    let app = app_of(&cluster, &second);
    let name = cluster
        .swarm
        .docker(second.host.unwrap())
        .inspect(&second.container, "/Name");
    let is_own_port_listed = || {
        let list = eventually("a list", TIMEOUT, || {
            let response = app.inside(|| request(SOCKET, "GET", "/v1/health/service/orders?passing", &[], b""));
            response.ok().filter(|response| response.status == 200)
        });
        list.text().contains(name.trim_start_matches('/'))
    };
    restart_host_of(&mut cluster, &second);
    assert!(!is_own_port_listed());

    expect_document(&cluster, &second, "healthy");
    cluster.expect_registered("orders", 2);
    restart_host_of(&mut cluster, &second);
    assert!(is_own_port_listed());
    cluster.expect_kept("orders", &running);
}

pub(super) fn expect_reported_registrations(cluster: &Fixture, count: usize) {
    eventually(&format!("{count} hosts to report a registration"), TIMEOUT, || {
        let parts = crate::network::stored_documents(cluster.hosts(), "parts/status");
        let reported = parts.iter().filter(|part| part["self-registered"].is_string());
        (reported.count() == count).then_some(())
    });
}
