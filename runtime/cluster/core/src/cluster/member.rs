//! Promotes this host from gateway (a proxy to the store) to Raft member of the store, and demotes it again.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_sdk::MembersError;
use berth_wire::cluster::HostDocument;
use berth_wire::etcd::Member;
use berth_wire::ids::HostId;
use berth_wire::message;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::ca::TLS_SERVER_NAME;
use crate::identity::local_host::{
    CA_CERT_FILE, CA_KEY_FILE, ClusterDir, HOST_PEM_FILE, LocalHostConfig, RECOVERED_STORE_DIR,
};
use crate::membership::join::{CA_KEY_PATH as GET_AUTHORITY_KEY, PemResponse};
use crate::membership::roles::{
    FailedPromotion, MemberSettings, StoreRole, missing_member_count, replaceable_members, should_be_member,
    vacancy_count,
};
use crate::membership::surplus::{has_surplus, surplus_member};
use crate::state::commit::{HostWrite, write_host};
use crate::state::view::host_port;
use crate::transport::http::post_json;
use crate::transport::relay::{Relay, Upstreams};
use crate::transport::tls::{CONNECT_TIMEOUT, PeerService};

/// Timeout for removing a member. Another member may first have to become a voter and the leader.
const REMOVE_MEMBER_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for fetching the CA key.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The outcome of an attempt to become a member, during which the store has responded.
enum Promotion {
    Promoted,
    /// Another gateway has filled the vacancy.
    NotNeeded,
    /// This host cannot run a member, so other gateways should try first.
    FailedLocally(ClusterError),
}

fn membership_error(error: MembersError) -> ClusterError {
    match error {
        MembersError::Refused { message, .. } => {
            ClusterError::unavailable(message!("the members of the cluster's store: {}", message))
        }
        MembersError::Unanswered(failures) => ClusterError::unavailable(format!(
            "the cluster's store has not confirmed the change of its members; the leader's log may say why: {}",
            failures.into_error().chain()
        )),
    }
}

/// This member's Raft peer URL.
fn peer_url(own: &LocalHostConfig) -> String {
    format!("https://{}", host_port(&own.address, own.peer_port))
}

/// Removes Raft member entries left behind when the promotion of one of these non-member hosts was
/// interrupted. Each entry would count towards the member limit.
pub(super) async fn remove_incomplete_members(
    joined: &JoinedHost,
    gateways: &[&HostDocument],
) -> Result<(), ClusterError> {
    // An unnamed entry is known only by its URL. Skip a host that shares its address, since the entry may be that of
    // the other host.
    let view = joined.store.snapshot();
    let shares_address = |host: &HostDocument| {
        view.hosts
            .values()
            .any(|other| other.id != host.id && other.address == host.address)
    };
    let urls: Vec<String> = gateways
        .iter()
        .filter(|host| !shares_address(host))
        .map(|host| {
            format!(
                "https://{}",
                host_port(&host.address, berth_cluster_model::peer_port(host))
            )
        })
        .collect();
    if urls.is_empty() {
        return Ok(());
    }

    let client = &joined.store.client;
    for member in client.members().await.map_err(membership_error)? {
        // A member has no name until it has started.
        let name_fits = member.name.is_empty() || gateways.iter().any(|host| host.name == member.name);
        if name_fits && member.peer_urls.iter().any(|url| urls.contains(url)) {
            client.remove_member(&member.id).await.map_err(membership_error)?;
        }
    }
    Ok(())
}

/// Adds this host to the member list, and returns whether it stays there. Gateways with different views may take the
/// last vacancy at once. At least the later one sees that here, before it has interrupted its clients.
async fn add_member_if_vacant(joined: &JoinedHost, url: &String) -> Result<bool, ClusterError> {
    let client = &joined.store.client;
    client
        .add_member(std::slice::from_ref(url))
        .await
        .map_err(membership_error)?;
    let members = client.members().await.map_err(membership_error)?;
    if let Some(own) = members.iter().find(|member| member.peer_urls.contains(url))
        && missing_member_count(&joined.store.snapshot(), members.len() - 1) == 0
    {
        client.remove_member(&own.id).await.map_err(membership_error)?;
        return Ok(false);
    }
    Ok(true)
}

/// Checks that an existing member's Raft peer port is reachable. Done before promoting this host, because
/// promotion stops its store proxy.
async fn check_peer_ports(members: &[Member], own_url: &str) -> Result<(), ClusterError> {
    let urls = members
        .iter()
        .flat_map(|member| &member.peer_urls)
        .filter(|url| *url != own_url);
    let addresses: Vec<&str> = urls
        .filter_map(|url| Some(url.split_once("://")?.1.trim_end_matches('/')))
        .collect();
    for address in &addresses {
        if matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_))) {
            return Ok(());
        }
    }
    Err(ClusterError::unavailable(format!(
        "it does not reach {}",
        addresses.join(" or ")
    )))
}

/// Corrects the record of a lost host whose member was removed.
async fn record_as_gateway(joined: &JoinedHost, host: &HostDocument) -> Result<(), ClusterError> {
    let document = HostDocument {
        is_member: false,
        ..host.clone()
    };
    let written = write_host(&joined.store.client, &document, HostWrite::Update).await;
    written.map_err(|error| ClusterError::unavailable(error.chain()))
}

fn build_member_settings(
    dir: &ClusterDir,
    own: &LocalHostConfig,
    initial_cluster: Option<String>,
    odd_voters: &Arc<AtomicBool>,
) -> MemberSettings {
    MemberSettings {
        name: own.name.clone(),
        port: own.peer_port,
        url: peer_url(own),
        initial_cluster,
        identity: dir.path(HOST_PEM_FILE),
        recovered_store: dir.path(RECOVERED_STORE_DIR),
        ca_file: dir.path(CA_CERT_FILE),
        certificate_name: TLS_SERVER_NAME.to_owned(),
        ca_keys_file: dir.path(CA_KEY_FILE),
        odd_voters: Arc::clone(odd_voters),
    }
}

/// The store's role at daemon startup. `odd_voters` must be the flag passed to [`Cluster::new`].
#[must_use]
pub fn startup_store_role(data_dir: &Path, own: &LocalHostConfig, odd_voters: &Arc<AtomicBool>) -> StoreRole {
    if own.is_member {
        StoreRole::Member(build_member_settings(
            &ClusterDir::in_data_dir(data_dir),
            own,
            None,
            odd_voters,
        ))
    } else {
        StoreRole::Stopped
    }
}

impl Cluster {
    /// Startup settings for this host's store member.
    pub(super) fn member_settings(&self, own: &LocalHostConfig, initial_cluster: Option<String>) -> MemberSettings {
        build_member_settings(&self.dir, own, initial_cluster, &self.odd_voters)
    }

    /// Promotes this host to Raft member if the cluster needs another. The caller must hold `change_lock`.
    pub(super) async fn promote_if_needed(&self, joined: &Arc<JoinedHost>) -> Result<(), ClusterError> {
        let own = joined.identity.local_config();
        let is_wanted = !own.is_member && should_be_member(&joined.store.view.borrow(), &own.id);
        if !own.is_member && !is_wanted && vacancy_count(&joined.store.snapshot()) > 0 {
            // An entry from an interrupted promotion would keep the chosen gateway from filling the vacancy.
            drop(remove_incomplete_members(joined, &[&joined.identity.host_record()]).await);
        }

        let last_failure = *joined.promotion.borrow();
        if !is_wanted || last_failure.is_some_and(FailedPromotion::is_recent) {
            return Ok(());
        }

        self.fetch_ca_key(joined).await?;
        match self.become_member(joined, &own).await? {
            Promotion::Promoted | Promotion::NotNeeded => {
                joined.promotion.send_replace(None);
                Ok(())
            }
            Promotion::FailedLocally(error) => {
                tracing::warn!(reason = %error, "this host cannot become a member; deferring to other gateways");
                let failure = FailedPromotion::with_next_backoff(last_failure);
                joined.promotion.send_replace(Some(failure));
                let document = joined.identity.host_record();
                remove_incomplete_members(joined, &[&document]).await
            }
        }
    }

    /// Promotes this host from a gateway, which relays store requests, to a Raft member: adds it to the member list,
    /// and starts its member in place of the relay. `own` is its configuration.
    ///
    /// An error means that the store or the host's files have failed, and that the next round should simply try again.
    async fn become_member(&self, joined: &Arc<JoinedHost>, own: &LocalHostConfig) -> Result<Promotion, ClusterError> {
        let client = &joined.store.client;
        let url = peer_url(own);

        // A gateway that was lost during its own promotion may still have an entry, which counts as a member.
        let view = joined.store.snapshot();
        let lost_gateways = view
            .hosts
            .iter()
            .filter(|(id, host)| !host.is_member && view.is_host_lost(id));
        let lost_gateways: Vec<&HostDocument> = lost_gateways.map(|(_, host)| &**host).collect();
        remove_incomplete_members(joined, &lost_gateways).await?;

        let members = client.members().await.map_err(membership_error)?;
        let is_listed = members.iter().any(|member| member.peer_urls.contains(&url));
        if !is_listed && missing_member_count(&joined.store.view.borrow(), members.len()) == 0 {
            // Skip the promotion: another host has just become the last Raft member needed, although its host
            // record does not show that yet.
            return Ok(Promotion::NotNeeded);
        }
        if let Err(error) = check_peer_ports(&members, &url).await {
            return Ok(Promotion::FailedLocally(error));
        }

        // The `NAME=URL` entries of `--initial-cluster`. A member has no name until it has started.
        let mut initial_cluster = Vec::new();
        let mut is_added = false;
        for member in members {
            let is_own = member.peer_urls.iter().any(|known| known.trim_end_matches('/') == url);
            let has_started = !member.name.is_empty();
            if !is_own {
                let name = if has_started { &member.name } else { &member.id };
                initial_cluster.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
            } else if has_started {
                // This host starts with an empty log, so it must not take over the ID of a member that has run.
                client.remove_member(&member.id).await.map_err(membership_error)?;
            } else {
                // An earlier, interrupted promotion already added this host to the member list.
                is_added = true;
            }
        }
        if !is_added && !add_member_if_vacant(joined, &url).await? {
            return Ok(Promotion::NotNeeded);
        }
        initial_cluster.push(format!("{}={url}", own.name));

        // Stop the relay first, since the member needs the client ports that it holds.
        let settings = self.member_settings(own, Some(initial_cluster.join(",")));
        self.stop_relay().await;
        if let Err(error) = self.store_control.set_role(StoreRole::Member(settings)).await {
            self.store_control.set_role(StoreRole::Stopped).await?;
            self.start_relay(joined).await?;
            return Ok(Promotion::FailedLocally(error));
        }

        joined.identity.update_config(|own| own.is_member = true)?;
        if let Some(running) = self.lock_tasks().as_ref() {
            running.is_member.send_replace(true);
        }
        tracing::info!("this host is now a store member");
        // The maintenance loop retries if this write fails.
        drop(write_host(client, &joined.identity.host_record(), HostWrite::Update).await);
        Ok(Promotion::Promoted)
    }

    /// Frees the place of a Raft member that has been down too long or was removed;
    /// [`Self::promote_if_needed`] then adds this host. Removal comes first because a new member counts
    /// towards the quorum before it catches up.
    pub(super) async fn replace_lost_member(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let view = joined.store.snapshot();
        let candidates = replaceable_members(&view, &joined.identity.id);
        if candidates.is_empty() {
            return Ok(());
        }

        let members = joined.store.client.members().await.map_err(membership_error)?;
        // Also replace a host that is recorded as a member but is not in the Raft member list, as happens
        // after an interrupted `leave` or a `member remove`.
        let is_due = |(id, host): &(&HostId, &HostDocument)| {
            let is_overdue = view.is_host_lost(id) && view.down_for(id) >= Some(self.settings.replace_member_after);
            is_overdue || members.iter().all(|member| member.name != host.name)
        };
        let Some((_, lost)) = candidates.into_iter().find(is_due) else {
            return Ok(());
        };

        self.remove_member(joined, &lost.name).await?;
        record_as_gateway(joined, lost).await?;
        tracing::warn!(host = lost.name, "this host replaces an unresponsive store member");
        Ok(())
    }

    /// Removes a Raft member that the cluster does not need, if that is up to this host: its own member, or as the
    /// leader that of a lost host. Does nothing if the hosts or members change while it decides.
    pub(super) async fn remove_surplus_member(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let view = joined.store.snapshot();
        let client = &joined.store.client;
        if !joined.identity.local_config().is_member || !has_surplus(&view) {
            return Ok(());
        }

        // Each member's role in Raft: leader, voter or learner.
        let standings = client.standings().await.map_err(membership_error)?;
        let chosen = surplus_member(
            &view,
            &standings,
            &joined.identity.id,
            self.settings.replace_member_after,
        );
        let Some(host) = chosen else { return Ok(()) };

        // The cached view may be outdated, so confirm the choice by a quorum read (ADR 24).
        let confirmed = joined
            .store
            .quorum_view()
            .await
            .map_err(|error| ClusterError::unavailable(error.chain()))?;
        let is_current = confirmed.hosts == view.hosts && confirmed.leases.keys().eq(view.leases.keys());
        if !is_current || client.standings().await.map_err(membership_error)? != standings {
            return Ok(());
        }

        tracing::info!(
            host = host.name,
            "removing a store member that the cluster does not need"
        );
        self.remove_member(joined, &host.name).await?;
        if host.id == joined.identity.id {
            return self.demote_to_proxy(joined).await;
        }
        record_as_gateway(joined, host).await
    }

    /// Demotes this host to gateway (store proxy) if its Raft member was replaced or has lost its data.
    pub(super) async fn demote_if_needed(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        if self.store_control.is_data_missing() {
            // Remove this Raft member: it lost its record of past votes with its data, so rejoining under the
            // same ID would be unsafe.
            joined.store.require_synced()?;
            self.remove_member(joined, &joined.identity.name()).await?;
        } else if !self.store_control.was_removed() {
            return Ok(());
        }
        tracing::warn!("the other members have removed this one: the host is a gateway now");
        self.demote_to_proxy(joined).await
    }

    /// Stops this host's Raft member after its removal from the cluster, and starts a proxy to the remaining members.
    pub(super) async fn demote_to_proxy(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        // Refresh the member list for the store proxy: a member may have just joined or changed address.
        self.refresh_members(joined)?;
        joined.identity.update_config(|own| own.is_member = false)?;
        joined.identity.dir.remove_file(CA_KEY_FILE)?;
        if let Some(running) = self.lock_tasks().as_ref() {
            running.is_member.send_replace(false);
        }
        if let Err(error) = self.store_control.set_role(StoreRole::Removed).await {
            tracing::warn!(reason = %error, "the data of the removed member was not set aside");
        }

        let has_relay = self
            .lock_tasks()
            .as_ref()
            .is_some_and(|running| running.relay.is_some());
        if has_relay {
            return Ok(());
        }
        self.start_relay(joined).await
    }

    /// Starts a relay, and gives it this host's clients.
    pub(super) async fn open_relay(&self, upstreams: &Arc<Upstreams>) -> Result<Relay, ClusterError> {
        let relay = Relay::start(upstreams);
        self.store_control.set_relay(Some(relay.handle.clone())).await?;
        Ok(relay)
    }

    async fn start_relay(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let relay = self.open_relay(&joined.upstreams).await?;
        if let Some(running) = self.lock_tasks().as_mut() {
            running.relay = Some(relay);
        }
        Ok(())
    }

    /// Stops the proxy to the cluster's store, so that a local store can bind the client ports.
    pub(super) async fn stop_relay(&self) {
        // Only opening the addresses can fail.
        drop(self.store_control.set_relay(None).await);
        if let Some(running) = self.lock_tasks().as_mut() {
            running.relay = None;
        }
    }

    /// Fetches the CA key, which members need to admit new hosts.
    async fn fetch_ca_key(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let _credentials = joined.identity.credentials.lock().await;
        if joined.identity.dir.ca_key_pair().is_some() {
            return Ok(());
        }
        let members = joined.store.view.borrow().members(&joined.identity.id);
        let mut last_error = ClusterError::unavailable("no host with a member of the store is known");
        for member in members {
            match joined.transport.dial(&member, PeerService::Joining).await {
                Ok(stream) => {
                    let granted: PemResponse = post_json(stream, GET_AUTHORITY_KEY, &(), RESPONSE_TIMEOUT).await?;
                    return joined.identity.dir.write(CA_KEY_FILE, &granted.text);
                }
                Err(error) => last_error = ClusterError::internal(&format!("calling {member}"), &error),
            }
        }
        Err(last_error)
    }

    /// Removes the member of this name from the store, and succeeds if there is none. If it is the only voter, the
    /// store promotes another member first, so this retries until [`REMOVE_MEMBER_TIMEOUT`].
    pub(super) async fn remove_member(&self, joined: &JoinedHost, name: &str) -> Result<(), ClusterError> {
        // Meanwhile the store may promote a learner even if that makes the number of voters even.
        self.odd_voters.store(false, Ordering::Relaxed);
        let started = Instant::now();
        let removed = loop {
            let removing = async {
                let members = joined.store.client.members().await?;
                match members.iter().find(|member| member.name == name) {
                    Some(member) => joined.store.client.remove_member(&member.id).await,
                    None => Ok(()),
                }
            };

            // When removing this host's own Raft member, the request may never get a response. So also finish
            // once the member learns of its removal from its peers.
            let own_removal = async {
                let is_own_member_removed = || name == joined.identity.name() && self.store_control.was_removed();
                while !is_own_member_removed() {
                    sleep(RETRY_INTERVAL).await;
                }
            };
            let result = tokio::select! {
                result = removing => result,
                () = own_removal => Ok(()),
            };

            match result {
                Ok(()) => break Ok(()),
                // Give up on timeout, or if all other hosts have left meanwhile, since the last member cannot
                // be removed.
                Err(error) if started.elapsed() > REMOVE_MEMBER_TIMEOUT || joined.store.snapshot().hosts.len() == 1 => {
                    break Err(membership_error(error));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };

        self.odd_voters.store(true, Ordering::Relaxed);
        removed
    }
}
