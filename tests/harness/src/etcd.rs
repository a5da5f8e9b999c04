//! Real etcd with the v2 API enabled: Debian's 3.4 as the test reference, and a newer version as the
//! benchmark baseline.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::process::Process;
use crate::reference_programs;
use crate::scratch::{Scratch, free_port};
use crate::wait::until;

/// Timeout for etcd to start serving; allows for a busy disk.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The v2 index of a new member after its startup writes.
const INDEX_AFTER_STARTUP: u64 = 3;

/// A one-member etcd in a scratch directory.
#[derive(Debug)]
pub struct Etcd {
    process: Process,
    address: SocketAddr,
}

impl Etcd {
    /// Starts etcd and waits until it responds.
    ///
    /// # Panics
    /// If etcd does not start.
    #[must_use]
    pub fn start(scratch: &Scratch) -> Self {
        Self::start_at(scratch, free_port(), free_port())
    }

    /// Like `start`, with the given client and peer ports.
    ///
    /// # Panics
    /// If etcd does not start.
    #[must_use]
    pub fn start_at(scratch: &Scratch, client: u16, peer: u16) -> Self {
        Self::start_on(scratch, loopback(client), peer)
    }

    /// Like `start_at`, with any client address.
    ///
    /// # Panics
    /// If etcd does not start.
    #[must_use]
    pub fn start_on(scratch: &Scratch, address: SocketAddr, peer: u16) -> Self {
        let initial_cluster = format!("m0=http://127.0.0.1:{peer}");
        let mut process = spawn_etcd(scratch.path(), "m0", (address, peer), &initial_cluster);
        until("etcd's health", START_TIMEOUT, || {
            if let Some(status) = process.exit_status() {
                panic!("etcd exited with {status}:\n{}", process.output());
            }
            let response = crate::request(address, "GET", "/health", &[], b"").ok()?;
            response.text().contains("true").then_some(())
        });
        // Wait for etcd's index to settle: it writes the cluster version shortly after it reports healthy.
        until("etcd's startup writes", START_TIMEOUT, || {
            let response = crate::request(address, "GET", "/v2/keys", &[], b"").ok()?;
            let index: u64 = response.header("x-etcd-index")?.parse().ok()?;
            (index >= INDEX_AFTER_STARTUP).then_some(())
        });
        Self { process, address }
    }

    /// etcd's client address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// etcd's PID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.id()
    }
}

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn spawn_etcd(scratch: &Path, name: &str, (client, peer): (SocketAddr, u16), initial_cluster: &str) -> Process {
    let client_url = format!("http://{client}");
    let peer_url = format!("http://127.0.0.1:{peer}");
    let mut command = reference_programs::reference_command("/usr/bin/etcd");
    command
        .args(["--enable-v2=true", "--logger=zap", "--log-level=error"])
        .arg(format!("--name={name}"))
        .arg(format!("--data-dir={}", scratch.join(format!("etcd-{name}")).display()))
        .arg(format!("--listen-client-urls={client_url}"))
        .arg(format!("--advertise-client-urls={client_url}"))
        .arg(format!("--listen-peer-urls={peer_url}"))
        .arg(format!("--initial-advertise-peer-urls={peer_url}"))
        .arg(format!("--initial-cluster={initial_cluster}"));
    Process::start(&mut command, &scratch.join(format!("etcd-{name}.log")))
}

/// A cluster of several etcd members on loopback. Dropping it kills them.
#[derive(Debug)]
pub struct EtcdCluster {
    scratch: PathBuf,
    initial_cluster: String,
    ports: Vec<(SocketAddr, u16)>,
    members: Vec<Option<Process>>,
}

impl EtcdCluster {
    /// Starts the members and waits until they have a leader.
    ///
    /// # Panics
    /// If no leader is elected before the timeout.
    #[must_use]
    pub fn start(scratch: &Scratch, size: usize) -> Self {
        let ports: Vec<(SocketAddr, u16)> = (0..size).map(|_| (loopback(free_port()), free_port())).collect();
        let named = ports.iter().enumerate();
        let initial_cluster: Vec<String> = named
            .map(|(index, (_, peer))| format!("m{index}=http://127.0.0.1:{peer}"))
            .collect();
        let initial_cluster = initial_cluster.join(",");
        let member = |index: usize| {
            Some(spawn_etcd(
                scratch.path(),
                &format!("m{index}"),
                ports[index],
                &initial_cluster,
            ))
        };
        let members = (0..size).map(member).collect();
        let cluster = Self {
            scratch: scratch.path().to_path_buf(),
            members,
            initial_cluster,
            ports,
        };
        let _ = cluster.leader();
        cluster
    }

    /// A member's client address.
    #[must_use]
    pub fn client(&self, index: usize) -> SocketAddr {
        self.ports[index].0
    }

    /// The PIDs of the running members.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().flatten().map(Process::id).collect()
    }

    /// Waits for a leader.
    ///
    /// # Panics
    /// If no leader is elected before the timeout.
    #[must_use]
    pub fn leader(&self) -> usize {
        until("etcd's leader", Duration::from_secs(30), || {
            (0..self.members.len())
                .filter(|index| self.members[*index].is_some())
                .find(|index| {
                    let response = crate::request_within(
                        self.client(*index),
                        "GET",
                        "/v2/stats/self",
                        &[],
                        b"",
                        Duration::from_secs(3),
                    );
                    response.is_ok_and(|response| response.status == 200 && response.json()["state"] == "StateLeader")
                })
        })
    }

    /// Kills a member with SIGKILL.
    ///
    /// # Panics
    /// When the member is not running.
    pub fn kill(&mut self, index: usize) {
        self.members[index].take().expect("a running member").kill();
    }

    /// Starts a member that was killed.
    pub fn restart(&mut self, index: usize) {
        let process = spawn_etcd(
            &self.scratch,
            &format!("m{index}"),
            self.ports[index],
            &self.initial_cluster,
        );
        self.members[index] = Some(process);
    }
}
