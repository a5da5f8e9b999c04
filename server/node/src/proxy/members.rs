//! The members that a gateway knows: which are tried, which failed, and who is new.

use crate::bootstrap::{self};
use crate::config::InitialMember;
use crate::error::NodeError;
use crate::peers::{fetch_cluster_info, wire};
use crate::proxy::ProxyConfig;
use crate::proxy::upstream::Upstream;
use crate::random::random;
use crate::tls::{ClientTls, ClientTlsSettings, NamedFile, Port, Setting, Tls};
use crate::v2::X_ETCD_CLUSTER_ID;
use berth_wire::etcd::{Member, MembersBody};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// One question for the list of members takes no longer.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// A list of members is not longer than this, by far.
const MAX_LIST_BYTES: usize = 256 << 10;
/// Members that are tracked; a list of more is cut.
const MAX_MEMBERS: usize = 64;
/// Until the list was seen once it is asked for this often.
const STARTUP_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// And for so many further looks, while a member in it has not told where clients reach it: it may have been started just now,
/// or never.
const MAX_STARTUP_REFRESHES: u32 = 60;

/// What is kept of the members between two lives, as etcd's proxy does.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedPeerUrls {
    #[serde(rename = "PeerURLs")]
    peer_urls: Vec<String>,
}

/// A member that requests go to.
#[derive(Debug, Clone)]
struct Endpoint {
    url: String,
    /// It failed, and is not tried until then.
    retry_at: Option<Instant>,
}

/// The members.
#[derive(Debug)]
pub(super) struct Members {
    endpoints: Mutex<Vec<Endpoint>>,
    /// The id of their cluster, as answers name it.
    cluster: Mutex<Option<HeaderValue>>,
    /// Where other members reach them, for when no endpoint answers.
    peer_urls: Mutex<Vec<String>>,
    pub(super) upstream: Arc<Upstream>,
    /// The URLs of unhealthy members, while another one is healthy.
    pub(super) ejected: watch::Sender<BTreeSet<String>>,
    /// Members at their URLs for each other, for etcd's, which tell there by HTTP.
    peers: Arc<Upstream>,
    /// For Berth's, which tell there by their own words; none without a certificate.
    peer_tls: Option<Arc<Tls>>,
    failure_wait: Duration,
    interval: Duration,
    state_file: Option<PathBuf>,
}

impl Members {
    pub(super) async fn new(config: &ProxyConfig) -> Result<Members, NodeError> {
        let (endpoints, peer_urls) = initial_urls(config).await?;
        let (dial, write, read) = (config.dial_timeout, config.write_timeout, config.read_timeout);
        let upstream = Upstream::new(dial, write, read, ClientTls::open(config.tls.members.clone())?);
        let peers = &config.tls.peers;
        let named = |path: &Option<PathBuf>, setting| {
            let flag = Port::Peers.flag(setting);
            path.clone().map(|path| NamedFile { flag, path })
        };
        let peer_client_tls = ClientTlsSettings {
            ca: named(&peers.trusted_ca, Setting::TrustedCa),
            cert: named(&peers.cert, Setting::Cert),
            key: named(&peers.key, Setting::Key),
        };
        let peer_tls = match peers.cert {
            Some(_) => Some(Arc::new(Tls::open(Port::Peers, peers.clone())?)),
            None => None,
        };
        let members = Members {
            endpoints: Mutex::default(),
            cluster: Mutex::default(),
            ejected: watch::Sender::default(),
            peer_urls: Mutex::new(peer_urls),
            upstream: Arc::new(upstream),
            peers: Arc::new(Upstream::new(
                dial,
                write,
                read,
                ClientTls::open(peer_client_tls)?,
            )),
            peer_tls,
            failure_wait: config.failure_wait,
            interval: config.refresh_interval,
            state_file: config.state_file.clone(),
        };
        members.set(endpoints);
        Ok(members)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Endpoint>> {
        self.endpoints.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All URLs, for people.
    pub(super) fn urls(&self) -> Vec<String> {
        self.lock().iter().map(|endpoint| endpoint.url.clone()).collect()
    }

    /// The URLs of the members that are tried now, in their order.
    pub(super) fn available(&self) -> Vec<String> {
        let now = Instant::now();
        let endpoints = self.lock();
        let ready = endpoints.iter().filter(|endpoint| {
            endpoint.retry_at.is_none_or(|retry_at| retry_at <= now)
                && !self.ejected.borrow().contains(&endpoint.url)
        });
        ready.map(|endpoint| endpoint.url.clone()).collect()
    }

    /// Resolves when the connections to a member are to be closed.
    pub(super) fn until_ejected(&self, url: &str) -> impl Future<Output = ()> + Send + Sync + use<> {
        let (mut ejected, url) = (self.ejected.subscribe(), url.to_owned());
        async move { while !ejected.borrow_and_update().contains(&url) && ejected.changed().await.is_ok() {} }
    }

    /// A member did not answer.
    pub(super) fn mark_failed(&self, url: &str) {
        let retry_at = Instant::now() + self.failure_wait;
        for endpoint in self.lock().iter_mut().filter(|endpoint| endpoint.url == url) {
            endpoint.retry_at = Some(retry_at);
        }
    }

    /// Takes a list of URLs, in an order of its own; what is known of those that were there stays.
    fn set(&self, urls: Vec<String>) {
        let mut fresh: Vec<Endpoint> = Vec::new();
        for url in urls.into_iter().take(MAX_MEMBERS) {
            let url = url.trim_end_matches('/').to_owned();
            if !is_valid_endpoint(&url) {
                tracing::warn!(
                    url,
                    "a member is left out: it is not http://HOST:PORT or https://HOST:PORT"
                );
                continue;
            }
            if fresh.iter().all(|endpoint| endpoint.url != url) {
                let retry_at = None;
                fresh.push(Endpoint { url, retry_at });
            }
        }
        shuffle(&mut fresh);
        let mut endpoints = self.lock();
        let same = |known: &[Endpoint]| {
            known.len() == fresh.len()
                && known
                    .iter()
                    .all(|known| fresh.iter().any(|new| new.url == known.url))
        };
        // The order stays too while the members do: their connections are open.
        if same(&endpoints) {
            return;
        }
        for endpoint in &mut fresh {
            let known = endpoints.iter().find(|known| known.url == endpoint.url);
            endpoint.retry_at = known.and_then(|known| known.retry_at);
        }
        let list: Vec<&str> = fresh.iter().map(|endpoint| endpoint.url.as_str()).collect();
        tracing::info!(members = list.join(","), "requests go to these members");
        let urls: Vec<String> = fresh.iter().map(|endpoint| endpoint.url.clone()).collect();
        self.upstream.keep_only(&urls);
        *endpoints = fresh;
    }

    /// Whether an answer comes from the cluster that the gateway serves, as far as it tells.
    fn matches_cluster_id(&self, headers: &HeaderMap) -> bool {
        let expected = self.cluster.lock().unwrap_or_else(PoisonError::into_inner);
        let reported = headers.get(X_ETCD_CLUSTER_ID);
        expected.is_none() || reported.is_none() || *expected == reported.cloned()
    }

    /// Whether an answer may be given to a client. A member that was restored from a backup is one of another cluster: what it
    /// answers is old, and what is written there is lost. It counts as failed, unless it is what is left.
    pub(super) async fn accepts_response(&self, url: &str, headers: &HeaderMap) -> bool {
        if self.matches_cluster_id(headers) {
            return true;
        }
        self.refresh().await;
        let matches = self.matches_cluster_id(headers);
        if !matches {
            tracing::warn!(
                member = url,
                "a member belongs to another cluster: nothing is asked of it"
            );
            self.mark_failed(url);
        }
        matches
    }

    /// The same for a member whose answers the gateway will not see: it is asked before.
    pub(super) async fn serves_cluster(&self, url: &str) -> bool {
        let Some((headers, _)) = fetch_members(&self.upstream, url, "/v2/members").await else {
            self.mark_failed(url);
            return false;
        };
        self.accepts_response(url, &headers).await
    }

    /// Asks one after the other for the list of members. None if nobody told of use; else whether it was all. Members of another
    /// cluster count when nobody else answers.
    async fn refresh(&self) -> Option<bool> {
        let mut other = None;
        for url in self.urls() {
            let Ok(Some((headers, members))) =
                timeout(LIST_TIMEOUT, fetch_members(&self.upstream, &url, "/v2/members")).await
            else {
                continue;
            };
            if self.matches_cluster_id(&headers) {
                return self.update_from_response(&headers, members);
            }
            other.get_or_insert((headers, members));
        }
        if let Some((headers, members)) = other {
            return self.update_from_response(&headers, members);
        }
        let peer_urls = self
            .peer_urls
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        for url in peer_urls {
            if let Ok(info) = fetch_cluster_info(&url, self.peer_tls.as_ref()).await {
                let members = info.members.into_iter().map(|member| Member {
                    id: format!("{:x}", member.id),
                    name: member.name,
                    peer_urls: member.peer_urls,
                    client_urls: member.client_urls,
                });
                return self.update(members.collect());
            }
            // A member of etcd itself tells on its port for members, by HTTP.
            if let Ok(Some((_, members))) =
                timeout(LIST_TIMEOUT, fetch_members(&self.peers, &url, "/members")).await
            {
                return self.update(members);
            }
        }
        None
    }

    fn update_from_response(&self, headers: &HeaderMap, members: Vec<Member>) -> Option<bool> {
        let cluster = headers.get(X_ETCD_CLUSTER_ID).cloned();
        *self.cluster.lock().unwrap_or_else(PoisonError::into_inner) = cluster;
        self.update(members)
    }

    /// Takes what a member told, and says whether all were in it. Who has told no URL yet cannot be reached.
    fn update(&self, members: Vec<Member>) -> Option<bool> {
        let clients: Vec<String> = members
            .iter()
            .flat_map(|member| member.client_urls.clone())
            .collect();
        if clients.is_empty() {
            return None;
        }
        let complete = members.iter().all(|member| !member.client_urls.is_empty());
        let peers: Vec<String> = members.into_iter().flat_map(|member| member.peer_urls).collect();
        self.set(clients);
        let mut known = self.peer_urls.lock().unwrap_or_else(PoisonError::into_inner);
        let saved = self.state_file.as_ref().is_none_or(|file| file.exists());
        if !peers.is_empty() && (*known != peers || !saved) {
            known.clone_from(&peers);
            drop(known);
            self.save_peer_urls(SavedPeerUrls { peer_urls: peers });
        }
        Some(complete)
    }

    /// The list for the next start. Without it that goes by the flags.
    fn save_peer_urls(&self, saved: SavedPeerUrls) {
        let Some(file) = &self.state_file else { return };
        let temp_path = file.with_extension("tmp");
        let written = file
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| std::fs::write(&temp_path, serde_json::to_vec(&saved).unwrap_or_default()))
            .and_then(|()| std::fs::rename(&temp_path, file));
        if let Err(error) = written {
            tracing::warn!(%error, file = %file.display(), "the members are not kept for the next start");
        }
    }
}

/// What settings, records, a directory or an earlier life tell of the members: URLs for clients, and those for each other.
async fn initial_urls(config: &ProxyConfig) -> Result<(Vec<String>, Vec<String>), NodeError> {
    let saved = config
        .state_file
        .as_ref()
        .and_then(|file| std::fs::read(file).ok());
    // One that cannot be read is made anew.
    let saved: SavedPeerUrls = saved
        .and_then(|saved| serde_json::from_slice(&saved).ok())
        .unwrap_or_default();
    let has_saved = !saved.peer_urls.is_empty();
    let mut endpoints = config.endpoints.clone();
    let peer_urls_of = |members: &[InitialMember]| -> Vec<String> {
        members
            .iter()
            .flat_map(|member| member.peer_urls.clone())
            .collect()
    };
    let mut peer_urls = peer_urls_of(&config.initial_cluster);
    if let Some(srv) = &config.discovery_srv {
        match srv.gateway_urls().await {
            Ok((clients, members)) => {
                endpoints.extend(clients);
                peer_urls.extend(members);
            }
            Err(error) if has_saved => {
                tracing::warn!(%error, "going on with the members of the last time");
            }
            Err(error) => return Err(error.into()),
        }
    }
    if let Some((url, proxy)) = config.discovery.as_ref().filter(|_| !has_saved) {
        peer_urls.extend(peer_urls_of(&bootstrap::watch(url, proxy.as_deref()).await?));
    }
    if has_saved {
        peer_urls = saved.peer_urls;
    }
    Ok((endpoints, peer_urls))
}

/// The list as a member has it, behind the headers of its answer. The port for clients gives a document with it, that for members the list itself.
async fn fetch_members(upstream: &Arc<Upstream>, url: &str, path: &str) -> Option<(HeaderMap, Vec<Member>)> {
    let (_, address) = wire::split_url(url)?;
    let request = Request::builder()
        .uri(path)
        .header(header::HOST, address)
        .body(Full::new(Bytes::new()))
        .ok()?;
    let response = match upstream.send(url, request).await {
        Ok(response) => response,
        Err(failure) => {
            tracing::debug!(
                member = url,
                error = &failure as &dyn std::error::Error,
                "no list of members"
            );
            return None;
        }
    };
    if response.status() != StatusCode::OK {
        return None;
    }
    let (head, body) = response.into_parts();
    let body = Limited::new(body, MAX_LIST_BYTES).collect().await.ok()?;
    let body = body.to_bytes();
    let document = serde_json::from_slice(&body).map(|MembersBody { members }| members);
    let members = document.or_else(|_| serde_json::from_slice(&body)).ok()?;
    Some((head.headers, members))
}

/// Looks at the list again and again, more often until it was seen once.
pub(super) async fn track(members: Arc<Members>) {
    let (mut initialized, mut attempts) = (false, 0);
    loop {
        match members.refresh().await {
            Some(false) if attempts < MAX_STARTUP_REFRESHES => attempts += 1,
            Some(_) => initialized = true,
            None => {}
        }
        let pause = if initialized {
            members.interval
        } else {
            STARTUP_REFRESH_INTERVAL.min(members.interval)
        };
        tokio::time::sleep(pause.max(Duration::from_millis(100))).await;
    }
}

/// Whether it is a scheme, a host and a port, and nothing else.
fn is_valid_endpoint(url: &str) -> bool {
    let address = wire::split_url(url).and_then(|(_, address)| address.rsplit_once(':'));
    address.is_some_and(|(host, port)| {
        !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok_and(|port| port != 0)
    })
}

/// Not all gateways go to the same member first.
fn shuffle(endpoints: &mut [Endpoint]) {
    for last in (1..endpoints.len()).rev() {
        // Without random numbers the order stays.
        let index = random().unwrap_or(0) % (last as u64 + 1);
        endpoints.swap(last, usize::try_from(index).unwrap_or(0));
    }
}
