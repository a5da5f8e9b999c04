//! Runs the newest kube-apiserver on three members: it serves kubectl and loses no data while members are killed.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use berth_harness::{CommandOutput, Process, Response, request_within, run, until};
use serde_json::{Value, json};

use crate::members::Members;
use crate::network::run_in_new_netns;
use crate::programs::{
    LONG_TIMEOUT, command_with_clean_env, install_from_conda_forge, is_full_run_or_skip, source_path,
};

/// Timeout for apiserver readiness. It writes several hundred objects at startup.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(240);
/// Plain HTTP address of `kubectl proxy`.
const PROXY_ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 8001);
const CONFIGMAPS_PATH: &str = "/api/v1/namespaces/shop/configmaps";
/// Number of member kills, alternating between the leader and a follower.
const KILL_COUNT: usize = 10;
/// Number of objects created before each kill and each restart.
const OBJECTS_PER_PHASE: usize = 40;
const WRITER_COUNT: usize = 3;

const APISERVER_FLAGS: &[&str] = &[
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

/// The Kubernetes binaries and their working directory.
struct Kubernetes {
    programs: PathBuf,
    dir: PathBuf,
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
            fs::write(members.dir().join(name), text).unwrap();
        }
        Self {
            programs: programs.to_owned(),
            dir: members.dir().to_owned(),
            members: members.urls(),
        }
    }

    /// Starts an apiserver and waits until it is ready.
    fn start_apiserver(&self) -> Process {
        let started = Instant::now();
        let mut command = command_with_clean_env(self.programs.join("kube-apiserver"), &self.dir);
        command.args(APISERVER_FLAGS).args(["--etcd-servers", &self.members]);
        let mut server = Process::start(&mut command, &self.dir.join("apiserver.log"));
        until("a ready apiserver", START_TIMEOUT, || {
            assert_eq!(server.exit_status(), None);
            (self.run("get --raw /readyz").stdout == "ok").then_some(())
        });
        println!("the apiserver is ready after {:.1?}", started.elapsed());
        server
    }

    fn kubectl(&self, line: &str) -> Command {
        let mut command = command_with_clean_env(self.programs.join("kubectl"), &self.dir);
        command
            .args(["--server=https://127.0.0.1:6443", "--token=secret", "--namespace=shop"])
            .arg("--certificate-authority=certificates/apiserver.crt")
            .args(line.split(' '));
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.kubectl(line), LONG_TIMEOUT)
    }

    /// Runs a kubectl command that must succeed, prints it with its output, and returns the output.
    fn run_and_print(&self, line: &str) -> String {
        let output = self.run(line).ok().to_owned();
        println!("$ kubectl {line}\n{output}");
        output
    }

    /// Name, resource version and data of every ConfigMap, read with pagination.
    fn config_maps(&self) -> Vec<String> {
        let columns = "custom-columns=N:.metadata.name,V:.metadata.resourceVersion,D:.data.value";
        let listed = self.run(&format!("get configmaps --chunk-size=50 --no-headers -o {columns}"));
        let line = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        listed.ok().lines().map(line).collect()
    }
}

/// Sends a request through `kubectl proxy`.
fn api_request(method: &str, target: &str, body: &Value) -> Option<Response> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let headers = [("Host", "localhost"), ("Content-Type", "application/json")];
    request_within(
        SocketAddr::from(PROXY_ADDRESS),
        method,
        target,
        &headers,
        body.as_bytes(),
        LONG_TIMEOUT,
    )
    .ok()
}

/// Runs basic kubectl commands. No controllers run, so objects stay as written.
fn check_kubectl_commands(kubernetes: &Kubernetes) {
    fs::copy(source_path("kubernetes.yaml"), kubernetes.dir.join("shop.yaml")).unwrap();
    assert_eq!(
        kubernetes
            .run_and_print("apply -f shop.yaml")
            .matches(" created")
            .count(),
        6
    );
    kubernetes.run_and_print("wait --for=condition=established crd/crates.example.com");
    let crate_ = json!({"apiVersion": "example.com/v1", "kind": "Crate", "metadata": {"name": "apples"}});
    fs::write(kubernetes.dir.join("crate.json"), crate_.to_string()).unwrap();
    kubernetes.run_and_print("apply --server-side -f crate.json");
    kubernetes.run_and_print("scale deployment web --current-replicas=2 --replicas=5");
    assert_eq!(
        kubernetes.run_and_print("get deployment web -o jsonpath={.spec.replicas}"),
        "5"
    );
    assert_eq!(
        kubernetes
            .run_and_print("get deployments,services,crates -o name")
            .lines()
            .count(),
        3
    );
    kubernetes
        .run("create configmap counter")
        .assert_fails("already exists");
    let stale = "label deployment web tier=front --resource-version=2";
    kubernetes.run(stale).assert_fails("the object has been modified");
    kubernetes.run_and_print("delete service web");
    kubernetes.run("get service web").assert_fails("not found");
}

/// Shared state of the test's Kubernetes clients: which writes were acknowledged and which watch events arrived.
#[derive(Default)]
struct Workload {
    stop: AtomicBool,
    created: Mutex<BTreeSet<String>>,
    /// Number of acknowledged counter increments; `unknown` counts those with an unknown outcome.
    increments: AtomicU64,
    unknown: AtomicU64,
    /// The watch's last resource version and the values it has delivered.
    watched: Mutex<(String, Vec<String>)>,
}

/// Stops the writers on drop, even if the test panics.
struct StopGuard<'a>(&'a Workload);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, Relaxed);
    }
}

impl Workload {
    /// Until stopped, creates ConfigMaps and increments a counter that all writer threads share.
    fn write_until_stopped(&self, writer: usize) {
        for number in (0..).take_while(|_| !self.stop.load(Relaxed)) {
            let name = format!("w{writer}-{number}");
            let map = json!({"metadata": {"name": name}, "data": {"value": name}});
            if api_request("POST", CONFIGMAPS_PATH, &map).is_some_and(|response| response.status == 201) {
                self.created.lock().unwrap().insert(name);
            }
            let target = format!("{CONFIGMAPS_PATH}/counter");
            let Some(read) = api_request("GET", &target, &Value::Null).filter(|read| read.status == 200) else {
                continue;
            };
            let mut counter = read.json();
            let value: u64 = counter["data"]["value"].as_str().unwrap().parse().unwrap();
            counter["data"]["value"] = (value + 1).to_string().into();
            match api_request("PUT", &target, &counter).map(|response| response.status) {
                Some(200) => self.increments.fetch_add(1, Relaxed),
                Some(409) => 0,
                Some(_) | None => self.unknown.fetch_add(1, Relaxed),
            };
        }
    }

    /// Watches the ConfigMaps for one second. kube-apiserver sends an error event if its own watch on the
    /// store broke, because it then loses its event history.
    fn poll_watch(&self) {
        let mut watched = self.watched.lock().unwrap();
        let target = format!(
            "{CONFIGMAPS_PATH}?watch=1&timeoutSeconds=1&resourceVersion={}",
            watched.0
        );
        let text = api_request("GET", &target, &Value::Null).map(|response| response.text());
        for line in text.unwrap_or_default().lines() {
            let event: Value = serde_json::from_str(line).unwrap();
            assert!(event["type"] == "ADDED" || event["type"] == "MODIFIED", "{event}");
            let map = &event["object"];
            watched.0 = map["metadata"]["resourceVersion"].as_str().unwrap().to_owned();
            watched.1.push(map["data"]["value"].as_str().unwrap().to_owned());
        }
    }

    fn wait_for_more_objects(&self) {
        let count = || self.created.lock().unwrap().len();
        let expected = count() + OBJECTS_PER_PHASE;
        until("more objects", LONG_TIMEOUT * 2, || (count() >= expected).then_some(()));
    }
}

fn write_while_killing_members(members: &mut Members, since: &str) -> Workload {
    let workload = Workload::default();
    workload.watched.lock().unwrap().0.push_str(since);
    std::thread::scope(|scope| {
        let workload = &workload;
        let _stop_guard = StopGuard(workload);
        scope.spawn(move || {
            while !workload.stop.load(Relaxed) {
                workload.poll_watch();
            }
        });
        for writer in 0..WRITER_COUNT {
            scope.spawn(move || workload.write_until_stopped(writer));
        }
        for round in 0..KILL_COUNT {
            workload.wait_for_more_objects();
            let victim = (members.leader() + round % 2) % 3;
            members.kill(victim);
            workload.wait_for_more_objects();
            members.restart(&[victim]);
        }
    });
    workload
}

/// Asserts that every acknowledged write exists and that the watch delivered every object version once, in order.
fn assert_nothing_lost(workload: &Workload, maps: &[String]) {
    let rows: Vec<Vec<&str>> = maps.iter().map(|line| line.split(' ').collect()).collect();
    let row = |name: &str| rows.iter().find(|row| row[0] == name);
    let created = workload.created.lock().unwrap();
    for name in created.iter() {
        assert_eq!(row(name).map(|row| row[2]), Some(name.as_str()));
    }
    let counter: u64 = row("counter").unwrap()[2].parse().unwrap();
    let (increments, unknown) = (workload.increments.load(Relaxed), workload.unknown.load(Relaxed));
    println!(
        "{KILL_COUNT} kills: {} objects acknowledged, {} there; {increments} increments acknowledged, \
         {unknown} unknown, counter at {counter}",
        created.len(),
        rows.len() - 1
    );
    assert!((increments..=increments + unknown).contains(&counter));

    let mut expected: Vec<String> = rows
        .iter()
        .filter(|row| row[0] != "counter")
        .map(|row| row[2].to_owned())
        .collect();
    let counted: Vec<String> = (1..=counter).map(|value| value.to_string()).collect();
    let events = expected.len() + counted.len();
    let watched_values = until("the last event of the watch", LONG_TIMEOUT, || {
        workload.poll_watch();
        Some(workload.watched.lock().unwrap().1.clone()).filter(|watched_values| watched_values.len() >= events)
    });
    let (mut names, values): (Vec<String>, Vec<String>) =
        watched_values.into_iter().partition(|value| value.starts_with('w'));
    names.sort_unstable();
    expected.sort_unstable();
    assert_eq!(names, expected);
    assert_eq!(values, counted);
    println!("the watch delivered all {events} versions, each once");
}

/// The directory with kube-apiserver, kubectl and kubeadm.
pub(crate) fn binaries_dir() -> PathBuf {
    install_from_conda_forge(&["kubernetes-server", "kubernetes-client", "kubernetes-node"])
}

#[test]
fn kubernetes_serves_kubectl_and_loses_nothing_while_members_are_killed() {
    if !is_full_run_or_skip("Kubernetes' apiserver") {
        return;
    }
    let programs = binaries_dir();
    run_in_new_netns(|| {
        let mut members = Members::start();
        let kubernetes = Kubernetes::new(&programs, &members);
        let mut server = kubernetes.start_apiserver();
        check_kubectl_commands(&kubernetes);
        let first = kubernetes.run_and_print("get configmap counter -o jsonpath={.metadata.resourceVersion}");
        let proxy = Process::start(&mut kubernetes.kubectl("proxy"), &kubernetes.dir.join("proxy.log"));
        until("kubectl's proxy", LONG_TIMEOUT, || {
            proxy.output().contains("Starting to serve").then_some(())
        });

        let workload = write_while_killing_members(&mut members, &first);
        let maps = kubernetes.config_maps();
        assert_nothing_lost(&workload, &maps);
        until("the apiserver's compaction", LONG_TIMEOUT, || {
            let old = format!("{CONFIGMAPS_PATH}?resourceVersion={first}&resourceVersionMatch=Exact&limit=1");
            (api_request("GET", &old, &Value::Null)?.status == 410).then_some(())
        });
        until("the event's lease to expire", LONG_TIMEOUT, || {
            kubernetes
                .run("get event opened")
                .stderr
                .contains("not found")
                .then_some(())
        });

        // Kill the apiserver too, so that its cache cannot hide data loss.
        server.kill();
        (0..3).for_each(|at| members.kill(at));
        members.restart(&[0, 1, 2]);
        let _server = kubernetes.start_apiserver();
        assert_eq!(kubernetes.config_maps(), maps);
        assert_eq!(
            kubernetes
                .run_and_print("get deployments,crates -o name")
                .lines()
                .count(),
            2
        );
        println!("all {} config maps are the same after a kill of everything", maps.len());
    });
}
