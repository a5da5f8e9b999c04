//! Keeps a host from starting or joining while a host runs with which it cannot share a cluster.
//! [`berth_upgrade::running_hosts`] says how to recognize one.
//!
//! A host that does not respond is no obstacle, since all hosts may have been stopped for the upgrade.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use berth_futures::boxed;
use berth_upgrade::cluster::can_take_part;
use berth_upgrade::running_hosts::{PROBE_PROTOCOL, may_have_outdated_peers, refusal};
use berth_wire::cluster::{DIRECTORY, HostDocument};
use berth_wire::etcd::Event;
use berth_wire::maps::CollectMap as _;
use http::Method;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::maintenance::send_to_any_member;
use crate::error::ClusterError;
use crate::identity::local_host::{ClusterDir, LocalHostConfig};
use crate::identity::token::JoinToken;
use crate::state::view::host_port;
use crate::transport::tls::{PeerTransport, fingerprint, lacks_protocol};

/// How long the members get to list the hosts. After that, only the addresses that this host knows are asked.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The cluster ports to ask, as `HOST:PORT`, each with its host's name if that is known.
type Peers = BTreeMap<String, Option<String>>;

/// Checks that this host can start beside the running hosts of its cluster. Writes nothing, so call it first.
///
/// `network_peers` reads the addresses of the saved cluster network. They name the gateways if no member responds.
///
/// # Errors
/// If it cannot. The message says what to do.
pub async fn check_running_peers(
    data_dir: &Path,
    own: &LocalHostConfig,
    network_peers: impl FnOnce() -> Vec<SocketAddr>,
) -> Result<(), ClusterError> {
    if !may_have_outdated_peers(own.format) {
        return Ok(());
    }

    // Without its certificates this host cannot ask its peers, and the rest of its start says what is wrong with them.
    let dir = ClusterDir::in_data_dir(data_dir);
    let (Ok(transport), Ok(fingerprint)) = (PeerTransport::open(dir.clone()), fingerprint(&dir)) else {
        return Ok(());
    };

    let mut peers = unnamed(own.peers.iter().cloned());
    peers.extend(unnamed(network_peers().iter().map(SocketAddr::to_string)));
    peers.extend(suspects_in_store(&transport, own).await);
    ask(peers, fingerprint).await
}

/// Checks the members that a token names, before the join changes anything.
pub(super) async fn check_token(token: &JoinToken) -> Result<(), ClusterError> {
    ask(unnamed(token.addresses.iter().cloned()), token.fingerprint).await
}

/// Checks the other hosts, which only an admitted host may list. `dir` has its new certificate.
pub(super) async fn check_admitted(dir: &ClusterDir, own: &LocalHostConfig) -> Result<(), ClusterError> {
    let transport = PeerTransport::open(dir.clone())?;
    ask(suspects_in_store(&transport, own).await, fingerprint(dir)?).await
}

fn unnamed(endpoints: impl Iterator<Item = String>) -> Peers {
    endpoints.map(|endpoint| (endpoint, None)).collect_map()
}

/// The other hosts whose records say that they cannot take part. Empty if no member responds in time.
async fn suspects_in_store(transport: &PeerTransport, own: &LocalHostConfig) -> Peers {
    let target = format!("/v2/keys{DIRECTORY}/hosts");
    let lookup = send_to_any_member(transport, &own.key, &own.peers, Method::GET, &target, String::new());
    let Ok(Ok(response)) = timeout(LOOKUP_TIMEOUT, lookup).await else {
        return Peers::new();
    };

    let records = response
        .json::<Event>()
        .map(|event| event.node.nodes)
        .unwrap_or_default();
    let hosts = records
        .into_iter()
        .filter_map(|node| berth_wire::json::from_str::<HostDocument>(&node.value?).ok());
    hosts
        .filter(|host| host.id != own.id && !can_take_part(&host.version))
        .map(|host| (host_port(&host.address, host.port), Some(host.name)))
        .collect_map()
}

/// Asks all `peers` at once, and fails if one with the CA of this fingerprint cannot take part.
async fn ask(peers: Peers, fingerprint: [u8; 32]) -> Result<(), ClusterError> {
    let mut probes = JoinSet::new();
    for (endpoint, name) in peers {
        probes.spawn(boxed(async move {
            let is_obstacle = lacks_protocol(&endpoint, fingerprint, PROBE_PROTOCOL).await;
            is_obstacle.then(|| name.unwrap_or(endpoint))
        }));
    }

    let mut obstacles = Vec::from_iter(probes.join_all().await.into_iter().flatten());
    if obstacles.is_empty() {
        return Ok(());
    }
    obstacles.sort();
    Err(ClusterError::conflict(refusal(&obstacles)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_wire::ids::HostId;
    use rustls::ServerConfig;
    use tempfile::TempDir;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::cluster::init_join::write_credentials;
    use crate::identity::local_host::HOST_CONFIG_VERSION;

    /// The data directory of a host in a cluster of its own, which has yet to ask its peers.
    fn new_cluster() -> (TempDir, LocalHostConfig) {
        let data = tempfile::tempdir().unwrap();
        let own = LocalHostConfig {
            format: 9,
            ..LocalHostConfig::new(HostId::new("a"))
        };
        write_credentials(&ClusterDir::in_data_dir(data.path()), &own, "").unwrap();
        (data, own)
    }

    /// Serves the handshakes of a cluster port with the certificates in `data`, and without the protocol `lacking`.
    async fn listen(data: &TempDir, lacking: Option<&[u8]>) -> SocketAddr {
        let transport = PeerTransport::open(ClusterDir::in_data_dir(data.path())).unwrap();
        let mut config = ServerConfig::clone(transport.acceptor().config());
        config
            .alpn_protocols
            .retain(|protocol| Some(protocol.as_slice()) != lacking);
        let acceptor = TlsAcceptor::from(Arc::new(config));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                drop(acceptor.accept(stream).await);
            }
        });
        address
    }

    #[tokio::test]
    async fn outdated_member_or_gateway_prevents_the_start_and_the_join() {
        let (data, mut own) = new_cluster();
        let outdated = listen(&data, Some(PROBE_PROTOCOL)).await;
        let token = JoinToken {
            fingerprint: fingerprint(&ClusterDir::in_data_dir(data.path())).unwrap(),
            secret: String::new(),
            addresses: vec![outdated.to_string()],
        };

        let as_gateway = check_running_peers(data.path(), &own, || vec![outdated]).await;
        own.peers = vec![outdated.to_string()];
        let as_member = check_running_peers(data.path(), &own, Vec::new).await;
        let in_token = check_token(&token).await;

        let refused = Err(ClusterError::conflict(refusal(&[outdated.to_string()])));
        assert_eq!(as_gateway, refused);
        assert_eq!(as_member, refused);
        assert_eq!(in_token, refused);
    }

    #[tokio::test]
    async fn current_stopped_and_foreign_hosts_are_no_obstacle() {
        let ((data, own), (other_cluster, _)) = (new_cluster(), new_cluster());
        let current = listen(&data, None).await;
        let foreign = listen(&other_cluster, Some(PROBE_PROTOCOL)).await;
        let stopped = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();

        let checked = check_running_peers(data.path(), &own, || vec![current, foreign, stopped]).await;

        assert_eq!(checked, Ok(()));
    }

    #[tokio::test]
    async fn host_that_has_started_with_this_release_asks_nobody() {
        let (data, mut own) = new_cluster();
        own.format = HOST_CONFIG_VERSION;
        own.peers = vec![listen(&data, Some(PROBE_PROTOCOL)).await.to_string()];

        assert_eq!(check_running_peers(data.path(), &own, Vec::new).await, Ok(()));
    }
}
