//! `up` and `join`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use berth_sdk::{GetOptions, SetOptions};
use berth_wire::cluster::JoinRequest;
use berth_wire::etcd::Node;
use http::Method;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use super::place::{first_address, place, with_port};
use super::upkeep::request_members;
use super::{Cluster, listen, random_word};
use crate::agent::{now, write_host};
use crate::authority::{create, new_key};
use crate::join::{Admission, Applicant, PORT, address_towards, apply, describe, say};
use crate::own_host::{AUTHORITY, AUTHORITY_KEY, FORMAT, IDENTITY, OwnHost};
use crate::refusal::Refusal;
use crate::roles::StoreRole;
use crate::token::{MOST_ADDRESSES, Token};
use crate::ways::{Purpose, Ways, fingerprint};
use berth_scheduler::keys::of as key;

/// The port of members for each other.
const PEER_PORT: u16 = 2380;
/// How long a token lets hosts in.
const TOKEN_TIME: u64 = 86_400;
/// How long the store may need after its start.
const STORE_START: Duration = Duration::from_secs(10);
/// Pause between two tries.
const PAUSE: Duration = Duration::from_millis(50);
/// Names of keys in a refusal.
const NAMED: usize = 5;

fn is_in_one() -> Refusal {
    Refusal::unavailable(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one.",
    )
}

impl Cluster {
    /// Makes a cluster of which this host is the first. Its containers and keys stay as they are.
    ///
    /// # Errors
    /// When it belongs to one already, or has no address for others.
    pub async fn up(&self, listen_addr: &str, advertise_addr: &str) -> Result<String, Refusal> {
        let _changing = self.changing.lock().await;
        if self.active().is_some() {
            return Err(is_in_one());
        }
        let place = place(listen_addr, advertise_addr, None, &self.settings.bridge).await?;
        let id = random_word()?;
        let own = OwnHost {
            format: FORMAT,
            name: describe(String::new(), &self.settings.host_name, "", String::new(), 0).name,
            address: place.address,
            port: place.port,
            listen: place.listen,
            peer_port: PEER_PORT,
            is_member: true,
            key: random_word()? + &random_word()?,
            since: now(),
            entrances: Vec::new(),
            is_told: !advertise_addr.is_empty(),
            id,
        };
        let listener = listen(&own).await?;
        let authority = create()?;
        let (secret, public) = new_key()?;
        self.folder.write(AUTHORITY, &authority.certificate)?;
        self.folder.write(AUTHORITY_KEY, &authority.key)?;
        let certificate = authority.sign(&own.id, &public)?;
        self.folder.write(IDENTITY, &(secret + &certificate))?;
        let begun = self.found(&own, listener).await;
        if begun.is_err() {
            self.fall_back(StoreRole::Alone).await;
        }
        begun.map(|()| own.id)
    }

    async fn found(&self, own: &OwnHost, listener: TcpListener) -> Result<(), Refusal> {
        let role = StoreRole::Member(self.member_settings(own, None));
        self.half.change(role).await?;
        self.half.retire_saved_store()?;
        self.folder.set_host(own)?;
        self.begin(own.clone(), Some(listener)).await?;
        self.announce_host().await?;
        self.is_seen(own).await;
        self.half.advertise(self.advertised()).await
    }

    /// Waits until this host sees itself among the hosts, with its lease: the next container may be placed here.
    async fn is_seen(&self, own: &OwnHost) -> bool {
        let Some(active) = self.active() else { return false };
        let mut view = active.view.clone();
        let seen = view.wait_for(|view| view.is_ready(&own.id));
        let seen = tokio::time::timeout(STORE_START, seen).await;
        seen.is_ok_and(|seen| seen.is_ok())
    }

    /// Has the store know this host, as soon as it answers.
    async fn announce_host(&self) -> Result<(), Refusal> {
        let Some(active) = self.active() else {
            return Ok(());
        };
        let begun = Instant::now();
        loop {
            match write_host(&active.store, &active.document(), true).await {
                Ok(()) => return Ok(()),
                Err(error) if begun.elapsed() < STORE_START && error.may_pass() => sleep(PAUSE).await,
                Err(error) => return Err(Refusal::failed("telling the store of this host", &error)),
            }
        }
    }

    /// This host belongs to no cluster, whatever was begun.
    pub(super) async fn fall_back(&self, role: StoreRole) {
        self.stop_relay().await;
        *self.running() = None;
        self.deadlines.send_modify(BTreeMap::clear);
        for failed in [
            self.folder.remove(),
            self.half.change(role).await,
            self.half.advertise(None).await,
        ]
        .into_iter()
        .filter_map(Result::err)
        {
            tracing::error!(error = failed.message, "the host could not go back to how it was");
        }
    }

    /// A token for `berth join`. With `is_new` the present one lets nobody in any more.
    ///
    /// # Errors
    /// Without a cluster, or when its store does not answer.
    pub async fn token(&self, is_new: bool) -> Result<String, Refusal> {
        let active = self.active().ok_or_else(not_in_one)?;
        let (key, away) = (key("tokens", "join"), |error: berth_sdk::SdkError| {
            Refusal::unavailable(format!("the cluster's store: {}", error.chain()))
        });
        let known = match active.store.get(&key, GetOptions::default()).await {
            Ok(answer) => answer.event.node.value.filter(|_| !is_new),
            Err(error) if error.store_code().is_some() => None,
            Err(error) => return Err(away(error)),
        };
        // Whoever has it may use it for a day from now.
        let secret = known.map_or_else(random_word, Ok)?;
        let options = SetOptions {
            ttl: Some(TOKEN_TIME),
            ..SetOptions::default()
        };
        active.store.set(&key, &secret, &options).await.map_err(away)?;
        let own = active.own();
        let mut addresses = active.view.borrow().members(&own.id);
        if own.is_member {
            addresses.insert(0, crate::state::place(&own.address, own.port));
        }
        addresses.truncate(MOST_ADDRESSES);
        Ok(Token {
            fingerprint: fingerprint(&active.folder)?,
            secret,
            addresses,
        }
        .text())
    }

    /// Joins a cluster. Everything is checked before anything changes.
    ///
    /// # Errors
    /// What speaks against it, with the next step.
    pub async fn join(&self, request: &JoinRequest) -> Result<(), Refusal> {
        let _changing = self.changing.lock().await;
        if self.active().is_some() {
            return Err(is_in_one());
        }
        let mut token = Token::read(&request.join_token)?;
        if !request.remote_addrs.is_empty() {
            token.addresses = request
                .remote_addrs
                .iter()
                .map(|text| with_port(text, PORT))
                .collect();
        }
        let kept = self.own_keys(request).await?;
        let other = first_address(&token.addresses).await;
        let place = place(
            &request.listen_addr,
            &request.advertise_addr,
            other,
            &self.settings.bridge,
        )
        .await?;
        let (secret, public_key) = new_key()?;
        let id = random_word()?;
        let host = describe(
            id,
            &self.settings.host_name,
            &self.settings.version,
            place.address,
            place.port,
        );
        let mut own = OwnHost {
            format: FORMAT,
            listen: place.listen,
            peer_port: PEER_PORT,
            is_told: !request.advertise_addr.is_empty(),
            ..OwnHost::default()
        };
        let listener = listen(&own).await?;
        let applicant = Applicant {
            secret: token.secret.clone(),
            public_key,
            password: random_word()?,
            peer_port: PEER_PORT,
            time: now(),
            host,
        };
        let admission = ask_in(&token, &applicant, &listener, other).await?;
        self.folder.write(AUTHORITY, &admission.authority)?;
        self.folder.write(IDENTITY, &(secret + &admission.certificate))?;
        own = OwnHost {
            id: admission.host.id,
            name: admission.host.name,
            address: admission.host.address,
            port: admission.host.port,
            since: admission.host.since,
            key: admission.key,
            entrances: admission.entrances,
            ..own
        };
        let begun = self.enter(&own, listener, kept).await;
        if begun.is_err() {
            self.withdraw(&own, &token.addresses).await;
            self.fall_back(StoreRole::Alone).await;
        }
        begun
    }

    async fn enter(
        &self,
        own: &OwnHost,
        listener: TcpListener,
        kept: BTreeMap<String, Node>,
    ) -> Result<(), Refusal> {
        check_members(&Ways::open(self.folder.clone())?, &own.entrances).await?;
        self.half.change(StoreRole::Nothing).await?;
        self.half.retire_saved_store()?;
        self.folder.set_host(own)?;
        self.begin(own.clone(), Some(listener)).await?;
        self.announce_host().await?;
        self.copy_keys(kept).await?;
        self.half.advertise(self.advertised()).await?;
        // It is a host without a member, too; the upkeep tries again.
        if self.is_seen(own).await
            && let Some(active) = self.active()
            && let Err(refusal) = self.settle_role(&active).await
        {
            tracing::warn!(
                reason = refusal.message,
                "the store of this host stays a gateway for now"
            );
        }
        Ok(())
    }

    /// Takes back the admission of a host that could not join after all, through the hosts that have admitted it.
    async fn withdraw(&self, own: &OwnHost, members: &[String]) {
        self.stop_agents().await;
        let Ok(ways) = Ways::open(self.folder.clone()) else {
            return;
        };
        // Without its document the host is not let in any more, so that goes last. Its lease expires.
        for kind in ["status", "hosts"] {
            let target = format!("/v2/keys{}", key(kind, &own.id));
            let deleted =
                request_members(&ways, &own.key, members, (Method::DELETE, &target), String::new()).await;
            if let (Err(error), "hosts") = (deleted, kind) {
                tracing::warn!(
                    reason = error.message,
                    "the cluster still lists this host: berth hosts rm {}",
                    own.name
                );
            }
        }
    }

    /// The keys of this host's own store that are to be written to the cluster's. What engines register comes by itself.
    async fn own_keys(&self, request: &JoinRequest) -> Result<BTreeMap<String, Node>, Refusal> {
        let options = GetOptions {
            recursive: true,
            ..GetOptions::default()
        };
        let mut found = BTreeMap::new();
        match self.store.get("/", options).await {
            Ok(answer) => collect(answer.event.node, &self.settings.services, &mut found),
            Err(error) => {
                return Err(Refusal::failed(
                    "reading the keys of this host's own store",
                    &error,
                ));
            }
        }
        if request.keep_keys {
            return Ok(found);
        }
        if !found.is_empty() && !request.drop_keys {
            let named: Vec<&str> = found.keys().take(NAMED).map(String::as_str).collect();
            return Err(Refusal::wrong(format!(
                "the store of this host has {} keys of its own ({}{}), and will be the cluster's. Join with --keep-keys to write \
                 them there, where they are free, or with --drop-keys to leave them behind: berth leave brings them back",
                found.len(),
                named.join(", "),
                if found.len() > NAMED { ", …" } else { "" }
            )));
        }
        Ok(BTreeMap::new())
    }

    async fn copy_keys(&self, kept: BTreeMap<String, Node>) -> Result<(), Refusal> {
        for (key, node) in kept {
            let options = SetOptions {
                prev_exist: Some(false),
                ttl: node
                    .ttl
                    .and_then(|ttl| u64::try_from(ttl).ok())
                    .filter(|ttl| *ttl > 0),
                ..SetOptions::default()
            };
            match self
                .store
                .set(&key, &node.value.unwrap_or_default(), &options)
                .await
            {
                Err(error) if error.store_code().is_none() => {
                    return Err(Refusal::failed(
                        "writing this host's keys to the cluster's store",
                        &error,
                    ));
                }
                Err(_) => tracing::warn!(key, "the cluster has this key already: it keeps its value"),
                Ok(_) => {}
            }
        }
        Ok(())
    }
}

/// The host that has admitted this one may have been reached at another address than the one that it advertises.
async fn check_members(ways: &Ways, members: &[String]) -> Result<(), Refusal> {
    for member in members {
        if ways.call(member, Purpose::Joining).await.is_ok() {
            return Ok(());
        }
    }
    Err(Refusal::unavailable(format!(
        "the cluster's members advertise addresses that this host does not reach ({}). Open those, or form the cluster with \
         berth up --advertise-addr ADDRESS",
        members.join(", ")
    )))
}

/// Asks to be taken in. Meanwhile both ports of this host answer whoever tries whether it is reached.
async fn ask_in(
    token: &Token,
    applicant: &Applicant,
    listener: &TcpListener,
    other: Option<SocketAddr>,
) -> Result<Admission, Refusal> {
    let everywhere = listener.local_addr().map(|address| address.ip());
    let everywhere = everywhere.map_err(|error| Refusal::failed("listening", &error))?;
    let mut peers = TcpListener::bind((everywhere, applicant.peer_port)).await.ok();
    if let Some(Ok(towards)) = other.filter(|_| peers.is_none()).map(address_towards) {
        // The store of this host listens on its loopback as a rule. If it does so everywhere, that is an answer, too.
        peers = TcpListener::bind((towards, applicant.peer_port)).await.ok();
    }
    let says_at_peers = async {
        match &peers {
            Some(peers) => say(peers, &applicant.password).await,
            None => std::future::pending().await,
        }
    };
    let closed = || Err(Refusal::unavailable("the port for other hosts was closed"));
    tokio::select! {
        admission = apply(token, applicant) => admission,
        () = say(listener, &applicant.password) => closed(),
        () = says_at_peers => closed(),
    }
}

pub(crate) fn not_in_one() -> Refusal {
    Refusal::unavailable("This node is not part of a swarm")
}

/// All files below a node but those that engines write.
fn collect(node: Node, services: &str, found: &mut BTreeMap<String, Node>) {
    if Path::new(&node.key).starts_with(services) && services.len() > 1 {
        return;
    }
    let (mut node, mut nodes) = (node, Vec::new());
    std::mem::swap(&mut node.nodes, &mut nodes);
    if node.value.is_some() && !node.dir {
        found.insert(node.key.clone(), node);
    }
    for node in nodes {
        collect(node, services, found);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_engines_are_nobodys_own() {
        let file = |key: &str| Node {
            key: key.to_owned(),
            value: Some("x".to_owned()),
            ..Node::default()
        };
        let root = Node {
            dir: true,
            nodes: vec![
                file("/a"),
                Node {
                    key: "/services".to_owned(),
                    dir: true,
                    nodes: vec![file("/services/web/80-tcp")],
                    ..Node::default()
                },
                Node {
                    key: "/services2".to_owned(),
                    dir: true,
                    nodes: vec![file("/services2/b")],
                    ..Node::default()
                },
            ],
            ..Node::default()
        };
        let mut found = BTreeMap::new();
        collect(root, "/services", &mut found);
        assert_eq!(found.into_keys().collect::<Vec<_>>(), ["/a", "/services2/b"]);
    }
}
