//! CoreDNS and traefik 2 and 3 find containers in the keyspace of v3.
//!
//! Debian has neither. The lookup of CoreDNS's etcd plugin is replayed; `BERTH_COREDNS=/path` and `BERTH_TRAEFIK=/path` run the real
//! programs too.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_harness::{Process, Scratch, Store, free_port, request, until};
use serde_json::{Value, json};

use crate::registration::join;
use crate::{Bench, berth, skipped};

const PATIENCE: Duration = Duration::from_secs(30);
const RULE: &str = "Host(`web.example`)";

fn post(store: &Store, path: &str, body: &Value) -> Value {
    let kind = [("Content-Type", "application/json")];
    let answer = request(store.address(), "POST", path, &kind, body.to_string().as_bytes()).unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()
}

/// The keys below a directory, each with its value and its lease.
fn below(store: &Store, directory: &str) -> Vec<(String, String, Value)> {
    let [key, end] = ['/', '0'].map(|last| STANDARD.encode(format!("{directory}{last}")));
    let answer = post(store, "/v3/kv/range", &json!({"key": key, "range_end": end}));
    let text = |field: &Value| String::from_utf8(STANDARD.decode(field.as_str().unwrap()).unwrap()).unwrap();
    let kvs = answer["kvs"].as_array().into_iter().flatten();
    kvs.map(|kv| (text(&kv["key"]), text(&kv["value"]), kv["lease"].clone()))
        .collect()
}

/// As CoreDNS answers: it lists the name's labels backwards below `/skydns`, and asks each record's lease for its time to live.
fn coredns(store: &Store, name: &str) -> Vec<Value> {
    let labels: Vec<&str> = name.split('.').rev().collect();
    let found = below(store, &format!("/skydns/{}", labels.join("/")));
    let record = |(_, value, lease): (_, String, Value)| {
        assert!(lease.is_string(), "{value} has no lease");
        post(store, "/v3/lease/timetolive", &json!({"ID": lease}));
        serde_json::from_str(&value).unwrap()
    };
    found.into_iter().map(record).collect()
}

/// Starts a container of the service `web` that answers with its own name, and returns its short id.
fn serve(bench: &Bench, name: &str) -> String {
    let script = format!("mkdir -p /pages; echo {name} > /pages/index.html; exec httpd -f -p 80 -h /pages");
    let rule = format!("SERVICE_TRAEFIK_RULE={RULE}");
    let flags = [
        "--name",
        name,
        "--expose",
        "80",
        "-e",
        "SERVICE_NAME=web",
        "-e",
        &rule,
    ];
    let id = bench
        .docker
        .ok(&[&["run", "-d"], &flags[..], &["app", "sh", "-c", &script]].concat());
    id[..12].to_owned()
}

/// The program that a variable names.
fn named(variable: &str) -> Option<Command> {
    let Some(program) = std::env::var_os(variable) else {
        berth_harness::skip(&format!(
            "the part with the real program, since {variable} names none"
        ));
        return None;
    };
    let mut command = Command::new(program);
    command.env_clear();
    Some(command)
}

/// A real CoreDNS that asks the store, if one is named.
struct CoreDns(Option<(Process, u16)>);

impl CoreDns {
    fn start(store: &Store, scratch: &Scratch) -> Self {
        Self(named("BERTH_COREDNS").map(|mut coredns| {
            let (port, file, url) = (free_port(), scratch.join("Corefile"), store.url());
            let zone =
                format!("skydns.local:{port} {{\n bind 127.0.0.1\n etcd {{\n endpoint {url}\n }}\n}}\n");
            std::fs::write(&file, zone).unwrap();
            (
                Process::start(coredns.arg("-conf").arg(file), &scratch.join("coredns.log")),
                port,
            )
        }))
    }

    /// Waits until the name has the addresses of these records, and as many of the type SRV.
    fn answers(&self, name: &str, records: &[Value]) {
        let Some((_, port)) = &self.0 else {
            return;
        };
        let dig = |kind: &str| {
            let words = ["@127.0.0.1", "-p", &port.to_string(), "+short", name, kind];
            let said = Command::new("dig").args(words).output().unwrap();
            said.status
                .success()
                .then(|| String::from_utf8(said.stdout).unwrap())
        };
        let wanted: BTreeSet<&str> = records
            .iter()
            .map(|record| record["host"].as_str().unwrap())
            .collect();
        until(&format!("{wanted:?} from CoreDNS"), PATIENCE, || {
            let with_port = dig("SRV")?
                .lines()
                .filter(|line| line.split(' ').nth(2) == Some("80"))
                .count();
            (dig("A")?.lines().collect::<BTreeSet<_>>() == wanted && with_port == wanted.len()).then_some(())
        });
    }
}

/// A real traefik that follows the store, if one is named.
struct Traefik(Option<(Process, SocketAddr)>);

impl Traefik {
    fn start(store: &Store, scratch: &Scratch) -> Self {
        let Some(mut traefik) = named("BERTH_TRAEFIK") else {
            return Self(None);
        };
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        traefik
            .args([
                "--global.checknewversion=false",
                "--global.sendanonymoususage=false",
            ])
            .arg("--providers.providersthrottleduration=50ms")
            .arg(format!("--entrypoints.web.address={address}"))
            .arg(format!("--providers.etcd.endpoints={}", store.address()));
        Self(Some((
            Process::start(&mut traefik, &scratch.join("traefik.log")),
            address,
        )))
    }

    /// Waits until a few requests in a row get these answers, and no others.
    fn answers(&self, wanted: &[&str]) {
        let Some((_, address)) = &self.0 else {
            return;
        };
        until(&format!("{wanted:?} through traefik"), PATIENCE, || {
            let ask = |_| request(*address, "GET", "/", &[("Host", "web.example")], b"").ok();
            let answers = (0..6)
                .map(ask)
                .map(|answer| Some(answer?.text().trim().to_owned()));
            let mut answers: Vec<String> = answers.collect::<Option<_>>()?;
            answers.sort();
            answers.dedup();
            (answers == wanted).then_some(())
        });
    }
}

#[test]
fn coredns_and_traefik_find_containers_while_their_engine_lives() {
    if skipped("registration") {
        return;
    }
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let mut bench = join(&store, &["--registry-layout", "plain,skydns,traefik"]);
    let real = CoreDns::start(&store, &scratch);
    let records = |count: usize| {
        let found = until(&format!("{count} records"), PATIENCE, || {
            Some(coredns(&store, "web.skydns.local")).filter(|found| found.len() == count)
        });
        real.answers("web.skydns.local", &found);
        found
    };
    let id = serve(&bench, "one");
    let address = bench.address("one");
    assert_eq!(records(1), [json!({"host": address, "port": 80})]);
    let keys = until("the keys for traefik", PATIENCE, || {
        Some(below(&store, "traefik")).filter(|keys| !keys.is_empty())
    });
    let keys: Vec<String> = keys
        .iter()
        .map(|(key, value, _)| format!("{key} {value}"))
        .collect();
    let wanted = [
        format!("traefik/http/routers/{id}-80-tcp/rule {RULE}"),
        format!("traefik/http/routers/{id}-80-tcp/service web"),
        format!("traefik/http/services/web/loadbalancer/servers/{id}-80-tcp/url http://{address}:80"),
    ];
    assert_eq!(keys, wanted);
    let traefik = Traefik::start(&store, &scratch);
    traefik.answers(&["one"]);

    serve(&bench, "two");
    records(2);
    traefik.answers(&["one", "two"]);
    bench.docker.ok(&["stop", "-t", "0", "one"]);
    assert_eq!(records(1)[0]["host"], bench.address("two"));
    traefik.answers(&["two"]);

    bench.engine.kill();
    records(0);
    assert_eq!(below(&store, "traefik"), []);
    traefik.answers(&["404 page not found"]);
    bench.engine.restart();
    records(1);
    traefik.answers(&["two"]);
    bench.docker.ok(&["stop", "-t", "0", "two"]);
    bench.finish();
}
