//! Several `berth store` processes that form one cluster, on loopback or each on a host of its own.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::berth::Berth;
use crate::http::{Response, request_within};
use crate::process::Process;
use crate::scratch::{Scratch, free_port};
use crate::wait::until;

/// Longest time from the start of a cluster, or of one of its members, until it serves, on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for the answer to a look at a member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// With the path of an older berth in this variable, every other start of a member runs that one.
const OLDER_BINARY_ENV: &str = "BERTH_TEST_OLDER";

/// One member.
#[derive(Debug)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Where clients reach it.
    pub client: SocketAddr,
    /// Where other members reach it.
    pub peer: SocketAddr,
    /// Its data directory.
    pub data: PathBuf,
    /// Its process runs in this network namespace.
    namespace: Option<String>,
    /// What it is started with beside names, places and the flags of all.
    bootstrap_flags: Vec<String>,
    /// It was removed from the cluster.
    removed: bool,
    log: PathBuf,
    process: Option<Process>,
}

/// A cluster. Dropping it kills all members.
#[derive(Debug)]
pub struct Cluster {
    /// Starts of members take them in turn.
    programs: Vec<Berth>,
    start_count: usize,
    extra_flags: Vec<String>,
    members: Vec<Member>,
}

impl Cluster {
    /// Starts members on loopback and waits until they have a leader.
    ///
    /// # Panics
    /// When there is none in time.
    #[must_use]
    pub fn start(berth: &Berth, scratch: &Scratch, size: usize, extra_flags: &[&str]) -> Self {
        let endpoints = (0..size).map(|_| {
            let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
            (None, address(free_port()), address(free_port()))
        });
        Self::start_at(berth, scratch, endpoints.collect(), extra_flags)
    }

    /// The same with namespaces, addresses for clients and addresses for members of the caller's choice.
    ///
    /// # Panics
    /// When there is no leader in time.
    #[must_use]
    pub fn start_at(
        berth: &Berth,
        scratch: &Scratch,
        endpoints: Vec<(Option<String>, SocketAddr, SocketAddr)>,
        extra_flags: &[&str],
    ) -> Self {
        let mut members: Vec<Member> = endpoints
            .into_iter()
            .enumerate()
            .map(|(index, (namespace, client, peer))| {
                let name = format!("m{index}");
                Member {
                    data: scratch.join(&name),
                    log: scratch.join(&format!("{name}.log")),
                    name,
                    client,
                    peer,
                    namespace,
                    bootstrap_flags: Vec::new(),
                    removed: false,
                    process: None,
                }
            })
            .collect();
        let list = members
            .iter()
            .map(|member| format!("{}=http://{}", member.name, member.peer));
        let list = list.collect::<Vec<_>>().join(",");
        for member in &mut members {
            member.bootstrap_flags = vec!["--initial-cluster".to_owned(), list.clone()];
        }
        let older = std::env::var_os(OLDER_BINARY_ENV).map(Berth::new);
        let mut cluster = Self {
            programs: std::iter::once(berth.clone()).chain(older).collect(),
            start_count: 0,
            extra_flags: extra_flags.iter().map(|flag| (*flag).to_owned()).collect(),
            members,
        };
        for index in 0..cluster.members.len() {
            cluster.spawn(index);
        }
        cluster
    }

    fn spawn(&mut self, index: usize) {
        let member = &self.members[index];
        let berth = &self.programs[self.start_count % self.programs.len()];
        self.start_count += 1;
        let arguments = ["store", "--name", &member.name];
        let mut command = match &member.namespace {
            Some(namespace) => {
                let inner = berth.command(&arguments);
                let mut command = Command::new("nsenter");
                command
                    .arg(format!("--net=/run/netns/{namespace}"))
                    .arg(inner.get_program())
                    .args(inner.get_args());
                command
            }
            None => berth.command(&arguments),
        };
        command
            .arg("--data-dir")
            .arg(&member.data)
            .arg("--listen-client")
            .arg(member.client.to_string())
            .arg("--listen-peer")
            .arg(member.peer.to_string())
            .args(&member.bootstrap_flags)
            .args(&self.extra_flags);
        let process = Process::start(&mut command, &member.log);
        self.members[index].process = Some(process);
    }

    /// All members.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Where clients reach a member.
    #[must_use]
    pub fn client(&self, index: usize) -> SocketAddr {
        self.members[index].client
    }

    /// Where clients reach each of them.
    #[must_use]
    pub fn clients(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.client).collect()
    }

    /// Those that were not removed.
    #[must_use]
    pub fn current_members(&self) -> Vec<usize> {
        (0..self.members.len())
            .filter(|index| !self.members[*index].removed)
            .collect()
    }

    /// One request with a JSON document to a member.
    ///
    /// # Panics
    /// When it does not answer.
    #[must_use]
    pub fn request_json(&self, index: usize, method: &str, target: &str, body: &str) -> Response {
        let json = [("Content-Type", "application/json")];
        let response = request_within(
            self.client(index),
            method,
            target,
            &json,
            body.as_bytes(),
            LEADER_TIMEOUT,
        );
        response.unwrap_or_else(|error| panic!("{method} {target} {body}: {error}"))
    }

    /// The id of a member, as another one lists it.
    ///
    /// # Panics
    /// When it is not listed by its name in time.
    #[must_use]
    pub fn id(&self, via: usize, index: usize) -> String {
        until("a listed member", START_TIMEOUT, || {
            let listed = self.request(via, "GET", "/v2/members", "").ok()?.json();
            let members = listed["members"].as_array()?;
            let name = self.members[index].name.as_str();
            let entry = members.iter().find(|member| member["name"] == name)?;
            Some(entry["id"].as_str()?.to_owned())
        })
    }

    /// A place for one more member, which is not started and not known to the others.
    #[must_use]
    pub fn prepare(&mut self, scratch: &Scratch) -> usize {
        let address = || SocketAddr::from(([127, 0, 0, 1], free_port()));
        self.prepare_at(scratch, (None, address(), address()))
    }

    /// The same with a namespace, an address for clients and an address for members of the caller's choice.
    #[must_use]
    pub fn prepare_at(
        &mut self,
        scratch: &Scratch,
        endpoint: (Option<String>, SocketAddr, SocketAddr),
    ) -> usize {
        let (namespace, client, peer) = endpoint;
        let name = format!("m{}", self.members.len());
        self.members.push(Member {
            data: scratch.join(&name),
            log: scratch.join(&format!("{name}.log")),
            name,
            client,
            peer,
            namespace,
            bootstrap_flags: Vec::new(),
            removed: false,
            process: None,
        });
        self.members.len() - 1
    }

    /// Adds a member through another one, and starts it as etcd's documents say. Gives its place.
    ///
    /// # Panics
    /// When it is not added.
    pub fn join(&mut self, scratch: &Scratch, via: usize) -> usize {
        let index = self.prepare(scratch);
        let body = format!("{{\"peerURLs\":[\"http://{}\"]}}", self.members[index].peer);
        let added = self.request_json(via, "POST", "/v2/members", &body);
        assert_eq!(added.status, 201, "{}", added.text());
        let list = self.initial_cluster(via, index);
        self.start_joining(index, &list, &[]);
        index
    }

    /// The members as `--initial-cluster` has them, with the name of one that has not started.
    #[must_use]
    pub fn initial_cluster(&self, via: usize, new: usize) -> String {
        let listed = self.request_json(via, "GET", "/v2/members", "").json();
        let pairs = listed["members"].as_array().unwrap().iter().map(|member| {
            let url = member["peerURLs"][0].as_str().unwrap();
            let name = match member["name"].as_str().unwrap() {
                "" => &self.members[new].name,
                name => name,
            };
            format!("{name}={url}")
        });
        pairs.collect::<Vec<_>>().join(",")
    }

    /// Starts a prepared member so that it joins.
    pub fn start_joining(&mut self, index: usize, initial: &str, extra_flags: &[&str]) {
        let flags = [
            "--initial-cluster",
            initial,
            "--initial-cluster-state",
            "existing",
        ];
        let flags = flags.iter().chain(extra_flags);
        self.members[index].bootstrap_flags = flags.map(|flag| (*flag).to_owned()).collect();
        self.spawn(index);
    }

    /// Waits until a member knows itself to have a vote, as its log tells.
    ///
    /// # Panics
    /// When it has none in time.
    pub fn wait_voter(&self, index: usize) {
        until("a vote", START_TIMEOUT, || {
            let log = self.log(index);
            let line = log.lines().rfind(|line| line.contains("membership changed"))?;
            line.contains("learners={}").then_some(())
        });
    }

    /// Another address for the other members, from the next start on.
    pub fn set_peer_address(&mut self, index: usize, peer: SocketAddr) {
        self.members[index].peer = peer;
    }

    /// Waits until a member has ended by itself; gives its exit code and what it said.
    ///
    /// # Panics
    /// When it does not end in time.
    pub fn wait_exit(&mut self, index: usize) -> (i32, String) {
        let mut process = self.members[index].process.take().expect("a running member");
        let status = process.wait(START_TIMEOUT);
        (status.code().unwrap_or(-1), self.log(index))
    }

    /// The same of a member that was removed, which counts no more.
    ///
    /// # Panics
    /// When it does not end in time.
    pub fn wait_removed(&mut self, index: usize) -> (i32, String) {
        self.members[index].removed = true;
        self.wait_exit(index)
    }

    /// A member that is away was removed, and counts no more.
    pub fn mark_removed(&mut self, index: usize) {
        self.members[index].removed = true;
    }

    /// The process ids of those that run.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        let processes = self.members.iter().filter_map(|member| member.process.as_ref());
        processes.map(Process::id).collect()
    }

    /// A member's log.
    #[must_use]
    pub fn log(&self, index: usize) -> String {
        std::fs::read_to_string(&self.members[index].log).unwrap_or_default()
    }

    /// One short request to a member.
    pub fn request(&self, index: usize, method: &str, target: &str, body: &str) -> std::io::Result<Response> {
        let form = [("Content-Type", "application/x-www-form-urlencoded")];
        request_within(
            self.client(index),
            method,
            target,
            &form,
            body.as_bytes(),
            LEADER_TIMEOUT,
        )
    }

    /// What a member says about itself.
    #[must_use]
    pub fn stats(&self, index: usize) -> Option<Value> {
        let response = request_within(
            self.client(index),
            "GET",
            "/v2/stats/self",
            &[],
            b"",
            PROBE_TIMEOUT,
        )
        .ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    /// The leader that a majority of the members follows, itself among them.
    #[must_use]
    pub fn current_leader(&self) -> Option<usize> {
        let stats: Vec<Option<Value>> = (0..self.members.len())
            .map(|index| {
                let running = !self.members[index].removed && self.members[index].process.is_some();
                if running { self.stats(index) } else { None }
            })
            .collect();
        let leader = stats.iter().position(|stats| {
            stats
                .as_ref()
                .is_some_and(|stats| stats["state"] == "StateLeader")
        })?;
        let id = &stats[leader].as_ref()?["id"];
        let follows = |stats: &&Option<Value>| {
            stats
                .as_ref()
                .is_some_and(|stats| stats["leaderInfo"]["leader"] == *id)
        };
        (stats.iter().filter(follows).count() > self.current_members().len() / 2).then_some(leader)
    }

    /// Waits for a leader.
    ///
    /// # Panics
    /// When there is none in time.
    #[must_use]
    pub fn leader(&self) -> usize {
        until("a leader", LEADER_TIMEOUT, || self.current_leader())
    }

    /// Waits until a member serves a quorum read.
    ///
    /// # Panics
    /// When it does not in time.
    pub fn wait_healthy(&self, index: usize) {
        until("a healthy member", START_TIMEOUT, || {
            let response =
                request_within(self.client(index), "GET", "/health", &[], b"", PROBE_TIMEOUT).ok()?;
            (response.status == 200).then_some(())
        });
    }

    /// The same for all of them.
    ///
    /// # Panics
    /// When one does not in time.
    pub fn wait_all_healthy(&self) {
        self.current_members()
            .into_iter()
            .for_each(|index| self.wait_healthy(index));
    }

    /// SIGKILL.
    ///
    /// # Panics
    /// When the member is not running.
    pub fn kill(&mut self, index: usize) {
        self.members[index]
            .process
            .take()
            .expect("a running member")
            .kill();
    }

    /// SIGTERM; the exit must be clean.
    ///
    /// # Panics
    /// When the member is not running, or ends otherwise.
    pub fn stop(&mut self, index: usize) {
        let mut process = self.members[index].process.take().expect("a running member");
        let status = process.stop();
        assert!(
            status.success(),
            "a member ended with {status}:\n{}",
            process.output()
        );
    }

    /// Starts a member again with the same flags.
    ///
    /// # Panics
    /// When it is running.
    pub fn restart(&mut self, index: usize) {
        assert!(self.members[index].process.is_none(), "the member is running");
        self.spawn(index);
    }

    /// SIGSTOP.
    pub fn pause(&self, index: usize) {
        self.signal(index, Signal::SIGSTOP);
    }

    /// SIGCONT.
    pub fn resume(&self, index: usize) {
        self.signal(index, Signal::SIGCONT);
    }

    fn signal(&self, index: usize, signal: Signal) {
        if let Some(process) = &self.members[index].process {
            process.signal(signal);
        }
    }
}
