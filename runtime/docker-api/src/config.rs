//! What the API must be told before it is served.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Where the API is served, and what it says of itself.
#[derive(Debug, Clone)]
pub struct ApiConfig {
    /// The path of the socket.
    pub socket: PathBuf,
    /// The group that may use the socket besides root; without one it is `docker`, if that group is there.
    pub socket_group: Option<String>,
    /// TCP ports; none as a rule.
    pub tcp: Option<TcpConfig>,
    /// The user of the process that speaks TLS and HTTP with clients; without one this process does so itself, as root. It ends
    /// with the thread that [`crate::Daemon::start`] is called on, which therefore has to live as long as the daemon.
    pub front: Option<FrontUser>,
    /// The version to announce.
    pub version: String,
    /// The commit to announce, or an empty string.
    pub git_commit: String,
    /// Answers what is about other hosts; without it there are none.
    pub hosts: Option<Arc<dyn ClusterBackend>>,
}

/// An answer about other hosts; `None` for a request that is nobody's.
pub type ClusterResponse<'a> = Pin<Box<dyn Future<Output = Option<(StatusCode, Value)>> + Send + 'a>>;

/// Whoever knows the hosts that this one belongs to.
pub trait ClusterBackend: Debug + Send + Sync {
    /// Answers a request whose path begins with `swarm`, `nodes` or `berth`.
    fn handle<'a>(
        &'a self,
        method: &'a str,
        path: &'a [&'a str],
        query: &'a str,
        body: &'a [u8],
    ) -> ClusterResponse<'a>;

    /// The images of all hosts.
    fn image_source(&self) -> Arc<dyn berth_engine::ImageSource>;

    /// The id of this host among them; `None` while it belongs to none.
    fn host_id(&self) -> Option<String>;
}

/// TCP ports of the API. There is none without TLS: who reaches the API is root on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TcpConfig {
    /// Where to listen.
    pub listen: Vec<SocketAddr>,
    /// The certificates.
    pub tls: TlsFiles,
}

/// The files of mutual TLS, all in PEM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsFiles {
    /// The authorities that sign clients' certificates.
    pub ca: PathBuf,
    /// The certificate that is shown to clients.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// Clients' certificates that were revoked: lists in PEM, or one in DER. An authority without a list there is not
    /// believed.
    pub crl: Option<PathBuf>,
}

impl TlsFiles {
    /// How many there are.
    pub(crate) fn count(&self) -> usize {
        3 + usize::from(self.crl.is_some())
    }
}

/// The user that a front becomes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrontUser {
    /// The user's number; never 0.
    pub user: u32,
    /// The group's number; never 0.
    pub group: u32,
}
