//! Test fixture: an isolated host with an engine on a small disk, and a model of the state that the engine
//! has acknowledged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use berth_harness::{
    Disk, Engine, Scratch, enter_new_netns, need_root, request_unix, request_within, until, write_busybox_rootfs,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::berth;

/// Time allowed for everything to be running again after any fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for an HTTP response from a container.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

const DISK_SIZE_MIB: u64 = 512;

/// The first host port that test containers publish. Fixed ports are safe, because the test has its own
/// network namespace.
const FIRST_PORT: u16 = 8000;

/// Maximum number of networks that a long run creates; the engine has subnets for about 28.
const MAX_NETWORKS: usize = 16;

/// The objects that the engine has acknowledged and must not lose.
#[derive(Debug, Default)]
struct ExpectedState {
    /// Containers by name, with the published port if the container should be running.
    containers: BTreeMap<String, Option<u16>>,
    volumes: BTreeSet<String>,
    networks: BTreeSet<String>,
    tags: BTreeSet<String>,
}

/// The latest mismatch between actual and expected state, for the timeout message.
#[derive(Default)]
struct StateMismatch(RefCell<String>);

impl fmt::Display for StateMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the expected state: {}", self.0.borrow())
    }
}

/// The host under test.
#[derive(Debug)]
pub(crate) struct SingleHost {
    pub(crate) engine: Engine,
    pub(crate) disk: Disk,
    pub(crate) random: fastrand::Rng,
    expected: ExpectedState,
    name_counter: u16,
    scratch: Scratch,
}

impl SingleHost {
    /// Moves the calling thread into a new network namespace and starts the engine there.
    pub(crate) fn start(seed: u64) -> Self {
        need_root();
        enter_new_netns();
        let scratch = Scratch::new();
        let disk = Disk::new(scratch.join("disk.img"), scratch.join("engine"), DISK_SIZE_MIB);
        let engine = Engine::start(&berth(), &scratch, &[]);
        let host = Self {
            engine,
            disk,
            random: fastrand::Rng::with_seed(seed),
            expected: ExpectedState::default(),
            name_counter: 0,
            scratch,
        };
        host.import_image();
        host
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.scratch.join("engine")
    }

    pub(crate) fn run_directory(&self) -> PathBuf {
        self.scratch.join("run")
    }

    /// Imports the image that all containers use, restoring any missing parts.
    pub(crate) fn import_image(&self) {
        let rootfs = std::fs::read(write_busybox_rootfs(self.scratch.path())).unwrap();
        let target = "/images/create?fromSrc=-&repo=app&tag=latest";
        self.request_with_content_type("POST", target, "application/x-tar", &rootfs);
    }

    pub(crate) fn request(&self, method: &str, target: &str, body: &str) -> Value {
        self.request_with_content_type(method, target, "application/json", body.as_bytes())
    }

    fn request_with_content_type(&self, method: &str, target: &str, content_type: &str, body: &[u8]) -> Value {
        let target = format!("/v1.41{target}");
        let headers = [("Content-Type", content_type)];
        let response = request_unix(&self.engine.socket(), method, &target, &headers, body).unwrap();
        assert!(
            response.status < 400,
            "{method} {target}: {} {}",
            response.status,
            response.text()
        );
        serde_json::from_slice(&response.body).unwrap_or_default()
    }

    fn next_name(&mut self, kind: &str) -> String {
        self.name_counter += 1;
        format!("{kind}{}", self.name_counter)
    }

    /// Starts a web server container that must be running again after every fault.
    pub(crate) fn start_web_container(&mut self) {
        let (name, port) = (self.next_name("web"), FIRST_PORT + self.name_counter);
        let networks: Vec<&String> = self.expected.networks.iter().collect();
        let network = match self.random.usize(..=networks.len()) {
            0 => "bridge",
            number => networks[number - 1],
        };
        let body = format!(
            r#"{{"Image":"app","Cmd":["httpd","-f","-p","80","-h","/www"],"HostConfig":{{
                "NetworkMode":"{network}","RestartPolicy":{{"Name":"always"}},
                "PortBindings":{{"80/tcp":[{{"HostIp":"127.0.0.1","HostPort":"{port}"}}]}}}}}}"#
        );
        self.request("POST", &format!("/containers/create?name={name}"), &body);
        self.expected.containers.insert(name.clone(), None);
        self.request("POST", &format!("/containers/{name}/start"), "");
        self.expected.containers.insert(name, Some(port));
    }

    /// Performs a random operation whose result the engine must persist.
    pub(crate) fn random_operation(&mut self) {
        match self.random.u8(..6) {
            0 => {
                let name = self.next_name("volume");
                self.request("POST", "/volumes/create", &format!(r#"{{"Name":"{name}"}}"#));
                self.expected.volumes.insert(name);
            }
            1 if self.expected.networks.len() < MAX_NETWORKS => {
                let name = self.next_name("net");
                self.request("POST", "/networks/create", &format!(r#"{{"Name":"{name}"}}"#));
                self.expected.networks.insert(name);
            }
            2 => {
                let name = self.next_name("tag");
                self.request("POST", &format!("/images/app/tag?repo={name}&tag=1"), "");
                self.expected.tags.insert(format!("{name}:1"));
            }
            3 => {
                let name = self.next_name("made");
                let body = r#"{"Image":"app","Cmd":["true"]}"#;
                self.request("POST", &format!("/containers/create?name={name}"), body);
                self.expected.containers.insert(name, None);
            }
            4 => {
                // A manually stopped container must stay stopped.
                let name = self.next_name("rests");
                let body = r#"{"Image":"app","Cmd":["sleep","1000"],"HostConfig":{"RestartPolicy":{"Name":"unless-stopped"}}}"#;
                self.request("POST", &format!("/containers/create?name={name}"), body);
                self.request("POST", &format!("/containers/{name}/start"), "");
                self.request("POST", &format!("/containers/{name}/stop?t=0"), "");
                self.expected.containers.insert(name, None);
            }
            _ => {
                let stopped = self.expected.containers.iter().find(|(_, port)| port.is_none());
                if let Some(name) = stopped.map(|(name, _)| name.clone()) {
                    self.request("DELETE", &format!("/containers/{name}"), "");
                    self.expected.containers.remove(&name);
                }
            }
        }
    }

    /// Picks a random container that should be running.
    fn random_running_container(&mut self) -> String {
        let all = self.expected.containers.iter().filter(|(_, port)| port.is_some());
        let all: Vec<&String> = all.map(|(name, _)| name).collect();
        all[self.random.usize(..all.len())].clone()
    }

    /// The main PIDs of all running containers, and the PID of the keeper that supervises them.
    fn container_and_keeper_pids(&self) -> (Vec<Pid>, Pid) {
        let running = self.expected.containers.iter().filter(|(_, port)| port.is_some());
        let processes: Vec<Pid> = running.map(|(name, _)| self.container_pid(name)).collect();
        let status = std::fs::read_to_string(format!("/proc/{}/status", processes[0])).unwrap();
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t"));
        (processes, Pid::from_raw(parent.unwrap().parse().unwrap()))
    }

    /// The main PID of a running container.
    fn container_pid(&self, name: &str) -> Pid {
        let inspected = self.request("GET", &format!("/containers/{name}/json"), "");
        let pid = inspected["State"]["Pid"].as_i64().filter(|pid| *pid > 1);
        Pid::from_raw(i32::try_from(pid.expect("the container is running")).unwrap())
    }

    /// Simulates a crash by killing a random container's main process.
    pub(crate) fn kill_random_container(&mut self) {
        let name = self.random_running_container();
        let process = self.container_pid(&name);
        kill(process, Signal::SIGKILL).unwrap();
        wait_for_exit(process);
    }

    /// Kills the keeper, which terminates all containers.
    pub(crate) fn kill_keeper(&mut self) {
        let (processes, keeper) = self.container_and_keeper_pids();
        kill(keeper, Signal::SIGKILL).unwrap();
        processes.into_iter().for_each(wait_for_exit);
    }

    /// Simulates a power failure and reboot: all in-memory state of the host is lost.
    pub(crate) fn power_cycle(&mut self) {
        let (processes, keeper) = self.container_and_keeper_pids();
        self.disk.cut_power();
        self.engine.kill();
        for process in std::iter::once(keeper).chain(processes) {
            // Ignore errors: some container processes already died when their keeper was killed.
            let _ = kill(process, Signal::SIGKILL);
            wait_for_exit(process);
        }
        enter_new_netns();
        self.disk.restore_power();
        std::fs::remove_dir_all(self.run_directory()).unwrap();
        self.engine.restart();
    }

    /// Waits until the actual state matches the expected state.
    pub(crate) fn wait_for_expected_state(&self) {
        let difference = StateMismatch::default();
        until(&difference, RECOVERY_TIMEOUT, || {
            let mismatch = self.find_mismatch();
            difference.0.replace(mismatch.clone().unwrap_or_default());
            mismatch.is_none().then_some(())
        });
    }

    fn find_mismatch(&self) -> Option<String> {
        let names = |list: &Value, key: &str| -> BTreeSet<String> {
            let list = list.as_array().cloned().unwrap_or_default();
            let names = list.iter().filter_map(|item| item[key].as_str());
            names.map(ToOwned::to_owned).collect()
        };
        let expected = &self.expected;
        let listed = self.request("GET", "/containers/json?all=1", "");
        let states: BTreeMap<String, String> = listed
            .as_array()
            .unwrap()
            .iter()
            .map(|item| {
                let name = item["Names"][0].as_str().unwrap().trim_start_matches('/');
                (name.to_owned(), item["State"].as_str().unwrap().to_owned())
            })
            .collect();
        if !states.keys().eq(expected.containers.keys()) {
            return Some(format!("{states:?} instead of {:?}", expected.containers));
        }
        for (name, port) in &expected.containers {
            if (states[name] == "running") != port.is_some() {
                return Some(format!("{name} is {}", states[name]));
            }
            if let Some(port) = port
                && let Err(error) = probe_http(*port)
            {
                return Some(format!("{name} does not respond on port {port}: {error}"));
            }
        }
        let volumes = names(&self.request("GET", "/volumes", "")["Volumes"], "Name");
        let networks = names(&self.request("GET", "/networks", ""), "Name");
        let images = self.request("GET", "/images/json", "").to_string();
        let lost = expected.volumes.difference(&volumes);
        let lost = lost.chain(expected.networks.difference(&networks));
        let lost = lost.chain(expected.tags.iter().filter(|tag| !images.contains(tag.as_str())));
        let lost: Vec<&String> = lost.collect();
        (!lost.is_empty()).then(|| format!("{lost:?} are gone"))
    }

    /// Removes everything and fails if any resource has leaked.
    pub(crate) fn finish(mut self) {
        for name in self.expected.containers.keys() {
            self.request("DELETE", &format!("/containers/{name}?force=1"), "");
        }
        self.engine.teardown();
        drop(self.disk);
        self.engine.leftovers().expect_none();
    }
}

/// Waits for a killed process to exit.
fn wait_for_exit(process: Pid) {
    until("the process to exit", RECOVERY_TIMEOUT, || {
        let state = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        (state.is_empty() || state.contains(") Z ")).then_some(())
    });
}

/// Checks that a published port responds to HTTP.
fn probe_http(port: u16) -> std::io::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    request_within(address, "GET", "/", &[], b"", RESPONSE_TIMEOUT).map(drop)
}
