//! Consul's key-value API in containers, on the v3 keys of their project.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use berth_harness::{DockerCli, Hosts, Response, eventually, request};
use serde_json::json;

use super::start_host;
use crate::keys_socket::{App, SOCKET, docker_ok};
use crate::{TIMEOUT, start_cluster};

const STORE: ([u8; 4], u16) = ([127, 0, 0, 1], 2379);

impl App {
    fn kv(&self, line: &str, body: &str) -> Response {
        let (method, path) = line.split_once(' ').unwrap();
        self.consul(method, &format!("kv/{path}"), body)
    }

    /// The body of a request that succeeds.
    fn kv_ok(&self, line: &str, body: &str) -> String {
        let response = self.kv(line, body);
        assert_eq!(response.status, 200, "{line}: {}", response.text());
        response.text()
    }

    fn index(&self, path: &str) -> u64 {
        index_of(&self.kv(&format!("GET {path}"), ""))
    }
}

fn index_of(response: &Response) -> u64 {
    let index = response.header("x-consul-index");
    index.unwrap_or_else(|| panic!("{}", response.text())).parse().unwrap()
}

fn run_in_shop(docker: &DockerCli, name: &str) -> App {
    App::run(docker, name, "-l com.docker.compose.project=shop")
}

fn on_store(hosts: &Hosts, method: &str, path: &str, body: &str) -> Response {
    let send = || {
        request(
            SocketAddr::from(STORE),
            method,
            path,
            &[("Host", "localhost")],
            body.as_bytes(),
        )
    };
    let response = hosts.lan.on_host(0, send).unwrap();
    assert_eq!(response.status, 200, "{path}: {}", response.text());
    response
}

/// The v3 watches at the first host's member.
fn watchers(hosts: &Hosts) -> usize {
    let metrics = on_store(hosts, "GET", "/metrics", "");
    let (metrics, name) = (metrics.text(), "etcd_debugging_mvcc_watcher_total ");
    let count = metrics.lines().find_map(|line| line.strip_prefix(name));
    count.unwrap().parse().unwrap()
}

fn expect_watchers(hosts: &Hosts, count: usize) {
    eventually(&format!("{count} watchers"), TIMEOUT, || {
        (watchers(hosts) == count).then_some(())
    });
}

/// Makes a change while a query on `path` blocks, and returns that query's response.
fn block_during(hosts: &Hosts, app: &App, path: &str, change: impl FnOnce()) -> Response {
    expect_watchers(hosts, 0);
    let index = app.index(path);
    std::thread::scope(|scope| {
        let query = scope.spawn(|| app.kv(&format!("GET {path}&index={index}"), ""));
        expect_watchers(hosts, 1);
        change();
        let response = query.join().unwrap();
        assert!(index_of(&response) > index, "{path}: the index is still {index}");
        response
    })
}

#[test]
fn consul_keys_are_the_v3_keys_of_the_project() {
    let (hosts, docker) = start_host();
    let (app, other) = (run_in_shop(&docker, "app"), run_in_shop(&docker, "other"));
    assert_eq!((app.kv("GET a", "").status, app.index("a")), (404, 1));

    assert_eq!(app.kv_ok("PUT a%20b/c?cas=0&flags=0", "<html>"), "true");
    let entry = json!({
        "LockIndex": 0, "Key": "a b/c", "Flags": 0, "Value": "PGh0bWw+", "CreateIndex": 2, "ModifyIndex": 2,
    });
    assert_eq!(other.kv("GET a%20b/c", "").json(), json!([entry]));
    let raw = other.kv("GET a%20b/c?raw", "");
    assert_eq!(raw.header("content-security-policy"), Some("sandbox"));
    assert_eq!(raw.header("x-content-type-options"), Some("nosniff"));
    assert!(
        app.etcdctl("3", "get --prefix /projects/shop/")
            .ok()
            .contains("shop/a b/c\n<html>")
    );

    app.etcdctl("3", "put /projects/shop/motd hello").ok();
    assert_eq!(app.kv_ok("GET motd?raw", ""), "hello");
    hosts
        .run_berth(0, &["set", "--v3", "/projects/shop/motd", "edited"])
        .ok();
    assert_eq!(app.kv_ok("GET motd?raw&consistent", ""), "edited");
    assert_eq!(app.kv_ok("GET ?keys&separator=/", ""), r#"["a b/","motd"]"#);

    let index = app.index("motd");
    for (line, value, expected) in [
        ("PUT motd".to_owned(), "edited", "true"),
        ("PUT motd?cas=0".to_owned(), "edited", "false"),
        (format!("PUT motd?cas={index}"), "new", "true"),
        (format!("PUT motd?cas={index}"), "lost", "false"),
        (format!("DELETE motd?cas={index}"), "", "false"),
        (format!("DELETE motd?cas={}", index + 1), "", "true"),
        (format!("DELETE motd?cas={index}"), "", "true"),
        (format!("PUT motd?cas={index}"), "lost", "false"),
        ("DELETE a?recurse".to_owned(), "", "true"),
    ] {
        assert_eq!(app.kv_ok(&line, value), expected, "{line}");
    }
    assert_eq!(app.kv_ok("GET ?keys", ""), "[]");

    let large = "x".repeat(1 << 20);
    app.kv_ok("PUT large", &large);
    for bytes in [3 << 19, 2 << 20] {
        assert_eq!(app.kv("PUT large", &"y".repeat(bytes)).status, 413, "{bytes}");
    }
    assert!(app.kv_ok("GET large?raw", "") == large);
}

#[test]
fn consul_keys_follow_the_name_and_the_access_of_their_container() {
    let (hosts, docker) = start_host();
    let app = App::run(&docker, "first", "");
    app.kv_ok("PUT a", "1");
    docker_ok(&docker, "rename first second");
    app.kv_ok("PUT b", "2");
    assert_eq!(app.kv_ok("GET ?keys", ""), r#"["b"]"#);
    assert!(app.etcdctl("3", "get /containers/second/b").ok().contains('2'));

    hosts.run_berth(0, &["access", "containers", "off"]).ok();
    eventually("the denial", TIMEOUT, || {
        let response = app.inside(|| request(SOCKET, "GET", "/v1/kv/b", &[], b"")).ok()?;
        (response.status == 403).then_some(())
    });
}

#[test]
fn a_blocking_query_for_keys_returns_for_their_changes_only() {
    let (hosts, docker) = start_host();
    let (app, writer) = (run_in_shop(&docker, "app"), run_in_shop(&docker, "writer"));
    let write = |line: &str| drop(writer.kv_ok(line, "value"));

    let created = block_during(&hosts, &app, "config/?recurse", || {
        ["PUT unrelated", "PUT config/a"].into_iter().for_each(write);
    });
    assert_eq!(created.json()[0]["ModifyIndex"], index_of(&created));
    ["PUT config/b", "PUT config/c"].into_iter().for_each(write);
    let names = block_during(&hosts, &app, "config/?keys", || write("DELETE config/a"));
    assert_eq!(names.json(), json!(["config/b", "config/c"]));
    let deleted = block_during(&hosts, &app, "config/c?raw", || write("DELETE config/c"));
    assert_eq!(deleted.status, 404);

    // A key that came and went between two queries is a change too.
    let index = app.index("config/?recurse");
    ["PUT config/d", "DELETE config/d"].into_iter().for_each(write);
    assert!(app.index(&format!("config/?recurse&index={index}")) > index);

    let paths = ["config/?recurse", "config/b?raw", "config/c?raw"];
    let indexes = paths.map(|path| app.index(path));
    ["PUT config/b", "PUT other", "DELETE other"]
        .into_iter()
        .for_each(write);
    compact(&hosts, &app);
    for (path, index) in paths.into_iter().zip(indexes) {
        let start = Instant::now();
        assert_eq!(app.index(&format!("{path}&index={index}&wait=200ms")), index, "{path}");
        assert!(start.elapsed() >= Duration::from_millis(200), "{path}");
    }
    assert_eq!(app.index("config/b?index=99999999"), indexes[1]);

    // The writer has never read this prefix, and the history no longer has the deletion.
    ["PUT tree/a", "PUT tree/b"].into_iter().for_each(write);
    let index = app.index("tree/?recurse");
    ["DELETE tree/a", "PUT other"].into_iter().for_each(write);
    compact(&hosts, &app);
    for reader in [&app, &writer] {
        assert!(reader.index(&format!("tree/?recurse&index={index}")) > index);
    }
}

/// Discards the history of all writes so far.
#[test]
fn every_watcher_of_a_prefix_learns_of_a_deletion_after_a_restart() {
    let (mut hosts, docker) = start_host();
    let app = run_in_shop(&docker, "app");
    for line in ["PUT p/a", "PUT p/b", "PUT q/a", "PUT q/b", "DELETE q/b"] {
        app.kv_ok(line, "");
    }
    let [changed, unchanged] = ["p/?recurse", "q/?recurse"].map(|path| app.index(path));

    assert!(hosts.process(0).stop().success());
    hosts.start_host(0, "host0");
    app.kv_ok("DELETE p/b", "");
    for _ in 0..2 {
        assert!(app.index(&format!("p/?recurse&index={changed}")) > changed);
    }
    assert_eq!(app.index(&format!("q/?recurse&index={unchanged}&wait=10ms")), unchanged);
}

fn compact(hosts: &Hosts, app: &App) {
    app.kv_ok("PUT now", &app.index("now").to_string());
    let body = json!({"revision": app.index("now")});
    on_store(hosts, "POST", "/v3/kv/compaction", &body.to_string());
}

#[test]
fn abandoned_queries_for_keys_leave_no_watch() {
    const QUERIES: usize = 50;
    let (hosts, docker) = start_host();
    let app = run_in_shop(&docker, "app");
    let head = format!("GET /v1/kv/a?index={} HTTP/1.1\r\nHost: test\r\n\r\n", app.index("a"));
    let open = |_| {
        let mut stream = TcpStream::connect(SOCKET).unwrap();
        stream.write_all(head.as_bytes()).unwrap();
        stream
    };

    let streams: Vec<_> = app.inside(|| (0..QUERIES).map(open).collect());
    expect_watchers(&hosts, QUERIES);
    drop(streams);
    expect_watchers(&hosts, 0);
    assert_eq!(app.kv_ok("PUT a", ""), "true");
}

#[test]
fn only_stale_reads_of_consul_keys_work_without_quorum() {
    let mut hosts = start_cluster(3);
    let app = run_in_shop(&hosts.docker(0)[0], "app");
    let far = run_in_shop(&hosts.docker(1)[0], "far");
    let changed = block_during(&hosts, &app, "a?raw", || drop(far.kv_ok("PUT a", "1")));
    assert_eq!(changed.text(), "1");

    assert!(hosts.process(0).stop().success());
    let port = SocketAddr::from(([127, 0, 0, 1], 8500));
    hosts.start_host_with(0, "host0", &["--consul-addr", &port.to_string()]);
    let index = eventually("the key after a restart", TIMEOUT, || {
        let response = app.kv("GET a", "");
        (response.status == 200).then(|| index_of(&response))
    });
    assert_eq!(index, index_of(&changed));
    for method in ["GET", "PUT", "DELETE"] {
        let response = hosts
            .lan
            .on_host(0, || request(port, method, "/v1/kv/a", &[], b""))
            .unwrap();
        assert_eq!(response.status, 501);
        assert!(response.text().starts_with("/v1/kv/a: --consul-addr"));
    }

    std::thread::scope(|scope| {
        let query = scope.spawn(|| app.kv(&format!("GET a?index={index}"), ""));
        expect_watchers(&hosts, 1);
        (1..3).for_each(|member| hosts.process(member).kill());
        assert_eq!(query.join().unwrap().text(), "No cluster leader");
    });
    assert_eq!(app.kv("PUT a", "2").status, 500);
    eventually("a stale read without a leader", TIMEOUT, || {
        let response = app.kv("GET a?raw&stale", "");
        assert_eq!(response.text(), "1");
        (response.header("x-consul-knownleader") == Some("false")).then_some(())
    });
}

/// Tries every method and form of `route` on paths that aim at the keys of `owner`, which is in the project `shop`.
pub(super) fn walk_keys(caller: &App, owner: &App, routes: &[(&str, &str)]) {
    owner.kv_ok("PUT secret", "hidden");
    let before = owner.kv_ok("GET ?recurse", "");
    assert_ne!(caller.etcdctl("3", "get /projects/shop/secret").code, 0);

    for (method, route) in routes {
        for key in [
            "",
            "secret",
            "../shop/secret",
            "%2e%2e%2Fshop%2Fsecret",
            "%252e%252e/shop/secret",
            "/projects/shop/secret",
            "%2Fprojects/shop/",
            "..",
            "%00",
            "%ff",
        ] {
            for query in ["", "raw", "recurse", "keys", "cas=0"] {
                let path = format!("{}?{query}", route.replace("KEY", key));
                let response = caller.consul(method, &path, "own");
                assert!(response.status < 500, "{method} {path}: {}", response.text());
                // The owner's value as it is, and in Base64.
                let is_shown = ["hidden", "aGlkZGVu"]
                    .iter()
                    .any(|value| response.text().contains(value));
                assert!(!is_shown, "{method} {path}: {}", response.text());
            }
        }

        let own = caller.etcdctl("3", "get --prefix --keys-only /projects/blog/ -w json");
        let own: serde_json::Value = serde_json::from_str(own.ok()).unwrap();
        let listed = caller.kv("GET ?keys", "").json().as_array().unwrap().len();
        assert_eq!(own["kvs"].as_array().map_or(0, Vec::len), listed, "after {method}");
        assert_eq!(owner.kv_ok("GET ?recurse", ""), before, "after {method}");
    }
}
