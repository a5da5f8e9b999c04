//! `up` and `join`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use berth_discovery::error_codes::{COMPARE_FAILED, KEY_EXISTS, KEY_NOT_FOUND};
use berth_sdk::{DeleteOptions, GetOptions, SetOptions};
use berth_wire::cluster::{DIRECTORY, HOSTS_KEY, JoinRequest};
use http::{HeaderName, Method};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::addresses::{first_address, is_local_address, resolve, with_port};
use super::local_keys::LocalKeys;
use super::maintenance::request_members;
use super::{Cluster, listen};
use crate::error::ClusterError;
use crate::identity::ca::{generate_ca, new_key};
use crate::identity::local_host::{CA_CERT_FILE, CA_KEY_FILE, FORMAT, HOST_PEM_FILE, LocalHostConfig};
use crate::identity::machine::describe;
use crate::identity::machine::now;
use crate::identity::random_id;
use crate::identity::token::{JoinToken, MAX_ADDRESSES};
use crate::membership::join::{
    Admission, AdmissionRequest, DEFAULT_CLUSTER_PORT, send_join_request, serve_challenge, source_address_for,
};
use crate::membership::roles::StoreRole;
use crate::membership::rotation::key_header;
use crate::state::commit::{write_error, write_host};
use crate::transport::tls::{PeerService, PeerTransport, fingerprint};
use berth_scheduler::keys::of as key;

/// The port of members for each other.
pub(super) const PEER_PORT: u16 = 2380;
/// How long a token lets hosts in.
const JOIN_TOKEN_TTL_SECS: u64 = 86_400;
/// How long the store may need after its start.
const STORE_START_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two tries.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

fn already_joined() -> ClusterError {
    ClusterError::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
    )
}

/// Makes the secret of the join token valid for a day from now. The write is conditional, so that it brings no revoked one back.
async fn renew_secret(store: &berth_sdk::EtcdClient, is_new: bool) -> Result<String, ClusterError> {
    let key = key("tokens", "join");
    let quorum = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    let deadline = Instant::now() + STORE_START_TIMEOUT;
    loop {
        let current = match store.get(&key, quorum).await {
            Ok(response) => Some(response.event.node.value.unwrap_or_default()),
            Err(error) if error.store_code() == Some(KEY_NOT_FOUND) => None,
            Err(error) => {
                return Err(ClusterError::unavailable(format!(
                    "the cluster's store: {}",
                    error.chain()
                )));
            }
        };
        let options = SetOptions {
            ttl: Some(JOIN_TOKEN_TTL_SECS),
            prev_exist: current.is_none().then_some(false),
            prev_value: current.clone(),
            ..SetOptions::default()
        };
        let secret = current.filter(|_| !is_new).map_or_else(random_id, Ok)?;
        match store.set(&key, &secret, &options).await {
            Ok(_) => return Ok(secret),
            // Another command has changed the secret meanwhile.
            Err(error)
                if Instant::now() < deadline
                    && matches!(
                        error.store_code(),
                        Some(KEY_NOT_FOUND | COMPARE_FAILED | KEY_EXISTS)
                    ) => {}
            Err(error) => return Err(write_error(&error)),
        }
    }
}

impl Cluster {
    /// Makes a cluster of which this host is the first. Its containers and keys stay as they are.
    ///
    /// # Errors
    /// When it belongs to one already, or has no address for others.
    pub async fn up(&self, listen_addr: &str, advertise_addr: &str) -> Result<String, ClusterError> {
        let _guard = self.change_lock.lock().await;
        if self.joined().is_some() {
            return Err(already_joined());
        }
        self.store_control.check_role_change()?;
        let addresses = resolve(listen_addr, advertise_addr, None, &self.settings.bridge).await?;
        let id = random_id()?;
        let own = LocalHostConfig {
            format: FORMAT,
            name: describe(String::new(), &self.settings.host_name, "", String::new(), 0).name,
            address: addresses.address,
            port: addresses.port,
            listen: addresses.listen,
            peer_port: PEER_PORT,
            is_member: true,
            key: random_id()? + &random_id()?,
            other_keys: Vec::new(),
            since: now(),
            peers: Vec::new(),
            is_fixed: !advertise_addr.is_empty(),
            id,
        };
        let listener = listen(&own).await?;
        let authority = generate_ca()?;
        let (secret, public) = new_key()?;
        self.dir.write(CA_CERT_FILE, &authority.certificate)?;
        self.dir.write(CA_KEY_FILE, &authority.key)?;
        let certificate = authority.sign(&own.id, &public)?;
        self.dir.write(HOST_PEM_FILE, &(secret + &certificate))?;
        let started = self.bootstrap(&own, listener).await;
        if started.is_err() {
            self.revert_to_standalone(StoreRole::Standalone).await?;
        }
        started.map(|()| own.id)
    }

    async fn bootstrap(&self, own: &LocalHostConfig, listener: TcpListener) -> Result<(), ClusterError> {
        let role = StoreRole::Member(self.member_settings(own, None));
        self.store_control.set_role(role).await?;
        self.clear_directory(own).await?;
        self.store_control.archive_saved_store()?;
        self.dir.set_host(own)?;
        self.start(own.clone(), Some(listener)).await?;
        self.announce_host().await?;
        self.wait_until_ready(own).await;
        self.store_control.advertise(self.advertised()).await
    }

    /// Until now any client could write the cluster's keys, such as the join token or a container, or let their parent expire.
    async fn clear_directory(&self, own: &LocalHostConfig) -> Result<(), ClusterError> {
        self.store_control.accept_hosts_keys(own.accepted_keys(), false);
        let store = self
            .store
            .clone()
            .with_header(HeaderName::from_static(HOSTS_KEY), key_header(&own.key)?);
        let cleared = async {
            let parent = DIRECTORY.rsplit_once('/').map_or(DIRECTORY, |(parent, _)| parent);
            let node = store.get(parent, GetOptions::default()).await?.event.node;
            let planted = if node.dir && node.expiration.is_none() {
                DIRECTORY
            } else {
                parent
            };
            let options = DeleteOptions {
                recursive: true,
                ..DeleteOptions::default()
            };
            store.delete(planted, &options).await
        };
        match cleared.await {
            Err(error) if error.store_code() != Some(KEY_NOT_FOUND) => {
                Err(ClusterError::internal("preparing the cluster's keys", &error))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Waits until this host sees itself among the hosts, with its lease: the next container may be placed here.
    async fn wait_until_ready(&self, own: &LocalHostConfig) -> bool {
        let Some(joined) = self.joined() else { return false };
        let mut view = joined.store.view.clone();
        let ready = view.wait_for(|view| view.is_ready(&own.id));
        let ready = tokio::time::timeout(STORE_START_TIMEOUT, ready).await;
        ready.is_ok_and(|ready| ready.is_ok())
    }

    /// Writes this host's document as soon as the store responds.
    async fn announce_host(&self) -> Result<(), ClusterError> {
        let Some(joined) = self.joined() else {
            return Ok(());
        };
        let started = Instant::now();
        loop {
            match write_host(&joined.store.client, &joined.identity.document(), true).await {
                Ok(()) => return Ok(()),
                Err(error) if started.elapsed() < STORE_START_TIMEOUT && error.may_pass() => {
                    sleep(RETRY_INTERVAL).await
                }
                Err(error) => return Err(ClusterError::internal("telling the store of this host", &error)),
            }
        }
    }

    /// This host belongs to no cluster, whatever was begun. All steps are tried; the first failure is returned, and all are logged.
    pub(super) async fn revert_to_standalone(&self, role: StoreRole) -> Result<(), ClusterError> {
        self.stop_relay().await;
        *self.running() = None;
        self.deadlines.send_modify(BTreeMap::clear);
        let steps = [
            self.store_control.pause_registration(false).await,
            self.dir.remove(),
            self.store_control.set_role(role).await,
            self.store_control.advertise(None).await,
        ];
        for error in steps.iter().filter_map(|step| step.as_ref().err()) {
            tracing::error!(%error, "the host could not go back to how it was");
        }
        steps.into_iter().collect::<Result<(), _>>().map_err(|error| {
            ClusterError::unavailable(format!(
                "this host belongs to no cluster now, but does not work on its own yet: {error}. Remove the cause and restart berth"
            ))
        })
    }

    /// A token for `berth join`. With `is_new` the present one is revoked.
    ///
    /// # Errors
    /// Without a cluster, or when its store does not respond.
    pub async fn token(&self, is_new: bool) -> Result<String, ClusterError> {
        let joined = self.joined().ok_or_else(not_joined)?;
        let secret = renew_secret(&joined.store.client, is_new).await?;
        let own = joined.identity.own();
        let mut addresses = joined.store.view.borrow().members(&own.id);
        if own.is_member {
            addresses.insert(0, crate::state::view::host_port(&own.address, own.port));
        }
        addresses.truncate(MAX_ADDRESSES);
        Ok(JoinToken {
            fingerprint: fingerprint(&joined.identity.dir)?,
            secret,
            addresses,
        }
        .encode())
    }

    /// Joins a cluster. Everything is checked before anything changes.
    ///
    /// # Errors
    /// What speaks against it, with the next step.
    pub async fn join(&self, request: &JoinRequest) -> Result<(), ClusterError> {
        let _guard = self.change_lock.lock().await;
        if self.joined().is_some() {
            return Err(already_joined());
        }
        self.store_control.check_role_change()?;
        self.store_control.check_gateway()?;
        self.dir.check_space()?;
        let token = read_token(request)?;
        LocalKeys::select(&self.store, &self.settings.services, request).await?;
        let other = first_address(&token.addresses).await;
        let addresses = resolve(
            &request.listen_addr,
            &request.advertise_addr,
            other,
            &self.settings.bridge,
        )
        .await?;
        let (secret, public_key) = new_key()?;
        let id = random_id()?;
        let host = describe(
            id,
            &self.settings.host_name,
            &self.settings.version,
            addresses.address,
            addresses.port,
        );
        let mut own = LocalHostConfig {
            format: FORMAT,
            listen: addresses.listen,
            peer_port: PEER_PORT,
            is_fixed: !request.advertise_addr.is_empty(),
            ..LocalHostConfig::default()
        };
        let listener = listen(&own).await?;
        let applicant = AdmissionRequest {
            secret: token.secret.clone(),
            public_key,
            password: random_id()?,
            peer_port: PEER_PORT,
            time: now(),
            host,
        };
        let admission = request_admission(&token, &applicant, &listener, other).await?;
        let written = self.dir.write(CA_CERT_FILE, &admission.authority);
        let written =
            written.and_then(|()| self.dir.write(HOST_PEM_FILE, &(secret + &admission.certificate)));
        own = LocalHostConfig {
            id: admission.host.id,
            name: admission.host.name,
            address: admission.host.address,
            port: admission.host.port,
            since: admission.host.since,
            key: admission.key,
            peers: admission.peers,
            ..own
        };
        let entered = match written {
            Ok(()) => self.complete_join(&own, listener, request).await,
            Err(error) => Err(error),
        };
        match entered {
            Ok(copied) => copied.map_err(|error| incomplete_copy(&error)),
            Err(error) => Err(self.abort_join(&own, &token.addresses, error).await),
        }
    }

    async fn abort_join(
        &self,
        own: &LocalHostConfig,
        members: &[String],
        error: ClusterError,
    ) -> ClusterError {
        let is_withdrawn = self.withdraw(own, members).await;
        let error = match self.revert_to_standalone(StoreRole::Standalone).await {
            Ok(()) => error,
            Err(also) => ClusterError::unavailable(format!("{error}; {also}")),
        };
        if is_withdrawn {
            return error;
        }
        ClusterError::unavailable(format!(
            "{error}. If the cluster lists this host all the same: berth hosts rm {}",
            own.name
        ))
    }

    /// The keys to copy, read when no client can write any more.
    async fn final_keys(&self, request: &JoinRequest) -> Result<LocalKeys, ClusterError> {
        if !LocalKeys::must_read(request) {
            return Ok(LocalKeys::default());
        }
        let endpoints = berth_sdk::parse_endpoints(&self.store_control.isolate().await?, None);
        let store = endpoints.and_then(|endpoints| self.store.with_members(endpoints));
        let store = store.map_err(|error| ClusterError::internal("calling this host's own store", &error))?;
        LocalKeys::select(&store, &self.settings.services, request).await
    }

    /// The inner result is that of copying the host's keys. The cluster knows the host by then, so it stays joined.
    async fn complete_join(
        &self,
        own: &LocalHostConfig,
        listener: TcpListener,
        request: &JoinRequest,
    ) -> Result<Result<(), ClusterError>, ClusterError> {
        check_members(&PeerTransport::open(self.dir.clone())?, &own.peers).await?;
        // The same address is about to lead to the cluster's store, where containers have other addresses.
        self.store_control.pause_registration(true).await?;
        let kept = self.final_keys(request).await?;
        self.store_control.set_role(StoreRole::Stopped).await?;
        self.store_control.archive_saved_store()?;
        self.dir.set_host(own)?;
        self.start(own.clone(), Some(listener)).await?;
        self.announce_host().await?;
        let copied = kept.copy_to(&self.store).await;
        self.store_control.advertise(self.advertised()).await?;
        // It is a host without a member, too; the upkeep tries again.
        if self.wait_until_ready(own).await
            && let Some(joined) = self.joined()
            && let Err(error) = self.promote_if_needed(&joined).await
        {
            tracing::warn!(
                reason = %error,
                "the store of this host stays a gateway for now"
            );
        }
        Ok(copied)
    }

    /// Takes back the admission of a host that could not join after all, through the hosts that have admitted it. False
    /// if that is not confirmed.
    async fn withdraw(&self, own: &LocalHostConfig, members: &[String]) -> bool {
        self.stop_agents().await;
        let Ok(transport) = PeerTransport::open(self.dir.clone()) else {
            return false;
        };
        // Without its document the host is not let in any more, so that goes last. Its lease expires.
        for kind in ["status", "hosts"] {
            let target = format!("/v2/keys{}", key(kind, &own.id));
            let deleted = request_members(
                &transport,
                &own.key,
                members,
                (Method::DELETE, &target),
                String::new(),
            )
            .await;
            if let (Err(error), "hosts") = (deleted, kind) {
                tracing::warn!(
                    reason = %error,
                    "the cluster still lists this host: berth hosts rm {}",
                    own.name
                );
                return false;
            }
        }
        true
    }
}

fn incomplete_copy(error: &ClusterError) -> ClusterError {
    ClusterError::unavailable(format!(
        "this host has joined the cluster, but not all its keys were written there ({error}). For the others: berth leave, which \
         brings its old store back, and join again"
    ))
}

/// The token of a request, with the addresses to ask.
fn read_token(request: &JoinRequest) -> Result<JoinToken, ClusterError> {
    let mut token = JoinToken::parse(&request.join_token)?;
    if !request.remote_addrs.is_empty() {
        token.addresses = request
            .remote_addrs
            .iter()
            .map(|text| with_port(text, DEFAULT_CLUSTER_PORT))
            .collect();
    }
    let is_here = |endpoint: &String| {
        let endpoint = endpoint.parse::<SocketAddr>().ok();
        endpoint.is_some_and(|endpoint| {
            endpoint.port() == DEFAULT_CLUSTER_PORT && is_local_address(&endpoint.ip().to_string())
        })
    };
    if request.listen_addr.is_empty() && !token.addresses.is_empty() && token.addresses.iter().all(is_here) {
        return Err(ClusterError::bad_request(
            "the token names only this host: run berth up on a host of the cluster, and use the line that it prints",
        ));
    }
    Ok(token)
}

/// The host that has admitted this one may have been reached at another address than the one that it advertises.
async fn check_members(transport: &PeerTransport, members: &[String]) -> Result<(), ClusterError> {
    for member in members {
        if transport.dial(member, PeerService::Joining).await.is_ok() {
            return Ok(());
        }
    }
    Err(ClusterError::unavailable(format!(
        "the cluster's members advertise addresses that this host does not reach ({}). Open those, or form the cluster with \
         berth up --advertise-addr ADDRESS",
        members.join(", ")
    )))
}

/// Asks to be admitted. Meanwhile both ports of this host serve the reachability check.
async fn request_admission(
    token: &JoinToken,
    applicant: &AdmissionRequest,
    listener: &TcpListener,
    other: Option<SocketAddr>,
) -> Result<Admission, ClusterError> {
    let bind_ip = listener.local_addr().map(|address| address.ip());
    let bind_ip = bind_ip.map_err(|error| ClusterError::internal("listening", &error))?;
    let mut peers = TcpListener::bind((bind_ip, applicant.peer_port)).await.ok();
    if let Some(Ok(towards)) = other.filter(|_| peers.is_none()).map(source_address_for) {
        // The store of this host usually listens on loopback. If it listens on all addresses, it passes the check itself.
        peers = TcpListener::bind((towards, applicant.peer_port)).await.ok();
    }
    let peer_challenge = async {
        match &peers {
            Some(peers) => serve_challenge(peers, &applicant.password).await,
            None => std::future::pending().await,
        }
    };
    let closed = || Err(ClusterError::unavailable("the port for other hosts was closed"));
    tokio::select! {
        admission = send_join_request(token, applicant) => admission,
        () = serve_challenge(listener, &applicant.password) => closed(),
        () = peer_challenge => closed(),
    }
}

pub(crate) fn not_joined() -> ClusterError {
    ClusterError::unavailable("This node is not part of a swarm")
}
