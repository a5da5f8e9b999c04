//! Requests from third-party clients, where they differ from the Docker CLI's.

use berth_harness::{Response, request_unix};
use serde_json::{Value, json};

use crate::TestBench;

const JSON_HEADERS: [(&str, &str); 1] = [("Content-Type", "application/json")];

fn post_json(bench: &TestBench, target: &str, body: &Value) -> Response {
    let body = body.to_string();
    request_unix(&bench.engine.socket(), "POST", target, &JSON_HEADERS, body.as_bytes()).unwrap()
}

/// Ansible, Molecule and the Ruby client send `{}` as the body of the start request.
fn check_start_accepts_empty_object(bench: &TestBench) {
    bench
        .docker
        .ok(&["create", "--name", "started", "app", "sleep", "1000"]);
    let target = "/v1.41/containers/started/start";
    let refused = post_json(bench, target, &json!({"Privileged": true}));
    assert_eq!(refused.status, 400, "{}", refused.text());
    let started = post_json(bench, target, &json!({}));
    assert_eq!(started.status, 204, "{}", started.text());
    bench.docker.ok(&["rm", "-f", "started"]);
}

/// Covers `docker network inspect $(docker network ls -q)` and Prometheus's network lookup for a host-network
/// container.
fn check_listed_network_ids_resolve(bench: &TestBench) {
    let docker = &bench.docker;
    for args in [&["network", "ls", "-q"][..], &["network", "ls", "-q", "--no-trunc"]] {
        let ids = docker.ok(args);
        let mut inspect = vec!["network", "inspect", "--format", "{{.Name}}"];
        inspect.extend(ids.lines());
        let mut names: Vec<String> = docker.ok(&inspect).lines().map(str::to_owned).collect();
        names.sort();
        assert_eq!(names, ["bridge", "host", "none"]);
    }
    for (network, expected_mode) in [("host", "host"), ("none", "none")] {
        let id = docker.ok(&[
            "network",
            "ls",
            "-q",
            "--no-trunc",
            "--filter",
            &format!("name={network}"),
        ]);
        docker.ok(&[
            "run",
            "-d",
            "--name",
            "placed",
            "--network",
            &id,
            "app",
            "sleep",
            "1000",
        ]);
        let format = "{{.HostConfig.NetworkMode}} {{range .NetworkSettings.Networks}}{{.NetworkID}}{{end}}";
        let shown = docker.ok(&["inspect", "--format", format, "placed"]);
        assert_eq!(shown, format!("{expected_mode} {id}"));
        docker.ok(&["rm", "-f", "placed"]);
    }
}

/// Checks that a config sent with a commit request, as image build tools do, is merged with the container's config.
fn check_commit_merges_config(bench: &TestBench) {
    let create = [
        "create",
        "--name",
        "source",
        "--label",
        "l=1",
        "--entrypoint",
        "/bin/sh",
        "-e",
        "Q=1",
    ];
    bench
        .docker
        .ok(&[&create[..], &["--expose", "5", "app", "-c", "x"]].concat());
    let config = json!({"Env": ["A=b"], "Cmd": ["echo", "hi"], "Entrypoint": [], "Labels": {"z": "1"},
        "ExposedPorts": {"6/tcp": {}}});
    let created = post_json(bench, "/commit?container=source&repo=made", &config);
    assert_eq!(created.status, 201, "{}", created.text());
    let format = "{{json .Config.Env}} {{json .Config.Cmd}} {{len .Config.Labels}} {{len .Config.ExposedPorts}}";
    let shown = bench
        .docker
        .ok(&["inspect", "--type", "image", "--format", format, "made"]);
    assert!(shown.starts_with(r#"["A=b","Q=1""#), "{shown}");
    assert!(shown.ends_with(r#"["echo","hi"] 2 2"#), "{shown}");
    assert_eq!(
        bench.docker.ok(&["run", "--rm", "made"]),
        "hi",
        "no entry point is left"
    );
    bench.docker.ok(&["rm", "source"]);
}

/// docker-squash disconnects after the response headers and does not request progress output.
fn check_load_responds_without_progress(bench: &TestBench) {
    let archive = bench.scratch.join("made.tar");
    bench.docker.ok(&["save", "-o", &archive.to_string_lossy(), "made"]);
    bench.docker.ok(&["rmi", "made"]);
    let archive = std::fs::read(archive).unwrap();
    let headers = [("Content-Type", "application/x-tar")];
    let loaded = request_unix(&bench.engine.socket(), "POST", "/images/load", &headers, &archive).unwrap();
    assert!(loaded.text().contains("Loaded image"), "{}", loaded.text());
    assert!(!loaded.text().contains("Loading layer"), "{}", loaded.text());
}

#[test]
fn third_party_client_requests_are_accepted() {
    let bench = TestBench::new();
    check_start_accepts_empty_object(&bench);
    check_listed_network_ids_resolve(&bench);
    check_commit_merges_config(&bench);
    check_load_responds_without_progress(&bench);
    bench.finish();
}
