//! Whether a living cluster takes this member for one of its own, though it is none: it was restored from a backup while the
//! others went on. What it has is old then, and what was written here would be lost, so it serves no client until it is mended.

use crate::config::InitialCluster;
use crate::disk::ClaimMarker;
use crate::peers::frame::Hello;
use crate::peers::{Cluster, ClusterInfo, fetch_cluster_info, locked};
use berth_replica::Millis;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Who takes this member for one of another cluster calls at least once a second; after this time it does so no more.
const CLAIM_EXPIRY_MS: Millis = 10_000;

/// How long a member that has met nobody yet waits for the others before it serves clients. Those that live answer in
/// milliseconds; one that answers later still calls.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// What is known of that.
#[derive(Debug)]
pub(crate) struct Claim {
    /// When a member of another cluster last took this one for one of its own, on the clock.
    last: Mutex<Option<Millis>>,
    /// No client is served, also after the next start.
    blocks_clients: AtomicBool,
    marker: ClaimMarker,
}

/// Who takes this member for which one.
struct Claimant {
    cluster: u64,
    name: String,
    client_urls: Vec<String>,
    /// The id that this member has there.
    claimed_id: u64,
}

impl Claim {
    pub(super) fn new(marker: ClaimMarker) -> Claim {
        let persisted = marker.read();
        if let Some(text) = &persisted {
            tracing::error!("no client is served: {}", text.trim_end());
        }
        Claim {
            last: Mutex::default(),
            blocks_clients: AtomicBool::new(persisted.is_some()),
            marker,
        }
    }
}

impl Cluster {
    /// Whether clients may be answered from what this member has.
    pub(crate) fn serves_clients(&self) -> bool {
        !self.claim.blocks_clients.load(Ordering::Relaxed)
    }

    /// Whether another cluster, of which a majority lives, takes this member for one of its own: it was restored from a backup,
    /// or its data directory is not the one that it had.
    pub(crate) fn is_claimed(&self) -> bool {
        let last = *locked(&self.claim.last);
        let now = self.clock.now();
        !self.serves_clients() || last.is_some_and(|at| now.saturating_sub(at) < CLAIM_EXPIRY_MS)
    }

    /// A member of another cluster calls, of which a majority lives. Blocks, the first time.
    pub(super) fn record_foreign_hello(&self, hello: &Hello) {
        self.record_claim(&Claimant {
            cluster: hello.cluster,
            name: hello.about.name.clone(),
            client_urls: hello.about.client_urls.clone(),
            claimed_id: hello.to,
        });
    }

    fn record_claim(&self, claimant: &Claimant) {
        *locked(&self.claim.last) = Some(self.clock.now());
        // With others and a leader this is a cluster that lives: whoever calls has the wrong URL.
        let is_live = self.is_multi_member() && self.has_leader.load(Ordering::Relaxed);
        if is_live || self.claim.blocks_clients.swap(true, Ordering::Relaxed) {
            return;
        }
        let text = self.recovery_instructions(claimant);
        tracing::error!("no client is served: {text}");
        if let Err(error) = self.claim.marker.write(&format!("{text}\n")) {
            let error = &error as &dyn std::error::Error;
            tracing::error!(error, "that is not noted for the next start");
        }
    }

    /// What the operator does next.
    fn recovery_instructions(&self, claimant: &Claimant) -> String {
        let Claimant {
            cluster,
            name,
            client_urls,
            claimed_id,
        } = claimant;
        let marker = self.claim.marker.path();
        let data = marker.parent().unwrap_or(marker).display();
        let endpoints = match client_urls.as_slice() {
            [] => String::new(),
            urls => format!("--endpoints {} ", urls.join(",")),
        };
        let own = &self.local_member.name;
        let peer_url = self.local_member.peer_urls.first().map_or("URL", String::as_str);
        format!(
            "cluster {cluster:x} takes this member for one of its own, but its data are those of another one, as after a restore of \
             a backup. To have it back there, stop it, run \"berth {endpoints}member remove {claimed_id:x}\" and \"berth \
             {endpoints}member add {own} {peer_url}\", delete {data}, and start it as the last command says ({name} told of it). \
             To keep it as a cluster of its own, remove it there, delete {}, and start it again",
            marker.display()
        )
    }

    /// This cluster has others and a leader: it is the one that lives. Blocks if it was taken for another one before.
    pub(super) fn clear_claim(&self) {
        if self.is_multi_member() && self.claim.blocks_clients.swap(false, Ordering::Relaxed) {
            tracing::info!("clients are served: this member's own cluster has a majority");
            if let Err(error) = self.claim.marker.remove() {
                let error = &error as &dyn std::error::Error;
                tracing::error!(error, "the file \"claimed\" is still there");
            }
        }
    }

    /// Asks those that the flags name whether this member is one of theirs, if it has a past and has met nobody, as after a restore:
    /// clients would read old values before the others call.
    pub(crate) async fn probe_for_claims(self: &Arc<Cluster>, initial: Option<&InitialCluster>) {
        let Some(initial) = initial.filter(|_| self.known_peers.is_empty()) else {
            return;
        };
        let others = initial
            .members
            .iter()
            .filter(|member| member.name != self.local_member.name);
        let mut probes = JoinSet::new();
        for url in others.flat_map(|member| member.peer_urls.clone()) {
            let tls = self.tls.clone();
            probes.spawn(async move { fetch_cluster_info(&url, tls.as_ref()).await });
        }
        let first_claim = async {
            while let Some(result) = probes.join_next().await {
                let Ok(Ok(info)) = result else { continue };
                if info.cluster == self.identity.cluster {
                    return None;
                }
                if let Some(claimant) = self.claimant(info) {
                    return Some(claimant);
                }
            }
            None
        };
        if let Ok(Some(claimant)) = timeout(PROBE_TIMEOUT, first_claim).await {
            let cluster = Arc::clone(self);
            // Its end is waited for, and a panic was told of.
            drop(tokio::task::spawn_blocking(move || cluster.record_claim(&claimant)).await);
        }
    }

    /// Who answers for a cluster that lives and lists this member's place.
    fn claimant(&self, info: ClusterInfo) -> Option<Claimant> {
        let is_own = |urls: &[String]| urls.iter().any(|url| self.local_member.peer_urls.contains(url));
        let (own, others): (Vec<_>, Vec<_>) = info
            .members
            .into_iter()
            .partition(|member| is_own(&member.peer_urls));
        let claimed_id = own.first().filter(|_| info.led)?.id;
        let contact = others.into_iter().find(|member| !member.client_urls.is_empty());
        let (name, client_urls) =
            contact.map_or_else(Default::default, |member| (member.name, member.client_urls));
        Some(Claimant {
            cluster: info.cluster,
            name,
            client_urls,
            claimed_id,
        })
    }
}
