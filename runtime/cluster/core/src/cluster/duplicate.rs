//! Detects machines cloned from a host's disk, which share its identity. The machine that responds at the
//! recorded address is the original. The duplicate runs no store member, never writes to the store, and
//! leaves without notifying other hosts. Only an operator can tell it that the original is gone.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_sdk::EtcdClient;
use berth_wire::cluster::HostDocument;
use berth_wire::etcd::Event;
use berth_wire::ids::{ContainerId, HostId};
use http::Method;
use tokio::time::timeout;

use super::addresses::is_local_address;
use super::maintenance::send_to_any_member;
use super::{Cluster, JoinedHost, startup_store_role};
use crate::error::ClusterError;
use crate::identity::duplicate_host_message;
use crate::identity::local_host::{ClusterDir, LocalHostConfig};
use crate::membership::join::CLONE_CHECK_PATH;
use crate::membership::roles::StoreRole;
use crate::state::view::host_port;
use crate::transport::http::post_json;
use crate::transport::relay::{Relay, Upstreams, in_process_client};
use crate::transport::tls::{CONNECT_TIMEOUT, PeerService, PeerTransport};

/// Marker file of a cloned host. It contains the original's address.
const DUPLICATE_MARKER_FILE: &str = "duplicate";
/// Timeout at startup for looking up this host's recorded address from other members.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the other members get to show their quorum. They may first have to replace the original as their leader.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether another machine is running with this host's identity. Call before starting the store member.
pub async fn is_cloned_host(data_dir: &Path, own: &LocalHostConfig) -> bool {
    let dir = ClusterDir::in_data_dir(data_dir);
    if let Ok(original) = dir.read(DUPLICATE_MARKER_FILE) {
        tracing::error!(original, "{}", duplicate_host_message().text());
        return true;
    }

    let Some(original) = find_original(&dir, own).await else {
        return false;
    };
    write_duplicate_marker(&dir, &original);
    true
}

/// The recorded address of this host, if another machine responds there with its identity.
async fn find_original(dir: &ClusterDir, own: &LocalHostConfig) -> Option<String> {
    let transport = PeerTransport::open(dir.clone()).ok()?;

    // Look up this host's address in the store: while this machine was off, a clone of it may have registered
    // under the same host ID at another address.
    let target = format!("/v2/keys{}", berth_cluster_model::keys::document_key("hosts", &own.id));
    let lookup = send_to_any_member(&transport, &own.key, &own.peers, Method::GET, &target, String::new());
    let recorded = timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(|response| {
        let event: Event = response.ok()?.json().ok()?;
        berth_wire::json::from_str::<HostDocument>(&event.node.value?).ok()
    });
    let address = recorded.map_or_else(|| own.address.clone(), |host| host.address);

    // The empty lease is that of no process, so whichever one responds counts as another machine.
    let is_found = is_identity_in_use_at(&transport, &own.id, "", &address, own.port).await;
    is_found.then_some(address)
}

/// Writes a file that marks this host as a clone of another. Without it, after a power cut the clone might
/// start before the original and replace it with stale data.
fn write_duplicate_marker(dir: &ClusterDir, original: &str) {
    if let Err(error) = dir.write(DUPLICATE_MARKER_FILE, original) {
        tracing::warn!(
            reason = %error,
            "cannot write the duplicate marker; the next start must detect the original again"
        );
    }
    tracing::error!(original, "{}", duplicate_host_message().text());
}

/// Whether another process at `address` presents host `id`'s certificate. `lease` lets this process recognize
/// itself, in case NAT routes the connection back to it.
async fn is_identity_in_use_at(transport: &PeerTransport, id: &HostId, lease: &str, address: &str, port: u16) -> bool {
    if is_local_address(address) {
        return false;
    }
    let Ok(stream) = transport.dial(&host_port(address, port), PeerService::Joining).await else {
        return false;
    };
    if !crate::transport::tls::peer_has_host_id(&stream, id) {
        return false;
    }

    let is_other = post_json(stream, CLONE_CHECK_PATH, &lease, CONNECT_TIMEOUT).await;
    is_other.unwrap_or(false)
}

/// Starts a store proxy for a host that is a clone of another, and returns a client for it. Nobody else
/// gets it, so that the clone's engine cannot register the original's containers again.
pub(super) fn start_private_relay(own: &LocalHostConfig, upstreams: &Arc<Upstreams>) -> (Option<Relay>, EtcdClient) {
    if own.is_member {
        let original = host_port(&own.address, own.port);
        upstreams.members.send_modify(|members| members.push(original));
    }
    let relay = Relay::start(upstreams);
    let client = in_process_client(Arc::new(relay.handle.clone()), own.listen);
    (Some(relay), client)
}

impl JoinedHost {
    /// Checks whether another machine has this host's identity at `address`, and if so marks this one as a duplicate.
    pub(super) async fn detect_identity_conflict(&self, address: &str) -> bool {
        let is_found = is_identity_in_use_at(
            &self.transport,
            &self.identity.id,
            &self.identity.lease,
            address,
            self.identity.local_config().port,
        )
        .await;
        if is_found {
            self.identity.mark_as_cloned_host();
            write_duplicate_marker(&self.identity.dir, address);
        }
        is_found
    }
}

impl Cluster {
    /// Marks this running host as a clone of another machine. Used when the original machine was unreachable
    /// at startup but is found later.
    pub(super) async fn restart_as_cloned_host(self: Arc<Self>, own: LocalHostConfig) {
        let _guard = self.change_lock.lock().await;
        if self.host_id().as_ref() != Some(&own.id) {
            return;
        }
        self.leave_network().await;
        self.stop_relay().await;
        *self.lock_tasks() = None;
        let restarted = async {
            self.store_control.set_role(StoreRole::Stopped).await?;
            self.start(own, None).await
        };
        if let Err(error) = restarted.await {
            tracing::error!(error = %error, "restart berth on this machine");
        }
    }

    /// `berth cluster keep-copy`: lets a clone continue as the host whose disk it has. Fails with a conflict if this
    /// machine is no clone, or the original still responds.
    pub(crate) async fn keep_copy(&self) -> Result<(), ClusterError> {
        let _guard = self.change_lock.lock().await;
        let joined = self.joined().ok_or(ClusterError::NoCluster)?;
        if !joined.identity.is_cloned_host() {
            let message = "this machine is not taken for a copy of another host, so there is nothing to keep";
            return Err(ClusterError::conflict(message));
        }

        let own = joined.identity.local_config();
        if let Some(address) = find_original(&self.dir, &own).await {
            return Err(ClusterError::conflict(format!(
                "the original still runs at {address}, and its data may be newer. To give that up, switch it off and \
                 repeat the command"
            )));
        }

        // The original has voted and acknowledged writes since the disk was copied, and a Raft leader cannot repair
        // a member that has forgotten those. So set its data aside, if the other members can work without it.
        if own.is_member && joined.others_have_quorum(QUORUM_TIMEOUT).await {
            self.store_control.archive_member_data()?;
        }

        // From here on, a restart of the daemon completes the command.
        // This file marks the machine as a clone.
        self.dir.remove_file(DUPLICATE_MARKER_FILE)?;
        self.stop_relay().await;
        *self.lock_tasks() = None;
        drop(joined);

        let role = startup_store_role(&self.settings.data_dir, &own, &self.odd_voters);
        self.store_control.resume_role(role).await?;
        self.resume_as_original(own).await?;
        self.copy_kept.send_replace(());
        tracing::warn!("this copy has taken the place of its original");

        self.store_control
            .set_registration_mode(self.registration_settings())
            .await
    }

    /// Decides whether a container may restart at engine startup. `None` means immediately; otherwise the
    /// future resolves to whether the container still belongs to this host.
    pub fn delay_start(&self, id: &str) -> Option<impl Future<Output = bool> + Send + use<>> {
        let joined = self.joined()?;
        let id = ContainerId::new(id);
        let verdict = joined.agent.delay_start(&id)?;
        let identity = Arc::clone(&joined.identity);
        let cluster = self.this.clone();
        let mut copy_kept = self.copy_kept.subscribe();

        let first_verdict = async move {
            let may_start = verdict.await;
            // On a clone (a machine with a copy of another host's disk), a refusal is not final: the operator may
            // yet run `keep-copy`. So leave the decision to the other branch of the `select!` below.
            if !may_start && identity.is_cloned_host() {
                std::future::pending::<()>().await;
            }
            may_start
        };

        Some(async move {
            tokio::select! {
                may_start = first_verdict => return may_start,
                kept = copy_kept.changed() => if kept.is_err() {
                    return false;
                },
            }

            // The operator has kept this copy, so its new agent decides.
            let joined = cluster.upgrade().and_then(|cluster| cluster.joined());
            match joined.and_then(|joined| joined.agent.delay_start(&id)) {
                Some(verdict) => verdict.await,
                None => false,
            }
        })
    }
}
