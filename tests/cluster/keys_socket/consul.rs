//! Consul's API in containers: its reach, its checks, and how it lasts through faults.

mod kv;

use std::io::Read;
use std::net::{SocketAddr, TcpListener};

use berth_harness::{DockerCli, Etcd, Hosts, Response, Scratch, eventually, free_port, request};
use serde_json::{Value, json};

use super::registration::expect_reported_registrations;
use super::{App, SOCKET, docker_ok};
use crate::services::fixture::{Fixture, Task};
use crate::{TIMEOUT, berth, berth_on_cluster_socket, expect_berth_why_contains, registered_addresses, start_cluster};

const REFERENCE: &str = include_str!("../../../docs/reference/consul.md");

impl App {
    fn consul(&self, method: &str, path: &str, body: &str) -> Response {
        let target = format!("/v1/{path}");
        self.inside(|| request(SOCKET, method, &target, &[], body.as_bytes()))
            .unwrap()
    }

    fn tell(&self, path: &str, body: &Value) {
        let response = self.consul("PUT", path, &body.to_string());
        assert_eq!(response.status, 200, "{path}: {}", response.text());
    }

    /// The addresses in `health/service/QUERY`.
    pub(super) fn listed(&self, query: &str) -> Vec<String> {
        let entries = self.consul("GET", &format!("health/service/{query}"), "").json();
        let services = entries.as_array().unwrap().iter().map(|entry| &entry["Service"]);
        services
            .map(|one| format!("{}:{}", one["Address"].as_str().unwrap(), one["Port"]))
            .collect()
    }

    /// Waits for the worst status among the checks of a service's only instance.
    fn expect_status(&self, service: &str, expected: &str) {
        eventually(&format!("{service} to be {expected}"), TIMEOUT, || {
            // The list is empty between a key's deletion and its document's change.
            let entries = self.consul("GET", &format!("health/service/{service}"), "").json();
            let checks = &entries.get(0)?["Checks"];
            let has = |status: &&str| {
                checks
                    .as_array()
                    .is_some_and(|all| all.iter().any(|one| one["Status"] == *status))
            };
            (["critical", "warning", "passing"].into_iter().find(has)? == expected).then_some(())
        });
    }
}

fn start_host() -> (Hosts, DockerCli) {
    berth_harness::need_root();
    let hosts = Hosts::start(&berth(), 1);
    let docker = hosts.docker(0).remove(0);
    (hosts, docker)
}

/// The methods and paths in the reference.
fn routes() -> Vec<(&'static str, &'static str)> {
    let rows = REFERENCE
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split_once(" | `"));
    let rows = rows.filter(|(method, _)| ["GET", "PUT", "DELETE"].contains(method));
    rows.map(|(method, rest)| (method, rest.split('`').next().unwrap()))
        .collect()
}

#[test]
fn no_route_shows_changes_or_probes_more_than_v2() {
    let (_hosts, docker) = start_host();
    docker_ok(&docker, "network create private");
    let run = |name: &str, project: &str, flags: &str| {
        let labels = format!("-l com.docker.compose.project={project} -l com.docker.compose.service={name}");
        App::run(
            &docker,
            name,
            &format!("{labels} -e SERVICE_TOKEN=attribute-of-{name} {flags}"),
        )
    };
    let (hidden, near) = (run("hidden", "shop", "--network private"), run("near", "shop", ""));
    let caller = run("caller", "blog", "");
    for (app, name) in [(&hidden, "hidden"), (&near, "near")] {
        let check = json!({"CheckID": name, "TTL": "1h", "Status": "passing"});
        let service = json!({"Name": name, "Port": 80, "Tags": [format!("tag-of-{name}")], "Check": check});
        app.tell("agent/service/register", &service);
    }
    let own_view = |app: &App| ["health/state/any", "agent/services"].map(|path| app.consul("GET", path, "").text());
    let (before, address) = (
        [&hidden, &near].map(own_view),
        caller.expect_reachable("services/shop_near/80-tcp"),
    );
    assert_eq!(caller.listed("shop_near"), [&*address]);
    assert_eq!(caller.get("services/shop_hidden/80-tcp"), None);
    assert!(before[1][1].contains("attribute-of-near"), "{before:?}");

    let (key_routes, routes): (Vec<_>, Vec<_>) = routes().into_iter().partition(|(_, path)| path.starts_with("kv/"));
    assert_eq!((key_routes.len(), routes.len()), (3, 21));
    walk_routes(&caller, &routes);
    kv::walk_keys(&caller, &near, &key_routes);
    foreign_addresses_are_denied(&caller, &address);
    assert_eq!([&hidden, &near].map(own_view), before);
}

fn walk_routes(caller: &App, routes: &[(&str, &str)]) {
    for &(method, route) in routes {
        for name in [
            "hidden",
            "shop_hidden",
            "near",
            "shop_near",
            "80-tcp",
            "../near",
            "_instances",
            "_changes",
        ] {
            let path = route.replace("NAME", name).replace("ID", name).replace("STATE", "any");
            let body = json!({"ID": name, "Name": name, "Port": 80, "Status": "critical"});
            let query = if route == "agent/maintenance" {
                "enable=false"
            } else {
                "enable=true"
            };
            let response = caller.consul(method, &format!("{path}?{query}"), &body.to_string());
            let text = response.text();
            assert!(response.status != 501, "{path}: {text}");
            if method == "GET" {
                assert!(
                    !text.contains("hidden") && !text.contains("attribute-of"),
                    "{path}: {text}"
                );
            } else if route.ends_with("register") {
                assert!(response.status >= 400, "{name} was registered");
            }
        }
    }
}

fn foreign_addresses_are_denied(caller: &App, address: &str) {
    let ip = address.trim_end_matches(":80");
    for foreign in [
        json!({"Address": ip}),
        json!({"TaggedAddresses": {"grpc": {"Address": format!("grpc://{address}")}}}),
        json!({"Check": {"HTTP": format!("http://{address}/"), "Interval": "1s"}}),
        json!({"Check": {"TCP": address, "Interval": "1s"}}),
        json!({"Checks": [{"GRPC": "near:80", "Interval": "1s"}]}),
    ] {
        let mut service = foreign;
        (service["Name"], service["Port"]) = ("caller".into(), 80.into());
        let response = caller.consul("PUT", "agent/service/register", &service.to_string());
        assert_eq!(response.status, 403, "{service}: {}", response.text());
    }
}

#[test]
fn checks_gate_the_registration_and_not_the_container() {
    let (hosts, docker) = start_host();
    let api = App::run(&docker, "api", "");
    let register = |check: Value| {
        api.tell(
            "agent/service/register",
            &json!({"Name": "api", "Port": 80, "Check": check}),
        )
    };
    register(json!({"HTTP": "http://localhost/ready", "Interval": "1s"}));
    expect_berth_why_contains(&hosts, 0, "api", "404");
    assert_eq!(api.get("services/api/80-tcp"), None);
    docker_ok(&docker, "exec api touch /ready");
    api.expect_reachable("services/api/80-tcp");

    // Loopback means the container, although the engine runs the check: the host has its store at this port.
    register(json!({"TCP": "127.0.0.1:2379", "Interval": "1s", "Status": "passing"}));
    api.expect_status("api", "critical");
    register(json!({"TTL": "1s", "Status": "passing"}));
    api.expect_status("api", "critical");
    register(json!({"TTL": "1h"}));
    api.tell("agent/check/warn/service:api", &Value::Null);
    api.expect_status("api", "warning");
    api.expect_reachable("services/api/80-tcp");
    assert_eq!(docker.inspect("api", "/RestartCount"), "0");

    let flags = "--expose 9090 -l berth.check.grpc=9090 -l berth.check.interval=200ms";
    let rpc = App::run(&docker, "rpc", flags);
    let ip = docker.inspect("rpc", "/NetworkSettings/IPAddress");
    assert_eq!(api.get("services/rpc/9090-tcp"), None);
    let (scratch, address) = (Scratch::new(), format!("{ip}:9090").parse().unwrap());
    let _server = rpc.inside(|| Etcd::start_on(&scratch, address, free_port()));
    api.expect_reachable("services/rpc/9090-tcp");
    for (target, status) in [(":9090/unknown", "critical"), (":9090", "passing"), (":80", "critical")] {
        let check = json!({"GRPC": target, "Interval": "1s", "Status": "warning"});
        rpc.tell(
            "agent/service/register",
            &json!({"Name": "rpc", "Port": 9090, "Check": check}),
        );
        api.expect_status("rpc", status);
    }
}

#[test]
fn registrations_and_maintenance_outlast_a_restart_and_need_no_quorum() {
    let mut hosts = start_cluster(3);
    let docker = hosts.docker(0).remove(0);
    let (api, far) = (
        App::run(&docker, "api", "--expose 80"),
        App::run(&hosts.docker(1)[0], "far", "--expose 80"),
    );
    let service =
        json!({"Name": "api", "Port": 80, "Meta": {"zone": "a"}, "Check": {"TTL": "1h", "Status": "passing"}});
    api.tell("agent/service/register", &service);
    let address = far.expect_reachable("services/api/80-tcp");

    let index = far
        .consul("GET", "health/service/api?passing", "")
        .header("x-consul-index")
        .unwrap()
        .to_owned();
    std::thread::scope(|scope| {
        let query = scope.spawn(|| far.listed(&format!("api?passing&index={index}")));
        berth_on_cluster_socket(&hosts, 2, &["maintenance", "api", "on"]).ok();
        assert!(query.join().unwrap().is_empty());
    });
    assert!(hosts.process(0).stop().success());
    let port = SocketAddr::from(([127, 0, 0, 1], 8500));
    hosts.start_host_with(0, "host0", &["--consul-addr", &port.to_string()]);
    far.expect_status("api", "critical");
    assert!(registered_addresses(&hosts, 1, "api").is_empty());
    expect_berth_why_contains(&hosts, 1, "api", "maintenance");
    assert!(docker_ok(&docker, "ps").contains("in maintenance"));
    hosts.run_berth(0, &["maintenance", "api", "off"]).ok();
    far.expect_status("api", "passing");
    let on_host = |method, path: &str| hosts.lan.on_host(0, || request(port, method, path, &[], b"")).unwrap();
    api.expect_status("api", "passing");
    assert_eq!(
        on_host("GET", "/v1/catalog/service/api").json()[0]["ServiceMeta"]["zone"],
        "a"
    );
    assert_eq!(on_host("PUT", "/v1/agent/maintenance?enable=true").status, 403);

    api.expect_reachable("services/far/80-tcp");
    (1..3).for_each(|member| hosts.process(member).kill());
    eventually("the loss of the leader", TIMEOUT, || {
        (api.consul("GET", "status/leader", "").json() == "").then_some(())
    });
    assert_eq!(api.consul("GET", "health/service/far?consistent", "").status, 500);
    let response = api.consul("GET", "health/service/far", "");
    assert!(response.header("x-consul-knownleader") == Some("false") && response.text().contains("80-tcp"));
    api.tell(
        "agent/service/register",
        &json!({"Name": "api", "Port": 80, "Tags": ["alone"]}),
    );
    eventually("the container's own change", TIMEOUT, || {
        (api.listed("api?tag=alone") == [&*address]).then_some(())
    });
    hosts.start_host(1, "host1");
    eventually("the change on another host", TIMEOUT, || {
        (far.listed("api?tag=alone") == [&*address]).then_some(())
    });

    // Neither outlasts the run.
    hosts.run_berth(0, &["maintenance", "api", "on"]).ok();
    docker_ok(&docker, "restart api");
    far.expect_reachable("services/api/80-tcp");
    assert!(far.listed("api?tag=alone").is_empty());
}

#[test]
fn a_registration_follows_its_container_and_takes_only_its_port() {
    let (_hosts, docker) = start_host();
    let web = App::run(&docker, "web", "--expose 80 --expose 80/udp");
    let (silent, service) = (
        web.inside(|| TcpListener::bind("0.0.0.0:81")).unwrap(),
        json!({"Name": "web", "Port": 80}),
    );
    let mut checked = service.clone();
    checked["Check"] = json!({"HTTP": "http://localhost:81/", "Interval": "1s", "Timeout": "1h"});
    web.tell("agent/service/register", &checked);
    let (mut probe, _) = silent.accept().unwrap();
    web.tell("agent/service/register", &service);
    probe.set_read_timeout(Some(TIMEOUT)).unwrap();
    probe
        .read_to_end(&mut Vec::new())
        .expect("the end of the replaced check's probe");
    assert!(web.get("services/web/80-udp").is_some());

    docker_ok(&docker, "network disconnect bridge web");
    docker_ok(&docker, "network connect bridge web");
    web.expect_reachable("services/web/80-tcp");
    docker_ok(&docker, "rename web old");
    web.expect_reachable("services/old/80-tcp");
    assert_eq!(web.consul("GET", "agent/services", "").json()["web"]["Service"], "old");
    assert_eq!(web.get("services/web/80-tcp"), None);
    assert_eq!(
        web.consul("PUT", "agent/service/register", &service.to_string()).status,
        403
    );
}

#[test]
fn a_registration_outlasts_a_full_disk() {
    berth_harness::need_root();
    let mut hosts = Hosts::start_with_disks(&berth(), 1);
    let api = App::run(&hosts.docker(0)[0], "api", "");
    api.tell(
        "agent/service/register",
        &json!({"Name": "api", "Port": 80, "Check": {"TTL": "1h"}}),
    );
    hosts.set_free_space(0, 0);
    std::fs::write(hosts.path(0, "data/filler"), vec![1; 4 << 20]).unwrap_err();
    api.tell("agent/check/pass/service:api", &Value::Null);
    hosts.set_free_space(0, 100);
    hosts.process(0).kill();
    hosts.start_host(0, "host0");
    api.expect_reachable("services/api/80-tcp");
}

#[test]
fn an_update_fails_if_a_new_task_fails_its_check_while_it_is_monitored() {
    let cluster = Fixture::start_berth();
    let register = |task: &Task| {
        let app = App::find(&cluster.swarm.docker(task.host.unwrap()), &task.container);
        let check = json!({"TTL": "1h", "Status": "passing"});
        app.tell(
            "agent/service/register",
            &json!({"Name": "api", "Port": 80, "Check": check}),
        );
        app
    };
    let old = cluster.run_service("api", 2, "--replicas 2 --stop-signal KILL app httpd -f");
    old.iter().for_each(|task| drop(register(task)));
    expect_reported_registrations(&cluster, 2);
    cluster.update("api", "-d --force --update-monitor 1h").ok();
    let is_new = |task: &Task| task.state == "starting";
    let new = cluster.expect_tasks("api", |tasks| tasks.iter().any(is_new));
    let app = register(&new.into_iter().find(is_new).unwrap());
    cluster.expect_running("api", 2);
    app.tell("agent/check/fail/service:api?note=broken", &Value::Null);
    cluster.expect_update_state("api", "paused");
    assert!(
        cluster
            .docker("service ps --no-trunc api")
            .ok()
            .contains("does not pass: broken")
    );
}
