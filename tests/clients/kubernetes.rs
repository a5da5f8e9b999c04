//! Kubernetes' apiserver 1.20 keeps its objects in three members: it serves kubectl, and loses nothing while they are killed.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use berth_harness::{Finished, Process, Response, request_within, run, until};
use serde_json::{Value, json};

use crate::members::Members;
use crate::network::in_own_network;
use crate::programs::{GO, LONG, clean, installed_within, is_full_run, need, source};

/// Longest time to build the apiserver, on a busy machine.
const LONGEST_BUILD: Duration = Duration::from_secs(60 * 60);
/// Longest time until it is ready: it writes some hundred objects first.
const LONGEST_START: Duration = Duration::from_secs(240);
/// Where `kubectl proxy` takes plain HTTP.
const PROXY: ([u8; 4], u16) = ([127, 0, 0, 1], 8001);
const MAPS: &str = "/api/v1/namespaces/shop/configmaps";
/// Kills of one member: the leader and a follower in turn.
const KILLS: usize = 10;
/// So many objects are made before each kill and before each restart.
const BETWEEN: usize = 40;
const WRITERS: usize = 3;

const FLAGS: &[&str] = &[
    "--bind-address=127.0.0.1",
    "--advertise-address=192.0.2.1",
    "--service-cluster-ip-range=10.0.0.0/24",
    "--cert-dir=certificates",
    "--token-auth-file=tokens",
    "--authorization-mode=RBAC",
    "--service-account-issuer=test",
    "--service-account-key-file=accounts.pub",
    "--service-account-signing-key-file=accounts.key",
    "--etcd-compaction-interval=15s",
    "--event-ttl=10s",
];

/// The programs, and the folder in which they run.
struct Kubernetes {
    programs: PathBuf,
    folder: PathBuf,
    members: String,
}

impl Kubernetes {
    fn new(programs: &Path, members: &Members) -> Self {
        let key = rcgen::KeyPair::generate().unwrap();
        for (name, text) in [
            ("accounts.key", key.serialize_pem()),
            ("accounts.pub", key.public_key_pem()),
            ("tokens", "secret,admin,1,system:masters\n".to_owned()),
        ] {
            fs::write(members.folder().join(name), text).unwrap();
        }
        Self {
            programs: programs.to_owned(),
            folder: members.folder().to_owned(),
            members: members.urls(),
        }
    }

    /// Starts an apiserver and waits until it is ready.
    fn serve(&self) -> Process {
        let began = Instant::now();
        let mut command = clean(self.programs.join("kube-apiserver"), &self.folder);
        command.args(FLAGS).args(["--etcd-servers", &self.members]);
        let mut server = Process::start(&mut command, &self.folder.join("apiserver.log"));
        until("a ready apiserver", LONGEST_START, || {
            assert_eq!(server.ended(), None);
            (self.run("get --raw /readyz").stdout == "ok").then_some(())
        });
        println!("the apiserver is ready after {:.1?}", began.elapsed());
        server
    }

    fn kubectl(&self, line: &str) -> Command {
        let mut command = clean(self.programs.join("kubectl"), &self.folder);
        command
            .args([
                "--server=https://127.0.0.1:6443",
                "--token=secret",
                "--namespace=shop",
            ])
            .arg("--certificate-authority=certificates/apiserver.crt")
            .args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> Finished {
        run(&mut self.kubectl(line), LONG)
    }

    /// The output of a command that must succeed; the test shows both.
    fn shown(&self, line: &str) -> String {
        let said = self.run(line).ok().to_owned();
        println!("$ kubectl {line}\n{said}");
        said
    }

    /// Name, version and data of every config map, read in pages.
    fn maps(&self) -> Vec<String> {
        let columns = "custom-columns=N:.metadata.name,V:.metadata.resourceVersion,D:.data.value";
        let listed = self.run(&format!(
            "get configmaps --chunk-size=50 --no-headers -o {columns}"
        ));
        let line = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        listed.ok().lines().map(line).collect()
    }
}

/// One request through the proxy.
fn ask(method: &str, target: &str, body: &Value) -> Option<Response> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let headers = [("Host", "localhost"), ("Content-Type", "application/json")];
    request_within(
        SocketAddr::from(PROXY),
        method,
        target,
        &headers,
        body.as_bytes(),
        LONG,
    )
    .ok()
}

/// What an operator does on the first day. No controller runs, so objects stay as they were written.
fn use_kubectl(kubernetes: &Kubernetes) {
    fs::copy(source("kubernetes.yaml"), kubernetes.folder.join("shop.yaml")).unwrap();
    assert_eq!(
        kubernetes.shown("apply -f shop.yaml").matches(" created").count(),
        6
    );
    kubernetes.shown("wait --for=condition=established crd/crates.example.com");
    let crate_ = json!({"apiVersion": "example.com/v1", "kind": "Crate", "metadata": {"name": "apples"}});
    fs::write(kubernetes.folder.join("crate.json"), crate_.to_string()).unwrap();
    kubernetes.shown("apply --server-side -f crate.json");
    kubernetes.shown("scale deployment web --current-replicas=2 --replicas=5");
    assert_eq!(
        kubernetes.shown("get deployment web -o jsonpath={.spec.replicas}"),
        "5"
    );
    assert_eq!(
        kubernetes
            .shown("get deployments,services,crates -o name")
            .lines()
            .count(),
        3
    );
    kubernetes
        .run("create configmap counter")
        .refused("already exists");
    let stale = "label deployment web tier=front --resource-version=2";
    kubernetes.run(stale).refused("the object has been modified");
    kubernetes.shown("delete service web");
    kubernetes.run("get service web").refused("not found");
}

/// What the writers and the watch were told.
#[derive(Default)]
struct Ledger {
    stop: AtomicBool,
    made: Mutex<BTreeSet<String>>,
    /// Steps of the counter that were acknowledged, and those whose fate is unknown.
    steps: AtomicU64,
    unknown: AtomicU64,
    /// The version up to which the watch has come, and the values that it has told of.
    heard: Mutex<(String, Vec<String>)>,
}

/// Ends the writers also when the test panics.
struct Ending<'a>(&'a Ledger);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, Relaxed);
    }
}

impl Ledger {
    /// Makes objects, and steps a counter that all writers share.
    fn write(&self, writer: usize) {
        for number in (0..).take_while(|_| !self.stop.load(Relaxed)) {
            let name = format!("w{writer}-{number}");
            let map = json!({"metadata": {"name": name}, "data": {"value": name}});
            if ask("POST", MAPS, &map).is_some_and(|answer| answer.status == 201) {
                self.made.lock().unwrap().insert(name);
            }
            let target = format!("{MAPS}/counter");
            let Some(read) = ask("GET", &target, &Value::Null).filter(|read| read.status == 200) else {
                continue;
            };
            let mut counter = read.json();
            let value: u64 = counter["data"]["value"].as_str().unwrap().parse().unwrap();
            counter["data"]["value"] = (value + 1).to_string().into();
            match ask("PUT", &target, &counter).map(|answer| answer.status) {
                Some(200) => self.steps.fetch_add(1, Relaxed),
                Some(409) => 0,
                Some(_) | None => self.unknown.fetch_add(1, Relaxed),
            };
        }
    }

    /// Watches for a second. An apiserver whose own watch of the members broke has forgotten the past, and sends an error.
    fn listen(&self) {
        let mut heard = self.heard.lock().unwrap();
        let target = format!("{MAPS}?watch=1&timeoutSeconds=1&resourceVersion={}", heard.0);
        let text = ask("GET", &target, &Value::Null).map(|answer| answer.text());
        for line in text.unwrap_or_default().lines() {
            let event: Value = serde_json::from_str(line).unwrap();
            assert!(event["type"] == "ADDED" || event["type"] == "MODIFIED", "{event}");
            let map = &event["object"];
            heard.0 = map["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
            heard.1.push(map["data"]["value"].as_str().unwrap().to_owned());
        }
    }

    fn wait_for_more(&self) {
        let count = || self.made.lock().unwrap().len();
        let wanted = count() + BETWEEN;
        until("more objects", LONG * 2, || (count() >= wanted).then_some(()));
    }
}

fn write_and_kill(members: &mut Members, since: &str) -> Ledger {
    let ledger = Ledger::default();
    ledger.heard.lock().unwrap().0.push_str(since);
    std::thread::scope(|scope| {
        let ledger = &ledger;
        let _ending = Ending(ledger);
        scope.spawn(move || {
            while !ledger.stop.load(Relaxed) {
                ledger.listen();
            }
        });
        for writer in 0..WRITERS {
            scope.spawn(move || ledger.write(writer));
        }
        for round in 0..KILLS {
            ledger.wait_for_more();
            let victim = (members.leader() + round % 2) % 3;
            members.kill(victim);
            ledger.wait_for_more();
            members.restart(&[victim]);
        }
    });
    ledger
}

/// All that was acknowledged is there, and the watch has told of every version of every object, once and in order.
fn expect_all(ledger: &Ledger, maps: &[String]) {
    let rows: Vec<Vec<&str>> = maps.iter().map(|line| line.split(' ').collect()).collect();
    let row = |name: &str| rows.iter().find(|row| row[0] == name);
    let made = ledger.made.lock().unwrap();
    for name in made.iter() {
        assert_eq!(row(name).map(|row| row[2]), Some(name.as_str()));
    }
    let counter: u64 = row("counter").unwrap()[2].parse().unwrap();
    let (steps, unknown) = (ledger.steps.load(Relaxed), ledger.unknown.load(Relaxed));
    println!(
        "{KILLS} kills: {} objects acknowledged, {} there; {steps} steps acknowledged, {unknown} unknown, counter at {counter}",
        made.len(),
        rows.len() - 1
    );
    assert!((steps..=steps + unknown).contains(&counter));

    let mut wanted: Vec<String> = rows
        .iter()
        .filter(|row| row[0] != "counter")
        .map(|row| row[2].to_owned())
        .collect();
    let counted: Vec<String> = (1..=counter).map(|value| value.to_string()).collect();
    let events = wanted.len() + counted.len();
    let told = until("the last event of the watch", LONG, || {
        ledger.listen();
        Some(ledger.heard.lock().unwrap().1.clone()).filter(|told| told.len() >= events)
    });
    let (mut names, values): (Vec<String>, Vec<String>) =
        told.into_iter().partition(|value| value.starts_with('w'));
    names.sort_unstable();
    wanted.sort_unstable();
    assert_eq!(names, wanted);
    assert_eq!(values, counted);
    println!("the watch told all {events} versions, each once");
}

/// The folder with kube-apiserver and kubectl, built from Debian's sources.
pub(crate) fn programs() -> PathBuf {
    installed_within("kubernetes-debian-12", LONGEST_BUILD, |folder| {
        let mut script = Command::new(source("kubernetes.sh"));
        script.arg(folder);
        script
    })
}

#[test]
fn kubernetes_serves_kubectl_and_loses_nothing_while_members_are_killed() {
    if !is_full_run("Kubernetes' apiserver") {
        return;
    }
    need(GO, "golang-go");
    let programs = programs();
    in_own_network(|| {
        let mut members = Members::start();
        let kubernetes = Kubernetes::new(&programs, &members);
        let mut server = kubernetes.serve();
        use_kubectl(&kubernetes);
        let first = kubernetes.shown("get configmap counter -o jsonpath={.metadata.resourceVersion}");
        let proxy = Process::start(
            &mut kubernetes.kubectl("proxy"),
            &kubernetes.folder.join("proxy.log"),
        );
        until("kubectl's proxy", LONG, || {
            proxy.output().contains("Starting to serve").then_some(())
        });

        let ledger = write_and_kill(&mut members, &first);
        let maps = kubernetes.maps();
        expect_all(&ledger, &maps);
        until("the apiserver's compaction", LONG, || {
            let old = format!("{MAPS}?resourceVersion={first}&resourceVersionMatch=Exact&limit=1");
            (ask("GET", &old, &Value::Null)?.status == 410).then_some(())
        });
        until("the end of the event's lease", LONG, || {
            kubernetes
                .run("get event opened")
                .stderr
                .contains("not found")
                .then_some(())
        });

        // No cache can stand in for the members after this.
        server.kill();
        (0..3).for_each(|at| members.kill(at));
        members.restart(&[0, 1, 2]);
        let _server = kubernetes.serve();
        assert_eq!(kubernetes.maps(), maps);
        assert_eq!(
            kubernetes.shown("get deployments,crates -o name").lines().count(),
            2
        );
        println!(
            "all {} config maps are the same after a kill of everything",
            maps.len()
        );
    });
}
