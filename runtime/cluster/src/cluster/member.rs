//! The store of this host as a member of the cluster's: becoming one, and leaving it.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_sdk::MembersError;
use berth_wire::cluster::HostDocument;
use berth_wire::etcd::Member;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::init_join::PEER_PORT;
use super::{Cluster, JoinedHost};
use crate::error::ClusterError;
use crate::identity::ca::TLS_SERVER_NAME;
use crate::identity::local_host::{CA_CERT_FILE, CA_KEY_FILE, ClusterDir, HOST_PEM_FILE, LocalHostConfig};
use crate::membership::join::{CA_KEY_PATH as GET_AUTHORITY_KEY, PemResponse};
use crate::membership::roles::{
    FailedPromotion, MemberSettings, StoreRole, replaceable_members, should_be_member, vacancies,
};
use crate::state::commit::write_host;
use crate::state::view::host_port;
use crate::transport::http::post_json;
use crate::transport::relay::Relay;
use crate::transport::tls::{CONNECT_TIMEOUT, PeerService};

/// Longest wait until the others have removed a member: another one may have to get a vote and to lead first.
const REMOVE_MEMBER_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two tries.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait for the authority's key.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

fn membership_error(error: MembersError) -> ClusterError {
    match error {
        MembersError::Refused { message, .. } => {
            ClusterError::unavailable(format!("the members of the cluster's store: {message}"))
        }
        MembersError::Unanswered(failures) => ClusterError::unavailable(format!(
            "the cluster's store has not confirmed the change of its members; the leader's log may say why: {}",
            failures.into_error().chain()
        )),
    }
}

/// Where the other members reach this one.
fn peer_url(own: &LocalHostConfig) -> String {
    format!("https://{}", host_port(&own.address, own.peer_port))
}

/// Removes the entries that these gateways have got in the store without becoming members. Each would fill a vacancy.
pub(super) async fn remove_incomplete_members(
    joined: &JoinedHost,
    gateways: &[&HostDocument],
) -> Result<(), ClusterError> {
    let view = joined.store.snapshot();
    let is_shared = |host: &HostDocument| {
        view.hosts
            .values()
            .any(|other| other.id != host.id && other.address == host.address)
    };
    let urls: Vec<String> = gateways
        .iter()
        .filter(|host| !is_shared(host))
        .map(|host| format!("https://{}", host_port(&host.address, PEER_PORT)))
        .collect();
    if urls.is_empty() {
        return Ok(());
    }
    for member in joined.store.client.members().await.map_err(membership_error)? {
        let is_named = member.name.is_empty() || gateways.iter().any(|host| host.name == member.name);
        if is_named && member.peer_urls.iter().any(|url| urls.contains(url)) {
            joined
                .store
                .client
                .remove_member(&member.id)
                .await
                .map_err(membership_error)?;
        }
    }
    Ok(())
}

/// A gateway stops serving while its member starts, so it first makes sure that it reaches another member.
async fn check_peer_ports(members: &[Member], own_url: &str) -> Result<(), ClusterError> {
    let urls = members
        .iter()
        .flat_map(|member| &member.peer_urls)
        .filter(|url| *url != own_url);
    let addresses: Vec<&str> = urls
        .filter_map(|url| Some(url.split_once("://")?.1.trim_end_matches('/')))
        .collect();
    for address in &addresses {
        if matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await,
            Ok(Ok(_))
        ) {
            return Ok(());
        }
    }
    Err(ClusterError::unavailable(format!(
        "it does not reach {}",
        addresses.join(" or ")
    )))
}

fn settings(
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
        ca_file: dir.path(CA_CERT_FILE),
        certificate_name: TLS_SERVER_NAME.to_owned(),
        ca_keys_file: dir.path(CA_KEY_FILE),
        odd_voters: Arc::clone(odd_voters),
    }
}

/// What the store of a host is when its process starts. `odd_voters` is that of [`Cluster::new`].
#[must_use]
pub fn role_of(data_dir: &Path, own: &LocalHostConfig, odd_voters: &Arc<AtomicBool>) -> StoreRole {
    if own.is_member {
        StoreRole::Member(settings(&ClusterDir::of(data_dir), own, None, odd_voters))
    } else {
        StoreRole::Stopped
    }
}

impl Cluster {
    /// What the store of a host is started with.
    pub(super) fn member_settings(
        &self,
        own: &LocalHostConfig,
        initial_cluster: Option<String>,
    ) -> MemberSettings {
        settings(&self.dir, own, initial_cluster, &self.odd_voters)
    }

    /// Makes the store of this host a member if the cluster wants one more. One change at a time: the caller sees to it.
    pub(super) async fn promote_if_needed(&self, joined: &Arc<JoinedHost>) -> Result<(), ClusterError> {
        let own = joined.identity.own();
        let is_wanted = !own.is_member && should_be_member(&joined.store.view.borrow(), &own.id);
        let last = *joined.promotion.borrow();
        if !is_wanted || last.is_some_and(FailedPromotion::is_recent) {
            return Ok(());
        }
        self.fetch_ca_key(joined).await?;
        let Err(error) = self.become_member(joined, &own).await? else {
            joined.promotion.send_replace(None);
            return Ok(());
        };
        tracing::warn!(reason = %error, "the store of this host cannot become a member; other gateways come first");
        joined.promotion.send_replace(Some(FailedPromotion::after(last)));
        let document = joined.identity.document();
        remove_incomplete_members(joined, &[&document]).await
    }

    /// The inner error is this host's fault, and the outer one the store's.
    async fn become_member(
        &self,
        joined: &Arc<JoinedHost>,
        own: &LocalHostConfig,
    ) -> Result<Result<(), ClusterError>, ClusterError> {
        let (url, view) = (peer_url(own), joined.store.snapshot());
        let lost = view
            .hosts
            .values()
            .filter(|host| !host.is_member && view.is_lost(&host.id));
        let lost: Vec<&HostDocument> = lost.map(AsRef::as_ref).collect();
        remove_incomplete_members(joined, &lost).await?;
        let members = joined.store.client.members().await.map_err(membership_error)?;
        let is_known = members.iter().any(|member| member.peer_urls.contains(&url));
        if !is_known && vacancies(&joined.store.view.borrow(), members.len()) == 0 {
            // Another host was faster, and has not updated its document yet.
            return Ok(Ok(()));
        }
        if let Err(error) = check_peer_ports(&members, &url).await {
            return Ok(Err(error));
        }
        let mut others = Vec::new();
        let mut is_added = false;
        for member in members {
            let is_own = member
                .peer_urls
                .iter()
                .any(|known| known.trim_end_matches('/') == url);
            if !is_own {
                let name = if member.name.is_empty() {
                    &member.id
                } else {
                    &member.name
                };
                others.extend(member.peer_urls.iter().map(|url| format!("{name}={url}")));
            } else if member.name.is_empty() {
                // An earlier try was cut short.
                is_added = true;
            } else {
                joined
                    .store
                    .client
                    .remove_member(&member.id)
                    .await
                    .map_err(membership_error)?;
            }
        }
        if !is_added {
            joined
                .store
                .client
                .add_member(std::slice::from_ref(&url))
                .await
                .map_err(membership_error)?;
        }
        others.push(format!("{}={url}", own.name));
        let settings = self.member_settings(own, Some(others.join(",")));
        self.stop_relay().await;
        if let Err(error) = self.store_control.set_role(StoreRole::Member(settings)).await {
            self.store_control.set_role(StoreRole::Stopped).await?;
            self.start_relay(joined).await?;
            return Ok(Err(error));
        }
        joined.identity.update_config(|own| own.is_member = true)?;
        if let Some(running) = self.running().as_ref() {
            running
                .member_address
                .send_replace(self.store_control.addresses().first().copied());
        }
        tracing::info!("the store of this host is a member of the cluster's now");
        // The upkeep tells it again if this fails.
        drop(write_host(&joined.store.client, &joined.identity.document(), false).await);
        Ok(Ok(()))
    }

    /// Replaces a member that has been silent for long, or was removed. That one is removed first: a new member counts
    /// towards the majority before it has caught up. [`Self::promote_if_needed`] does the rest.
    pub(super) async fn replace_lost_member(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let view = joined.store.snapshot();
        let candidates = replaceable_members(&view, &joined.identity.id);
        if candidates.is_empty() {
            return Ok(());
        }
        let members = joined.store.client.members().await.map_err(membership_error)?;
        // After an interrupted `leave` or a `member remove` only its document calls it a member.
        let is_due = |host: &&HostDocument| {
            view.is_lost(&host.id) && view.down_for(&host.id) >= Some(self.settings.replace_member_after)
                || members.iter().all(|member| member.name != host.name)
        };
        let Some(lost) = candidates.into_iter().find(is_due) else {
            return Ok(());
        };
        self.remove_member(joined, &lost.name).await?;
        let document = HostDocument {
            is_member: false,
            ..lost.clone()
        };
        let written = write_host(&joined.store.client, &document, false).await;
        written.map_err(|error| ClusterError::unavailable(error.chain()))?;
        tracing::warn!(
            host = lost.name,
            "this host takes the place of a silent one in the store"
        );
        Ok(())
    }

    /// Becomes a gateway when the others have replaced the member of this host, or its data is missing.
    pub(super) async fn step_down(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        if self.store_control.is_data_missing() {
            // The member has forgotten its votes, so it must not return under its id.
            joined.store.require_synced()?;
            self.remove_member(joined, &joined.identity.name()).await?;
        } else if !self.store_control.was_removed() {
            return Ok(());
        }
        tracing::warn!("the other members have removed this one: the host is a gateway now");
        self.become_gateway(joined).await
    }

    /// Stops the member of this host, which was removed from the store, and starts a relay.
    pub(super) async fn become_gateway(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        // The relay needs the members as they are now: one may have only just joined, or got another address.
        self.refresh_members(joined)?;
        joined.identity.update_config(|own| own.is_member = false)?;
        joined.identity.dir.remove_file(CA_KEY_FILE)?;
        if let Some(running) = self.running().as_ref() {
            running.member_address.send_replace(None);
        }
        if let Err(error) = self.store_control.set_role(StoreRole::Removed).await {
            tracing::warn!(reason = %error, "the data of the removed member was not set aside");
        }
        if self
            .running()
            .as_ref()
            .is_some_and(|running| running.relay.is_some())
        {
            return Ok(());
        }
        self.start_relay(joined).await
    }

    async fn start_relay(&self, joined: &JoinedHost) -> Result<(), ClusterError> {
        let relay = Relay::start(&self.store_control.addresses(), &joined.upstreams).await?;
        if let Some(running) = self.running().as_mut() {
            running.relay = Some(relay);
        }
        Ok(())
    }

    /// Frees the addresses for clients, for a store of this host.
    pub(super) async fn stop_relay(&self) {
        let relay = self.running().as_mut().and_then(|running| running.relay.take());
        if let Some(relay) = relay {
            relay.stop().await;
        }
    }

    /// Members take hosts in, and need the authority's key for that.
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
                    let granted: PemResponse =
                        post_json(stream, GET_AUTHORITY_KEY, &(), RESPONSE_TIMEOUT).await?;
                    return joined.identity.dir.write(CA_KEY_FILE, &granted.text);
                }
                Err(error) => last_error = ClusterError::internal(&format!("calling {member}"), &error),
            }
        }
        Err(last_error)
    }

    /// Removes a member from the store. If it is the only voter, another one gets a vote first.
    pub(super) async fn remove_member(&self, joined: &JoinedHost, name: &str) -> Result<(), ClusterError> {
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
            // A member that removes itself may not see the commit, and then responds to nothing. The others tell it.
            let is_removed = async {
                while name != joined.identity.name() || !self.store_control.was_removed() {
                    sleep(RETRY_INTERVAL).await;
                }
            };
            let result = tokio::select! {
                result = removing => result,
                () = is_removed => Ok(()),
            };
            match result {
                Ok(()) => break Ok(()),
                // The other hosts may have left meanwhile, and the only member cannot be removed.
                Err(error)
                    if started.elapsed() > REMOVE_MEMBER_TIMEOUT
                        || joined.store.snapshot().hosts.len() == 1 =>
                {
                    break Err(membership_error(error));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };
        self.odd_voters.store(true, Ordering::Relaxed);
        removed
    }
}
