//! Rolling upgrade under load: no write is lost, no registration disappears, and no container exits.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use berth_harness::{Berth, Hosts, Lan, is_full_run, need_root, request, run, short_or_full, until};
use serde_json::Value;

use crate::{
    TIMEOUT, berth, container_host_index, expect_voters, host_list, put_key, registered_addresses, run_sleep_container,
    store_request,
};

/// The first Git commit that supports multi-host clusters (`berth up`).
pub(crate) const FIRST_CLUSTER_COMMIT: &str = "425f5ddb1f4dbae00bd487e8deca0430664d3900";

/// The Git commit of the Berth release from which upgrades are tested.
pub(crate) const RELEASE_COMMIT: &str = "d13e35b";

/// A Git commit with services, but without jobs, Compose stacks and volume moves.
pub(crate) const SERVICES_V1_COMMIT: &str = "ebe6c2ac";

/// The released Git commit with Compose stacks, schedules and volume moves.
pub(crate) const STACKS_COMMIT: &str = "c8dbb102";

/// Builds commit `$2` in directory `$1` with cargo `$3`. All commits share a target directory, so third-party crates
/// are compiled once. Cargo tells their own sources apart only by time, hence the lock and `tar -m`.
const BUILD_SCRIPT: &str = r#"mkdir -p "$1/target/debug"; exec 9> "$1/../lock"; flock 9
    git archive "$2" | tar -xm -C "$1"; cd "$1"
    CARGO_INCREMENTAL=0 "$3" build --quiet --locked --bin berth --target-dir ../build
    cp ../build/debug/berth partial; mv partial target/debug/berth"#;

/// Builds a commit from this checkout's history, caching the result.
pub(crate) fn build_commit(commit: &str) -> Berth {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("target/older")
        .join(&commit[..7]);
    let program = dir.join("target/debug/berth");
    if !program.exists() {
        let mut build = Command::new("bash");
        build.args(["-eo", "pipefail", "-c", BUILD_SCRIPT, "bash"]).arg(&dir);
        build
            .args([commit, env!("CARGO")])
            .current_dir(env!("CARGO_MANIFEST_DIR"));
        run(&mut build, Duration::from_secs(3_600)).ok();
    }
    Berth::new(program)
}

/// Shared state of the background write load.
#[derive(Default)]
struct WriteLoad {
    should_stop: AtomicBool,
    rounds: AtomicUsize,
}

/// Stops the write load on drop, even if an assertion fails.
struct StopOnDrop<'a>(&'a WriteLoad);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.should_stop.store(true, Ordering::Relaxed);
    }
}

impl WriteLoad {
    /// Writes keys through each host in turn, from its network namespace. Returns the acknowledged keys.
    fn write_until_stopped(&self, namespaces: &[std::fs::File]) -> Vec<String> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let (mut written, mut number) = (Vec::new(), 0);
        until("the end of the upgrade", Duration::from_secs(900), || {
            for netns in namespaces {
                number += 1;
                nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                let (key, address) = (format!("/load/{number}"), "127.0.0.1:2379".parse().unwrap());
                let response = request(address, "PUT", &format!("/v2/keys{key}"), &form, b"value=x");
                if response.is_ok_and(|response| response.status == 201) {
                    written.push(key);
                }
            }
            self.rounds.fetch_add(1, Ordering::Relaxed);
            self.should_stop.load(Ordering::Relaxed).then_some(())
        });
        written
    }

    fn wait_for_progress(&self) {
        let expected = self.rounds.load(Ordering::Relaxed) + 10;
        until("more writes", TIMEOUT, || {
            (self.rounds.load(Ordering::Relaxed) >= expected).then_some(())
        });
    }
}

fn open_host_netns(lan: &Lan, host_index: u8) -> std::fs::File {
    lan.on_host(host_index, || std::fs::File::open("/proc/thread-self/ns/net").unwrap())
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

/// Upgrades hosts to the current build. With `BERTH_TEST_FULL=1`, five hosts start on `FIRST_CLUSTER_COMMIT`;
/// otherwise three start on the current build.
#[test]
fn hosts_are_upgraded_under_load() {
    need_root();
    let count: u8 = short_or_full(3, 5);
    let mut hosts = Hosts::start(
        &if is_full_run() {
            build_commit(FIRST_CLUSTER_COMMIT)
        } else {
            berth()
        },
        count,
    );
    hosts.join_all();
    expect_voters(&hosts, 3);
    for host_index in 0..count {
        run_sleep_container(&hosts.docker(host_index)[0], &format!("web{host_index}"), "-p 8080:80").ok();
        until("the container's registration", TIMEOUT, || {
            registered_addresses(&hosts, 0, &format!("web{host_index}")).pop()
        });
    }
    let container_states = |hosts: &Hosts| -> Vec<String> {
        let format = "{{.State.Running}} {{.State.Pid}} {{.State.StartedAt}}";
        let state_on =
            |host_index| hosts.docker(host_index)[0].ok(&["inspect", "-f", format, &format!("web{host_index}")]);
        (0..count).map(state_on).collect()
    };
    let before = (container_states(&hosts), list_service_registrations(&hosts, 0));
    let namespaces: Vec<_> = (0..count)
        .map(|host_index| open_host_netns(&hosts.lan, host_index))
        .collect();
    let load = WriteLoad::default();
    hosts.set_binary(&berth());
    let written = std::thread::scope(|scope| {
        let stop_guard = StopOnDrop(&load);
        let writer = scope.spawn(|| load.write_until_stopped(&namespaces));
        load.wait_for_progress();
        for host_index in 0..count {
            assert!(hosts.process(host_index).stop().success());
            hosts.start_host(host_index, &format!("host{host_index}"));
            put_key(&hosts, host_index, "upgraded", &host_index.to_string());
            load.wait_for_progress();
            assert_eq!(
                list_service_registrations(&hosts, host_index),
                before.1,
                "after host {host_index}"
            );
        }
        drop(stop_guard);
        writer.join().unwrap()
    });
    println!("{} writes were acknowledged", written.len());
    assert!(written.len() >= 10 * usize::from(count));
    for host_index in 0..count {
        let stored = list_keys_recursively(&hosts, host_index, "load");
        let lost = written
            .iter()
            .filter(|key| stored.iter().all(|node| node["key"] != **key));
        assert_eq!(lost.collect::<Vec<_>>(), Vec::<&String>::new(), "on host {host_index}");
    }
    let last = count - 1;
    until("all hosts to be schedulable", TIMEOUT, || {
        let is_ready = |row: &Value| row["silent"].is_null() && row["host"]["takes_containers"] == true;
        host_list(&hosts, 0).iter().all(is_ready).then_some(())
    });
    let docker = crate::cluster_docker_cli(&hosts, 0);
    run_sleep_container(&docker, "new", &format!("-e constraint:node==host{last}")).ok();
    assert_eq!(container_host_index(&docker, "new"), last);
    assert_eq!(
        (container_states(&hosts), list_service_registrations(&hosts, 0)),
        before
    );
}

#[test]
fn upgrade_from_released_version_restarts_no_container() {
    if !is_full_run() {
        return berth_harness::report_skip("clusters of the released version, without BERTH_TEST_FULL=1");
    }
    need_root();
    for count in [1, 2, 5] {
        let mut hosts = Hosts::start(&build_commit(RELEASE_COMMIT), count);
        hosts.join_all();
        expect_voters(&hosts, if count < 3 { 1 } else { 3 });
        for host_index in 0..count {
            let run = || {
                run_sleep_container(
                    &crate::cluster_docker_cli(&hosts, host_index),
                    &format!("web{host_index}"),
                    "--restart always -p 8080:80",
                )
            };
            crate::schedule_only_on(&hosts, host_index, run).ok();
        }
        let cgroups = crate::processes::host_cgroup_patterns(&hosts, count);
        let before = crate::processes::sleep_processes(&cgroups);
        assert_eq!(before.len(), usize::from(count));
        hosts.set_binary(&berth());
        for host_index in 0..count {
            assert!(hosts.process(host_index).stop().success());
            hosts.start_host(host_index, &format!("host{host_index}"));
            put_key(&hosts, host_index, "upgraded", &host_index.to_string());
            if host_index + 1 < count {
                let file = hosts.path(host_index, "backup").display().to_string();
                let backup = hosts.run_berth(0, &["backup", &file]);
                assert!(backup.stderr.contains("not encrypted"), "{backup:?}");
            }
            // Scheduling works with a mix of old and new hosts.
            for via in [0, count - 1] {
                until("a container", TIMEOUT, || {
                    (crate::cluster_docker_cli(&hosts, via)
                        .run(&["run", "--rm", "app", "true"])
                        .code
                        == 0)
                        .then_some(())
                });
            }
        }
        assert_eq!(crate::processes::sleep_processes(&cgroups), before);
        if count > 1 {
            crate::cluster_docker_cli(&hosts, 0).ok(&["rm", "-f", "web0"]);
            hosts.run_berth(0, &["drain", "host1"]).ok();
            assert_eq!(container_host_index(&crate::cluster_docker_cli(&hosts, 0), "web1"), 0);
        }
    }
}
