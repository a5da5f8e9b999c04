//! Starts Berth as `etcd` from the manifest and certificates that kubeadm generates, and kube-apiserver on top.
//! The test takes the kubelet's part: it runs each Pod's command and sends its probes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_harness::{CommandOutput, Process, Scratch, request, run, until};
use serde_json::{Value, json};

use crate::kubernetes::{START_TIMEOUT, binaries_dir};
use crate::network::run_in_new_netns;
use crate::programs::{LONG_TIMEOUT, command_with_clean_env, is_full_run_or_skip};

/// The node's address, which kubeadm does not allow to be a loopback address.
const ADDRESS: &str = "192.0.2.1";

/// A control plane node whose root directory is `root`.
struct ControlPlane {
    programs: PathBuf,
    root: Scratch,
}

impl ControlPlane {
    fn run(&self, program: &str, line: &str) -> CommandOutput {
        let mut command = command_with_clean_env(self.programs.join(program), self.root.path());
        command.env("KUBECONFIG", "etc/kubernetes/super-admin.conf");
        run(command.args(line.split(' ')), LONG_TIMEOUT)
    }

    fn generate_files(&self) {
        // Without a version, kubeadm would look one up on the internet.
        let version = self.run("kubeadm", "version -o short");
        println!("kubeadm {}", version.ok());
        let api = "kubeadm.k8s.io/v1beta4";
        let cluster = json!({"apiVersion": api, "kind": "ClusterConfiguration", "kubernetesVersion": version.ok()});
        let node = json!({"apiVersion": api, "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": ADDRESS},
            "nodeRegistration": {"name": "control", "criSocket": "unix:///unused.sock"}});
        fs::write(self.root.join("kubeadm.yaml"), format!("{cluster}\n---\n{node}\n")).unwrap();
        for phase in [
            "certs all",
            "etcd local",
            "control-plane apiserver",
            "kubeconfig super-admin",
        ] {
            self.run(
                "kubeadm",
                &format!("init phase {phase} --rootfs . --config /kubeadm.yaml"),
            )
            .ok();
        }
    }

    /// The container of a static Pod.
    fn container(&self, pod: &str) -> Value {
        let convert = format!("patch --local -p {{}} -o json -f etc/kubernetes/manifests/{pod}.yaml");
        let pod: Value = serde_json::from_str(self.run("kubectl", &convert).ok()).unwrap();
        pod["spec"]["containers"][0].clone()
    }

    /// Runs a container's command from `programs`, with its paths moved below the node's root.
    fn start(&self, programs: &Path, container: &Value) -> Process {
        let argv: Vec<String> = serde_json::from_value(container["command"].clone()).unwrap();
        let root = format!("={}/", self.root.path().display());
        let mut command = command_with_clean_env(programs.join(&argv[0]), self.root.path());
        command.args(argv[1..].iter().map(|flag| flag.replace("=/", &root)));
        Process::start(&mut command, &self.root.join(&format!("{}.log", argv[0])))
    }

    /// Starts both Pods and waits until they are ready.
    fn boot(&self) -> [Process; 2] {
        let container = self.container("etcd");
        let mut etcd = self.start(self.root.path(), &container);
        until("etcd's startup probe", LONG_TIMEOUT, || {
            assert_eq!(etcd.exit_status(), None, "{}", etcd.output());
            (probe(&container, "startupProbe")? == 200).then_some(())
        });
        let mut apiserver = self.start(&self.programs, &self.container("kube-apiserver"));
        until("a ready apiserver", START_TIMEOUT, || {
            assert_eq!(apiserver.exit_status(), None, "{}", apiserver.output());
            (self.run("kubectl", "get --raw /readyz").stdout == "ok").then_some(())
        });
        for kind in ["livenessProbe", "readinessProbe"] {
            assert_eq!(probe(&container, kind), Some(200), "{kind}");
        }
        [apiserver, etcd]
    }
}

/// Sends one of a container's HTTP probes and returns the status.
fn probe(container: &Value, kind: &str) -> Option<u16> {
    let get = &container[kind]["httpGet"];
    let mut ports = container["ports"].as_array().into_iter().flatten();
    let named = ports.find(|port| port["name"] == get["port"]);
    let port = named.map_or(&get["port"], |port| &port["containerPort"]);
    let address = format!("{}:{port}", get["host"].as_str().unwrap()).parse().unwrap();
    let response = request(address, "GET", get["path"].as_str().unwrap(), &[], b"");
    Some(response.ok()?.status)
}

#[test]
fn control_plane_starts_from_kubeadm_manifests() {
    if !is_full_run_or_skip("kubeadm") {
        return;
    }
    let programs = binaries_dir();
    run_in_new_netns(|| {
        run(
            Command::new("/sbin/ip").args(["addr", "add", ADDRESS, "dev", "lo"]),
            LONG_TIMEOUT,
        )
        .ok();
        let node = ControlPlane {
            programs,
            root: Scratch::new(),
        };
        symlink(env!("CARGO_BIN_EXE_berth"), node.root.join("etcd")).unwrap();
        node.generate_files();
        let mut pods = node.boot();
        node.run("kubectl", "create namespace shop").ok();
        pods.iter_mut().for_each(Process::kill);
        let _pods = node.boot();
        assert_eq!(node.run("kubectl", "get namespace shop -o name").ok(), "namespace/shop");
    });
}
