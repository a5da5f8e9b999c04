//! A machine made from the disk of a host has that host's identity. The machine that answers at the host's recorded address is the
//! host. The other one is a duplicate: it runs no member, writes nothing to the store, and `berth leave` there notifies no host.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_sdk::EtcdClient;
use berth_wire::cluster::HostDocument;
use berth_wire::etcd::Event;
use http::Method;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::place::is_own;
use super::upkeep::request_members;
use super::{Active, Cluster};
use crate::exchange::consult;
use crate::own_host::{Folder, OwnHost};
use crate::refusal::Refusal;
use crate::relay::{Relay, Upstreams};
use crate::roles::StoreRole;
use crate::state::place;
use crate::ways::{LONGEST_WAY, Purpose, Ways};

/// The file that marks a duplicate, with the address of its original.
const VERDICT: &str = "duplicate";
/// How long a start waits for the other members to say where they know this host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether another machine is this host. To be asked before the host's member starts.
pub async fn is_duplicate(data_dir: &Path, own: &OwnHost) -> bool {
    let folder = Folder::of(data_dir);
    if let Ok(original) = folder.read(VERDICT) {
        tracing::error!(original, "{DUPLICATE}");
        return true;
    }
    let Ok(ways) = Ways::open(folder.clone()) else {
        return false;
    };
    // A copy may have become the host, at another address, while this machine was off.
    let target = format!("/v2/keys{}", berth_scheduler::keys::of("hosts", &own.id));
    let lookup = request_members(
        &ways,
        &own.key,
        &own.entrances,
        (Method::GET, &target),
        String::new(),
    );
    let recorded = timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(|response| {
        let event: Event = response.ok()?.document().ok()?;
        serde_json::from_str::<HostDocument>(&event.node.value?).ok()
    });
    let address = recorded.as_ref().map_or(&own.address, |host| &host.address);
    let is_found = answers_as(&ways, (&own.id, ""), address, own.port).await;
    if is_found {
        remember(&folder, address);
    }
    is_found
}

/// After a power cut the duplicate may start first, and would take the host over with its stale data.
fn remember(folder: &Folder, original: &str) {
    if let Err(error) = folder.write(VERDICT, original) {
        tracing::warn!(
            reason = error.message,
            "the next start has to find the original again"
        );
    }
    tracing::error!(original, "{DUPLICATE}");
}

/// Whether another process answers at an address with the certificate of a host. `lease` tells this process from the others:
/// behind an address translation it may reach itself.
async fn answers_as(ways: &Ways, (id, lease): (&str, &str), address: &str, port: u16) -> bool {
    if is_own(address) {
        return false;
    }
    let Ok(stream) = ways.call(&place(address, port), Purpose::Joining).await else {
        return false;
    };
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if certificate.and_then(berth_tls::common_name).as_deref() != Some(id) {
        return false;
    }
    match consult::<bool>(stream, crate::join::DUPLICATE, &lease, LONGEST_WAY).await {
        Ok(is_other) => is_other,
        // An older version refuses the request.
        Err(error) => error.status == 403,
    }
}

/// What a duplicate logs, and responds to commands that it refuses.
const DUPLICATE: &str = "this machine has a copied disk: another machine is the same host of the cluster, so this one takes no \
    part in it and serves no keys. Run berth leave here, and then berth join";

/// A relay that only this process knows of, and a client for it: the engine must not register the original's containers again.
pub(super) async fn private_relay(
    own: &OwnHost,
    upstreams: &Arc<Upstreams>,
) -> Result<(Option<Relay>, EtcdClient), Refusal> {
    const ACTION: &str = "connecting to the cluster's store";
    if own.is_member {
        let original = place(&own.address, own.port);
        upstreams.members.send_modify(|members| members.push(original));
    }
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).await;
    let bound = listener.and_then(|listener| Ok((listener.local_addr()?, listener)));
    let (address, listener) = bound.map_err(|error| Refusal::failed(ACTION, &error))?;
    let client = EtcdClient::from_list(&format!("http://{address}"));
    let client = client.map_err(|error| Refusal::failed(ACTION, &error))?;
    Ok((Some(Relay::serve(vec![listener], upstreams)), client))
}

impl Active {
    /// Whether another machine is this host at that address; then this one is a duplicate from now on.
    pub(super) async fn has_original_at(&self, address: &str) -> bool {
        let is_found = answers_as(&self.ways, (&self.id, &self.lease), address, self.own().port).await;
        if is_found {
            self.duplicate.store(true, Ordering::Relaxed);
            remember(&self.folder, address);
        }
        is_found
    }

    pub(crate) fn is_duplicate(&self) -> bool {
        self.duplicate.load(Ordering::Relaxed)
    }

    /// An error on a duplicate.
    pub(crate) fn refuse_on_duplicate(&self) -> Result<(), Refusal> {
        if self.is_duplicate() {
            return Err(Refusal::unavailable(DUPLICATE));
        }
        Ok(())
    }
}

impl Cluster {
    /// Turns a running host into a duplicate. It could not reach the original when it started.
    pub(super) async fn become_duplicate(self: Arc<Self>, own: OwnHost) {
        let _changing = self.changing.lock().await;
        if self.host_id().as_ref() != Some(&own.id) {
            return;
        }
        self.stop_relay().await;
        *self.running() = None;
        let restarted = async {
            self.half.change(StoreRole::Nothing).await?;
            self.begin(own, None).await
        };
        if let Err(error) = restarted.await {
            tracing::error!(error = error.message, "restart berth on this machine");
        }
    }
}
