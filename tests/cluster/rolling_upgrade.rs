//! Rolling upgrade under load: no write is lost, no registration disappears, and no container exits.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_harness::{
    Berth, Hosts, V3JsonClient, base64, decode_text, is_full_run, need_root, report_skip, request_within, run,
    short_or_full, until,
};
use serde_json::{Value, json};

use crate::processes::{host_cgroup_patterns, sleep_processes};
use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, expect_voters, host_list, registered_addresses,
    run_sleep_container, schedule_only_on, store_request,
};

/// The Git commit of version 0.4.0, the only release with which this one shares a cluster.
pub(crate) const PREVIOUS_RELEASE_COMMIT: &str = "d0c5dfc7";

/// Builds commit `$2` in directory `$1` with cargo `$3`. Of tests that ask at the same time, one builds.
const BUILD_SCRIPT: &str = r#"mkdir -p "$1/source"; exec 9> "$1/lock"; flock 9
    if [ -e "$1/berth" ]; then exit; fi
    git archive "$2" | tar -xm -C "$1/source"; cd "$1/source"
    CARGO_INCREMENTAL=0 "$3" build --quiet --locked --bin berth --target-dir target
    mv target/debug/berth ..; cd ..; rm -r source"#;

/// Builds the previous release from this checkout's history, caching the result.
pub(crate) fn previous_release() -> Berth {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR"));
    let directory = repository.join("target/older").join(PREVIOUS_RELEASE_COMMIT);

    let mut build = Command::new("bash");
    build
        .args(["-eo", "pipefail", "-c", BUILD_SCRIPT, "bash"])
        .arg(&directory)
        .args([PREVIOUS_RELEASE_COMMIT, env!("CARGO")])
        .current_dir(repository);
    run(&mut build, Duration::from_secs(3_600)).ok();

    Berth::new(directory.join("berth"))
}

/// The store's address in each host's network namespace.
const STORE: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 2379));

/// A write that takes longer counts as not acknowledged, so that a restart does not hold up its writer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Api {
    V2,
    V3,
}

impl Api {
    /// Returns whether the write was acknowledged.
    fn put(self, key: &str) -> bool {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        match self {
            Self::V2 => request_within(
                STORE,
                "PUT",
                &format!("/v2/keys{key}"),
                &form,
                b"value=x",
                WRITE_TIMEOUT,
            )
            .is_ok_and(|response| response.status == 201),
            Self::V3 => {
                let mut client = V3JsonClient::new(STORE);
                client.timeout = WRITE_TIMEOUT;
                client.put(key, "x").is_ok_and(|revision| revision > 0)
            }
        }
    }

    /// The keys of all writers, as read through one host.
    fn stored_keys(self, hosts: &Hosts, host_index: u8) -> BTreeSet<String> {
        if self == Self::V2 {
            let nodes = list_keys_recursively(hosts, host_index, "load");
            return nodes
                .iter()
                .map(|node| node["key"].as_str().unwrap().to_owned())
                .collect();
        }
        let range = json!({"key": base64("/load/"), "range_end": base64("/load0")});
        let response = until("the v3 keys", TIMEOUT, || {
            hosts
                .lan
                .on_host(host_index, || V3JsonClient::new(STORE).call("kv/range", &range).ok())
        });
        let pairs = response["kvs"].as_array().unwrap();
        pairs.iter().map(|pair| decode_text(&pair["key"])).collect()
    }
}

/// A client that writes new keys through one host, also while that host restarts.
pub(crate) struct Writer {
    api: Api,
    host_index: u8,
    netns: File,
    acknowledged: Mutex<BTreeSet<String>>,
}

impl Writer {
    pub(crate) fn new(hosts: &Hosts, host_index: u8, api: Api) -> Self {
        let open_netns = || File::open("/proc/thread-self/ns/net").unwrap();
        Self {
            api,
            host_index,
            netns: hosts.lan.on_host(host_index, open_netns),
            acknowledged: Mutex::default(),
        }
    }

    pub(crate) fn write_until(&self, should_stop: &AtomicBool) {
        nix::sched::setns(&self.netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let mut number = self.count();
        until("the end of the upgrade", Duration::from_secs(900), || {
            for _ in 0..short_or_full(1, 10) {
                number += 1;
                let key = format!("/load/{}-{number}", self.host_index);
                if !self.api.put(&key) {
                    break;
                }
                self.acknowledged.lock().unwrap().insert(key);
            }
            should_stop.load(Ordering::Relaxed).then_some(())
        });
    }

    fn count(&self) -> usize {
        self.acknowledged.lock().unwrap().len()
    }
}

/// Stops the writers on drop, even if an assertion fails.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Waits until every writer has had more writes acknowledged.
pub(crate) fn expect_progress(writers: &[Writer]) {
    let counts: Vec<usize> = writers.iter().map(Writer::count).collect();
    for (writer, count) in writers.iter().zip(counts) {
        let what = format!("{:?} writes through host {}", writer.api, writer.host_index);
        until(&what, 2 * TIMEOUT, || (writer.count() >= count + 5).then_some(()));
    }
}

pub(crate) fn assert_no_write_is_lost(hosts: &Hosts, writers: &[Writer]) {
    for &Writer { api, host_index, .. } in writers {
        let stored = api.stored_keys(hosts, host_index);
        for writer in writers.iter().filter(|writer| writer.api == api) {
            let lost = &*writer.acknowledged.lock().unwrap() - &stored;
            assert!(lost.is_empty(), "host {host_index} lacks the {api:?} keys {lost:?}");
        }
    }
}

fn leaf_nodes(node: &Value) -> Vec<Value> {
    match node["nodes"].as_array() {
        Some(nodes) => nodes.iter().flat_map(leaf_nodes).collect(),
        None => vec![node.clone()],
    }
}

fn list_keys_recursively(hosts: &Hosts, host_index: u8, directory: &str) -> Vec<Value> {
    let target = format!("/v2/keys/{directory}?recursive=true&sorted=true&quorum=true");
    leaf_nodes(
        &until(directory, TIMEOUT, || {
            store_request(hosts, host_index, "GET", &target, "")
        })["node"],
    )
}

/// Lists each registration with its `createdIndex`, which changes if it is deleted and recreated.
fn list_service_registrations(hosts: &Hosts, host_index: u8) -> Vec<String> {
    let all = list_keys_recursively(hosts, host_index, "services");
    let line = |node: &Value| format!("{} {} {}", node["key"], node["value"], node["createdIndex"]);
    all.iter().map(line).collect()
}

fn expect_registered(hosts: &Hosts, name: &str) {
    until(&format!("the registration of {name}"), TIMEOUT, || {
        registered_addresses(hosts, 0, name).pop()
    });
}

/// Starts a cluster, and a container `webN` at the local socket of each host.
fn start_with_containers(version: &Berth, count: u8) -> Hosts {
    need_root();
    let hosts = Hosts::start(version, count);
    hosts.join_all();
    expect_voters(&hosts, if count < 3 { 1 } else { 3 });
    for host_index in 0..count {
        let name = format!("web{host_index}");
        run_sleep_container(&hosts.docker(host_index)[0], &name, "-p 8080:80").ok();
        expect_registered(&hosts, &name);
    }
    hosts
}

/// Restarts one host at a time with the current build, while clients write through all of them. Calls `check` with
/// the index of each upgraded host.
#[allow(clippy::print_stdout, reason = "the test's log records the size of the load")]
fn upgrade_under_load(hosts: &mut Hosts, check: impl Fn(&Hosts, u8)) {
    let count = hosts.count();
    let containers = |hosts: &Hosts| {
        let format = "{{.State.Running}} {{.State.Pid}} {{.State.StartedAt}}";
        let state_on = |index| hosts.docker(index)[0].ok(&["inspect", "-f", format, &format!("web{index}")]);
        let states: Vec<String> = (0..count).map(state_on).collect();
        (states, sleep_processes(&host_cgroup_patterns(hosts, count)))
    };
    let before = (containers(hosts), list_service_registrations(hosts, 0));
    let (mut writers, should_stop) = (Vec::new(), AtomicBool::new(false));
    for api in [Api::V2, Api::V3] {
        writers.extend((0..count).map(|host_index| Writer::new(hosts, host_index, api)));
    }
    hosts.set_binary(&berth());
    std::thread::scope(|scope| {
        let _guard = StopOnDrop(&should_stop);
        for writer in &writers {
            scope.spawn(|| writer.write_until(&should_stop));
        }
        expect_progress(&writers);
        for host_index in 0..count {
            assert!(hosts.process(host_index).stop().success());
            hosts.start_host(host_index, &format!("host{host_index}"));
            expect_progress(&writers);
            assert_eq!(
                list_service_registrations(hosts, host_index),
                before.1,
                "after host {host_index}"
            );
            check(hosts, host_index);
        }
    });
    let total: usize = writers.iter().map(Writer::count).sum();
    println!("{count} hosts acknowledged {total} writes");
    assert_no_write_is_lost(hosts, &writers);

    until("all hosts to be schedulable", TIMEOUT, || {
        let is_ready = |row: &Value| row["silent"].is_null() && row["host"]["takes_containers"] == true;
        host_list(hosts, 0).iter().all(is_ready).then_some(())
    });
    let (docker, last) = (cluster_docker_cli(hosts, 0), count - 1);
    docker.ok(&[
        "run",
        "--name",
        "new",
        "-e",
        &format!("constraint:node==host{last}"),
        "app",
        "true",
    ]);
    assert_eq!(container_host_index(&docker, "new"), last);
    assert_eq!((containers(hosts), list_service_registrations(hosts, 0)), before);
}

/// Upgrades a single host, a member with a gateway, and three members with two gateways. They also have placed
/// containers, and must take backups and place more while their versions are mixed.
#[test]
fn previous_release_is_upgraded_under_load() {
    if !is_full_run() {
        return report_skip("clusters of the previous release, without BERTH_TEST_FULL=1");
    }

    for count in [1, 2, 5] {
        let mut hosts = start_with_containers(&previous_release(), count);
        for host_index in 0..count {
            let (docker, name) = (cluster_docker_cli(&hosts, host_index), format!("placed{host_index}"));
            let place = || run_sleep_container(&docker, &name, "--restart always -p 8081:80");
            schedule_only_on(&hosts, host_index, place).ok();
            expect_registered(&hosts, &name);
        }
        let processes = sleep_processes(&host_cgroup_patterns(&hosts, count));
        assert_eq!(processes.len(), 2 * usize::from(count));
        upgrade_under_load(&mut hosts, |hosts, host_index| {
            if host_index + 1 < count {
                let file = hosts.path(host_index, "backup").display().to_string();
                hosts.run_berth(0, &["backup", &file]).ok();
            }
            for via in [0, count - 1] {
                let docker = cluster_docker_cli(hosts, via);
                until("a container", TIMEOUT, || {
                    (docker.run(&["run", "--rm", "app", "true"]).code == 0).then_some(())
                });
            }
        });
        if count > 1 {
            let docker = cluster_docker_cli(&hosts, 0);
            docker.ok(&["rm", "-f", "placed0", "web1", "new"]);
            hosts.run_berth(0, &["drain", "host1"]).ok();
            assert_eq!(container_host_index(&docker, "placed1"), 0);
        }
    }
}

#[test]
fn hosts_are_restarted_under_load() {
    upgrade_under_load(&mut start_with_containers(&berth(), 3), |_, _| ());
}
