//! A joined host's maintenance loop: keeps its host record, certificate and store role up to date.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_cluster_model::{Changes, Scope, version};
use berth_sdk::query_of;
use berth_services::announce::LEASE_HEARTBEAT_INTERVAL;
use berth_upgrade::cluster::host_config_format;
use berth_wire::cluster::{HOSTS_KEY, HostDocument};
use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::Full;
use tokio::time::{Instant, sleep};

use super::addresses::{detect_advertise_address, is_local_address};
use super::crowd::Crowd;
use super::renewal::{renew_host_certificate, sync_ca_certificate};
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::membership::roles::StoreRole;
use crate::membership::store_flags;
use crate::remedies;
use crate::state::commit::{HostWrite, write_host};
use crate::state::view::View;
use crate::transport::http::{BufferedResponse, send};
use crate::transport::tls::{PeerService, PeerTransport};

/// Interval between runs of the maintenance loop while the hosts are unchanged.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The same on a gateway of a large cluster while it renews its lease, which shows that its address and certificate work.
const CALM_INTERVAL: Duration = Duration::from_secs(15);
/// Delay that coalesces a burst of changes into one check.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// Timeout for a request to another host's store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const FORM_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

/// State of the host's advertised address since daemon startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressState {
    Unchanged,
    /// This host's advertised address is no longer on any interface, and there is no other route to its peers.
    Lost,
    /// The original advertised address disappeared, so the host advertises the source address of its route to
    /// the peers. This is rechecked regularly, because the first route to reappear may be temporary.
    TrackingRoute,
}

/// What has yet to restart with the host's new address. A failed restart leaves it stopped, so it is retried.
#[derive(Debug, Default)]
struct PendingRestarts {
    member: bool,
    registration: bool,
}

/// Runs the maintenance loop until the host leaves the cluster, or turns out to be a clone (a machine with a copy of
/// another host's disk). A round begins when a host's record or faults change, and otherwise at an interval.
pub(super) async fn run(cluster: Weak<Cluster>, joined: Arc<JoinedHost>) {
    let mut last = Arc::<View>::default();
    let mut address = AddressState::Unchanged;
    let mut is_ca_synced = false;
    let mut conflicts = Vec::new();
    let mut pending = PendingRestarts::default();
    let mut calm_until = Instant::now();
    let mut crowd = Crowd::default();

    loop {
        let has_changed = |view: &View| {
            let changes = Changes::between(&last, view);
            (last.reloads != view.reloads || changes.touch_hosts() || changes.touch_faults()).then_some(())
        };
        let change = joined.store.wait_for_cached_state(POLL_INTERVAL, has_changed).await;
        if change.is_none() && Instant::now() < calm_until && is_calm(&joined) {
            continue;
        }
        calm_until = Instant::now() + CALM_INTERVAL;

        // This does not wait for the other steps, since the host may be stopped right after a deploy.
        let noted_version = note_version(&joined);
        sleep(DEBOUNCE).await;
        last = joined.store.snapshot();

        let Some(cluster) = cluster.upgrade() else { return };
        if is_cloned_host(&joined).await {
            // Run `restart_as_cloned_host` in its own task, because it aborts this maintenance task.
            berth_futures::spawn(cluster.restart_as_cloned_host(joined.identity.local_config()));
            return;
        }

        // Log each difference between the hosts' store options once, when it appears.
        let logged = std::mem::replace(&mut conflicts, store_flags::conflicts(&joined.store.snapshot()));
        for conflict in conflicts.iter().filter(|conflict| !logged.contains(conflict)) {
            tracing::warn!("{conflict}");
        }

        // All steps run, even if an earlier one fails.
        for result in [
            noted_version,
            crowd.follow(&joined),
            cluster.refresh_members(&joined),
            cluster.refresh_address(&joined, &mut address, &mut pending),
            cluster.restart_at_new_address(&joined, &mut pending).await,
            renew_host_certificate(&joined, &mut is_ca_synced).await,
            sync_ca_certificate(&joined, &mut is_ca_synced).await,
            update_host_record(&joined).await,
            begin_version(&joined).await,
            cluster.reconcile_role(&joined).await,
        ] {
            if let Err(error) = result {
                tracing::debug!(reason = %error, "maintenance step failed; will retry");
                calm_until = Instant::now();
            }
        }
    }
}

/// Whether this is a gateway of a large cluster whose last renewal has succeeded.
fn is_calm(joined: &JoinedHost) -> bool {
    let is_renewed = joined.heartbeat.renewed.borrow().elapsed() < LEASE_HEARTBEAT_INTERVAL + DEBOUNCE;
    is_renewed && joined.transport.is_large() && !joined.identity.local_config().is_member
}

/// Whether this machine is a clone of a host that still responds at the address recorded for their shared ID.
/// Checked before advertising a new address.
async fn is_cloned_host(joined: &JoinedHost) -> bool {
    let recorded = joined
        .store
        .snapshot()
        .hosts
        .get(&joined.identity.id)
        .map(|host| host.address.clone())
        // The stand-in for an unreadable record has no address.
        .filter(|address| !address.is_empty());
    let address = recorded.unwrap_or_else(|| joined.identity.local_config().address);
    joined.detect_identity_conflict(&address).await
}

impl Cluster {
    /// Updates the known member addresses and persists them for the next start.
    pub(super) fn refresh_members(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        if joined.has_superseded_view() {
            return Ok(());
        }
        let view = joined.store.snapshot();
        let members = view.members(&joined.identity.id);
        if !view.is_synced || members.is_empty() || view.is_held(Scope::Members) {
            return Ok(());
        }
        joined.upstreams.members.send_replace(members.clone());
        joined.upstreams.announced.send_modify(|announced| {
            drop(announced.take_if(|(id, address)| members.contains(address) || !view.hosts.contains_key(id)))
        });
        joined.identity.update_config(|own| own.peers = members).map(drop)
    }

    /// Updates the advertised address when the host's IP address changes, unless the operator set it explicitly. Notes
    /// in `pending` what must restart because of that. Fails while the host has no address.
    fn refresh_address(
        &self,
        joined: &JoinedHost,
        state: &mut AddressState,
        pending: &mut PendingRestarts,
    ) -> Result<(), ClusterError> {
        let own = joined.identity.local_config();
        let is_set_by_operator = own.is_fixed;
        if is_set_by_operator {
            return Ok(());
        }
        // An address that has replaced a lost one is checked in every round, since the first route to reappear may be
        // temporary. Any other address stays for as long as an interface has it.
        if *state != AddressState::TrackingRoute && is_local_address(&own.address) {
            return Ok(());
        }
        // While the membership is changing, leave this to a later round.
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Ok(());
        };

        let peer: Option<SocketAddr> = own.peers.iter().find_map(|endpoint| endpoint.parse().ok());
        let address = match detect_advertise_address(peer, &self.settings.bridge) {
            Ok(address) => address.to_string(),
            Err(error) => {
                if *state != AddressState::Lost {
                    tracing::warn!(reason = %error, "this host has lost its address, and waits for another one");
                }
                *state = AddressState::Lost;
                return Err(error);
            }
        };
        *state = AddressState::TrackingRoute;
        if address == own.address {
            return Ok(());
        }

        tracing::warn!(before = own.address, now = address, "this host's address has changed");
        joined.identity.update_config(|own| own.address.clone_from(&address))?;
        pending.member = true;
        pending.registration = true;
        Ok(())
    }

    /// Carries out the `pending` restarts. A Raft member tells its peers its address when it starts, which works even
    /// without a quorum.
    async fn restart_at_new_address(
        &self,
        joined: &JoinedHost,
        pending: &mut PendingRestarts,
    ) -> Result<(), ClusterError> {
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Ok(());
        };
        let log = |error: &ClusterError| tracing::error!(%error, "cannot serve at this host's new address; will retry");
        let own = joined.identity.local_config();
        let control = &self.store_control;

        if pending.member && own.is_member && !control.is_data_missing() {
            let role = StoreRole::Member(self.member_settings(&own, None));
            control.set_role(role).await.inspect_err(log)?;
        }
        pending.member = false;

        if pending.registration {
            let settings = self.registration_settings();
            control.set_registration_mode(settings).await.inspect_err(log)?;
        }
        pending.registration = false;
        Ok(())
    }

    async fn reconcile_role(&self, joined: &Arc<JoinedHost>) -> Result<(), ClusterError> {
        // Do nothing while a join or leave holds the lock, since it sets the store's role itself.
        let Ok(_guard) = self.change_lock.try_lock() else {
            return Ok(());
        };
        if joined.has_superseded_view() || joined.store.snapshot().is_held(Scope::Members) {
            return Ok(());
        }
        self.demote_if_needed(joined).await?;
        self.remove_surplus_member(joined).await?;
        self.replace_lost_member(joined).await?;
        self.promote_if_needed(joined).await
    }
}

/// Keeps a release from starting here that is too low for the cluster's version. A restore can lower that version, but
/// not undo what runs here, so the format never decreases.
fn note_version(joined: &JoinedHost) -> Result<(), ClusterError> {
    let format = host_config_format(version::current(&joined.store.snapshot()));
    joined
        .identity
        .update_config(|own| own.format = own.format.max(format))?;
    Ok(())
}

/// Stores the first version in a cluster that has none.
async fn begin_version(joined: &JoinedHost) -> Result<(), ClusterError> {
    let view = joined.store.snapshot();
    if let Some(transaction) = version::begin(&view).filter(|_| view.is_synced) {
        joined.store.try_write(&transaction).await?;
    }
    Ok(())
}

/// Updates the host record if it is stale or unreadable. A missing record means that the host was removed.
async fn update_host_record(joined: &JoinedHost) -> Result<(), ClusterError> {
    let view = joined.store.snapshot();
    let document = joined.identity.host_record();
    let Some(known) = view.hosts.get(&joined.identity.id) else {
        if let Some(advice) = joined.unfinished_change_advice() {
            tracing::warn!("{}", advice.text());
        } else if view.is_synced {
            tracing::warn!(
                "this host was removed from its cluster. Join again with a new token: {}",
                remedies::force_leave_and_join().text()
            );
        }
        return Ok(());
    };

    let key = berth_cluster_model::keys::document_key("hosts", &joined.identity.id);
    if **known == document && view.unreadable_at(&key).is_none() {
        return Ok(());
    }
    if known.address == document.address {
        let written = write_host(&joined.store.client, &document, HostWrite::Update).await;
        return written.map_err(|error| ClusterError::unavailable(error.chain()));
    }
    publish_new_address(joined, &document).await
}

/// Publishes a new address through another member, because peers may not be able to reach the local member yet.
async fn publish_new_address(joined: &JoinedHost, document: &HostDocument) -> Result<(), ClusterError> {
    let body = query_of(&[("value", &serde_json::to_string(document).unwrap_or_default())]);
    let target = format!(
        "/v2/keys{}?prevExist=true",
        berth_cluster_model::keys::document_key("hosts", &joined.identity.id)
    );
    let members = joined.identity.local_config().peers;
    let secret = joined.identity.local_config().key;
    let sent = send_to_any_member(&joined.transport, &secret, &members, Method::PUT, &target, body).await;
    if sent.is_ok() {
        return Ok(());
    }

    let written = write_host(&joined.store.client, document, HostWrite::Update).await;
    written.map_err(|error| ClusterError::unavailable(error.chain()))
}

/// Sends a form-encoded request to each member in turn until one succeeds.
pub(super) async fn send_to_any_member(
    transport: &PeerTransport,
    hosts_key: &str,
    members: &[String],
    method: Method,
    target: &str,
    body: String,
) -> Result<BufferedResponse, ClusterError> {
    let mut last_error = ClusterError::unavailable("no other host has a member of the store");
    for endpoint in members {
        let sent = async {
            let stream = transport.dial(endpoint, PeerService::Store).await?;
            let request = Request::builder()
                .method(method.clone())
                .uri(target)
                .header(header::CONTENT_TYPE, FORM_CONTENT_TYPE)
                .header(HOSTS_KEY, hosts_key)
                .body(Full::new(Bytes::from(body.clone())))
                .map_err(std::io::Error::other)?;
            send(stream, request, RESPONSE_TIMEOUT).await
        };
        match sent.await {
            Ok(response) if response.status.is_success() => return Ok(response),
            Ok(response) => last_error = ClusterError::unavailable(&*String::from_utf8_lossy(&response.body)),
            Err(error) => last_error = ClusterError::internal(&format!("calling {endpoint}"), &error),
        }
    }
    Err(last_error)
}
