//! Checks that a container registers through Consul's API: separate ones, what a probe sends, and its health check.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use berth_harness::{DockerCli, Hosts, Response, eventually, request};
use serde_json::{Value, json};

use super::{App, SOCKET, docker_ok};
use crate::{TIMEOUT, berth};

fn start_host() -> (Hosts, DockerCli) {
    berth_harness::need_root();
    let hosts = Hosts::start(&berth(), 1);
    let docker = hosts.docker(0).remove(0);
    (hosts, docker)
}

fn send(app: &App, method: &str, path: &str, body: &str) -> Response {
    let target = format!("/v1/{path}");
    app.inside(|| request(SOCKET, method, &target, &[], body.as_bytes()))
        .unwrap()
}

/// Writes to a route below `agent/`.
fn put(app: &App, path: &str, body: &Value) {
    let response = send(app, "PUT", &format!("agent/{path}"), &body.to_string());
    assert_eq!(response.status, 200, "{path}: {}", response.text());
}

fn own_checks(app: &App) -> Value {
    send(app, "GET", "agent/checks", "").json()
}

fn expect_listed(app: &App, query: &str, count: usize) {
    eventually(&format!("{count} entries for {query}"), TIMEOUT, || {
        (app.listed(query).len() == count).then_some(())
    });
}

/// The requests are those of Vault's serviceregistration/consul, with a TTL that outlasts the test.
#[test]
fn a_separate_check_outlasts_new_tags_and_a_restart() {
    let (mut hosts, docker) = start_host();
    let vault = App::run(&docker, "vault", "");
    let service = |tag: &str| json!({"ID": "vault:80", "Name": "vault", "Port": 80, "Tags": [tag], "Check": null});
    let check = json!({"ID": "sealed", "Name": "Sealed", "ServiceID": "vault:80", "TTL": "1h", "Status": "critical"});
    assert_eq!(
        send(&vault, "PUT", "agent/check/register", &check.to_string()).status,
        404
    );

    put(&vault, "service/register", &service("standby"));
    put(&vault, "check/register", &check);
    expect_listed(&vault, "vault?passing", 0);
    assert_eq!(vault.get("services/vault/80-tcp"), None);

    hosts.process(0).kill();
    hosts.start_host(0, "host0");
    expect_listed(&vault, "vault", 1);
    put(&vault, "service/register", &service("initialized"));
    expect_listed(&vault, "vault?tag=initialized", 1);
    assert!(vault.listed("vault?passing").is_empty());

    put(&vault, "check/pass/sealed", &Value::Null);
    vault.expect_reachable("services/vault/80-tcp");

    put(&vault, "service/register?replace-existing-checks", &service("active"));
    assert_eq!(own_checks(&vault), json!({}));

    put(&vault, "check/register", &check);
    put(&vault, "service/deregister/vault:80", &Value::Null);
    assert_eq!(own_checks(&vault), json!({}));
}

#[test]
fn a_separate_check_gates_an_exposed_port_until_it_is_deregistered() {
    let (_hosts, docker) = start_host();
    let web = App::run(&docker, "web", "--expose 80");
    web.expect_reachable("services/web/80-tcp");

    let check = json!({"Name": "ready", "ServiceID": "80-tcp", "HTTP": "http://localhost/ready", "Interval": "1s"});
    put(&web, "check/register", &check);
    expect_listed(&web, "web?passing", 0);
    expect_listed(&web, "web", 1);
    docker_ok(&docker, "exec web touch /ready");
    expect_listed(&web, "web?passing", 1);

    // The same ID replaces the check.
    put(
        &web,
        "check/register",
        &json!({"Name": "ready", "ServiceID": "80-tcp", "TTL": "1h"}),
    );
    expect_listed(&web, "web?passing", 0);

    put(&web, "check/deregister/ready", &Value::Null);
    web.expect_reachable("services/web/80-tcp");
    assert_eq!(own_checks(&web), json!({}));
}

#[test]
fn a_check_of_a_named_port_leaves_the_main_port_listed() {
    let (_hosts, docker) = start_host();
    let web = App::run(&docker, "web", "--expose 80 --expose 81 -e SERVICE_81_NAME=admin");
    expect_listed(&web, "admin?passing", 1);

    let check = json!({"Name": "ready", "ServiceID": "81-tcp", "TTL": "1h"});
    put(&web, "check/register", &check);
    expect_listed(&web, "admin?passing", 0);
    expect_listed(&web, "web?passing", 1);

    put(&web, "check/deregister/ready", &Value::Null);
    expect_listed(&web, "admin?passing", 1);
    expect_listed(&web, "web?passing", 1);

    // A registration still takes the main port's place.
    put(&web, "check/register", &check);
    put(&web, "service/register", &json!({"Name": "web", "Port": 82}));
    eventually("only the registered port", TIMEOUT, || {
        matches!(&*web.listed("web"), [only] if only.ends_with(":82")).then_some(())
    });
}

/// Responds to the next probe with a reason phrase that quotes its secret. Returns its head, and its body of 6 bytes.
fn serve_probe(listener: &TcpListener) -> String {
    listener.set_nonblocking(true).unwrap();
    let (mut stream, _) = eventually("a probe", TIMEOUT, || listener.accept().ok());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();

    let mut reader = BufReader::new(&stream);
    let mut text = String::new();
    while !text.ends_with("\r\n\r\n") {
        assert_ne!(reader.read_line(&mut text).unwrap(), 0, "{text}");
    }
    reader.take(6).read_to_string(&mut text).unwrap();
    stream.write_all(b"HTTP/1.1 200 secret\r\n\r\n").unwrap();
    text
}

#[test]
fn a_probe_sends_its_headers_to_the_container_and_to_nobody_else() {
    let (mut hosts, docker) = start_host();
    let api = App::run(&docker, "api", "");
    let listener = api.inside(|| TcpListener::bind("0.0.0.0:81")).unwrap();
    let check = json!({
        "HTTP": "http://localhost:81/ready", "Interval": "1h", "Timeout": "1h",
        "Method": "POST", "Header": {"X-Token": ["secret"]}, "Body": "secret",
    });
    put(
        &api,
        "service/register",
        &json!({"Name": "api", "Port": 80, "Check": check}),
    );

    let sent = serve_probe(&listener);
    assert!(
        sent.starts_with("POST /ready HTTP/1.1\r\nHost: localhost:81\r\n"),
        "{sent}"
    );
    assert!(
        sent.contains("\r\nX-Token: secret\r\n") && sent.ends_with("\r\n\r\nsecret"),
        "{sent}"
    );
    expect_listed(&api, "api?passing", 1);

    let documents = hosts.run_berth(0, &["why", "api"]).ok().to_owned();
    let lists = ["agent/checks", "health/service/api"].map(|path| send(&api, "GET", path, "").text());
    for text in lists.iter().chain([&documents]) {
        assert!(text.contains("api") && !text.contains("secret"), "{text}");
    }

    let file = hosts.path(
        0,
        &format!("data/engine/containers/{}/consul.json", docker.inspect("api", "/Id")),
    );
    assert_eq!(std::fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);

    hosts.process(0).kill();
    hosts.start_host(0, "host0");
    assert_eq!(serve_probe(&listener), sent);
}

#[test]
fn a_name_is_registered_in_the_containers_own_spelling() {
    let (_hosts, docker) = start_host();
    let api = App::run(&docker, "api", "--expose 81 -e SERVICE_81_NAME=Admin");
    expect_listed(&api, "admin", 1);
    put(&api, "service/register", &json!({"Name": "API", "Port": 80}));
    put(&api, "service/register", &json!({"Name": "admin", "Port": 81}));

    api.expect_reachable("services/api/80-tcp");
    eventually("both spellings", TIMEOUT, || {
        let services = send(&api, "GET", "agent/services", "").json();
        (services["API"]["Service"] == "api" && services["admin"]["Service"] == "Admin").then_some(())
    });
}

#[test]
fn a_container_sees_its_health_check_in_either_state() {
    let (_hosts, docker) = start_host();
    let web = App::run(
        &docker,
        "web",
        "--expose 80 -l berth.check.http=80/ready -l berth.check.interval=200ms",
    );
    let expect_status = |status: &str| {
        eventually(status, TIMEOUT, || {
            let check = own_checks(&web)["_container_health:80-tcp"].take();
            (check["Status"] == status && check["ServiceID"] == "80-tcp" && check["Output"] == "").then_some(())
        });
    };
    expect_status("critical");
    docker_ok(&docker, "exec web touch /ready");
    expect_status("passing");
}
