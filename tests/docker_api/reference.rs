//! The daemon under test: Berth's engine, or with `REFERENCE` in the environment the real dockerd, on which the same
//! assertions must hold. `REFERENCE=dockerd` starts one for each test, `REFERENCE=unix:///path` takes an empty one.
//! `REFERENCE=cluster` stands for the cluster socket of one host, with all containers on another.

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use berth_harness::{Dockerd, Engine, Hosts, Scratch, skip};

use crate::berth;

/// What `REFERENCE` says, if the reference is to be tested.
fn reference() -> Option<String> {
    std::env::var("REFERENCE").ok().filter(|value| !value.is_empty())
}

/// Whether this run tests the reference. A test of what only Berth has returns at once then; it is named and counted.
pub(crate) fn skip_on_reference(reason: &str) -> bool {
    let is_reference = reference().is_some();
    if is_reference {
        skip(&format!("on the reference: {reason}"));
    }
    is_reference
}

/// The daemon that a test talks to.
#[derive(Debug)]
pub(crate) enum Daemon {
    /// Berth's.
    Berth(Engine),
    /// The real dockerd.
    Reference(Dockerd),
    /// Two hosts; the socket is that of the first, which takes no containers.
    Cluster(Box<Hosts>),
}

fn start_two_host_cluster() -> Hosts {
    let hosts = Hosts::start(&berth(), 2);
    for host in 0..2 {
        hosts.berth(host, &["rmi", "app"]).ok();
    }
    hosts.join_all();
    hosts.cluster(0)[0].ok(&["node", "update", "--availability", "pause", "host0"]);
    hosts
}

impl Daemon {
    /// Starts the one that is to be tested; `extra` are flags of Berth's.
    pub(crate) fn start(scratch: &Scratch, extra: &[&str]) -> Self {
        let Some(value) = reference() else {
            // With `USERNS` in the environment its containers have users of their own.
            let userns_flag = std::env::var_os("USERNS").map(|_| "--userns-range=1000000+65536");
            let userns_flag = userns_flag.filter(|_| !extra.contains(&"--userns-range"));
            let extra: Vec<&str> = extra.iter().copied().chain(userns_flag).collect();
            return Self::Berth(Engine::start(&berth(), scratch, &extra));
        };
        assert!(
            extra.is_empty(),
            "{extra:?} is Berth's: the test must be skipped on a reference"
        );
        match value.strip_prefix("unix://") {
            Some(path) => Self::Reference(Dockerd::use_existing(Path::new(path))),
            None if value == "dockerd" => Self::Reference(Dockerd::start(scratch)),
            None if value == "cluster" => Self::Cluster(Box::new(start_two_host_cluster())),
            None => panic!("REFERENCE is `dockerd`, `cluster` or `unix:///path`, not {value:?}"),
        }
    }

    /// Whether the test has its socket only.
    pub(crate) fn is_reference(&self) -> bool {
        !matches!(self, Self::Berth(_))
    }

    /// Whether a part of a test must be left out on the reference, for a reason that is told and counted.
    pub(crate) fn differs(&self, reason: &str) -> bool {
        self.is_reference() && skip_on_reference(reason)
    }

    pub(crate) fn socket(&self) -> PathBuf {
        match self {
            Self::Berth(engine) => engine.socket(),
            Self::Reference(dockerd) => dockerd.socket(),
            Self::Cluster(hosts) => hosts.path(0, "cluster.sock"),
        }
    }

    pub(crate) fn host(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    /// Ends the engine; fails when anything of it is left. The reference is only cleared.
    pub(crate) fn finish(&mut self) {
        match self {
            Self::Berth(engine) => {
                engine.teardown();
                engine.leftovers().expect_none();
            }
            Self::Reference(dockerd) => dockerd.clear(),
            Self::Cluster(_) => {}
        }
    }
}

/// Only Berth's own tests ask for more than the socket.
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
