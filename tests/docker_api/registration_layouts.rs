//! `--registry-layout`: registrations are written in the key layouts that other tools read.

use std::time::Duration;

use berth_harness::{Scratch, Store, until};
use serde_json::{Value, json};

use crate::registration::{get_keys_recursively, start_registering_engine};
use crate::registration_services::collect_key_values;
use crate::{berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the store's keys under a v2 directory, with their values parsed as JSON where possible.
fn read_directory_entries(store: &Store, directory: &str) -> Vec<(String, Value)> {
    let found = get_keys_recursively(store, directory).unwrap_or_default();
    let value = |text: String| serde_json::from_str(&text).unwrap_or(Value::String(text));
    let keys = collect_key_values(&found["node"]).into_iter();
    keys.map(|(key, text)| (key, value(text))).collect()
}

fn wait_for_entries(store: &Store, directory: &str, expected: &[(String, Value)]) {
    until(&format!("{expected:?}"), TIMEOUT, || {
        (read_directory_entries(store, directory) == expected).then_some(())
    });
}

/// Returns, for each `--registry-layout`, its directory in the store and the keys and values expected there
/// for the container `one`.
fn expected_entries(id: &str, address: &str, note: &str) -> [(&'static str, Vec<(String, Value)>); 3] {
    let host = nix::unistd::gethostname().unwrap().into_string().unwrap();
    let document = json!({
        "service": "api", "name": "one", "container": id, "port": 80, "protocol": "tcp",
        "address": format!("{address}:80"), "tags": ["a", "b"], "attributes": {"region": "eu", "note": note}
    });
    let registrator = format!("/services/api/{host}:{id}:80");
    let record = json!({"host": address, "port": 80});
    [
        ("/services", vec![(registrator, json!(format!("{address}:80")))]),
        (
            "/services/_json",
            vec![(format!("/services/_json/api/{id}-80-tcp"), document)],
        ),
        (
            "/skydns",
            vec![(format!("/skydns/local/skydns/api/{id}-80-tcp"), record)],
        ),
    ]
}

#[test]
fn each_registry_layout_writes_its_keys() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let mut bench = start_registering_engine(&store, &["--registry-layout", "json,skydns,registrator"]);
    // Once percent-encoded, this value is too long for an HTTP request line.
    let long = "%".repeat(3000);
    let id = bench.docker.ok(&[
        "run",
        "-d",
        "--name",
        "one",
        "--expose",
        "80",
        "-e",
        "SERVICE_NAME=api",
        "-e",
        "SERVICE_TAGS=a,b",
        "-l",
        "SERVICE_80_REGION=eu",
        "-e",
        "PASSWORD=secret",
        "-e",
        "SERVICE_PASSWORD=secret",
        "-l",
        &format!("SERVICE_NOTE={long}"),
        "app",
        "sleep",
        "1000",
    ]);
    let id = &id[..12];
    let expected = |address: &str| expected_entries(id, address, &long);
    for (directory, keys) in expected(&bench.container_address("one")) {
        wait_for_entries(&store, directory, &keys);
    }
    bench.docker.ok(&["restart", "-t", "0", "one"]);
    bench.engine.stop();
    bench.engine.restart();
    for (directory, keys) in expected(&bench.container_address("one")) {
        wait_for_entries(&store, directory, &keys);
    }
    bench.docker.ok(&["stop", "-t", "0", "one"]);
    for (directory, _) in expected("") {
        wait_for_entries(&store, directory, &[]);
    }
    bench.finish();
}
