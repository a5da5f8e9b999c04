//! Hosts are upgraded one by one under load: no write is lost, no registration goes, and no container ends.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use berth_harness::{Berth, Hosts, Lan, full, need_root, request, rounds, run, until};
use serde_json::Value;

use crate::{PATIENCE, berth, expect_voters, host_of, keys, listed, put, registered, sleeper};

/// The first commit that has `berth up`.
pub(crate) const FIRST: &str = "425f5ddb1f4dbae00bd487e8deca0430664d3900";

/// The release.
pub(crate) const RELEASED: &str = "d13e35b";

/// Builds a commit from the history of this checkout, once.
pub(crate) fn build_of(commit: &str) -> Berth {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("target/older")
        .join(&commit[..7]);
    let program = folder.join("target/debug/berth");
    if !program.exists() {
        let script = r#"mkdir -p "$1"; git archive "$2" | tar -xm -C "$1"; cd "$1"
            "$3" build --quiet --locked --profile test --bin berth --target-dir target"#;
        let mut build = Command::new("bash");
        build.args(["-eo", "pipefail", "-c", script, "bash"]).arg(&folder);
        build
            .args([commit, env!("CARGO")])
            .current_dir(env!("CARGO_MANIFEST_DIR"));
        run(&mut build, Duration::from_secs(3_600)).ok();
    }
    Berth::new(program)
}

/// What the clients have done.
#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    rounds: AtomicUsize,
}

/// Ends the load, also when an assertion fails.
struct Ending<'a>(&'a Load);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

impl Load {
    /// Writes keys on one host after the other, in the namespace of each; returns those that were acknowledged.
    fn write(&self, ways: &[std::fs::File]) -> Vec<String> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        let (mut written, mut number) = (Vec::new(), 0);
        until("the end of the upgrade", Duration::from_secs(900), || {
            for way in ways {
                number += 1;
                nix::sched::setns(way, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                let (key, address) = (format!("/load/{number}"), "127.0.0.1:2379".parse().unwrap());
                let answer = request(address, "PUT", &format!("/v2/keys{key}"), &form, b"value=x");
                if answer.is_ok_and(|answer| answer.status == 201) {
                    written.push(key);
                }
            }
            self.rounds.fetch_add(1, Ordering::Relaxed);
            self.is_over.load(Ordering::Relaxed).then_some(())
        });
        written
    }

    fn goes_on(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + 10;
        until("more writes", PATIENCE, || {
            (self.rounds.load(Ordering::Relaxed) >= wanted).then_some(())
        });
    }
}

fn namespace(lan: &Lan, at: u8) -> std::fs::File {
    lan.on(at, || std::fs::File::open("/proc/thread-self/ns/net").unwrap())
}

fn files(node: &Value) -> Vec<Value> {
    match node["nodes"].as_array() {
        Some(nodes) => nodes.iter().flat_map(files).collect(),
        None => vec![node.clone()],
    }
}

fn below(hosts: &Hosts, at: u8, directory: &str) -> Vec<Value> {
    let target = format!("/v2/keys/{directory}?recursive=true&sorted=true&quorum=true");
    files(&until(directory, PATIENCE, || keys(hosts, at, "GET", &target, ""))["node"])
}

/// Each registration with the index at which it was made: one that has gone and come back has another.
fn registrations(hosts: &Hosts, at: u8) -> Vec<String> {
    let all = below(hosts, at, "services");
    let line = |node: &Value| format!("{} {} {}", node["key"], node["value"], node["createdIndex"]);
    all.iter().map(line).collect()
}

/// With `BERTH_TEST_FULL=1` five hosts come from the first build that had `berth up`; else three from today's.
#[test]
fn hosts_are_upgraded_under_load() {
    need_root();
    let count: u8 = rounds(3, 5);
    let mut hosts = Hosts::start(&if full() { build_of(FIRST) } else { berth() }, count);
    hosts.join_all();
    expect_voters(&hosts, 3);
    for at in 0..count {
        sleeper(&hosts.docker(at)[0], &format!("web{at}"), "-p 8080:80").ok();
        until("its registration", PATIENCE, || {
            registered(&hosts, 0, &format!("web{at}")).pop()
        });
    }
    let runs = |hosts: &Hosts| -> Vec<String> {
        let format = "{{.State.Running}} {{.State.Pid}} {{.State.StartedAt}}";
        let of = |at| hosts.docker(at)[0].ok(&["inspect", "-f", format, &format!("web{at}")]);
        (0..count).map(of).collect()
    };
    let before = (runs(&hosts), registrations(&hosts, 0));
    let ways: Vec<_> = (0..count).map(|at| namespace(&hosts.lan, at)).collect();
    let load = Load::default();
    hosts.install(&berth());
    let written = std::thread::scope(|scope| {
        let ending = Ending(&load);
        let writer = scope.spawn(|| load.write(&ways));
        load.goes_on();
        for at in 0..count {
            assert!(hosts.process(at).stop().success());
            hosts.begin(at, &format!("host{at}"));
            put(&hosts, at, "upgraded", &at.to_string());
            load.goes_on();
            assert_eq!(registrations(&hosts, at), before.1, "after host {at}");
        }
        drop(ending);
        writer.join().unwrap()
    });
    println!("{} writes were acknowledged", written.len());
    assert!(written.len() >= 10 * usize::from(count));
    for at in 0..count {
        let stored = below(&hosts, at, "load");
        let lost = written
            .iter()
            .filter(|key| stored.iter().all(|node| node["key"] != **key));
        assert_eq!(lost.collect::<Vec<_>>(), Vec::<&String>::new(), "on host {at}");
    }
    let last = count - 1;
    until("hosts that take containers", PATIENCE, || {
        let is_ready = |row: &Value| row["silent"].is_null() && row["host"]["takes_containers"] == true;
        listed(&hosts, 0).iter().all(is_ready).then_some(())
    });
    let docker = crate::door(&hosts, 0);
    sleeper(&docker, "new", &format!("-e constraint:node==host{last}")).ok();
    assert_eq!(host_of(&docker, "new"), last);
    assert_eq!((runs(&hosts), registrations(&hosts, 0)), before);
}

#[test]
fn clusters_of_the_release_are_upgraded_without_restarting_a_container() {
    if !full() {
        return berth_harness::skip("clusters of the released version, without BERTH_TEST_FULL=1");
    }
    need_root();
    for count in [1, 2, 5] {
        let mut hosts = Hosts::start(&build_of(RELEASED), count);
        hosts.join_all();
        expect_voters(&hosts, if count < 3 { 1 } else { 3 });
        for at in 0..count {
            let run = || {
                sleeper(
                    &crate::door(&hosts, at),
                    &format!("web{at}"),
                    "--restart always -p 8080:80",
                )
            };
            crate::only_on(&hosts, at, run).ok();
        }
        let cgroups = crate::processes::cgroups(&hosts, count);
        let before = crate::processes::sleepers(&cgroups);
        assert_eq!(before.len(), usize::from(count));
        hosts.install(&berth());
        for at in 0..count {
            assert!(hosts.process(at).stop().success());
            hosts.begin(at, &format!("host{at}"));
            put(&hosts, at, "upgraded", &at.to_string());
            // Old and new hosts place containers together.
            for asked in [0, count - 1] {
                until("a container", PATIENCE, || {
                    (crate::door(&hosts, asked)
                        .run(&["run", "--rm", "app", "true"])
                        .code
                        == 0)
                        .then_some(())
                });
            }
        }
        assert_eq!(crate::processes::sleepers(&cgroups), before);
        if count > 1 {
            crate::door(&hosts, 0).ok(&["rm", "-f", "web0"]);
            hosts.berth(0, &["drain", "host1"]).ok();
            assert_eq!(host_of(&crate::door(&hosts, 0), "web1"), 0);
        }
    }
}
