//! A machine made from the disk of a host has that host's identity. The machine that responds at the host's recorded address is the
//! host. The other one is a duplicate: it runs no member, writes nothing to the store, and `berth leave` there notifies no host.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_sdk::EtcdClient;
use berth_wire::cluster::HostDocument;
use berth_wire::etcd::Event;
use http::Method;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::addresses::is_local_address;
use super::maintenance::request_members;
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::DUPLICATE_HOST_MESSAGE;
use crate::identity::local_host::{ClusterDir, LocalHostConfig};
use crate::membership::roles::StoreRole;
use crate::state::view::host_port;
use crate::transport::http::post_json;
use crate::transport::relay::{Relay, Upstreams};
use crate::transport::tls::{CONNECT_TIMEOUT, PeerService, PeerTransport};

/// The file that marks a duplicate, with the address of its original.
const DUPLICATE_MARKER_FILE: &str = "duplicate";
/// How long a start waits for the other members to say where they know this host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether another machine is this host. To be asked before the host's member starts.
pub async fn is_duplicate(data_dir: &Path, own: &LocalHostConfig) -> bool {
    let dir = ClusterDir::of(data_dir);
    if let Ok(original) = dir.read(DUPLICATE_MARKER_FILE) {
        tracing::error!(original, "{DUPLICATE_HOST_MESSAGE}");
        return true;
    }
    let Ok(transport) = PeerTransport::open(dir.clone()) else {
        return false;
    };
    // A copy may have become the host, at another address, while this machine was off.
    let target = format!("/v2/keys{}", berth_scheduler::keys::of("hosts", &own.id));
    let lookup = request_members(
        &transport,
        &own.key,
        &own.peers,
        (Method::GET, &target),
        String::new(),
    );
    let recorded = timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(|response| {
        let event: Event = response.ok()?.json().ok()?;
        serde_json::from_str::<HostDocument>(&event.node.value?).ok()
    });
    let address = recorded.as_ref().map_or(&own.address, |host| &host.address);
    let is_found = responds_as(&transport, (&own.id, ""), address, own.port).await;
    if is_found {
        write_duplicate_marker(&dir, address);
    }
    is_found
}

/// After a power cut the duplicate may start first, and would take the host over with its stale data.
fn write_duplicate_marker(dir: &ClusterDir, original: &str) {
    if let Err(error) = dir.write(DUPLICATE_MARKER_FILE, original) {
        tracing::warn!(
            reason = %error,
            "the next start has to find the original again"
        );
    }
    tracing::error!(original, "{DUPLICATE_HOST_MESSAGE}");
}

/// Whether another process responds at an address with the certificate of a host. `lease` tells this process from the others:
/// behind an address translation it may reach itself.
async fn responds_as(transport: &PeerTransport, (id, lease): (&str, &str), address: &str, port: u16) -> bool {
    if is_local_address(address) {
        return false;
    }
    let Ok(stream) = transport
        .dial(&host_port(address, port), PeerService::Joining)
        .await
    else {
        return false;
    };
    if !crate::transport::tls::is_host(&stream, id) {
        return false;
    }
    match post_json::<bool>(
        stream,
        crate::membership::join::DUPLICATE_PATH,
        &lease,
        CONNECT_TIMEOUT,
    )
    .await
    {
        Ok(is_other) => is_other,
        // An older version refuses the request.
        Err(error) => error.status() == 403,
    }
}

/// A relay that only this process knows of, and a client for it: the engine must not register the original's containers again.
pub(super) async fn private_relay(
    own: &LocalHostConfig,
    upstreams: &Arc<Upstreams>,
) -> Result<(Option<Relay>, EtcdClient), ClusterError> {
    const ACTION: &str = "connecting to the cluster's store";
    if own.is_member {
        let original = host_port(&own.address, own.port);
        upstreams.members.send_modify(|members| members.push(original));
    }
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await;
    let bound = listener.and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (address, listener) = bound.map_err(|error| ClusterError::internal(ACTION, &error))?;
    let client = EtcdClient::from_list(&format!("http://{address}"));
    let client = client.map_err(|error| ClusterError::internal(ACTION, &error))?;
    Ok((Some(Relay::serve(vec![listener], upstreams)), client))
}

impl JoinedHost {
    /// Whether another machine is this host at that address; then this one is a duplicate from now on.
    pub(super) async fn has_original_at(&self, address: &str) -> bool {
        let is_found = responds_as(
            &self.transport,
            (&self.identity.id, &self.identity.lease),
            address,
            self.identity.own().port,
        )
        .await;
        if is_found {
            self.identity.mark_duplicate();
            write_duplicate_marker(&self.identity.dir, address);
        }
        is_found
    }
}

impl Cluster {
    /// Turns a running host into a duplicate. It could not reach the original when it started.
    pub(super) async fn become_duplicate(self: Arc<Self>, own: LocalHostConfig) {
        let _guard = self.change_lock.lock().await;
        if self.host_id().as_ref() != Some(&own.id) {
            return;
        }
        self.stop_relay().await;
        *self.running() = None;
        let restarted = async {
            self.store_control.set_role(StoreRole::Stopped).await?;
            self.start(own, None).await
        };
        if let Err(error) = restarted.await {
            tracing::error!(error = %error, "restart berth on this machine");
        }
    }
}
