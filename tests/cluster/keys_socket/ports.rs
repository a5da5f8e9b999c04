//! A name means the right port of an image that exposes several. The property test of all readers has the rules.

use berth_harness::{DockerCli, Hosts, eventually, request};
use serde_json::{Value, json};

use super::{App, SOCKET, docker_ok};
use crate::services::fixture::Fixture;
use crate::{TIMEOUT, berth, registered_addresses, run_shell_on_host, start_cluster};

fn consul(app: &App, method: &str, path: &str, body: &Value) -> Value {
    let (target, body) = (format!("/v1/{path}"), body.to_string());
    let body = if method == "GET" { "" } else { &body };
    let response = app.inside(|| request(SOCKET, method, &target, &[], body.as_bytes()));
    let response = response.unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    serde_json::from_slice(&response.body).unwrap_or_default()
}

fn expect_listed_ports(client: &App, name: &str, expected: &str) {
    eventually(&format!("{name} with the ports {expected}"), TIMEOUT, || {
        let addresses = client.listed(name);
        let ports = addresses.iter().filter_map(|address| address.rsplit(':').next());
        (Vec::from_iter(ports).join(" ") == expected).then_some(())
    });
}

fn expect_in_dns(docker: &DockerCli, name: &str, expected: bool) {
    eventually(&format!("{name} in DNS: {expected}"), TIMEOUT, || {
        let output = docker.run(&["exec", "client", "busybox", "nslookup", "-type=a", name]);
        (output.stdout.contains("Address: ") == expected).then_some(())
    });
}

#[test]
fn a_port_for_metrics_does_not_keep_a_failing_app_in_dns() {
    berth_harness::need_root();
    let hosts = Hosts::start(&berth(), 1);
    let docker = hosts.docker(0).remove(0);
    let client = App::run(&docker, "client", "");
    let api = App::run(&docker, "api", "--expose 80 --expose 9100");

    // The case of a name counts neither for registrations nor for lookups.
    let service = json!({"Name": "API", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}});
    consul(&api, "PUT", "agent/service/register", &service);
    client.expect_reachable("services/Api/80-tcp");
    expect_in_dns(&docker, "api.berth", true);

    consul(&api, "PUT", "agent/check/fail/service:API", &Value::Null);
    expect_in_dns(&docker, "api.berth", false);
    assert!(client.get("services/api/9100-tcp").is_some());

    consul(&api, "PUT", "agent/check/pass/service:API", &Value::Null);
    expect_in_dns(&docker, "api.berth", true);

    let node = api.put("services/API/81-tcp", "ttl=600");
    assert_eq!(node["key"], format!("/services/api/81-tcp.{}", api.short_id));
    expect_listed_ports(&client, "api", "81 80");
}

#[test]
fn a_caller_gets_the_port_that_it_reaches_with_its_tags_and_the_health_check() {
    berth_harness::need_root();
    let hosts = Hosts::start(&berth(), 1);
    let docker = hosts.docker(0).remove(0);
    docker_ok(&docker, "network create other");
    let (near, far) = (
        App::run(&docker, "near", ""),
        App::run(&docker, "far", "--network other"),
    );
    let check = "-l berth.check.tcp=80 -l berth.check.interval=100ms";
    App::run(
        &docker,
        "git",
        &format!("--expose 22 -p 3000:80 -e SERVICE_80_TAGS=pages {check}"),
    );

    expect_listed_ports(&near, "git", "22");
    expect_listed_ports(&far, "git?tag=pages", "3000");
    assert!(near.listed("git?tag=pages").is_empty());

    let checks = consul(&far, "GET", "health/checks/git", &Value::Null);
    let fields = ["ServiceID", "Status", "Output"].map(|name| checks[0][name].as_str());
    assert_eq!(fields, [Some("80-tcp"), Some("passing"), Some("")], "{checks}");
}

#[test]
fn a_service_is_listed_without_the_port_that_has_its_own_name() {
    let cluster = Fixture::start_berth();
    let flags = "--stop-signal KILL -e SERVICE_22_NAME=admin \
                 -p mode=host,target=22 -p mode=host,target=80 app httpd -f";
    let tasks = cluster.run_service("web", 1, flags);
    let task = App::find(&cluster.swarm.docker(tasks[0].host.unwrap()), &tasks[0].container);

    expect_listed_ports(&task, "admin", "22");
    expect_listed_ports(&task, "web", "80");
    assert_eq!(
        consul(&task, "GET", "catalog/services", &Value::Null),
        json!({"admin": [], "web": []})
    );
}

#[test]
fn a_port_is_registered_at_the_address_where_it_is_published() {
    let hosts = start_cluster(2);
    let docker = hosts.docker(0).remove(0);
    run_shell_on_host(&hosts, 0, "ip addr add 198.51.100.7/32 dev eth0");
    run_shell_on_host(&hosts, 1, "ip route add 198.51.100.7/32 dev eth0");
    let first_address = format!("{}:8083", hosts.lan.address(0));

    for (name, flags, expected) in [
        ("second", "-p 198.51.100.7:8081:80", "198.51.100.7:8081"),
        ("twice", "-p 127.0.0.1:8082:80 -p 8083:80", &first_address),
    ] {
        App::run(&docker, name, flags);
        let found = eventually(name, TIMEOUT, || registered_addresses(&hosts, 1, name).pop());
        assert_eq!(found, expected);

        let connect = || request(found.parse().unwrap(), "GET", "/", &[], b"");
        eventually(&format!("{found} to respond"), TIMEOUT, || {
            hosts.lan.on_host(1, connect).ok()
        });
    }
}
