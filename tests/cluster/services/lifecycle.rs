//! Creating, listing, placing, scaling and removing services, and the requests that are rejected.

use std::path::Path;

use berth_harness::{installed_docker_clis, request_unix};

use super::fixture::run_line;
use super::*;

/// Checks what clients read before they use services, and that each installed client lists `web`.
fn assert_is_manager(cluster: &Fixture, socket: &Path) {
    let get = |target: &str, agent: &str| request_unix(socket, "GET", target, &[("User-Agent", agent)], b"").unwrap();
    let info = get("/info", "test").json()["Swarm"].clone();
    let fields = ["LocalNodeState", "ControlAvailable", "Nodes", "Managers", "NodeAddr"];
    assert_eq!(
        json!(fields.map(|field| &info[field])),
        json!(["active", true, 3, 3, "192.0.2.2"])
    );
    assert_eq!(info["NodeID"], cluster.get("/nodes/host1").json()["ID"]);
    if cluster.is_berth() {
        assert_eq!(get("/_ping", "test").header("swarm"), Some("active/manager"));
        assert_eq!(
            get("/info", "docker-compose/1.29.2").json()["Swarm"]["LocalNodeState"],
            "inactive"
        );
    }
    for docker in installed_docker_clis(socket, &cluster.swarm.path(1, "")) {
        for (line, expected) in [
            (
                "service ls --format '{{.Name}} {{.Mode}} {{.Replicas}}'",
                "web replicated 3/3",
            ),
            ("service ps --format {{.Name}} web", "web.1\nweb.2\nweb.3"),
            ("node ps --format {{.Node}}", "host1"),
            ("inspect -f {{.Spec.Labels.team}} web", "shop"),
        ] {
            expect_eq(|| run_line(&docker, line).ok().to_owned(), expected);
        }
        assert_prints(
            &run_line(&docker, "service inspect --pretty web"),
            0,
            &["web:1", "stop-first"],
        );
    }
}

#[test]
fn service_is_created_listed_scaled_and_removed() {
    let cluster = Fixture::start();
    for list in ["/services", "/tasks", "/secrets", "/configs"] {
        assert_eq!(cluster.get(list).json(), json!([]), "{list}");
    }
    // moby/moby#26852, basecamp/kamal#1058: an image that was built on one host needed a registry.
    cluster.swarm.build_app("web:1", "one");
    let arguments = "--detach=false --replicas 3 -l team=shop -p mode=host,published=8080,target=80 web:1";
    let tasks = cluster.run_service("web", 3, arguments);
    cluster.expect_page(8080, "one");
    assert!(cluster.inspect("web")["UpdateStatus"].is_null());
    assert_is_manager(&cluster, &cluster.swarm.socket(1));

    let (task, name) = (&tasks[0], format!("web.1.{}", tasks[0].id));
    let labels = cluster
        .swarm
        .docker(task.host.unwrap())
        .inspect(&name, "/Config/Labels");
    let labels: Value = serde_json::from_str(&labels).unwrap();
    assert_eq!(labels["com.docker.swarm.service.name"], "web");
    assert_eq!(labels["com.docker.swarm.task.id"], task.id);
    assert!(labels["team"].is_null(), "{labels}");
    if cluster.is_berth() {
        assert_is_manager(&cluster, &cluster.swarm.path(1, "cluster.sock"));
        let docker = crate::cluster_docker_cli(cluster.hosts(), 1);
        expect_eq(|| docker.run(&["exec", &name, "cat", "/www/index.html"]).stdout, "one");
        docker.ok(&["service", "scale", "-d", "web=4"]);
    } else {
        cluster.docker("service scale -d web=4").ok();
    }
    // The port is taken on every host.
    cluster.expect_tasks("web", |tasks| {
        tasks
            .iter()
            .any(|task| task.state == "pending" && task.error.starts_with("no suitable node"))
    });
    cluster.docker("service scale -d web=1").ok();
    let remaining = cluster.expect_running("web", 1);
    assert_eq!(count_kept(&tasks, &remaining), 1);
    if cluster.is_berth() {
        assert_eq!(remaining[0].slot, 1);
    }

    cluster.docker("service rm web").ok();
    assert_eq!(cluster.get("/services/web").status, 404);
    for index in 0..3 {
        expect_eq(|| cluster.docker_on(index, "ps -aq").ok().to_owned(), "");
    }
    if cluster.is_berth() {
        expect_no_keys_of_services(&cluster);
    }
}

fn expect_no_keys_of_services(cluster: &Fixture) {
    let leftovers = || {
        let keys = crate::join::cluster_key_request(cluster.hosts(), "GET", "?recursive=true", "").text();
        let mut directories = vec!["services", "service-revisions", "service-status", "tasks"];
        directories.retain(|directory| keys.contains(&format!("/_berth/cluster/{directory}/")));
        directories
    };
    expect_that(leftovers, Vec::is_empty);
}

#[test]
fn global_service_follows_constraints_and_roles_and_expands_templates() {
    let cluster = Fixture::start();
    let flags = "--mode global --hostname {{.Service.Name}}-{{.Node.Hostname}} --constraint node.labels.agent!=off";
    let agents = cluster.run_service("agent", 3, &format!("--detach=false {flags} {IDLE}"));
    for (index, task) in agents.iter().enumerate() {
        assert_eq!(task.read("/etc/hostname").trim(), format!("agent-host{index}"));
    }
    cluster.docker("node update --label-add agent=off host2").ok();
    assert_eq!(cluster.expect_running("agent", 2), agents[..2]);
    cluster.docker("node update --availability drain host1").ok();
    assert_eq!(cluster.expect_running("agent", 1), agents[..1]);
    cluster.docker("node update --label-rm agent host2").ok();
    cluster.docker("node update --availability active host1").ok();
    assert_eq!(hosts_of(&cluster.expect_running("agent", 3)), [0, 1, 2]);

    cluster
        .create("work", &format!("--replicas 3 --constraint node.role==worker {IDLE}"))
        .ok();
    if cluster.is_berth() {
        // Every role matches until a host is demoted.
        assert_eq!(hosts_of(&cluster.expect_running("work", 3)), [0, 1, 2]);
    }
    cluster.docker("node demote host2").ok();
    cluster.expect_lines("node ls -f role=worker --format {{.Hostname}}", &["host2"]);
    cluster.expect_serving("work", |tasks| hosts_of(tasks) == [2, 2, 2]);
}

#[test]
fn service_leaves_the_host_network_and_its_taken_port_is_reported() {
    let cluster = Fixture::start_berth();
    cluster.run_service("web", 1, &format!("--network host {IDLE}"));
    let listener = cluster
        .swarm
        .lan()
        .on_host(1, || std::net::TcpListener::bind("0.0.0.0:8080").unwrap());
    cluster.update("web", "-d --network-rm host --publish-add 8080:80").ok();
    let check = || cluster.hosts().run_berth(0, &["network", "check"]);
    let output = expect_that(check, |output| output.code == 1);
    assert_prints(&output, 1, &["published port 8080/tcp is closed on host1"]);
    drop(listener);
    expect_eq(|| check().code, 0);
}

/// A valid spec without replicas, with some top-level fields replaced.
fn spec_with(fields: &Value) -> Value {
    let mut spec = json!({
        "Name": "web",
        "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {"Image": "app"}},
    });
    for (field, value) in fields.as_object().unwrap() {
        spec[field] = value.clone();
    }
    spec
}

#[test]
fn invalid_requests_are_rejected_and_change_nothing() {
    let cluster = Fixture::start();
    let ports = json!([{"TargetPort": 80, "PublishedPort": 8080}, {"TargetPort": 81}]);
    let spec = spec_with(&json!({"EndpointSpec": {"Ports": ports}}));
    assert_eq!(cluster.post("/services/create", &spec).status, 201);
    let before = expect_that(
        || cluster.inspect("web"),
        |service| service["Endpoint"]["Ports"][1]["PublishedPort"] == 30_000,
    );

    let version = before["Version"]["Index"].as_u64().unwrap();
    let [update, outdated] = [version, version + 1].map(|version| format!("web/update?version={version}"));
    let rollback = format!("{update}&rollback=previous");
    let template = json!({"ContainerSpec": {"Image": "app", "Env": ["A={{.Colour}}"]}});
    let dnsrr = json!({"Mode": "dnsrr", "Ports": [{"TargetPort": 80}]});
    for (target, fields, status) in [
        ("create", json!({}), 409),
        ("create", json!({"Name": "a.b"}), 400),
        (
            "create",
            json!({"Name": "a", "TaskTemplate": {"ContainerSpec": {}}}),
            400,
        ),
        ("create", json!({"Name": "a", "TaskTemplate": template}), 400),
        ("create", json!({"Name": "a", "EndpointSpec": {"Ports": ports}}), 400),
        ("create", json!({"Name": "a", "EndpointSpec": dnsrr}), 400),
        ("missing/update?version=1", json!({}), 404),
        (outdated.as_str(), json!({}), 500),
        (rollback.as_str(), json!({}), 400),
        (update.as_str(), json!({"Name": "a"}), 501),
        (update.as_str(), json!({"Mode": {"Global": {}}}), 501),
    ] {
        let response = cluster.post(&format!("/services/{target}"), &spec_with(&fields));
        assert_eq!(response.status, status, "{target} {fields}: {}", response.text());
    }
    cluster.docker("service ls -f colour=red").assert_fails("colour");
    cluster.create("a", "--network missing app").assert_fails("missing");
    if cluster.is_berth() {
        for (flags, error) in [
            (r#"--container-label berth.options={"AutoRemove":true}"#, "AutoRemove"),
            ("--generic-resource gpu=1", "GenericResources is not supported"),
            ("--label berth.cron=@daily", "berth.cron"),
            ("--label berth.deadline=soon", "berth.deadline"),
            ("--constraint colour==red", "colour"),
            ("--replicas 501", "500"),
            ("-p 8080:80", "is already in use by service"),
            ("-p 2377:80", "2377"),
        ] {
            cluster.create("a", &format!("{flags} app")).assert_fails(error);
        }
    }
    assert_eq!(cluster.docker("service ls --format {{.Name}}").ok(), "web");
    assert_eq!(cluster.inspect("web"), before);
}
