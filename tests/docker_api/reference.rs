//! The daemon under test: Berth's engine or, if `REFERENCE` is set, another daemon that must pass the same
//! assertions. `REFERENCE=dockerd` starts a real dockerd per test, and `REFERENCE=unix:///path` uses an
//! existing empty one. `REFERENCE=cluster` starts a two-host Berth cluster: tests use the first host's
//! cluster socket, and all containers run on the second.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use berth_harness::{Dockerd, Engine, Hosts, Scratch, report_skip};

use crate::berth;

/// The value of the `REFERENCE` environment variable, if set and not empty.
fn reference_from_env() -> Option<String> {
    std::env::var("REFERENCE").ok().filter(|value| !value.is_empty())
}

/// Returns true and records a skip if this run targets the reference daemon. Berth-only tests then return early.
pub(crate) fn skip_on_reference(reason: &str) -> bool {
    let is_reference = reference_from_env().is_some();
    if is_reference {
        report_skip(&format!("on the reference: {reason}"));
    }
    is_reference
}

/// The daemon that a test talks to.
#[derive(Debug)]
pub(crate) enum Daemon {
    /// Berth's engine.
    Berth(Engine),
    /// The real dockerd.
    Reference(Dockerd),
    /// A two-host Berth cluster. Tests use the first host's cluster-wide Docker socket, and containers run on
    /// the second host.
    Cluster(Box<Hosts>),
}

fn start_two_host_cluster() -> Hosts {
    let hosts = Hosts::start(&berth(), 2);
    for host in 0..2 {
        hosts.run_berth(host, &["rmi", "app"]).ok();
    }
    hosts.join_all();
    hosts.cluster_docker_clis(0)[0].ok(&["node", "update", "--availability", "pause", "host0"]);
    hosts
}

impl Daemon {
    /// Starts the daemon under test; `extra` holds Berth engine flags.
    pub(crate) fn start(scratch: &Scratch, extra: &[&str]) -> Self {
        let Some(value) = reference_from_env() else {
            // Setting `USERNS` runs all containers in user namespaces.
            let userns_flag = std::env::var_os("USERNS").map(|_| "--userns-range=1000000+65536");
            let userns_flag = userns_flag.filter(|_| !extra.contains(&"--userns-range"));
            let extra: Vec<&str> = extra.iter().copied().chain(userns_flag).collect();
            return Self::Berth(Engine::start(&berth(), scratch, &extra));
        };
        assert!(
            extra.is_empty(),
            "{extra:?} are Berth-only flags: the test must be skipped on a reference"
        );
        match value.strip_prefix("unix://") {
            Some(path) => Self::Reference(Dockerd::use_existing(Path::new(path))),
            None if value == "dockerd" => Self::Reference(Dockerd::start(scratch)),
            None if value == "cluster" => Self::Cluster(Box::new(start_two_host_cluster())),
            None => panic!("REFERENCE is `dockerd`, `cluster` or `unix:///path`, not {value:?}"),
        }
    }

    /// Whether this is a reference daemon, which tests can access only through its socket.
    pub(crate) fn is_reference(&self) -> bool {
        !matches!(self, Self::Berth(_))
    }

    /// Whether to skip part of a test because the reference daemon behaves differently. The reason is logged
    /// and counted.
    pub(crate) fn skip_if_reference_differs(&self, reason: &str) -> bool {
        self.is_reference() && skip_on_reference(reason)
    }

    pub(crate) fn socket(&self) -> PathBuf {
        match self {
            Self::Berth(engine) => engine.socket(),
            Self::Reference(dockerd) => dockerd.socket(),
            Self::Cluster(hosts) => hosts.path(0, "cluster.sock"),
        }
    }

    pub(crate) fn socket_url(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Tears down Berth's engine and fails if any resource leaked. A real dockerd is only cleaned up, without
    /// a leak check.
    pub(crate) fn finish(&mut self) {
        match self {
            Self::Berth(engine) => {
                engine.teardown();
                engine.leftovers().expect_none();
            }
            Self::Reference(dockerd) => dockerd.remove_all_objects(),
            Self::Cluster(_) => {}
        }
    }
}

/// Panic message for a test that needs the Berth engine process but runs against a reference daemon.
const BERTH_ONLY_MESSAGE: &str = "the test is about Berth's process: it must be skipped on a reference";

impl Deref for Daemon {
    type Target = Engine;

    fn deref(&self) -> &Engine {
        match self {
            Self::Berth(engine) => engine,
            Self::Reference(_) | Self::Cluster(_) => panic!("{BERTH_ONLY_MESSAGE}"),
        }
    }
}

impl DerefMut for Daemon {
    fn deref_mut(&mut self) -> &mut Engine {
        match self {
            Self::Berth(engine) => engine,
            Self::Reference(_) | Self::Cluster(_) => panic!("{BERTH_ONLY_MESSAGE}"),
        }
    }
}
