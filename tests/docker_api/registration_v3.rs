//! CoreDNS and Traefik 2 and 3 discover containers in the v3 keyspace.
//!
//! Debian packages neither CoreDNS nor Traefik, so the test imitates the lookup of CoreDNS's etcd plugin. The full run
//! also uses the real programs, from conda-forge. `BERTH_COREDNS=/path` and `BERTH_TRAEFIK=/path` select other builds.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_harness::{Process, Scratch, Store, free_port, is_full_run, request, until};
use serde_json::{Value, json};

use crate::registration::start_registering_engine;
use crate::{TestBench, berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);
const TRAEFIK_RULE: &str = "Host(`web.example`)";

fn post_json(store: &Store, path: &str, body: &Value) -> Value {
    let kind = [("Content-Type", "application/json")];
    let response = request(store.address(), "POST", path, &kind, body.to_string().as_bytes()).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()
}

/// Returns the v3 keys under a prefix, each with its value and lease.
fn get_keys_with_prefix(store: &Store, directory: &str) -> Vec<(String, String, Value)> {
    let [key, end] = ['/', '0'].map(|last| STANDARD.encode(format!("{directory}{last}")));
    let response = post_json(store, "/v3/kv/range", &json!({"key": key, "range_end": end}));
    let text = |field: &Value| String::from_utf8(STANDARD.decode(field.as_str().unwrap()).unwrap()).unwrap();
    let kvs = response["kvs"].as_array().into_iter().flatten();
    kvs.map(|kv| (text(&kv["key"]), text(&kv["value"]), kv["lease"].clone()))
        .collect()
}

/// Resolves a name as CoreDNS does: reads the reversed labels as a prefix under `/skydns`, then queries each
/// record's lease TTL.
fn coredns_lookup(store: &Store, name: &str) -> Vec<Value> {
    let labels: Vec<&str> = name.split('.').rev().collect();
    let found = get_keys_with_prefix(store, &format!("/skydns/{}", labels.join("/")));
    let record = |(_, value, lease): (_, String, Value)| {
        assert!(lease.is_string(), "{value} has no lease");
        post_json(store, "/v3/lease/timetolive", &json!({"ID": lease}));
        serde_json::from_str(&value).unwrap()
    };
    found.into_iter().map(record).collect()
}

/// Starts a container of the service `web` that responds with its own name, and returns its short ID.
fn run_web_instance(bench: &TestBench, name: &str) -> String {
    let script = format!("mkdir -p /pages; echo {name} > /pages/index.html; exec httpd -f -p 80 -h /pages");
    let rule = format!("SERVICE_TRAEFIK_RULE={TRAEFIK_RULE}");
    let flags = ["--name", name, "--expose", "80", "-e", "SERVICE_NAME=web", "-e", &rule];
    let id = bench
        .docker
        .ok(&[&["run", "-d"], &flags[..], &["app", "sh", "-c", &script]].concat());
    id[..12].to_owned()
}

/// Returns a command for the program in `BERTH_<NAME>`, or else the one that the full run provides, or records a skip.
fn real_program(name: &str) -> Option<Command> {
    let provided = is_full_run().then(|| format!("/usr/lib/berth-tests/{name}"));
    let Some(program) = std::env::var(format!("BERTH_{}", name.to_uppercase()))
        .ok()
        .or(provided)
    else {
        berth_harness::report_skip(&format!("the real {name}, without BERTH_TEST_FULL=1"));
        return None;
    };
    let mut command = Command::new(program);
    command.env_clear();
    Some(command)
}

/// A real CoreDNS backed by the store, if this run has one.
struct CoreDns(Option<(Process, u16)>);

impl CoreDns {
    fn start(store: &Store, scratch: &Scratch) -> Self {
        Self(real_program("coredns").map(|mut coredns| {
            let (port, file, url) = (free_port(), scratch.join("Corefile"), store.url());
            let zone = format!("skydns.local:{port} {{\n bind 127.0.0.1\n etcd {{\n endpoint {url}\n }}\n}}\n");
            std::fs::write(&file, zone).unwrap();
            (
                Process::start(coredns.arg("-conf").arg(file), &scratch.join("coredns.log")),
                port,
            )
        }))
    }

    /// Waits until CoreDNS resolves `name` to the addresses in `records` and returns one SRV record for each.
    fn wait_for_records(&self, name: &str, records: &[Value]) {
        let Some((_, port)) = &self.0 else {
            return;
        };
        let dig = |kind: &str| {
            let args = ["@127.0.0.1", "-p", &port.to_string(), "+short", name, kind];
            let output = Command::new("dig").args(args).output().unwrap();
            output
                .status
                .success()
                .then(|| String::from_utf8(output.stdout).unwrap())
        };
        let expected: BTreeSet<&str> = records.iter().map(|record| record["host"].as_str().unwrap()).collect();
        until(&format!("{expected:?} from CoreDNS"), TIMEOUT, || {
            let with_port = dig("SRV")?
                .lines()
                .filter(|line| line.split(' ').nth(2) == Some("80"))
                .count();
            (dig("A")?.lines().collect::<BTreeSet<_>>() == expected && with_port == expected.len()).then_some(())
        });
    }
}

/// A real Traefik that watches the store, if this run has one.
struct Traefik(Option<(Process, SocketAddr)>);

impl Traefik {
    fn start(store: &Store, scratch: &Scratch) -> Self {
        let Some(mut traefik) = real_program("traefik") else {
            return Self(None);
        };
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        traefik
            .args(["--global.checknewversion=false", "--global.sendanonymoususage=false"])
            .arg("--providers.providersthrottleduration=50ms")
            // A request can still go to a container that has just stopped, and would wait for it for 30 s.
            .arg("--serverstransport.forwardingtimeouts.dialtimeout=1s")
            .arg(format!("--entrypoints.web.address={address}"))
            .arg(format!("--providers.etcd.endpoints={}", store.address()));
        Self(Some((
            Process::start(&mut traefik, &scratch.join("traefik.log")),
            address,
        )))
    }

    /// Waits until a series of requests through Traefik reaches exactly the `expected` backends.
    fn expect_responses(&self, expected: &[&str]) {
        let Some((_, address)) = &self.0 else {
            return;
        };
        until(&format!("{expected:?} through traefik"), TIMEOUT, || {
            let fetch = |_| request(*address, "GET", "/", &[("Host", "web.example")], b"").ok();
            let responses = (0..6)
                .map(fetch)
                .map(|response| Some(response?.text().trim().to_owned()));
            let mut responses: Vec<String> = responses.collect::<Option<_>>()?;
            responses.sort();
            responses.dedup();
            (responses == expected).then_some(())
        });
    }
}

#[test]
fn coredns_and_traefik_discover_containers_while_engine_runs() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let mut bench = start_registering_engine(&store, &["--registry-layout", "plain,skydns,traefik"]);
    let real = CoreDns::start(&store, &scratch);
    let records = |count: usize| {
        let found = until(&format!("{count} records"), TIMEOUT, || {
            Some(coredns_lookup(&store, "web.skydns.local")).filter(|found| found.len() == count)
        });
        real.wait_for_records("web.skydns.local", &found);
        found
    };
    let id = run_web_instance(&bench, "one");
    let address = bench.container_address("one");
    assert_eq!(records(1), [json!({"host": address, "port": 80})]);
    let keys = until("the keys for traefik", TIMEOUT, || {
        Some(get_keys_with_prefix(&store, "traefik")).filter(|keys| !keys.is_empty())
    });
    let keys: Vec<String> = keys.iter().map(|(key, value, _)| format!("{key} {value}")).collect();
    let expected = [
        format!("traefik/http/routers/{id}-80-tcp/rule {TRAEFIK_RULE}"),
        format!("traefik/http/routers/{id}-80-tcp/service web"),
        format!("traefik/http/services/web/loadbalancer/servers/{id}-80-tcp/url http://{address}:80"),
    ];
    assert_eq!(keys, expected);
    let traefik = Traefik::start(&store, &scratch);
    traefik.expect_responses(&["one"]);

    run_web_instance(&bench, "two");
    records(2);
    traefik.expect_responses(&["one", "two"]);
    bench.docker.ok(&["stop", "-t", "0", "one"]);
    assert_eq!(records(1)[0]["host"], bench.container_address("two"));
    traefik.expect_responses(&["two"]);

    bench.engine.kill();
    records(0);
    assert_eq!(get_keys_with_prefix(&store, "traefik"), []);
    traefik.expect_responses(&["404 page not found"]);
    bench.engine.restart();
    records(1);
    traefik.expect_responses(&["two"]);
    bench.docker.ok(&["stop", "-t", "0", "two"]);
    bench.finish();
}
