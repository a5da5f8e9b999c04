//! What the proxy is given, and what it reports. A proxy may be older or newer than the daemon.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use crate::durations::Durations;
use crate::tally::ReasonCount;
use crate::task_counts::TaskCount;

/// All that one host serves.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Table {
    /// The routes. No two have the same name and prefix.
    pub routes: Vec<Route>,
    /// The tasks of each service, by its ID.
    pub backends: BTreeMap<String, Backend>,
    /// The name of each task, by its address.
    pub task_names: BTreeMap<Ipv4Addr, String>,
    /// A PEM chain with its key, by the name of a route.
    pub certificates: BTreeMap<String, String>,
    /// An htpasswd file, by the name of its secret.
    pub users: BTreeMap<String, String>,
    /// The response to `/.well-known/acme-challenge/TOKEN`, by token.
    pub challenges: BTreeMap<String, String>,
    /// The subnets, such as `10.0.0.0/8`, whose `X-Forwarded-*` and PROXY headers count.
    pub trusted: Vec<String>,
    /// The hosts that miss their probes. An idempotent request that waits for one is repeated elsewhere.
    pub down_hosts: BTreeSet<u8>,
    /// The hosts that have also lost their lease. All requests and streams to them end.
    pub lost_hosts: BTreeSet<u8>,
    /// Whether this host tells load balancers that it is not ready.
    pub is_drained: bool,
}

/// Leaves out the keys.
impl std::fmt::Debug for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut table = f.debug_struct("Table");
        table.field("routes", &self.routes).field("backends", &self.backends);
        table.finish_non_exhaustive()
    }
}

/// The requests for one name below one path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// A lower-case name, or `*.` and a name. A wildcard stands for one label, and an exact name comes first.
    pub name: String,
    /// Whole segments without a final slash, such as `/api`; empty for all paths.
    pub prefix: String,
    /// What happens to its requests.
    pub action: Action,
}

/// Its name and prefix, as in a [`Report`].
impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.name, self.prefix)
    }
}

/// What happens to a route's requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// They go to this key of [`Table::backends`].
    Forward(String),
    /// They get a 308 to the same path and query under this name.
    Redirect(String),
}

/// The tasks of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedBackend", into = "EncodedBackend")]
pub struct Backend {
    /// The key of [`Table::users`] whose passwords all requests need. If that is missing or invalid, they get 503.
    pub users: Option<String>,
    /// The tasks that get new requests.
    pub endpoints: BTreeSet<Endpoint>,
}

/// Keeps the tasks behind a password out of `endpoints`, so that a proxy that knows no passwords finds none.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct EncodedBackend {
    endpoints: BTreeSet<Endpoint>,
    #[serde(skip_serializing_if = "Option::is_none")]
    guarded: Option<Guarded>,
}

#[derive(Serialize, Deserialize)]
struct Guarded {
    users: String,
    endpoints: BTreeSet<Endpoint>,
}

impl From<Backend> for EncodedBackend {
    fn from(Backend { users, endpoints }: Backend) -> Self {
        match users {
            Some(users) => Self {
                endpoints: BTreeSet::new(),
                guarded: Some(Guarded { users, endpoints }),
            },
            None => Self {
                endpoints,
                guarded: None,
            },
        }
    }
}

impl From<EncodedBackend> for Backend {
    fn from(encoded: EncodedBackend) -> Self {
        let (users, endpoints) = match encoded.guarded {
            Some(Guarded { users, endpoints }) => (Some(users), endpoints),
            None => (None, encoded.endpoints),
        };
        Self { users, endpoints }
    }
}

/// One task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    /// Where it listens.
    pub address: SocketAddrV4,
    /// The number of its host.
    pub host: u8,
    /// What it speaks.
    pub protocol: Protocol,
}

/// The protocol between the proxy and a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// HTTP/1.1.
    #[default]
    Http1,
    /// HTTP/2 without TLS.
    H2c,
}

/// The counters of one process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Responses, by route (its name and prefix; empty for none) and status.
    pub requests: BTreeMap<String, BTreeMap<u16, u64>>,
    /// The forwarded requests of the routes that have had any.
    pub durations: BTreeMap<String, Durations>,
    /// The requests of the tasks that have had any, by their names in [`Table::task_names`].
    pub tasks: BTreeMap<String, TaskCount>,
    /// The open connections of clients.
    pub connections: u64,
    /// Why the proxy has recently made responses itself.
    pub reasons: Vec<ReasonCount>,
}
