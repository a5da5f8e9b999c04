//! Whether a living cluster takes this member for one of its own, though it is none: it was restored from a backup while the
//! others went on. What it has is old then, and what was written here would be lost, so it serves no client until it is mended.

use crate::config::InitialCluster;
use crate::disk::ClaimNote;
use crate::peers::frame::Hello;
use crate::peers::{Cluster, ClusterInfo, ask, locked};
use berth_replica::Millis;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Who takes this member for one of another cluster calls at least once a second; after this time it does so no more.
const CLAIM_MS: Millis = 10_000;

/// How long a member that has met nobody yet waits for the others before it serves clients. Those that live answer in
/// milliseconds; one that answers later still calls.
const ASK_TIME: Duration = Duration::from_secs(1);

/// What is known of that.
#[derive(Debug)]
pub(crate) struct Claim {
    /// When a member of another cluster last took this one for one of its own, on the clock.
    last: Mutex<Option<Millis>>,
    /// No client is served, also after the next start.
    holds: AtomicBool,
    note: ClaimNote,
}

/// Who takes this member for which one.
struct Claimant {
    cluster: u64,
    name: String,
    client_urls: Vec<String>,
    /// The id that this member has there.
    taken_for: u64,
}

impl Claim {
    pub(super) fn new(note: ClaimNote) -> Claim {
        let noted = note.read();
        if let Some(text) = &noted {
            tracing::error!("no client is served: {}", text.trim_end());
        }
        Claim {
            last: Mutex::default(),
            holds: AtomicBool::new(noted.is_some()),
            note,
        }
    }
}

impl Cluster {
    /// Whether clients may be answered from what this member has.
    pub(crate) fn serves_clients(&self) -> bool {
        !self.claim.holds.load(Ordering::Relaxed)
    }

    /// Whether another cluster, of which a majority lives, takes this member for one of its own: it was restored from a backup,
    /// or its data directory is not the one that it had.
    pub(crate) fn is_claimed(&self) -> bool {
        let last = *locked(&self.claim.last);
        let now = self.clock.now();
        !self.serves_clients() || last.is_some_and(|at| now.saturating_sub(at) < CLAIM_MS)
    }

    /// A member of another cluster calls, of which a majority lives. Blocks, the first time.
    pub(super) fn note_call(&self, hello: &Hello) {
        self.note_claim(&Claimant {
            cluster: hello.cluster,
            name: hello.about.name.clone(),
            client_urls: hello.about.client_urls.clone(),
            taken_for: hello.to,
        });
    }

    fn note_claim(&self, claimant: &Claimant) {
        *locked(&self.claim.last) = Some(self.clock.now());
        // With others and a leader this is a cluster that lives: whoever calls has the wrong URL.
        let lives = self.is_several() && self.led.load(Ordering::Relaxed);
        if lives || self.claim.holds.swap(true, Ordering::Relaxed) {
            return;
        }
        let text = self.way_back(claimant);
        tracing::error!("no client is served: {text}");
        if let Err(error) = self.claim.note.write(&format!("{text}\n")) {
            let error = &error as &dyn std::error::Error;
            tracing::error!(error, "that is not noted for the next start");
        }
    }

    /// What the operator does next.
    fn way_back(&self, claimant: &Claimant) -> String {
        let Claimant {
            cluster,
            name,
            client_urls,
            taken_for,
        } = claimant;
        let note = self.claim.note.path();
        let data = note.parent().unwrap_or(note).display();
        let endpoints = match client_urls.as_slice() {
            [] => String::new(),
            urls => format!("--endpoints {} ", urls.join(",")),
        };
        let own = &self.own.name;
        let peer_url = self.own.peer_urls.first().map_or("URL", String::as_str);
        format!(
            "cluster {cluster:x} takes this member for one of its own, but its data are those of another one, as after a restore of \
             a backup. To have it back there, stop it, run \"berth {endpoints}member remove {taken_for:x}\" and \"berth \
             {endpoints}member add {own} {peer_url}\", delete {data}, and start it as the last command says ({name} told of it). \
             To keep it as a cluster of its own, remove it there, delete {}, and start it again",
            note.display()
        )
    }

    /// This cluster has others and a leader: it is the one that lives. Blocks if it was taken for another one before.
    pub(super) fn end_claim(&self) {
        if self.is_several() && self.claim.holds.swap(false, Ordering::Relaxed) {
            tracing::info!("clients are served: this member's own cluster has a majority");
            if let Err(error) = self.claim.note.remove() {
                let error = &error as &dyn std::error::Error;
                tracing::error!(error, "the file \"claimed\" is still there");
            }
        }
    }

    /// Asks those that the flags name whether this member is one of theirs, if it has a past and has met nobody, as after a restore:
    /// clients would read old values before the others call.
    pub(crate) async fn look_around(self: &Arc<Cluster>, initial: Option<&InitialCluster>) {
        let Some(initial) = initial.filter(|_| self.known_peers.is_empty()) else {
            return;
        };
        let others = initial
            .members
            .iter()
            .filter(|member| member.name != self.own.name);
        let mut questions = JoinSet::new();
        for url in others.flat_map(|member| member.peer_urls.clone()) {
            let tls = self.tls.clone();
            questions.spawn(async move { ask(&url, tls.as_ref()).await });
        }
        let answers = async {
            while let Some(answer) = questions.join_next().await {
                let Ok(Ok(info)) = answer else { continue };
                if info.cluster == self.identity.cluster {
                    return None;
                }
                if let Some(claimant) = self.claimant(info) {
                    return Some(claimant);
                }
            }
            None
        };
        if let Ok(Some(claimant)) = timeout(ASK_TIME, answers).await {
            let cluster = Arc::clone(self);
            // Its end is waited for, and a panic was told of.
            drop(tokio::task::spawn_blocking(move || cluster.note_claim(&claimant)).await);
        }
    }

    /// Who answers for a cluster that lives and lists this member's place.
    fn claimant(&self, info: ClusterInfo) -> Option<Claimant> {
        let is_own = |urls: &[String]| urls.iter().any(|url| self.own.peer_urls.contains(url));
        let (own, others): (Vec<_>, Vec<_>) = info
            .members
            .into_iter()
            .partition(|member| is_own(&member.peer_urls));
        let taken_for = own.first().filter(|_| info.led)?.id;
        let teller = others.into_iter().find(|member| !member.client_urls.is_empty());
        let (name, client_urls) =
            teller.map_or_else(Default::default, |member| (member.name, member.client_urls));
        Some(Claimant {
            cluster: info.cluster,
            name,
            client_urls,
            taken_for,
        })
    }
}
