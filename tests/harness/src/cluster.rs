//! A test cluster of `berth store` processes, on loopback or in separate network namespaces.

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

/// Timeout for a cluster or member to start serving; allows for a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a leader to be elected.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a stats or health request to a member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// If this environment variable holds the path of an older berth binary, members start alternately with that
/// binary and the current one, to test mixed versions.
const OLDER_BINARY_ENV: &str = "BERTH_TEST_OLDER";

/// A member of the test cluster.
#[derive(Debug)]
pub struct Member {
    /// The member's name.
    pub name: String,
    /// The client listen address.
    pub client: SocketAddr,
    /// The peer listen address.
    pub peer: SocketAddr,
    /// The data directory.
    pub data: PathBuf,
    /// The network namespace that the member runs in.
    namespace: Option<String>,
    /// Member-specific bootstrap flags, such as `--initial-cluster`.
    bootstrap_flags: Vec<String>,
    /// Whether the member was removed from the cluster.
    removed: bool,
    log: PathBuf,
    process: Option<Process>,
}

/// A cluster. Dropping it kills all members.
#[derive(Debug)]
pub struct Cluster {
    /// The binaries to start members with, used round-robin.
    programs: Vec<Berth>,
    start_count: usize,
    extra_flags: Vec<String>,
    members: Vec<Member>,
}

impl Cluster {
    /// Starts `size` members on loopback. Does not wait for a leader.
    ///
    /// # Panics
    /// If a member process cannot be spawned.
    #[must_use]
    pub fn start(berth: &Berth, scratch: &Scratch, size: usize, extra_flags: &[&str]) -> Self {
        let endpoints = (0..size).map(|_| {
            let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
            (None, address(free_port()), address(free_port()))
        });
        Self::start_at(berth, scratch, endpoints.collect(), extra_flags)
    }

    /// Like `start`, with a custom (network namespace, client address, peer address) for each member.
    ///
    /// # Panics
    /// If a member process cannot be spawned.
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

    /// A member's client address.
    #[must_use]
    pub fn client(&self, index: usize) -> SocketAddr {
        self.members[index].client
    }

    /// The client addresses of all members.
    #[must_use]
    pub fn clients(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.client).collect()
    }

    /// The indexes of the members that have not been removed.
    #[must_use]
    pub fn current_members(&self) -> Vec<usize> {
        (0..self.members.len())
            .filter(|index| !self.members[*index].removed)
            .collect()
    }

    /// Sends a request with a JSON body to a member.
    ///
    /// # Panics
    /// If the member does not respond.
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

    /// Looks up the ID of member `index` in the member list served by member `via`.
    ///
    /// # Panics
    /// If the member's name is not listed before the timeout.
    #[must_use]
    pub fn member_id(&self, via: usize, index: usize) -> String {
        until("a listed member", START_TIMEOUT, || {
            let listed = self.request(via, "GET", "/v2/members", "").ok()?.json();
            let members = listed["members"].as_array()?;
            let name = self.members[index].name.as_str();
            let entry = members.iter().find(|member| member["name"] == name)?;
            Some(entry["id"].as_str()?.to_owned())
        })
    }

    /// Allocates a name and addresses for a new member without starting it or adding it to the cluster.
    /// Returns its index.
    #[must_use]
    pub fn prepare_member(&mut self, scratch: &Scratch) -> usize {
        let address = || SocketAddr::from(([127, 0, 0, 1], free_port()));
        self.prepare_member_at(scratch, (None, address(), address()))
    }

    /// Like `prepare_member`, with a custom (network namespace, client address, peer address).
    #[must_use]
    pub fn prepare_member_at(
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

    /// Adds a member through member `via` and starts it, following etcd's documented procedure. Returns its index.
    ///
    /// # Panics
    /// If adding the member fails.
    pub fn join(&mut self, scratch: &Scratch, via: usize) -> usize {
        let index = self.prepare_member(scratch);
        let body = format!("{{\"peerURLs\":[\"http://{}\"]}}", self.members[index].peer);
        let added = self.request_json(via, "POST", "/v2/members", &body);
        assert_eq!(added.status, 201, "{}", added.text());
        let list = self.initial_cluster(via, index);
        self.start_joining(index, &list, &[]);
        index
    }

    /// Builds the `--initial-cluster` value from the member list of member `via`. Member `new` has not
    /// started and is listed without a name, so its name is filled in.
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

    /// Starts a member set up by `prepare_member`, joining it to the cluster with `--initial-cluster-state existing`.
    pub fn start_joining(&mut self, index: usize, initial: &str, extra_flags: &[&str]) {
        let flags = ["--initial-cluster", initial, "--initial-cluster-state", "existing"];
        let flags = flags.iter().chain(extra_flags);
        self.members[index].bootstrap_flags = flags.map(|flag| (*flag).to_owned()).collect();
        self.spawn(index);
    }

    /// Waits until a member's log shows that it has been promoted to voter.
    ///
    /// # Panics
    /// If the member is not promoted before the timeout.
    pub fn wait_voter(&self, index: usize) {
        until("promotion to voter", START_TIMEOUT, || {
            let log = self.log(index);
            let line = log.lines().rfind(|line| line.contains("membership changed"))?;
            line.contains("learners={}").then_some(())
        });
    }

    /// Changes a member's peer address, effective from its next start.
    pub fn set_peer_address(&mut self, index: usize, peer: SocketAddr) {
        self.members[index].peer = peer;
    }

    /// Waits for a member to exit on its own. Returns its exit code and log.
    ///
    /// # Panics
    /// If the member does not exit before the timeout.
    pub fn wait_exit(&mut self, index: usize) -> (i32, String) {
        let mut process = self.members[index].process.take().expect("a running member");
        let status = process.wait(START_TIMEOUT);
        (status.code().unwrap_or(-1), self.log(index))
    }

    /// Like `wait_exit`, and also marks the member as removed from the cluster.
    ///
    /// # Panics
    /// If the member does not exit before the timeout.
    pub fn wait_removed(&mut self, index: usize) -> (i32, String) {
        self.members[index].removed = true;
        self.wait_exit(index)
    }

    /// Marks a member that is down as removed from the cluster.
    pub fn mark_removed(&mut self, index: usize) {
        self.members[index].removed = true;
    }

    /// The PIDs of the running members.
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

    /// Sends a request with a form body to a member.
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

    /// Fetches a member's `/v2/stats/self`.
    #[must_use]
    pub fn stats(&self, index: usize) -> Option<Value> {
        let response = request_within(self.client(index), "GET", "/v2/stats/self", &[], b"", PROBE_TIMEOUT).ok()?;
        serde_json::from_slice(&response.body).ok()
    }

    /// The index of the leader, if a majority of the members (including the leader) follows it.
    #[must_use]
    pub fn current_leader(&self) -> Option<usize> {
        let stats: Vec<Option<Value>> = (0..self.members.len())
            .map(|index| {
                let running = !self.members[index].removed && self.members[index].process.is_some();
                if running { self.stats(index) } else { None }
            })
            .collect();
        let leader = stats
            .iter()
            .position(|stats| stats.as_ref().is_some_and(|stats| stats["state"] == "StateLeader"))?;
        let id = &stats[leader].as_ref()?["id"];
        let follows = |stats: &&Option<Value>| stats.as_ref().is_some_and(|stats| stats["leaderInfo"]["leader"] == *id);
        (stats.iter().filter(follows).count() > self.current_members().len() / 2).then_some(leader)
    }

    /// Waits for a leader.
    ///
    /// # Panics
    /// If no leader is elected before the timeout.
    #[must_use]
    pub fn leader(&self) -> usize {
        until("a leader", LEADER_TIMEOUT, || self.current_leader())
    }

    /// Waits until a member serves a quorum read.
    ///
    /// # Panics
    /// If the member is not healthy before the timeout.
    pub fn wait_healthy(&self, index: usize) {
        until("a healthy member", START_TIMEOUT, || {
            let response = request_within(self.client(index), "GET", "/health", &[], b"", PROBE_TIMEOUT).ok()?;
            (response.status == 200).then_some(())
        });
    }

    /// Waits until all current members are healthy.
    ///
    /// # Panics
    /// If a member is not healthy before the timeout.
    pub fn wait_all_healthy(&self) {
        self.current_members()
            .into_iter()
            .for_each(|index| self.wait_healthy(index));
    }

    /// Kills a member with SIGKILL.
    ///
    /// # Panics
    /// When the member is not running.
    pub fn kill(&mut self, index: usize) {
        self.members[index].process.take().expect("a running member").kill();
    }

    /// Stops a member with SIGTERM and expects a clean exit.
    ///
    /// # Panics
    /// If the member is not running or its exit status is not 0.
    pub fn stop(&mut self, index: usize) {
        let mut process = self.members[index].process.take().expect("a running member");
        // No program can handle a signal while the kernel and the dynamic linker are still loading it.
        until("the member's signal handler", START_TIMEOUT, || {
            (process.catches(Signal::SIGTERM) || process.exit_status().is_some()).then_some(())
        });
        let status = process.stop();
        assert!(status.success(), "a member exited with {status}:\n{}", process.output());
    }

    /// Starts a member again with the same flags.
    ///
    /// # Panics
    /// If the member is already running.
    pub fn restart(&mut self, index: usize) {
        assert!(self.members[index].process.is_none(), "the member is running");
        self.spawn(index);
    }

    /// Pauses a member with SIGSTOP.
    pub fn pause(&self, index: usize) {
        self.signal(index, Signal::SIGSTOP);
    }

    /// Resumes a member with SIGCONT.
    pub fn resume(&self, index: usize) {
        self.signal(index, Signal::SIGCONT);
    }

    /// Waits until the leader has lost more than an election timeout's heartbeats to the member `silent`. Until then it
    /// keeps the log for that member, so that no number of writes forces a snapshot.
    ///
    /// # Panics
    /// If that does not happen before the timeout.
    pub fn wait_given_up(&self, silent: usize) {
        let mut others = self.current_members();
        others.retain(|index| *index != silent);
        let series = format!(
            "berth_peer_dropped_total{{to=\"{}\"}} ",
            self.member_id(others[0], silent)
        );
        let dropped_by = |index: &usize| -> Option<u64> {
            let page = self.request(*index, "GET", "/metrics", "").ok()?.text();
            page.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
        };
        // The leader may change meanwhile.
        let dropped = || others.iter().map(dropped_by).sum::<Option<u64>>();
        let flag = |name: &str| -> Option<u64> {
            let pair = self.extra_flags.windows(2).find(|pair| pair[0] == name)?;
            pair[1].parse().ok()
        };
        let heartbeats = flag("--election-timeout").unwrap_or(1_000) / flag("--heartbeat-interval").unwrap_or(100);
        // A few of the messages are appends.
        let enough = until("the members' metrics", LEADER_TIMEOUT, dropped) + heartbeats * 3 / 2;
        until("lost heartbeats", LEADER_TIMEOUT, || {
            dropped().filter(|count| *count > enough)
        });
    }

    fn signal(&self, index: usize, signal: Signal) {
        if let Some(process) = &self.members[index].process {
            process.signal(signal);
        }
    }
}
