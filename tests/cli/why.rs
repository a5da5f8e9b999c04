//! Tests `berth why`, which explains a service's state from the per-instance JSON records and address keys
//! that engines write to the store.

use berth_harness::{CommandOutput, Scratch, Store};
use serde_json::{Value, json};

use crate::berth;

/// Starts a store with a service of two instances, one unhealthy, and its change history.
fn start_store_with_service(scratch: &Scratch) -> Store {
    let store = Store::start(&berth(), scratch);
    let instance = |name: &str, id: &str, state: &str, reason: &str, address: &str| {
        json!({
            "service": "api", "name": name, "id": id, "host": "h1", "image": "app",
            "ports": [{"port": 80, "protocol": "tcp", "address": address}],
            "state": state, "reason": reason, "since": "2020-01-02T03:12:00Z"
        })
        .to_string()
    };
    let changes = json!([
        {"time": "2020-01-02T03:12:00Z", "name": "web2", "id": "b", "host": "h1", "state": "unhealthy", "reason": "\u{1b}[2J"},
        {"time": "2020-01-02T03:00:00Z", "name": "web1", "id": "a", "host": "h1", "state": "healthy", "reason": ""}
    ]);
    for (key, value) in [
        (
            "_instances/api/aaaaaaaaaaaa",
            instance("web1", "aaaaaaaaaaaa", "healthy", "", "10.0.0.2:80"),
        ),
        (
            "_instances/api/bbbbbbbbbbbb",
            instance("web2", "bbbbbbbbbbbb", "unhealthy", "connection refused", "10.0.0.3:80"),
        ),
        (
            "_instances/held/cccccccccccc",
            instance("c", "cccccccccccc", "healthy", "", "10.0.0.4:80").replace("\"api\"", "\"held\""),
        ),
        ("_instances/api/nonsense", "nonsense".to_owned()),
        ("_changes/api", changes.to_string()),
        ("api/80-tcp", "10.0.0.2:80".to_owned()),
        ("held/80-tcp", "10.9.9.9:80".to_owned()),
        ("old/80-tcp", "10.0.0.5:80".to_owned()),
        ("local/80-tcp", "127.0.0.1:80".to_owned()),
        ("own/first", "10.0.0.6:81".to_owned()),
        ("db/password", "secret".to_owned()),
        ("local/81-tcp", "here".to_owned()),
    ] {
        run_berth(&store, &["set", &format!("/services/{key}"), &value]).ok();
    }
    store
}

/// Runs berth against the store, with no engine available.
fn run_berth(store: &Store, args: &[&str]) -> CommandOutput {
    let common = ["--endpoints", &store.url(), "--host", "unix:///nowhere/berth.sock"];
    berth().run(&[&common[..], args].concat())
}

#[test]
fn prints_one_line_per_instance() {
    let scratch = Scratch::new();
    let store = start_store_with_service(&scratch);
    let why = |name: &str| {
        let output = run_berth(&store, &["why", name]);
        (output.code, output.stdout)
    };
    let all = "web1 on h1: found at 10.0.0.2:80\n\
        web2 on h1: not found: unhealthy since 2020-01-02 03:12, connection refused\n\
        last changes (UTC):\n  \
        2020-01-02 03:12 web2 on h1: unhealthy: \\u{1b}[2J\n  \
        2020-01-02 03:00 web1 on h1: healthy\n";
    assert_eq!(why("api"), (0, all.to_owned()));
    for (name, code, expected) in [
        ("web1", 0, "web1 on h1: found at 10.0.0.2:80\n"),
        ("bbbb", 1, "not found: unhealthy since"),
        (
            "c",
            1,
            "is that of \"10.9.9.9:80\", and /services/held/80-tcp.cccccccccccc is missing",
        ),
        (
            "old",
            0,
            "/services/old/80-tcp: found at 10.0.0.5:80, no engine tells more",
        ),
        (
            "local",
            0,
            "/services/local/80-tcp: found at 127.0.0.1:80, its address is loopback",
        ),
        ("own", 1, "PORT-PROTOCOL[.ID], such as /services/own/81-tcp.first"),
        ("db", 1, "no key under /services/db is named PORT-PROTOCOL"),
        ("local", 0, "/services/local/81-tcp: not found: its value is no address"),
        (
            "nobody",
            1,
            "\"nobody\": not found: no service and no container with a port has this name",
        ),
        (
            "../x",
            1,
            "\"../x\": not found: no service can have this name: it has a slash",
        ),
    ] {
        let output = why(name);
        assert!(output.0 == code && output.1.contains(expected), "{name}: {output:?}");
    }
}

#[test]
fn supports_json_output() {
    let scratch = Scratch::new();
    let store = start_store_with_service(&scratch);
    let output = run_berth(&store, &["why", "api", "--output", "json"]);
    let document: Value = serde_json::from_str(output.ok()).unwrap();
    assert_eq!(document["found"], true);
    assert_eq!(document["instances"][0]["addresses"], json!(["10.0.0.2:80"]));
    assert_eq!(document["instances"][1]["reason"], "connection refused");
    assert_eq!(document["changes"][1]["name"], "web1");
    let nowhere = format!("http://127.0.0.1:{}", berth_harness::free_port());
    assert_eq!(berth().run(&["--endpoints", &nowhere, "why", "api"]).code, 2);
}
