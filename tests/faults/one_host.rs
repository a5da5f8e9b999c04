//! A host of its own with an engine on a small disk, and all that the engine has promised.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use berth_harness::{
    Disk, Engine, Scratch, busybox_rootfs, need_root, own_network, request_unix, request_within, until,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::berth;

/// In this time all runs again, whatever has happened.
const PROMISED: Duration = Duration::from_secs(30);

/// How long a container has for an answer.
const ANSWER: Duration = Duration::from_secs(2);

const MEBIBYTES: u64 = 512;

/// The first published port. The host has a network of its own.
const FIRST_PORT: u16 = 8000;

/// Networks that a long story makes at the most: the engine has subnets for some 28.
const MOST_NETWORKS: usize = 16;

/// What the engine has answered for.
#[derive(Debug, Default)]
struct Promised {
    /// Containers, with the port that one answers at which is to run.
    containers: BTreeMap<String, Option<u16>>,
    volumes: BTreeSet<String>,
    networks: BTreeSet<String>,
    tags: BTreeSet<String>,
}

/// What differs from it.
#[derive(Default)]
struct Difference(RefCell<String>);

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "all that was promised: {}", self.0.borrow())
    }
}

/// The host.
#[derive(Debug)]
pub(crate) struct OneHost {
    pub(crate) engine: Engine,
    pub(crate) disk: Disk,
    pub(crate) random: fastrand::Rng,
    promised: Promised,
    made: u16,
    scratch: Scratch,
}

impl OneHost {
    /// Starts it in a network of its own, which is the calling thread's from now on.
    pub(crate) fn start(seed: u64) -> Self {
        need_root();
        own_network();
        let scratch = Scratch::new();
        let disk = Disk::new(scratch.join("disk.img"), scratch.join("engine"), MEBIBYTES);
        let engine = Engine::start(&berth(), &scratch, &[]);
        let host = Self {
            engine,
            disk,
            random: fastrand::Rng::with_seed(seed),
            promised: Promised::default(),
            made: 0,
            scratch,
        };
        host.import();
        host
    }

    pub(crate) fn data(&self) -> PathBuf {
        self.scratch.join("engine")
    }

    pub(crate) fn run_directory(&self) -> PathBuf {
        self.scratch.join("run")
    }

    /// Makes the image of all containers, or what is missing of it.
    pub(crate) fn import(&self) {
        let rootfs = std::fs::read(busybox_rootfs(self.scratch.path())).unwrap();
        let target = "/images/create?fromSrc=-&repo=app&tag=latest";
        self.ask_with("POST", target, "application/x-tar", &rootfs);
    }

    pub(crate) fn ask(&self, method: &str, target: &str, body: &str) -> Value {
        self.ask_with(method, target, "application/json", body.as_bytes())
    }

    fn ask_with(&self, method: &str, target: &str, kind: &str, body: &[u8]) -> Value {
        let target = format!("/v1.41{target}");
        let headers = [("Content-Type", kind)];
        let answer = request_unix(&self.engine.socket(), method, &target, &headers, body).unwrap();
        assert!(
            answer.status < 400,
            "{method} {target}: {} {}",
            answer.status,
            answer.text()
        );
        serde_json::from_slice(&answer.body).unwrap_or_default()
    }

    fn name(&mut self, kind: &str) -> String {
        self.made += 1;
        format!("{kind}{}", self.made)
    }

    /// A container that is to run from now on, whatever happens.
    pub(crate) fn serve(&mut self) {
        let (name, port) = (self.name("web"), FIRST_PORT + self.made);
        let networks: Vec<&String> = self.promised.networks.iter().collect();
        let network = match self.random.usize(..=networks.len()) {
            0 => "bridge",
            number => networks[number - 1],
        };
        let wish = format!(
            r#"{{"Image":"app","Cmd":["httpd","-f","-p","80","-h","/www"],"HostConfig":{{
                "NetworkMode":"{network}","RestartPolicy":{{"Name":"always"}},
                "PortBindings":{{"80/tcp":[{{"HostIp":"127.0.0.1","HostPort":"{port}"}}]}}}}}}"#
        );
        self.ask("POST", &format!("/containers/create?name={name}"), &wish);
        self.promised.containers.insert(name.clone(), None);
        self.ask("POST", &format!("/containers/{name}/start"), "");
        self.promised.containers.insert(name, Some(port));
    }

    /// Something else that the engine has to keep.
    pub(crate) fn do_something(&mut self) {
        match self.random.u8(..6) {
            0 => {
                let name = self.name("volume");
                self.ask("POST", "/volumes/create", &format!(r#"{{"Name":"{name}"}}"#));
                self.promised.volumes.insert(name);
            }
            1 if self.promised.networks.len() < MOST_NETWORKS => {
                let name = self.name("net");
                self.ask("POST", "/networks/create", &format!(r#"{{"Name":"{name}"}}"#));
                self.promised.networks.insert(name);
            }
            2 => {
                let name = self.name("tag");
                self.ask("POST", &format!("/images/app/tag?repo={name}&tag=1"), "");
                self.promised.tags.insert(format!("{name}:1"));
            }
            3 => {
                let name = self.name("made");
                let wish = r#"{"Image":"app","Cmd":["true"]}"#;
                self.ask("POST", &format!("/containers/create?name={name}"), wish);
                self.promised.containers.insert(name, None);
            }
            4 => {
                // Stopped by somebody: it stays so.
                let name = self.name("rests");
                let wish = r#"{"Image":"app","Cmd":["sleep","1000"],"HostConfig":{"RestartPolicy":{"Name":"unless-stopped"}}}"#;
                self.ask("POST", &format!("/containers/create?name={name}"), wish);
                self.ask("POST", &format!("/containers/{name}/start"), "");
                self.ask("POST", &format!("/containers/{name}/stop?t=0"), "");
                self.promised.containers.insert(name, None);
            }
            _ => {
                let rest = self.promised.containers.iter().find(|(_, port)| port.is_none());
                if let Some(name) = rest.map(|(name, _)| name.clone()) {
                    self.ask("DELETE", &format!("/containers/{name}"), "");
                    self.promised.containers.remove(&name);
                }
            }
        }
    }

    /// One of those that are to run.
    fn running(&mut self) -> String {
        let all = self.promised.containers.iter().filter(|(_, port)| port.is_some());
        let all: Vec<&String> = all.map(|(name, _)| name).collect();
        all[self.random.usize(..all.len())].clone()
    }

    /// The first processes of all that run, and their keeper.
    fn processes(&self) -> (Vec<Pid>, Pid) {
        let running = self.promised.containers.iter().filter(|(_, port)| port.is_some());
        let processes: Vec<Pid> = running.map(|(name, _)| self.process(name)).collect();
        let status = std::fs::read_to_string(format!("/proc/{}/status", processes[0])).unwrap();
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:\t"));
        (processes, Pid::from_raw(parent.unwrap().parse().unwrap()))
    }

    /// The first process of a running container.
    fn process(&self, name: &str) -> Pid {
        let found = self.ask("GET", &format!("/containers/{name}/json"), "");
        let pid = found["State"]["Pid"].as_i64().filter(|pid| *pid > 1);
        Pid::from_raw(i32::try_from(pid.expect("it runs")).unwrap())
    }

    /// One of the containers ends, and nobody has asked for it.
    pub(crate) fn lose_one(&mut self) {
        let name = self.running();
        let process = self.process(&name);
        kill(process, Signal::SIGKILL).unwrap();
        has_ended(process);
    }

    /// All containers end with their keeper.
    pub(crate) fn lose_keeper(&mut self) {
        let (processes, keeper) = self.processes();
        kill(keeper, Signal::SIGKILL).unwrap();
        processes.into_iter().for_each(has_ended);
    }

    /// The power goes and comes back: of the host's memory nothing is left.
    pub(crate) fn lose_power(&mut self) {
        let (processes, keeper) = self.processes();
        self.disk.cut_power();
        self.engine.kill();
        for process in std::iter::once(keeper).chain(processes) {
            // Some end with their keeper.
            let _ = kill(process, Signal::SIGKILL);
            has_ended(process);
        }
        own_network();
        self.disk.power_back();
        std::fs::remove_dir_all(self.run_directory()).unwrap();
        self.engine.restart();
    }

    /// Waits until all is as it was promised.
    pub(crate) fn settle(&self) {
        let difference = Difference::default();
        until(&difference, PROMISED, || {
            let found = self.difference();
            difference.0.replace(found.clone().unwrap_or_default());
            found.is_none().then_some(())
        });
    }

    fn difference(&self) -> Option<String> {
        let names = |list: &Value, key: &str| -> BTreeSet<String> {
            let list = list.as_array().cloned().unwrap_or_default();
            let names = list.iter().filter_map(|one| one[key].as_str());
            names.map(ToOwned::to_owned).collect()
        };
        let promised = &self.promised;
        let listed = self.ask("GET", "/containers/json?all=1", "");
        let states: BTreeMap<String, String> = listed
            .as_array()
            .unwrap()
            .iter()
            .map(|one| {
                let name = one["Names"][0].as_str().unwrap().trim_start_matches('/');
                (name.to_owned(), one["State"].as_str().unwrap().to_owned())
            })
            .collect();
        if !states.keys().eq(promised.containers.keys()) {
            return Some(format!("{states:?} instead of {:?}", promised.containers));
        }
        for (name, port) in &promised.containers {
            if (states[name] == "running") != port.is_some() {
                return Some(format!("{name} is {}", states[name]));
            }
            if let Some(port) = port
                && let Err(error) = answers(*port)
            {
                return Some(format!("{name} does not answer at {port}: {error}"));
            }
        }
        let volumes = names(&self.ask("GET", "/volumes", "")["Volumes"], "Name");
        let networks = names(&self.ask("GET", "/networks", ""), "Name");
        let images = self.ask("GET", "/images/json", "").to_string();
        let lost = promised.volumes.difference(&volumes);
        let lost = lost.chain(promised.networks.difference(&networks));
        let lost = lost.chain(promised.tags.iter().filter(|tag| !images.contains(tag.as_str())));
        let lost: Vec<&String> = lost.collect();
        (!lost.is_empty()).then(|| format!("{lost:?} are gone"))
    }

    /// Removes all, and fails when anything is left.
    pub(crate) fn finish(mut self) {
        for name in self.promised.containers.keys() {
            self.ask("DELETE", &format!("/containers/{name}?force=1"), "");
        }
        self.engine.teardown();
        drop(self.disk);
        self.engine.leftovers().expect_none();
    }
}

/// Waits for the end of a killed process.
fn has_ended(process: Pid) {
    until("the end of a process", PROMISED, || {
        let state = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        (state.is_empty() || state.contains(") Z ")).then_some(())
    });
}

/// Whether something behind a published port speaks HTTP.
fn answers(port: u16) -> std::io::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    request_within(address, "GET", "/", &[], b"", ANSWER).map(drop)
}
