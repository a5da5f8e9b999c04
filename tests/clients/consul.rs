//! Sends `consul/requests.txt` to Berth and, in the full run, to Consul, and compares their responses.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use berth_harness::{Berth, Consul, Hosts, Response, Scratch, eventually, need_root, request};
use berth_wire::access::{KEYS_ADDRESS, KEYS_PORT};
use serde_json::Value;

use crate::network::run_in_netns_of;
use crate::programs::{SHORT_TIMEOUT, install_from_conda_forge, is_full_run_or_skip};

const REQUESTS: &str = include_str!("consul/requests.txt");
const REFERENCE: &str = include_str!("../../docs/reference/consul.md");
pub(crate) const SOCKET: SocketAddr = SocketAddr::new(IpAddr::V4(KEYS_ADDRESS), KEYS_PORT);
/// They name the machine, or the address that each reader reaches.
const MACHINE_FIELDS: [&str; 4] = ["Node", "NodeMeta", "Address", "ServiceAddress"];

/// Installs Consul and returns its path.
pub(crate) fn install_consul() -> PathBuf {
    install_from_conda_forge(&["consul=1.7.3"]).join("consul")
}

/// Whether `theirs` has all of `ours`. Consul also lists its own service, and indexes.
fn is_part(ours: &Value, theirs: &Value) -> bool {
    match (ours, theirs) {
        (Value::Object(fields), Value::Object(_)) => fields.iter().all(|(name, value)| {
            let is_of_machine = MACHINE_FIELDS.contains(&&**name) || name == "ID" && fields.contains_key("Node");
            theirs
                .get(name)
                .is_some_and(|other| is_of_machine || is_part(value, other) || is_none(value, other))
        }),
        (Value::Array(ours), Value::Array(theirs)) => {
            ours.len() == theirs.len() && ours.iter().all(|one| theirs.iter().any(|other| is_part(one, other)))
        }
        _ => ours == theirs,
    }
}

/// Go writes an empty map as `null`.
fn is_none(ours: &Value, theirs: &Value) -> bool {
    theirs.is_null() && ours.as_object().is_some_and(serde_json::Map::is_empty)
}

fn is_same_answer(ours: &Response, theirs: &Response) -> bool {
    let has_same = |header| ours.header(header).is_some() == theirs.header(header).is_some();
    let [ours, mut theirs] = [ours, theirs].map(|one| serde_json::from_slice(&one.body).unwrap_or(Value::Null));
    theirs.as_object_mut().map(|names| names.remove("consul"));
    let count = |value: &Value| value.as_object().map(serde_json::Map::len);
    has_same("x-consul-index") && count(&ours) == count(&theirs) && is_part(&ours, &theirs)
}

fn send_all(consul: Option<SocketAddr>) {
    let mut comment = "";
    for line in REQUESTS.lines().filter(|line| !line.is_empty()) {
        let mut words = line.splitn(4, ' ');
        let [status, method, path, body] = [(); 4].map(|()| words.next().unwrap_or_default());
        if status == "#" {
            comment = line[1..].trim();
            continue;
        }
        let (expected_of_consul, expected) = status.split_once('/').unwrap_or((status, status));
        if expected != expected_of_consul {
            let row = REFERENCE.lines().find(|row| row.starts_with(&format!("| {comment} |")));
            assert!(
                row.is_some_and(|row| row.contains(expected)),
                "the reference lacks {line}"
            );
        }
        let send = |server| request(server, method, &format!("/v1/{path}"), &[], body.as_bytes()).unwrap();
        let ours = send(SOCKET);
        assert_eq!(ours.status.to_string(), expected, "{line}: {}", ours.text());
        assert!(ours.status == 200 || !ours.body.is_empty(), "{line} gets no cause");
        let Some(consul) = consul else { continue };
        // Consul's catalog follows its agent.
        let mut last = String::new();
        eventually(
            &format!("Consul to answer {line} with {}", ours.text()),
            SHORT_TIMEOUT,
            || {
                let theirs = send(consul);
                assert_eq!(
                    theirs.status.to_string(),
                    expected_of_consul,
                    "{line}: {}",
                    theirs.text()
                );
                if std::mem::replace(&mut last, theirs.text()) != last {
                    println!("{line}: Consul says {last}");
                }
                (ours.status != 200 || is_same_answer(&ours, &theirs)).then_some(())
            },
        );
    }
}

#[test]
fn requests_get_the_answers_of_consul() {
    need_root();
    let program = is_full_run_or_skip("the comparison with Consul itself").then(install_consul);
    let hosts = Hosts::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), 1);
    let docker = hosts.docker(0).remove(0);
    docker.ok(&["run", "-d", "--name=api", "--stop-signal=KILL", "app", "httpd", "-f"]);
    run_in_netns_of(&docker.inspect("api", "/State/Pid"), || {
        let (scratch, address) = (Scratch::new(), SocketAddr::from(([127, 0, 0, 1], 8500)));
        let consul = program.map(|program| Consul::start(&program, &scratch, address));
        send_all(consul.as_ref().map(|_| address));
    });
}
