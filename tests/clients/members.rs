//! A three-member test cluster of either Berth or etcd.

use std::net::SocketAddr;
use std::path::Path;

use berth_harness::{Berth, Cluster, EtcdCluster, Scratch, until};

use crate::programs::LONG_TIMEOUT;
use crate::server::{form_request, is_testing_real_etcd};

const CLUSTER_SIZE: usize = 3;

/// A fresh cluster in the test's network namespace.
#[derive(Debug)]
pub(crate) struct Members {
    // Declared before `scratch`, so the processes stop before their files are deleted.
    program: ClusterImplementation,
    scratch: Scratch,
}

#[derive(Debug)]
enum ClusterImplementation {
    Berth(Cluster),
    Etcd(EtcdCluster),
}

impl Members {
    /// Starts the members and waits until all are healthy.
    pub(crate) fn start() -> Self {
        let scratch = Scratch::new();
        let program = if is_testing_real_etcd() {
            ClusterImplementation::Etcd(EtcdCluster::start(&scratch, CLUSTER_SIZE))
        } else {
            let berth = Berth::new(env!("CARGO_BIN_EXE_berth"));
            ClusterImplementation::Berth(Cluster::start(
                &berth,
                &scratch,
                CLUSTER_SIZE,
                &["--snapshot-count", "1000"],
            ))
        };
        let members = Self { program, scratch };
        (0..CLUSTER_SIZE).for_each(|at| members.wait_healthy(at));
        members
    }

    fn address(&self, at: usize) -> SocketAddr {
        match &self.program {
            ClusterImplementation::Berth(cluster) => cluster.client(at),
            ClusterImplementation::Etcd(cluster) => cluster.client(at),
        }
    }

    /// The client URL of one member.
    pub(crate) fn url(&self, at: usize) -> String {
        format!("http://{}", self.address(at))
    }

    /// The comma-separated client URLs of all members.
    pub(crate) fn urls(&self) -> String {
        let urls: Vec<String> = (0..CLUSTER_SIZE).map(|at| self.url(at)).collect();
        urls.join(",")
    }

    /// The test's temporary directory.
    pub(crate) fn dir(&self) -> &Path {
        self.scratch.path()
    }

    /// Waits for a leader.
    pub(crate) fn leader(&self) -> usize {
        match &self.program {
            ClusterImplementation::Berth(cluster) => cluster.leader(),
            ClusterImplementation::Etcd(cluster) => cluster.leader(),
        }
    }

    /// Kills a member with SIGKILL.
    pub(crate) fn kill(&mut self, at: usize) {
        match &mut self.program {
            ClusterImplementation::Berth(cluster) => cluster.kill(at),
            ClusterImplementation::Etcd(cluster) => cluster.kill(at),
        }
    }

    /// Restarts the killed members and waits until they are healthy.
    pub(crate) fn restart(&mut self, killed: &[usize]) {
        for at in killed {
            match &mut self.program {
                ClusterImplementation::Berth(cluster) => cluster.restart(*at),
                ClusterImplementation::Etcd(cluster) => cluster.restart(*at),
            }
        }
        killed.iter().for_each(|at| self.wait_healthy(*at));
    }

    fn wait_healthy(&self, at: usize) {
        until("a healthy member", LONG_TIMEOUT, || {
            let response = form_request(self.address(at), "GET", "/health", "").ok()?;
            (response.status == 200).then_some(())
        });
    }
}
